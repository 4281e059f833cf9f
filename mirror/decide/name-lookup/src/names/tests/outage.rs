//! A registry that is unreachable, and one that refuses all requests.

use darner_service_settings::UpstreamSettings;

use super::*;

#[tokio::test]
async fn held_content_is_found_while_upstream_is_down() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, Duration::ZERO, &[]).await;
    found(node.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let tag = node.in_outage("a", &v1()).await.unwrap();
    assert_eq!(tag.digest, image.manifest);
    let by_digest = Reference::Digest(image.manifest);
    let by_digest = found(
        node.resolver
            .manifest(&repository_named("a"), &by_digest)
            .await,
    );
    assert!(!by_digest.stale);
    assert!(node.in_outage("b", &v1()).await.is_none());
}

#[tokio::test]
async fn each_failed_look_up_follows_a_failed_request_and_a_retry() {
    let fake = MockRegistry::start();
    fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, Duration::ZERO, &[]).await;
    found(node.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    node.in_outage("a", &v1()).await.unwrap();
    let request_count = fake.asked("");
    node.in_outage("a", &v1()).await.unwrap();
    assert!(fake.asked("") >= request_count + 2);
    fake.fail(None);
    assert!(!found(node.tag("a", "v1").await).stale);
}

#[tokio::test]
async fn without_upstream_a_verdict_lasts_a_day_and_no_longer() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let hours_ago = |hours: u64| now_ms() - hours * 3_600_000;
    node.store
        .set_public(&repository_named("a"), hours_ago(23))
        .unwrap();
    let target = ResolveTarget::Blob(image.layer);
    let layer = node.in_outage("a", &target).await.unwrap();
    assert!(layer.stale && layer.public_ms <= 3_600_000);
    node.store
        .set_public(&repository_named("a"), hours_ago(24))
        .unwrap();
    assert!(node.in_outage("a", &target).await.is_none());
}

/// A node with `public_registry` set and a `tag_ttl` of zero.
async fn beside_public(fake: &MockRegistry) -> ResolverTestNode {
    named_beside_public("me", fake).await
}

async fn named_beside_public(name: &str, fake: &MockRegistry) -> ResolverTestNode {
    let settings = UpstreamSettings {
        public_registry: true,
        ..settings_for(fake, Duration::ZERO)
    };
    ResolverTestNode::start_with((name, Role::Seed), settings, &[]).await
}

#[tokio::test]
async fn refusing_all_requests_is_an_outage() {
    let fake = MockRegistry::start();
    let image = fake.image("a/b", 1000);
    fake.image("c/d", 10);
    let node = beside_public(&fake).await;
    for repository in ["a/b", "c/d"] {
        found(node.tag(repository, "v1").await);
    }
    fake.fail(Some(StatusCode::UNAUTHORIZED));
    for _ in 0..3 {
        assert_eq!(
            node.in_outage("a/b", &v1()).await.unwrap().digest,
            image.manifest
        );
        node.in_outage("c/d", &v1()).await.unwrap();
    }
    // Each refusal has its own probe, which asks for both repositories.
    assert_eq!(fake.asked("HEAD /v2/c/d/manifests/sha256:"), 6);
    let unknown = node.tag("e/f", "v1").await;
    assert_eq!(unknown, ResolveReply::NotPublic);
    fake.fail(None);
    assert!(!found(node.tag("a/b", "v1").await).stale);
}

#[tokio::test]
async fn a_repository_is_private_where_another_is_still_public() {
    let fake = MockRegistry::start();
    for repository in ["a/b", "a/c", "d/e"] {
        fake.image(repository, 1000);
    }
    let node = beside_public(&fake).await;
    for repository in ["d/e", "a/b", "a/c"] {
        found(node.tag(repository, "v1").await);
    }
    fake.make_private("a/b");
    fake.make_private("a/c");
    for repository in ["a/b", "a/c"] {
        assert_eq!(node.tag(repository, "v1").await, ResolveReply::NotPublic);
        let held = node.held(repository, v1()).await;
        assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
    }
    assert_eq!(fake.asked("HEAD /v2/d/e/manifests/sha256:"), 2);
}

#[tokio::test]
async fn cached_token_does_not_hide_a_token_service_outage() {
    let fake = MockRegistry::start();
    for repository in ["a", "b"] {
        fake.image(repository, 1000);
        fake.allow(repository, &["Bearer anonymous"]);
    }
    let node = beside_public(&fake).await;
    for repository in ["a", "b"] {
        found(node.tag(repository, "v1").await);
    }
    fake.refuse_tokens();
    // The token for `a` has expired, that for `b` has not.
    fake.allow("a", &["Bearer new"]);
    node.in_outage("a", &v1()).await.unwrap();
    assert!(!found(node.tag("b", "v1").await).stale);
}

#[tokio::test]
async fn a_refusal_from_a_seed_without_records_keeps_ours() {
    let fake = MockRegistry::start();
    fake.image("a", 1000);
    fake.image("b", 1000);
    let (node, seed) = (
        beside_public(&fake).await,
        named_beside_public("seed", &fake).await,
    );
    for repository in ["a", "b"] {
        found(node.tag(repository, "v1").await);
    }
    node.set_owners(std::slice::from_ref(&seed.host)).await;
    for status in [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN] {
        fake.fail(Some(status));
        assert_eq!(
            node.tag("a", "v1").await,
            LookupAnswer::from(FailureCause::RefusesAll).into()
        );
        found(node.held("a", v1()).await);
    }
}

#[tokio::test]
async fn the_cause_of_a_failure_reaches_the_mirror_through_its_seed() {
    for (status, cause) in [
        (408, FailureCause::Status(408)),
        (429, FailureCause::RateLimited),
        (500, FailureCause::Status(500)),
    ] {
        let fake = MockRegistry::start();
        fake.fail(StatusCode::from_u16(status).ok());
        let seed = ResolverTestNode::start("seed", &fake, MINUTE, &[]).await;
        let node = ResolverTestNode::start_as(("me", Role::Mirror), &fake, MINUTE, &[]).await;
        let request = ResolveRequest::new(&repository_named("a"), &v1(), ResolveMode::Owner);
        match node
            .resolver
            .nodes
            .ask_node(&seed.host, &request, MINUTE)
            .await
        {
            Some(LookupAnswer::Unavailable(failure)) => assert_eq!(failure.cause, cause),
            other => panic!("{other:?}"),
        }
    }
}

/// Moves the node's records of `a` to another time.
fn date_records(node: &ResolverTestNode, digest: Digest, checked_ms: u64) {
    let (repository, tag) = (repository_named("a"), "v1".parse().unwrap());
    let record = darner_mirror_store::TagRecord { digest, checked_ms };
    node.store.set_public(&repository, checked_ms).unwrap();
    node.store.set_tag(&repository, &tag, &record).unwrap();
}

#[tokio::test]
async fn a_node_whose_clock_is_behind_serves_what_it_holds() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    for behind_ms in [600_000, now_ms()] {
        date_records(&node, image.manifest, now_ms() + behind_ms);
        for target in [v1(), ResolveTarget::Blob(image.layer)] {
            assert!(
                node.in_outage("a", &target).await.is_some(),
                "{behind_ms}: {target:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_long_tag_stale_applies_to_digests_and_is_not_extended_by_other_nodes() {
    let (fake, day_ms) = (MockRegistry::start(), 24 * 3_600_000);
    let image = fake.image("a", 10);
    let settings = UpstreamSettings {
        tag_stale: Some(Duration::from_millis(30 * day_ms)),
        ..settings_for(&fake, Duration::ZERO)
    };
    let seed = ResolverTestNode::start_with(("seed", Role::Seed), settings.clone(), &[]).await;
    let seeds = std::slice::from_ref(&seed.host);
    let mirror = ResolverTestNode::start_with(("me", Role::Mirror), settings, seeds).await;
    found(seed.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let (repository, then) = (repository_named("a"), now_ms() - 29 * day_ms);
    date_records(&seed, image.manifest, then);
    for target in [v1(), ResolveTarget::Blob(image.layer)] {
        assert!(mirror.in_outage("a", &target).await.unwrap().stale);
    }
    assert!(mirror.store.public_since(&repository).unwrap() <= then);
    date_records(&seed, image.manifest, then - day_ms);
    for target in [v1(), ResolveTarget::Blob(image.layer)] {
        let held = seed.held("a", target).await;
        assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
    }
}
