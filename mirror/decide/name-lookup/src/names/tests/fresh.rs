//! A look-up sees every push that has ended before it.

use darner_mock::MockResponse;

use super::*;

/// A registry that decides a response when the request arrives, and sends the one to a `HEAD`
/// later.
fn slow_registry(after: Duration) -> MockRegistry {
    MockRegistry::with_quirk(move |request, normal| {
        if request.is_head() {
            MockResponse { after, ..normal }
        } else {
            normal
        }
    })
}

async fn seed_and_mirror(fake: &MockRegistry, tag_ttl: Duration) -> [ResolverTestNode; 2] {
    let seed = ResolverTestNode::start("seed", fake, tag_ttl, &[]).await;
    let seeds = std::slice::from_ref(&seed.host);
    let mirror = ResolverTestNode::start_as(("me", Role::Mirror), fake, tag_ttl, seeds).await;
    [seed, mirror]
}

fn push(fake: &MockRegistry, version: u32) -> Digest {
    let manifest = format!(r#"{{"schemaVersion":2,"annotations":{{"v":"{version}"}}}}"#);
    let digest = fake.put("a", MANIFEST, manifest.as_bytes());
    fake.tag("a", "v1", digest);
    digest
}

async fn until_asked(fake: &MockRegistry, part: &str, count: usize) {
    while fake.asked(part) < count {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
async fn a_look_up_does_not_join_a_check_from_before_the_push() {
    let fake = slow_registry(Duration::from_millis(300));
    let [seed, mirror] = seed_and_mirror(&fake, Duration::ZERO).await;
    for (node, round) in [&seed, &mirror].into_iter().zip(0..) {
        let (before, heads) = (push(&fake, 2 * round), fake.asked("HEAD "));
        let crowd = async {
            until_asked(&fake, "HEAD ", heads + 1).await;
            let after = push(&fake, 2 * round + 1);
            let crowd = (0..50).map(|_| node.tag("a", "v1"));
            for reply in futures_util::future::join_all(crowd).await {
                let reply = found(reply);
                assert_eq!((reply.digest, reply.stale), (after, false));
            }
        };
        let (first, ()) = tokio::join!(node.tag("a", "v1"), crowd);
        assert_eq!(found(first).digest, before);
        assert!(fake.asked("HEAD ") - heads <= 3, "{}", fake.asked("HEAD "));
    }
}

#[tokio::test]
async fn not_found_from_before_the_push_is_not_shared() {
    let after = Duration::from_millis(300);
    let by_digest = Reference::Digest(push(&MockRegistry::start(), 1));
    for (tag_ttl, reference) in [
        (Duration::ZERO, "v1".parse().unwrap()),
        (MINUTE, "v1".parse().unwrap()),
        (Duration::ZERO, by_digest),
    ] {
        let fake = MockRegistry::with_quirk(move |_, normal| MockResponse { after, ..normal });
        let [_seed, mirror] = seed_and_mirror(&fake, tag_ttl).await;
        let repository = repository_named("a");
        let look_up = || mirror.resolver.manifest(&repository, &reference);
        let later = async {
            until_asked(&fake, "", 1).await;
            let pushed = push(&fake, 1);
            assert_eq!(found(look_up().await).digest, pushed);
        };
        tokio::join!(look_up(), later);
    }
}

/// The seed says "pending" first, and the mirror's repeated request is no new client.
#[tokio::test]
async fn a_registry_slower_than_the_seeds_deadline_still_answers_in_time() {
    let delay = timeouts::OWNER_DEADLINE + Duration::from_secs(2);
    let fake = slow_registry(delay);
    let pushed = push(&fake, 1);
    let [_seed, mirror] = seed_and_mirror(&fake, Duration::ZERO).await;
    let reply = timeout(delay + Duration::from_millis(2500), mirror.tag("a", "v1")).await;
    assert_eq!(found(reply.unwrap()).digest, pushed);
}

#[tokio::test]
async fn the_copy_at_the_next_seed_causes_no_request() {
    let fake = MockRegistry::start();
    let one = ResolverTestNode::start("one", &fake, Duration::ZERO, &[]).await;
    let two = ResolverTestNode::start("two", &fake, Duration::ZERO, &[]).await;
    let seeds = vec![one.host.clone(), two.host.clone()];
    for seed in [&one, &two] {
        seed.set_owners(&seeds).await;
    }
    let mirror =
        ResolverTestNode::start_as(("me", Role::Mirror), &fake, Duration::ZERO, &seeds).await;
    for version in 1..=2 {
        let pushed = push(&fake, version);
        found(mirror.tag("a", "v1").await);
        for seed in [&one, &two] {
            seed.until_vouched("a", Some(pushed)).await;
        }
    }
    assert_eq!(fake.asked("HEAD "), 2);
}

#[tokio::test]
async fn a_seed_that_caches_tags_decides_for_its_mirrors() {
    let fake = MockRegistry::start();
    let before = push(&fake, 1);
    let seed = ResolverTestNode::start("seed", &fake, MINUTE, &[]).await;
    found(seed.tag("a", "v1").await);
    push(&fake, 2);
    let seeds = std::slice::from_ref(&seed.host);
    let mirror =
        ResolverTestNode::start_as(("me", Role::Mirror), &fake, Duration::ZERO, seeds).await;
    assert_eq!(found(mirror.tag("a", "v1").await).digest, before);
}

#[tokio::test]
async fn a_missing_manifest_ends_the_caching_of_its_tag() {
    let fake = MockRegistry::start();
    let child = Digest::sha256(b"removed after the next push");
    let entry = serde_json::json!({"mediaType": MANIFEST, "digest": child.to_string(), "size": 27});
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [entry]});
    let index = fake.put("a", darner_mock::INDEX, index.to_string().as_bytes());
    fake.tag("a", "v1", index);
    let [_seed, mirror] = seed_and_mirror(&fake, MINUTE).await;
    found(mirror.tag("a", "v1").await);
    let pushed = push(&fake, 1);
    for (missing, expected) in [(Digest::sha256(b"never listed"), index), (child, pushed)] {
        let (repository, missing) = (repository_named("a"), Reference::Digest(missing));
        assert_eq!(
            mirror.resolver.manifest(&repository, &missing).await,
            ResolveReply::NotFound
        );
        assert_eq!(found(mirror.tag("a", "v1").await).digest, expected);
    }
}
