//! Content that upstream has removed.

use darner_mirror_store::TagRecord;
use darner_service_settings::UpstreamSettings;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

async fn keeping(name: &str, fake: &MockRegistry, keep_removed: Duration) -> ResolverTestNode {
    let settings = UpstreamSettings {
        keep_removed,
        ..settings_for(fake, Duration::ZERO)
    };
    ResolverTestNode::start_with((name, Role::Seed), settings, &[]).await
}

/// Backdates the node's records of `a` by `days`.
fn age(node: &ResolverTestNode, image: &darner_mock::MockImage, days: u32) {
    let then = now_ms() - u64::from(days) * 24 * 3_600_000;
    node.store.set_public(&repository_named("a"), then).unwrap();
    let record = TagRecord {
        digest: image.manifest,
        checked_ms: then,
    };
    let tag = "v1".parse().unwrap();
    node.store
        .set_tag(&repository_named("a"), &tag, &record)
        .unwrap();
}

fn all_of(image: &darner_mock::MockImage) -> [ResolveTarget; 3] {
    let manifest = ResolveTarget::Manifest(Reference::Digest(image.manifest));
    [v1(), manifest, ResolveTarget::Blob(image.layer)]
}

#[tokio::test]
async fn it_is_served_for_as_long_as_it_is_to_be_kept() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = keeping("me", &fake, 30 * DAY).await;
    found(node.tag("a", "v1").await);
    fake.remove("a");
    for (days, is_kept) in [(29, true), (30, false)] {
        age(&node, &image, days);
        for target in all_of(&image) {
            let answer = node
                .resolver
                .look_up(&repository_named("a"), &target, Asker::Client, &budget())
                .await;
            match answer {
                LookupAnswer::Removed(found) => assert!(is_kept && found.stale),
                other => assert!(
                    !is_kept
                        && matches!(
                            other,
                            LookupAnswer::Refused(LookupRefusal {
                                kind: RefusalKind::NotFound,
                                ..
                            })
                        ),
                    "{other:?}"
                ),
            }
        }
    }
    let never_seen = node.tag("a", "v2").await;
    assert_eq!(never_seen, ResolveReply::NotFound);
}

#[tokio::test]
async fn it_is_not_served_without_keep_removed_or_if_private() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let plain = keeping("plain", &fake, Duration::ZERO).await;
    let keeping = keeping("keeping", &fake, 30 * DAY).await;
    found(plain.tag("a", "v1").await);
    found(keeping.tag("a", "v1").await);
    fake.make_private("a");
    assert_eq!(keeping.tag("a", "v1").await, ResolveReply::NotPublic);
    fake.allow("a", &["Bearer anonymous"]);
    fake.remove("a");
    age(&plain, &image, 1);
    for (node, target) in [(&plain, v1()), (&keeping, v1())] {
        let answer = node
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
}

/// Each pull looks up the tag, the manifest and the blobs.
#[tokio::test]
async fn upstream_is_not_asked_for_it_at_every_pull() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let settings = UpstreamSettings {
        keep_removed: DAY,
        ..settings_for(&fake, MINUTE)
    };
    let node = ResolverTestNode::start_with(("me", Role::Seed), settings, &[]).await;
    found(node.tag("a", "v1").await);
    fake.remove("a");
    let hour_ago = now_ms() - 3_600_000;
    node.store
        .set_public(&repository_named("a"), hour_ago)
        .unwrap();
    let before = fake.asked("/v2/a/");
    for _ in 0..3 {
        for target in all_of(&image) {
            let answer = node
                .resolver
                .look_up(&repository_named("a"), &target, Asker::Client, &budget())
                .await;
            assert!(matches!(answer, LookupAnswer::Removed(_)), "{answer:?}");
        }
    }
    // One request for each target, and a `GET` for the blob that `HEAD` does not find. The refusal
    // of a held name is repeated.
    assert_eq!(fake.asked("/v2/a/") - before, 2 * 4);
}

#[tokio::test]
async fn passing_it_on_does_not_extend_its_lifetime() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let holder = keeping("holder", &fake, 30 * DAY).await;
    found(holder.tag("a", "v1").await);
    fake.remove("a");
    age(&holder, &image, 20);
    let node = keeping("me", &fake, 30 * DAY).await;
    node.set_owners(std::slice::from_ref(&holder.host)).await;
    let (nodes, repository) = (&node.resolver.nodes, repository_named("a"));
    for target in &all_of(&image)[1..] {
        for (mode, is_given) in [(ResolveMode::Held, false), (ResolveMode::Removed, true)] {
            let request = ResolveRequest::new(&repository, target, mode);
            let answer = nodes.ask_node(&holder.host, &request, MINUTE).await;
            assert_eq!(
                matches!(answer, Some(LookupAnswer::Found(_))),
                is_given,
                "{mode:?}"
            );
        }
    }
    for target in all_of(&image) {
        let answer = node
            .resolver
            .look_up(&repository_named("a"), &target, Asker::Client, &budget())
            .await;
        assert!(matches!(answer, LookupAnswer::Removed(_)), "{answer:?}");
    }
    let since = |node: &ResolverTestNode| node.store.public_since(&repository_named("a")).unwrap();
    assert!(since(&node) <= since(&holder));
    assert_eq!(node.vouched("a"), None);
}
