//! Which nodes are trusted to resolve a tag.

use super::*;

/// Makes the node's record of `v1` point to another digest.
fn mislead(node: &ResolverTestNode, repository: &str, digest: Digest) {
    let record = darner_mirror_store::TagRecord {
        digest,
        checked_ms: now_ms(),
    };
    let tag = "v1".parse().unwrap();
    node.store
        .set_tag(&repository_named(repository), &tag, &record)
        .unwrap();
}

#[tokio::test]
async fn without_seeds_each_asks_what_a_tag_means_and_one_reads_the_manifest() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let mirror = |name| (name, Role::Mirror);
    let owner = ResolverTestNode::start_as(mirror("owner"), &fake, MINUTE, &[]).await;
    found(owner.tag("a", "v1").await);
    let other = fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#);
    mislead(&owner, "a", other);
    let owners = std::slice::from_ref(&owner.host);
    for name in ["one", "two", "three"] {
        let node = ResolverTestNode::start_as(mirror(name), &fake, MINUTE, owners).await;
        let tag = found(node.tag("a", "v1").await);
        assert_eq!((tag.digest, tag.stale), (image.manifest, false));
    }
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (4, 1));
}

#[tokio::test]
async fn a_tag_from_a_mirror_is_stale_and_used_only_in_an_outage() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let mirror = |name| (name, Role::Mirror);
    let holder = ResolverTestNode::start_as(mirror("holder"), &fake, MINUTE, &[]).await;
    found(holder.tag("a", "v1").await);
    let node = ResolverTestNode::start_as(mirror("me"), &fake, MINUTE, &[]).await;
    let holders = std::slice::from_ref(&holder.host);
    let resolved = node
        .resolver
        .nodes
        .newest(
            holders,
            &repository_named("a"),
            &v1(),
            StalenessLimit::Stretched,
        )
        .await;
    assert!(resolved.unwrap().stale);
    // This node passes it on as stale, too.
    assert!(found(node.held("a", v1()).await).stale);
    let head_count = fake.asked("HEAD ");
    let tag = found(node.tag("a", "v1").await);
    assert_eq!((tag.digest, tag.stale), (image.manifest, false));
    assert_eq!(fake.asked("HEAD "), head_count + 1);
}

#[tokio::test]
async fn a_mirrors_not_found_is_checked_upstream() {
    let (fake, empty) = (MockRegistry::start(), MockRegistry::start());
    let image = fake.image("a", 1000);
    let owner = ResolverTestNode::start_as(("owner", Role::Mirror), &empty, MINUTE, &[]).await;
    let owners = std::slice::from_ref(&owner.host);
    let node = ResolverTestNode::start_as(("me", Role::Mirror), &fake, MINUTE, owners).await;
    let layer = node
        .resolver
        .blob(&repository_named("a"), &image.layer)
        .await;
    assert_eq!(found(layer).size, 1000);
    assert_eq!(empty.asked("HEAD "), 1);
}

#[tokio::test]
async fn the_next_seed_knows_a_tag_when_the_one_that_asked_for_it_is_gone() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let one = ResolverTestNode::start("one", &fake, MINUTE, &[]).await;
    let two = ResolverTestNode::start("two", &fake, MINUTE, std::slice::from_ref(&one.host)).await;
    let seeds = vec![one.host.clone(), two.host.clone()];
    for seed in [&one, &two] {
        seed.membership.send_modify(|members| {
            *members = Arc::new(ClusterView {
                seeds: seeds.clone(),
                ..ClusterView::default()
            });
        });
    }
    let first = owners::owners(&repository_named("a"), &seeds, &"me".parse().unwrap()).remove(0);
    let (owner, next) = if first.id == one.host.id {
        (one, two)
    } else {
        (two, one)
    };
    found(owner.tag("a", "v1").await);
    let known = async {
        while !matches!(next.held("a", v1()).await, ResolveReply::Found(_)) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(MINUTE, known).await.unwrap();
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (1, 1));
    owner.shutdown.drain();
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let new = ResolverTestNode::start_as(("new", Role::Mirror), &fake, MINUTE, &seeds).await;
    assert_eq!(found(new.tag("a", "v1").await).digest, image.manifest);
}

#[tokio::test]
async fn only_the_word_of_both_owning_seeds_leaves_a_registry_to_mirrors() {
    let (fake, failing) = (MockRegistry::start(), MockRegistry::start());
    let (image, repository) = (fake.image("a", 1000), repository_named("a"));
    failing.fail(Some(StatusCode::BAD_GATEWAY));
    let declining = async |name, role| {
        let other = settings::UpstreamSettings {
            name: "other.test".parse().unwrap(),
            ..settings_for(&fake, MINUTE)
        };
        ResolverTestNode::start_with((name, role), other, &[]).await
    };
    let (one, two) = (
        declining("one", Role::Seed).await,
        declining("two", Role::Seed).await,
    );
    let mirror = declining("mirror", Role::Mirror).await;
    let cut_off = ResolverTestNode::start("cut-off", &failing, MINUTE, &[]).await;
    let gone = declining("gone", Role::Seed).await;
    gone.shutdown.drain();
    for (second, is_left) in [
        (&two, true),
        (&cut_off, false),
        (&gone, false),
        (&mirror, false),
    ] {
        let owners = [one.host.clone(), second.host.clone()];
        let node = ResolverTestNode::start_as(("me", Role::Mirror), &fake, MINUTE, &owners).await;
        found(node.resolver.blob(&repository, &image.layer).await);
        assert!(!found(node.tag("a", "v1").await).stale);
        let nodes = &node.resolver.nodes;
        assert_eq!(nodes.has_seeds(&repository), !is_left, "{}", second.host.id);
        assert_eq!(nodes.owners(&repository, &v1()).is_empty(), is_left);
        // The seed has got an entry for the registry.
        nodes
            .swarm
            .owner_replied(&one.host, &repository.registry, false);
        assert!(nodes.has_seeds(&repository));
    }
}
