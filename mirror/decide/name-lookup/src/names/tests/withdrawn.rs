//! What upstream has withdrawn does not come back when upstream fails.

use darner_mock::{InjectedFault, InjectionRule};
use darner_service_settings::UpstreamSettings;

use super::*;

const DOWN: Option<StatusCode> = Some(StatusCode::TOO_MANY_REQUESTS);

/// Nodes whose tags are never fresh.
async fn node(name: &str, role: Role, fake: &MockRegistry, owners: &[Host]) -> ResolverTestNode {
    ResolverTestNode::start_as((name, role), fake, Duration::ZERO, owners).await
}

async fn is_served(node: &ResolverTestNode, target: &ResolveTarget) -> bool {
    match node
        .resolver
        .look_up(&repository_named("a"), target, Asker::Client, &budget())
        .await
    {
        LookupAnswer::Found(_) => true,
        LookupAnswer::Unavailable(failure) => {
            assert_eq!(failure.cause, FailureCause::RateLimited);
            node.covered("a", target).await.is_some()
        }
        other => panic!("{other:?}"),
    }
}

/// Makes the node ask upstream about digests again.
fn age(node: &ResolverTestNode) {
    let hour_ago = now_ms() - 3_600_000;
    node.store
        .set_public(&repository_named("a"), hour_ago)
        .unwrap();
}

#[tokio::test]
async fn a_deleted_name_stays_deleted_and_others_are_still_served() {
    for deleted in 0..3 {
        let fake = MockRegistry::start();
        let image = fake.image("a", 10);
        let node = node("me", Role::Seed, &fake, &[]).await;
        let by_digest = ResolveTarget::Manifest(Reference::Digest(image.manifest));
        let targets = [v1(), by_digest, ResolveTarget::Blob(image.layer)];
        found(node.tag("a", "v1").await);
        fake.remove("a");
        age(&node);
        let answer = node
            .resolver
            .look_up(
                &repository_named("a"),
                &targets[deleted],
                Asker::Client,
                &budget(),
            )
            .await;
        assert!(
            matches!(
                answer,
                LookupAnswer::Refused(LookupRefusal {
                    kind: RefusalKind::NotFound,
                    ..
                })
            ),
            "{answer:?}"
        );
        fake.fail(DOWN);
        for (number, target) in targets.iter().enumerate() {
            // A tag goes with its manifest.
            let is_gone = number == deleted || (number, deleted) == (0, 1);
            assert_eq!(
                is_served(&node, target).await,
                !is_gone,
                "{deleted}: {target:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_tag_that_is_pushed_again_is_served_in_an_outage() {
    let fake = MockRegistry::start();
    let seed = node("seed", Role::Seed, &fake, &[]).await;
    let mirror = node("me", Role::Mirror, &fake, std::slice::from_ref(&seed.host)).await;
    let layer = ResolveTarget::Blob(fake.image("a", 10).layer);
    fake.remove("a");
    for target in [v1(), layer.clone()] {
        let answer = mirror
            .resolver
            .look_up(&repository_named("a"), &target, Asker::Client, &budget())
            .await;
        assert!(
            matches!(
                answer,
                LookupAnswer::Refused(LookupRefusal {
                    kind: RefusalKind::NotFound,
                    ..
                })
            ),
            "{answer:?}"
        );
    }
    fake.image("a", 10);
    found(mirror.tag("a", "v1").await);
    fake.fail(DOWN);
    for node in [&seed, &mirror] {
        assert!(is_served(node, &v1()).await && is_served(node, &layer).await);
    }
}

#[tokio::test]
async fn a_tag_whose_new_manifest_is_not_sent_is_never_reported_as_deleted() {
    let fake = MockRegistry::start();
    fake.image("a", 10);
    let seed = node("seed", Role::Seed, &fake, &[]).await;
    found(seed.tag("a", "v1").await);
    let pushed = fake.image("a", 20).manifest;
    let fault = InjectedFault::Status(429);
    fake.rule(InjectionRule::new(format!("/manifests/{pushed}"), fault));
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        seed.tag("a", "v1").await;
        let claims = seed.resolver.nodes.own_claims(&question("a"));
        assert_eq!(
            Vec::from_iter(claims.iter().map(|it| it.record().map(|it| it.digest))),
            [Some(pushed)]
        );
    }
    assert!(
        seed.covered("a", &v1()).await.is_none(),
        "the previous image must not stand in"
    );
}

#[tokio::test]
async fn a_gateways_404_at_an_owner_without_records_withdraws_no_blob() {
    for role in [Role::Seed, Role::Mirror] {
        let fake = MockRegistry::start();
        let layer = fake.image("a", 10).layer;
        let holder = node("holder", Role::Mirror, &fake, &[]).await;
        found(holder.tag("a", "v1").await);
        age(&holder);
        let owner = node("owner", role, &fake, &[]).await;
        holder.membership.send_replace(Arc::new(ClusterView {
            seeds: vec![owner.host.clone()],
            ..ClusterView::default()
        }));
        fake.fail(Some(StatusCode::NOT_FOUND));
        let refusal = owner.resolver.blob(&repository_named("a"), &layer).await;
        assert!(matches!(refusal, ResolveReply::NotFound), "{refusal:?}");
        fake.fail(DOWN);
        assert!(
            is_served(&holder, &ResolveTarget::Blob(layer)).await,
            "{role:?}"
        );
    }
}

#[tokio::test]
async fn a_mirror_that_missed_the_refusal_hears_of_it_from_the_owner() {
    for (role, turns_private) in [Role::Seed, Role::Mirror]
        .into_iter()
        .flat_map(|role| [(role, false), (role, true)])
    {
        let fake = MockRegistry::start();
        let image = fake.image("a", 10);
        let owner = node("owner", role, &fake, &[]).await;
        let owners = std::slice::from_ref(&owner.host);
        let witness = node("witness", Role::Mirror, &fake, owners).await;
        let other = node("other", Role::Mirror, &fake, owners).await;
        for node in [&witness, &other] {
            found(node.tag("a", "v1").await);
        }
        age(&other);
        if turns_private {
            fake.make_private("a")
        } else {
            fake.remove("a")
        }
        let refusal = witness.tag("a", "v1").await;
        assert!(matches!(
            refusal,
            ResolveReply::NotFound | ResolveReply::NotPublic
        ));
        fake.fail(DOWN);
        for node in [&other, &witness, &owner] {
            let is_layer_served = is_served(node, &ResolveTarget::Blob(image.layer)).await;
            assert_eq!(
                is_layer_served, !turns_private,
                "{role:?}, {}",
                node.host.id
            );
            assert!(!is_served(node, &v1()).await, "{role:?}, {}", node.host.id);
        }
    }
}

#[tokio::test]
async fn an_older_answer_of_another_node_is_not_taken() {
    for turns_private in [false, true] {
        let fake = MockRegistry::start();
        let image = fake.image("a", 10);
        let holder = ResolverTestNode::start("holder", &fake, MINUTE, &[]).await;
        found(holder.tag("a", "v1").await);
        if turns_private {
            fake.make_private("a")
        } else {
            fake.remove("a")
        }
        // This node never held the image.
        let node = node("me", Role::Seed, &fake, &[]).await;
        let (targets, repository) = (
            [v1(), ResolveTarget::Blob(image.layer)],
            repository_named("a"),
        );
        for target in &targets {
            node.resolver
                .look_up(&repository, target, Asker::Client, &budget())
                .await;
        }
        node.set_owners(std::slice::from_ref(&holder.host)).await;
        for target in &targets {
            assert!(node.covered("a", target).await.is_none(), "{target:?}");
        }
        assert_eq!(node.store.public_since(&repository), None);
    }
}

#[tokio::test]
async fn the_next_seed_drops_its_fresh_copy() {
    let fake = MockRegistry::start();
    fake.image("a", 10);
    let one = ResolverTestNode::start("one", &fake, MINUTE, &[]).await;
    let two = ResolverTestNode::start("two", &fake, MINUTE, &[]).await;
    let seeds = vec![one.host.clone(), two.host.clone()];
    for seed in [&one, &two] {
        found(seed.tag("a", "v1").await);
        seed.set_owners(&seeds).await;
    }
    let first = owners::owners(&repository_named("a"), &seeds, &"me".parse().unwrap()).remove(0);
    let (owner, next) = if first.id == one.host.id {
        (one, two)
    } else {
        (two, one)
    };
    fake.remove("a");
    let (repository, tag) = (repository_named("a"), "v1".parse().unwrap());
    let refusal = owner
        .resolver
        .look_up_now(
            &repository,
            &ResolveTarget::Manifest(Reference::Tag(tag)),
            Asker::Client,
            &budget(),
        )
        .await;
    assert!(
        matches!(
            refusal,
            LookupAnswer::Refused(LookupRefusal {
                kind: RefusalKind::NotFound,
                ..
            })
        ),
        "{refusal:?}"
    );
    next.until_vouched("a", None).await;
}

#[tokio::test]
async fn keep_removed_serves_a_deleted_tag_in_an_outage() {
    let fake = MockRegistry::start();
    fake.image("a", 10);
    let settings = UpstreamSettings {
        keep_removed: 60 * MINUTE,
        ..settings_for(&fake, Duration::ZERO)
    };
    let node = ResolverTestNode::start_with(("me", Role::Seed), settings, &[]).await;
    found(node.tag("a", "v1").await);
    fake.remove("a");
    found(node.tag("a", "v1").await);
    fake.fail(DOWN);
    assert!(is_served(&node, &v1()).await);
}
