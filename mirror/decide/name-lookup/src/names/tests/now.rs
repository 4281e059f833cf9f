//! Tags that are moved or pushed just before a look-up.

use super::*;

fn latest() -> Tag {
    "v1".parse().unwrap()
}

async fn ordered(node: &ResolverTestNode) -> ResolveReply {
    node.resolver
        .look_up_now(&repository_named("a"), &v1(), Asker::Client, &budget())
        .await
        .into()
}

#[tokio::test]
async fn a_missing_tag_is_coalesced_and_is_there_when_it_is_pushed() {
    let fake = MockRegistry::start();
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let seeds = std::slice::from_ref(&owner.host);
    let node = ResolverTestNode::start_as(("me", Role::Mirror), &fake, MINUTE, seeds).await;
    let crowd = (0..100).map(|_| node.tag("a", "v1"));
    for reply in futures_util::future::join_all(crowd).await {
        assert_eq!(reply, ResolveReply::NotFound);
    }
    // The first look-up, and the one for all that arrived meanwhile. The node checks the owner's
    // verdict.
    assert!(
        (2..=5).contains(&fake.asked("HEAD ")),
        "{}",
        fake.asked("HEAD ")
    );
    // Each node probes `/v2/` once, since a gateway may have sent the 404.
    assert_eq!((fake.asked("GET /v2/a/"), fake.asked("GET ")), (0, 2));
    let image = fake.image("a", 10);
    assert_eq!(found(node.tag("a", "v1").await).digest, image.manifest);
}

#[tokio::test]
async fn an_order_refreshes_the_tag_and_so_do_notified_mirrors() {
    let fake = MockRegistry::start();
    let before = fake.image("a", 10);
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let seeds = std::slice::from_ref(&owner.host);
    let mirror = ResolverTestNode::start_as(("me", Role::Mirror), &fake, MINUTE, seeds).await;
    let held = async |node: &ResolverTestNode| found(node.tag("a", "v1").await).digest;
    assert_eq!(held(&mirror).await, before.manifest);

    let after = fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#);
    fake.tag("a", "v1", after);
    assert_eq!(
        held(&mirror).await,
        before.manifest,
        "it counts for a minute"
    );
    assert_eq!(found(ordered(&owner).await).digest, after);
    assert_eq!(held(&owner).await, after);
    mirror
        .resolver
        .expect_tag(&repository_named("a"), &latest(), &before.manifest);
    assert_eq!(held(&mirror).await, before.manifest);
    mirror
        .resolver
        .expect_tag(&repository_named("a"), &latest(), &after);
    assert_eq!(held(&mirror).await, after);
}

#[tokio::test]
async fn an_order_by_tag_gets_no_fresh_answer_while_upstream_is_down() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(ordered(&node).await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    assert!(matches!(
        ordered(&node).await,
        ResolveReply::Unavailable { .. }
    ));
    assert_eq!(found(node.tag("a", "v1").await).digest, image.manifest);
}
