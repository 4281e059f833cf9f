//! The refusal of one name is no fact about its repository.

use std::sync::atomic::{AtomicBool, Ordering};

use darner_mock::{InjectedFault, InjectionRule, MockResponse};

use super::*;

/// As Artifactory does.
fn forbidding_missing_tags() -> MockRegistry {
    MockRegistry::with_quirk(|_, normal| match normal.status {
        404 => MockResponse::refusal(403),
        _ => normal,
    })
}

async fn node(name: &str, role: Role, fake: &MockRegistry, owners: &[Host]) -> ResolverTestNode {
    ResolverTestNode::start_as((name, role), fake, Duration::ZERO, owners).await
}

#[tokio::test]
async fn a_refused_signature_leaves_the_image_public_on_all_nodes() {
    for role in [Role::Seed, Role::Mirror] {
        let fake = forbidding_missing_tags();
        let image = fake.image("a", 10);
        let owner = node("owner", role, &fake, &[]).await;
        let owners = std::slice::from_ref(&owner.host);
        let mirror = node("me", Role::Mirror, &fake, owners).await;
        let newcomer = node("new", Role::Mirror, &fake, owners).await;
        found(mirror.tag("a", "v1").await);
        let signature = format!("sha256-{}.sig", image.manifest.hex());
        for (node, tag) in [
            (&mirror, "typo"),
            (&mirror, &signature),
            (&newcomer, &signature),
        ] {
            assert_eq!(node.tag("a", tag).await, ResolveReply::TargetRefused);
        }
        fake.fail(Some(StatusCode::TOO_MANY_REQUESTS));
        assert_eq!(
            mirror.in_outage("a", &v1()).await.unwrap().digest,
            image.manifest
        );
        for node in [&owner, &mirror, &newcomer] {
            found(
                node.resolver
                    .blob(&repository_named("a"), &image.layer)
                    .await,
            );
        }
    }
}

#[tokio::test]
async fn a_blocked_image_is_withdrawn_alone() {
    let fake = MockRegistry::start();
    let blocked = fake.image("a", 10).manifest;
    let other = fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#);
    fake.tag("a", "v2", other);
    let node = node("me", Role::Seed, &fake, &[]).await;
    for tag in ["v2", "v1"] {
        found(node.tag("a", tag).await);
    }
    for name in ["v1".to_owned(), blocked.to_string()] {
        fake.rule(InjectionRule::new(
            format!("/manifests/{name}"),
            InjectedFault::Status(412),
        ));
    }
    assert_eq!(node.tag("a", "v1").await, ResolveReply::TargetRefused);
    for target in [v1(), v1().by_digest(blocked)] {
        let held = node.held("a", target).await;
        assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
    }
    found(node.held("a", v1().by_digest(other)).await);
}

#[tokio::test]
async fn a_403_for_a_served_name_withdraws_the_repository_until_it_is_served_again() {
    let fake = MockRegistry::start();
    let forbidden = fake.image("a", 10).manifest;
    let other = fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#);
    fake.tag("a", "v2", other);
    let node = node("me", Role::Seed, &fake, &[]).await;
    for tag in ["v2", "v1"] {
        found(node.tag("a", tag).await);
    }
    fake.rule(InjectionRule::new(
        "/manifests/v1",
        InjectedFault::Status(403),
    ));
    let is_held = async |digest| {
        matches!(
            node.held("a", v1().by_digest(digest)).await,
            ResolveReply::Found(_)
        )
    };
    assert_eq!(node.tag("a", "v1").await, ResolveReply::NotPublic);
    assert!(!is_held(other).await);
    found(node.tag("a", "v2").await);
    assert_eq!(node.tag("a", "v1").await, ResolveReply::TargetRefused);
    assert!(is_held(other).await && !is_held(forbidden).await);
    assert_eq!(fake.asked("GET /v2/a/"), 2, "a refusal costs no GET");
}

#[tokio::test]
async fn a_manifest_is_confirmed_by_get_when_its_minutes_are_over() {
    let is_blocked = Arc::new(AtomicBool::new(false));
    let blocks = is_blocked.clone();
    let fake = MockRegistry::with_quirk(move |request, normal| {
        if !request.is_head() && blocks.load(Ordering::SeqCst) {
            MockResponse::refusal(412)
        } else {
            normal
        }
    });
    let by_digest = v1().by_digest(fake.image("a", 10).manifest);
    let node = node("me", Role::Seed, &fake, &[]).await;
    let get = async |target| {
        node.resolver
            .look_up(
                &repository_named("a"),
                target,
                Asker::ClientWithGet,
                &budget(),
            )
            .await
    };
    found(node.tag("a", "v1").await);
    is_blocked.store(true, Ordering::SeqCst);
    found(get(&by_digest).await.into());
    node.resolver
        .nodes
        .records
        .confirmed
        .invalidate_keys(|_| true);
    let tag = v1();
    for target in [&tag, &by_digest] {
        assert_eq!(
            ResolveReply::from(get(target).await),
            ResolveReply::TargetRefused
        );
    }
}

#[tokio::test]
async fn a_signature_shows_that_a_repository_has_turned_private() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let seed = node("seed", Role::Seed, &fake, &[]).await;
    let mirror = node("me", Role::Mirror, &fake, std::slice::from_ref(&seed.host)).await;
    found(mirror.tag("a", "v1").await);
    fake.make_private("a");
    let signature = format!("sha256-{}.sig", image.manifest.hex());
    assert_eq!(mirror.tag("a", &signature).await, ResolveReply::NotPublic);
    for node in [&seed, &mirror] {
        let held = node.held("a", ResolveTarget::Blob(image.layer)).await;
        assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
    }
}
