//! Renewals keep a held name ready for an outage, and never move it.

use darner_mirror_store::TagRecord;
use darner_mock::{InjectedFault, InjectionRule};
use darner_proto_reports::outage::claims::HeldDigest;
use darner_service_settings::UpstreamSettings;

use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

async fn node(name: &str, role: Role, fake: &MockRegistry, owners: &[Host]) -> ResolverTestNode {
    ResolverTestNode::start_as((name, role), fake, Duration::ZERO, owners).await
}

/// Dates the node's pull of `a:v1` two days back.
fn pulled_long_ago(node: &ResolverTestNode, digest: Digest) -> HeldName {
    let (repository, checked_ms) = (repository_named("a"), now_ms() - 2 * DAY_MS);
    let record = TagRecord { digest, checked_ms };
    node.store.set_public(&repository, checked_ms).unwrap();
    node.store
        .set_tag(&repository, &"v1".parse().unwrap(), &record)
        .unwrap();
    HeldName {
        repository,
        reference: "v1".parse().unwrap(),
        digest,
        pulled_ms: checked_ms,
    }
}

async fn held_digest(node: &ResolverTestNode) -> Option<Digest> {
    match node.held("a", v1()).await {
        ResolveReply::Found(found) => Some(found.digest),
        _ => None,
    }
}

#[tokio::test]
async fn one_head_renews_a_tag_for_all_holders_and_a_second_one_after_it_has_moved() {
    for has_moved in [false, true] {
        let fake = MockRegistry::start();
        let pulled = fake.image("a", 10).manifest;
        let seed = node("seed", Role::Seed, &fake, &[]).await;
        let seeds = std::slice::from_ref(&seed.host);
        let mirrors = [
            node("one", Role::Mirror, &fake, seeds).await,
            node("two", Role::Mirror, &fake, seeds).await,
        ];
        for mirror in &mirrors {
            found(mirror.tag("a", "v1").await);
        }
        if has_moved {
            fake.tag(
                "a",
                "v1",
                fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#),
            );
        }
        let (heads, gets) = (fake.asked("HEAD "), fake.asked("GET "));
        pulled_long_ago(&seed, pulled);
        for mirror in &mirrors {
            let name = pulled_long_ago(mirror, pulled);
            assert_eq!(held_digest(mirror).await, None);
            assert!(matches!(
                mirror.resolver.renew(&name).await,
                RenewalOutcome::Exists(_)
            ));
            assert_eq!(held_digest(mirror).await, Some(pulled));
        }
        assert_eq!(held_digest(&seed).await, Some(pulled));
        assert_eq!(fake.asked("HEAD "), heads + 1 + usize::from(has_moved));
        assert_eq!(fake.asked("GET "), gets);
    }
}

#[tokio::test]
async fn a_mirror_renews_a_name_that_the_seed_cannot_confirm() {
    let fake = MockRegistry::start();
    let pulled = fake.image("a", 10).manifest;
    let seed = node("seed", Role::Seed, &fake, &[]).await;
    let mirror = node("me", Role::Mirror, &fake, std::slice::from_ref(&seed.host)).await;
    found(mirror.tag("a", "v1").await);
    pulled_long_ago(&seed, pulled);
    let (resolver, name) = (&mirror.resolver, pulled_long_ago(&mirror, pulled));
    fake.rule(InjectionRule::new("/manifests/v1", InjectedFault::Status(503)).times(2));
    let outcome = resolver.renew(&name).await;
    assert!(matches!(outcome, RenewalOutcome::Exists(_)), "{outcome:?}");
    assert_eq!(
        (held_digest(&seed).await, held_digest(&mirror).await),
        (None, Some(pulled))
    );
}

#[tokio::test]
async fn a_renewal_withdraws_what_the_registry_has_deleted_or_made_private() {
    for turns_private in [false, true] {
        let fake = MockRegistry::start();
        let pulled = fake.image("a", 10).manifest;
        let seed = node("seed", Role::Seed, &fake, &[]).await;
        let mirror = node("me", Role::Mirror, &fake, std::slice::from_ref(&seed.host)).await;
        found(mirror.tag("a", "v1").await);
        if turns_private {
            fake.make_private("a")
        } else {
            fake.remove("a")
        }
        pulled_long_ago(&seed, pulled);
        let name = pulled_long_ago(&mirror, pulled);
        assert_eq!(mirror.resolver.renew(&name).await, RenewalOutcome::Refused);
        for node in [&seed, &mirror] {
            let store = &node.store;
            let withdrawn = [None, Some(&v1())].map(|it| store.withdrawn_at(&name.repository, it));
            assert!(withdrawn.iter().any(Option::is_some), "{}", node.host.id);
        }
    }
}

#[tokio::test]
async fn a_head_does_not_bring_back_a_manifest_whose_get_is_blocked() {
    let fake = MockRegistry::start();
    let pulled = fake.image("a", 10).manifest;
    let node = node("me", Role::Seed, &fake, &[]).await;
    found(node.tag("a", "v1").await);
    let name = pulled_long_ago(&node, pulled);
    let by_digest = v1().by_digest(pulled);
    node.store
        .withdraw(&name.repository, Some(&by_digest), now_ms() - DAY_MS)
        .await;
    fake.rule(InjectionRule::new(
        format!("/manifests/{pulled}"),
        InjectedFault::Status(412),
    ));
    assert_eq!(node.resolver.renew(&name).await, RenewalOutcome::Refused);
    assert_eq!(held_digest(&node).await, None);
}

#[tokio::test]
async fn a_holders_claim_does_not_outrank_a_seeds_own_record() {
    let fake = MockRegistry::start();
    let pulled = fake.image("a", 10).manifest;
    let seed = node("seed", Role::Seed, &fake, &[]).await;
    found(seed.tag("a", "v1").await);
    pulled_long_ago(&seed, pulled);
    let claim = HeldDigest {
        digest: fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#),
        age_ms: 0,
    };
    let question = ClaimQuestion {
        confirm: Some(claim),
        ..question("a")
    };
    let (claims, _) = seed.resolver.answer_claims(&question).await;
    assert_eq!(
        Vec::from_iter(claims.iter().map(|it| it.record().map(|it| it.digest))),
        [Some(pulled)]
    );
}

#[tokio::test]
async fn an_image_from_before_the_install_costs_a_get_unless_a_public_registry_has_labelled_it() {
    for (public_registry, is_from_repository, gets) in
        [(true, true, 0), (true, false, 1), (false, true, 1)]
    {
        let fake = MockRegistry::start();
        let digest = fake.image("a", 10).manifest;
        let settings = UpstreamSettings {
            public_registry,
            ..settings_for(&fake, Duration::ZERO)
        };
        let seed = ResolverTestNode::start_with(("seed", Role::Seed), settings.clone(), &[]).await;
        let seeds = std::slice::from_ref(&seed.host);
        let mirror = ResolverTestNode::start_with(("me", Role::Mirror), settings, seeds).await;
        let manifest = RuntimeManifest {
            digest,
            bytes: fake.get("a", &digest).unwrap(),
            pulled_ms: now_ms() - 30 * DAY_MS,
            is_from_repository,
        };
        // The tag has moved since.
        fake.tag(
            "a",
            "v1",
            fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#),
        );
        let (resolver, repository, tag) = (
            &mirror.resolver,
            repository_named("a"),
            "v1".parse().unwrap(),
        );
        assert_eq!(
            resolver.learn_image(&repository, &manifest).await,
            LearnImageOutcome::Public
        );
        assert_eq!(
            resolver
                .learn_name(&repository, &tag, &manifest, None)
                .await,
            LearnImageOutcome::Public
        );
        assert_eq!(fake.asked("GET /v2/a/manifests/"), gets);
        assert_eq!(held_digest(&mirror).await, Some(digest));
    }
}

#[tokio::test]
async fn a_tag_from_the_runtime_blocks_an_older_image_until_the_registry_confirms_it() {
    // Whether the mirror has served the image, whether the registry has it under the tag, and what
    // is then chosen.
    for (is_served, is_current, is_chosen) in [
        (false, true, Ok(true)),
        (false, false, Err(TagGap::Superseded)),
        (true, true, Ok(true)),
        (true, false, Ok(false)),
    ] {
        let fake = MockRegistry::start();
        let (digest, older) = (fake.image("a", 10).manifest, fake.image("a", 20).manifest);
        let seed = node("seed", Role::Seed, &fake, &[]).await;
        let mirror = node("me", Role::Mirror, &fake, std::slice::from_ref(&seed.host)).await;
        pulled_long_ago(&seed, older);
        let name = HeldName {
            digest,
            pulled_ms: now_ms() - DAY_MS,
            ..pulled_long_ago(&mirror, older)
        };
        let (resolver, repository) = (&mirror.resolver, &name.repository);
        for node in [&seed, &mirror] {
            node.store.protect(repository, &[name.target()]);
        }
        let chosen = async || {
            let question = ClaimQuestion::new(repository, &name.reference);
            let claims = resolver.search_tag(&question, Vec::new()).await;
            choose_tag(&claims, TagTrust::default()).map(|it| it.digest == digest)
        };
        if is_served {
            resolver
                .manifest(repository, &Reference::Digest(digest))
                .await;
        }
        resolver.keep_runtime_tag(&name);
        let unconfirmed = is_served.then_some(false).ok_or(TagGap::Superseded);
        assert_eq!(chosen().await, unconfirmed);

        fake.tag("a", "v1", if is_current { digest } else { older });
        let manifest = RuntimeManifest {
            digest,
            bytes: fake.get("a", &digest).unwrap(),
            pulled_ms: name.pulled_ms,
            is_from_repository: true,
        };
        resolver.learn_image(repository, &manifest).await;
        resolver
            .learn_name(repository, &name.reference, &manifest, Some(name.pulled_ms))
            .await;
        assert_eq!(chosen().await, is_chosen, "{is_served} {is_current}");
    }
}
