//! Which nodes are trusted to resolve a tag.

use darner_service_settings::UpstreamSettings;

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
async fn without_seeds_each_mirror_resolves_a_tag_and_one_reads_the_manifest() {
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
    // The owner confirms the digest that the others have told it.
    owner.until_vouched("a", Some(image.manifest)).await;
    assert!(
        (5..=7).contains(&fake.asked("HEAD ")),
        "{}",
        fake.asked("HEAD ")
    );
    assert_eq!(fake.asked("GET "), 1);
}

#[tokio::test]
async fn it_takes_two_mirrors_to_vouch_for_a_tag_and_one_to_withhold_it() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let start =
        async |name| ResolverTestNode::start_as((name, Role::Mirror), &fake, MINUTE, &[]).await;
    let (node, holders) = (
        start("me").await,
        [start("one").await, start("two").await, start("three").await],
    );
    for holder in &holders {
        found(holder.tag("a", "v1").await);
    }
    mislead(&holders[2], "a", Digest::sha256(b"another image"));
    let [one, two, wrong] = holders.each_ref().map(|it| it.host.clone());
    for (asked, expected) in [
        (vec![one.clone()], Err(TagGap::Unvouched)),
        (vec![one.clone(), one.clone()], Err(TagGap::Unvouched)),
        (vec![one.clone(), two.clone()], Ok(image.manifest)),
        (vec![one, two, wrong], Err(TagGap::Superseded)),
    ] {
        assert_eq!(node.chosen("a", &asked).await.map(|it| it.digest), expected);
    }
}

#[tokio::test]
async fn both_owners_confirm_a_changed_digest_once() {
    let fake = MockRegistry::start();
    let start = async |name| {
        ResolverTestNode::start_as((name, Role::Mirror), &fake, Duration::ZERO, &[]).await
    };
    let (node, owners) = (start("me").await, [start("one").await, start("two").await]);
    let hosts = owners.each_ref().map(|it| it.host.clone());
    for node in owners.iter().chain([&node]) {
        node.set_owners(&hosts).await;
    }
    for (size, heads) in [(10, 3), (10, 4), (20, 7)] {
        let pushed = fake.image("a", size).manifest;
        found(node.tag("a", "v1").await);
        for owner in &owners {
            owner.until_vouched("a", Some(pushed)).await;
        }
        assert_eq!(fake.asked("HEAD /v2/a/manifests/v1"), heads);
    }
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
    let two = ResolverTestNode::start("two", &fake, MINUTE, &[]).await;
    let seeds = vec![one.host.clone(), two.host.clone()];
    for seed in [&one, &two] {
        seed.set_owners(&seeds).await;
    }
    let first = owners::owners(&repository_named("a"), &seeds, &"me".parse().unwrap()).remove(0);
    let (owner, next) = if first.id == one.host.id {
        (one, two)
    } else {
        (two, one)
    };
    found(owner.tag("a", "v1").await);
    next.until_vouched("a", Some(image.manifest)).await;
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (1, 1));
    owner.shutdown.drain();
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    let new = ResolverTestNode::start_as(("new", Role::Mirror), &fake, MINUTE, &seeds).await;
    assert_eq!(
        new.chosen("a", &[]).await.map(|it| it.digest),
        Ok(image.manifest)
    );
}

#[tokio::test]
async fn only_the_word_of_both_owning_seeds_leaves_a_registry_to_mirrors() {
    let (fake, failing) = (MockRegistry::start(), MockRegistry::start());
    let (image, repository) = (fake.image("a", 1000), repository_named("a"));
    failing.fail(Some(StatusCode::BAD_GATEWAY));
    let declining = async |name, role| {
        let other = UpstreamSettings {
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
