//! Tenants with credentials, and a registry with outages, with a complete mirror.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_service::clock::system_time;
use reqwest::Method;

use super::*;

pub(super) const ALICE: (&str, &str) = ("authorization", "Bearer alice-canary-5ecre7");
pub(super) const BOB: (&str, &str) = ("authorization", "Bearer bob-canary-5ecre7");

/// Two tenants whose repositories share a layer.
async fn tenants() -> (MockRegistry, RegistryFront, [MockImage; 2]) {
    let fake = MockRegistry::start();
    let images = [fake.image("alice/app", 5000), fake.image("bob/app", 5000)];
    fake.allow("alice/app", &[ALICE.1]);
    fake.allow("bob/app", &[BOB.1]);
    let front = RegistryFront::start(&fake).await;
    (fake, front, images)
}

/// The parts of an answer that do not depend on the time.
async fn whole(answer: reqwest::Response) -> String {
    let status = answer.status();
    let mut headers: Vec<_> = answer
        .headers()
        .iter()
        .filter(|(name, _)| *name != "date")
        .map(|(name, value)| format!("{name}: {value:?}"))
        .collect();
    headers.sort();
    let body = answer.bytes().await.unwrap();
    format!("{status} {headers:?} {body:?}")
}

pub(super) async fn pull(
    front: &RegistryFront,
    repository: &str,
    layer: &impl std::fmt::Display,
    credential: (&str, &str),
) {
    for path in [
        format!("/v2/{repository}/manifests/v1"),
        format!("/v2/{repository}/blobs/{layer}"),
    ] {
        let answer = front.send(Method::GET, &path, &[credential]).await;
        assert_eq!(answer.status(), 200, "{path}");
        answer.bytes().await.unwrap();
    }
}

pub(super) async fn check_served_by_digest(
    front: &RegistryFront,
    image: &MockImage,
    credential: (&str, &str),
) {
    let manifest = format!("/v2/alice/app/manifests/{}", image.manifest);
    let manifest = front.send(Method::GET, &manifest, &[credential]).await;
    assert_eq!(manifest.status(), 200);
    let layer = format!("/v2/alice/app/blobs/{}", image.layer);
    let layer = front.send(Method::GET, &layer, &[credential]).await;
    assert_eq!(layer.bytes().await.unwrap(), image.layer_bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_are_isolated_and_refusals_do_not_reveal_cached_content() {
    let (_fake, front, [image, other]) = tenants().await;
    // Both images have this layer, so knowing its digest proves nothing.
    assert_eq!(image.layer, other.layer);
    let paths = [
        "/v2/alice/app/manifests/v1".to_owned(),
        format!("/v2/alice/app/manifests/{}", image.manifest),
        format!("/v2/alice/app/blobs/{}", image.layer),
    ];
    let callers: [&[(&str, &str)]; 3] = [&[], &[BOB], &[("authorization", "Bearer wrong")]];
    let mut before = Vec::new();
    for path in &paths {
        for caller in callers {
            for method in [Method::GET, Method::HEAD] {
                before.push(whole(front.send(method, path, caller).await).await);
            }
        }
    }
    assert!(before.iter().all(|answer| answer.starts_with("401")));
    pull(&front, "alice/app", &image.layer, ALICE).await;
    pull(&front, "bob/app", &image.layer, BOB).await;
    let mut after = Vec::new();
    for path in &paths {
        for caller in callers {
            for method in [Method::GET, Method::HEAD] {
                after.push(whole(front.send(method, path, caller).await).await);
            }
        }
    }
    assert_eq!(before, after);
}

#[tokio::test(flavor = "multi_thread")]
async fn authorised_content_is_served_from_the_store_the_second_time() {
    let (fake, front, [image, _]) = tenants().await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    let bodies = fake.asked("GET /v2/alice/app/blobs/");
    let path = format!("/v2/alice/app/blobs/{}", image.layer);
    front.until_stored(&path, &[ALICE]).await;
    let part = [ALICE, ("range", "bytes=10-19")];
    let part = front.send(Method::GET, &path, &part).await;
    assert_eq!(part.status(), 206);
    assert_eq!(text(&part, "x-darner-source"), "store");
    assert_eq!(part.bytes().await.unwrap(), image.layer_bytes.slice(10..20));
    let head = front.send(Method::HEAD, &path, &[ALICE]).await;
    assert_eq!(text(&head, "content-length"), "5000");
    assert_eq!(fake.asked("GET /v2/alice/app/blobs/"), bodies);
    // Upstream is asked about a tag for every request, but not about a linked digest.
    let heads = fake.asked("HEAD /v2/alice/app/blobs/");
    front.send(Method::GET, &path, &[ALICE]).await;
    assert_eq!(fake.asked("HEAD /v2/alice/app/blobs/"), heads);
    // The client has no access to the other repository, although the layer is stored.
    let others = format!("/v2/bob/app/blobs/{}", image.layer);
    assert_eq!(
        front.send(Method::GET, &others, &[ALICE]).await.status(),
        401
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_access_ends_at_the_next_check() {
    let (fake, front, [image, _]) = tenants().await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    fake.allow("alice/app", &[]);
    let tag = front
        .send(Method::GET, "/v2/alice/app/manifests/v1", &[ALICE])
        .await;
    assert_eq!(tag.status(), 401);
    // The refusal ends all other grants of the credential too.
    let path = format!("/v2/alice/app/blobs/{}", image.layer);
    assert_eq!(front.send(Method::GET, &path, &[ALICE]).await.status(), 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn during_an_outage_grants_continue_for_digests_and_other_requests_fall_back() {
    for status in [StatusCode::BAD_GATEWAY, StatusCode::TOO_MANY_REQUESTS] {
        let (fake, front, [image, _]) = tenants().await;
        pull(&front, "alice/app", &image.layer, ALICE).await;
        fake.fail(Some(status));
        check_served_by_digest(&front, &image, ALICE).await;
        let tag = front
            .send(Method::GET, "/v2/alice/app/manifests/v1", &[ALICE])
            .await;
        assert_eq!(code(tag).await.0, 503);
        let blob = format!("/v2/alice/app/blobs/{}", image.layer);
        for caller in [&[][..], &[BOB]] {
            let tag = front
                .send(Method::GET, "/v2/alice/app/manifests/v1", caller)
                .await;
            assert_eq!(code(tag).await.0, 503);
            let blob = front.send(Method::GET, &blob, caller).await;
            assert_eq!(code(blob).await, (404, "BLOB_UNKNOWN".to_owned()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn password_challenge_is_repeated_while_the_registry_is_down() {
    let fake = MockRegistry::start();
    let image = fake.image("alice/app", 5000);
    let alice = ("authorization", "Basic YWxpY2U6Y2FuYXJ5");
    fake.allow("alice/app", &[alice.1]);
    let front = RegistryFront::start(&fake).await;
    let tag = "/v2/alice/app/manifests/v1";
    let blob = format!("/v2/alice/app/blobs/{}", image.layer);
    for outage in [None, Some(StatusCode::BAD_GATEWAY)] {
        fake.fail(outage);
        // Like runtimes: first without credentials, then with the password after the challenge.
        for path in [tag, &blob, "/v2/never/heard-of/manifests/v1"] {
            let response = front.get(path).await;
            if path.contains("never") && outage.is_none() {
                continue;
            }
            assert_eq!(response.status(), 401, "{path} {outage:?}");
            assert_eq!(
                text(&response, "www-authenticate"),
                r#"Basic realm="reg.test""#
            );
        }
        check_served_by_digest(&front, &image, alice).await;
        front.until_stored(&blob, &[alice]).await;
        let wrong = [("authorization", "Basic d3Jvbmc6d3Jvbmc=")];
        let refused = front.send(Method::GET, &blob, &wrong).await;
        assert_eq!(refused.status(), if outage.is_some() { 404 } else { 401 });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_content_revokes_no_grant() {
    let (fake, front, [image, _]) = tenants().await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    // Like programs that look for signatures.
    let signature = format!(
        "/v2/alice/app/manifests/sha256-{}.sig",
        image.manifest.hex()
    );
    let absent = front.send(Method::GET, &signature, &[ALICE]).await;
    assert_eq!(absent.status(), 404);
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    check_served_by_digest(&front, &image, ALICE).await;
}

/// A token with an expiry time.
fn token(seconds_from_now: i64) -> String {
    let now = system_time().duration_since(std::time::UNIX_EPOCH);
    let ends = now
        .unwrap()
        .as_secs()
        .saturating_add_signed(seconds_from_now);
    let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"exp":{ends}}}"#));
    format!("Bearer e30.{claims}.sig")
}

#[tokio::test(flavor = "multi_thread")]
async fn token_accepted_upstream_is_valid_despite_clock_skew() {
    let (fake, front, [image, _]) = tenants().await;
    let token = token(-60);
    fake.allow("alice/app", &[&token]);
    let alice = ("authorization", token.as_str());
    pull(&front, "alice/app", &image.layer, alice).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_credential_does_not_shadow_a_new_one() {
    let (fake, front, [image, _]) = tenants().await;
    let new = token(60);
    pull(&front, "alice/app", &image.layer, ALICE).await;
    fake.allow("alice/app", &[&new]);
    let other = fake.put("alice/app", "a/b", b"another layer");
    let path = format!("/v2/alice/app/blobs/{other}");
    let credential = [("authorization", new.as_str())];
    front.send(Method::GET, &path, &credential).await;
    let served = front.send(Method::GET, &path, &credential).await;
    assert_eq!(served.bytes().await.unwrap(), "another layer");
}

#[tokio::test(flavor = "multi_thread")]
async fn private_content_is_not_sent_to_peers() {
    let (fake, front, [private, _]) = tenants().await;
    pull(&front, "alice/app", &private.layer, ALICE).await;
    let layer = format!("/v2/alice/app/blobs/{}", private.layer);
    front.until_stored(&layer, &[ALICE]).await;
    // An unknown route answers 404 too, so a public image is the control. Its size gives it other
    // digests.
    let public = fake.image("public/app", 6000);
    assert_eq!(front.get("/v2/public/app/manifests/v1").await.status(), 200);
    let layer = format!("/v2/public/app/blobs/{}", public.layer);
    front.until_stored(&layer, &[]).await;
    for (image, status) in [(public, 200), (private, 404)] {
        for digest in [image.layer, image.manifest] {
            let url = format!("http://{}/v1/tasks/{digest}/pieces?want=0-0", front.pieces);
            let response = front.client.get(&url).send().await.unwrap();
            assert_eq!(response.status(), status, "{url}");
            response.bytes().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_not_written_to_disk() {
    let (_fake, front, [image, _]) = tenants().await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    let secret = b"canary-5ecre7";
    // A file may be renamed between listing and reading. Then the test starts again.
    let files = std::iter::repeat_with(|| contents(front._directory.path()));
    let files = files.take(1000).flatten().next().expect("files to rest");
    assert!(files.len() > 3, "{:?}", files.keys());
    for (file, bytes) in files {
        let there = bytes.windows(secret.len()).any(|place| place == secret);
        assert!(!there, "{}", file.display());
    }
}

/// The contents of all files below `directory`; `None` if one disappeared meanwhile.
fn contents(directory: &Path) -> Option<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = Vec::new();
    list(directory, &mut files);
    let read = files.into_iter().map(|file| match std::fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        bytes => Some((file, bytes.unwrap())),
    });
    read.collect()
}

fn list(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            list(&path, files)
        } else {
            files.push(path)
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_private_bytes_are_cut_off_and_not_kept() {
    let (fake, front, [image, _]) = tenants().await;
    fake.corrupt("alice/app", &image.layer);
    let path = format!("/v2/alice/app/blobs/{}", image.layer);
    for _ in 0..2 {
        // Small content is checked before anything is sent, so the client gets an error.
        let answer = front.send(Method::GET, &path, &[ALICE]).await;
        assert_eq!(code(answer).await, (404, "BLOB_UNKNOWN".to_owned()));
    }
    let large = fake.image("alice/app", 2_000_000);
    fake.corrupt("alice/app", &large.layer);
    let path = format!("/v2/alice/app/blobs/{}", large.layer);
    for _ in 0..2 {
        assert!(front.fails_on_corrupt(&path, &[ALICE]).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_content_is_served_on_the_callers_own_credentials() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    fake.make_private("a");
    let front = RegistryFront::start(&fake).await;
    let paths = [
        "/v2/a/manifests/v1".to_owned(),
        format!("/v2/a/blobs/{}", image.layer),
    ];
    let good = [("authorization", "Bearer good")];
    for path in &paths {
        let refused = front.get(path).await;
        assert_eq!(refused.status(), 401);
        assert!(text(&refused, "www-authenticate").contains(&front.address.to_string()));
        assert!(!refused.headers().contains_key("x-darner-source"));
        let served = front.send(reqwest::Method::GET, path, &good).await;
        assert_eq!(served.status(), 200);
        assert_eq!(text(&served, "x-darner-source"), "upstream");
        assert!(!served.bytes().await.unwrap().is_empty());
        // The next client cannot read what was downloaded for this one.
        assert_eq!(front.get(path).await.status(), 401);
    }
    front.until_stored(&paths[1], &good).await;
    assert_eq!(front.get(&paths[1]).await.status(), 401);
    let part = [good[0], ("range", "bytes=5-9")];
    let part = front.send(reqwest::Method::GET, &paths[1], &part).await;
    assert_eq!(part.status(), 206);
    assert_eq!(part.bytes().await.unwrap(), image.layer_bytes.slice(5..10));
}

pub(super) const MALLORY: (&str, &str) = ("authorization", "Bearer mallory");

/// Alice's image, which the mirror has stored, and Mallory's registry with the repository `x`.
pub(super) async fn with_hostile_registry() -> (RegistryFront, MockImage, MockRegistry) {
    let (fake, others) = (MockRegistry::start(), MockRegistry::start());
    let image = fake.image("alice/app", 5000);
    fake.allow("alice/app", &[ALICE.1]);
    others.allow("x", &[MALLORY.1]);
    let front = RegistryFront::with(&fake, |settings| {
        let mut other = upstream_at(&others);
        other.name = "c.test".parse().unwrap();
        settings.upstreams.push(other);
    })
    .await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    let path = format!("/v2/alice/app/blobs/{}", image.layer);
    front.until_stored(&path, &[ALICE]).await;
    (front, image, others)
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_a_digest_in_a_manifest_gives_no_access() {
    let (front, image, others) = with_hostile_registry().await;
    let (layer, manifest) = (image.layer, image.manifest);
    let text = format!(
        r#"{{"schemaVersion":2,"blobs":[{{"digest":"{layer}","size":5000}}],"manifests":[{{"digest":"{manifest}","size":9}}]}}"#
    );
    let digest = others.put("x", MANIFEST, text.as_bytes());
    others.tag("x", "v1", digest);
    let listed = front.send(Method::GET, "/v2/x/manifests/v1?ns=c.test", &[MALLORY]);
    assert_eq!(listed.await.status(), 200);
    for path in [format!("blobs/{layer}"), format!("manifests/{manifest}")] {
        let path = format!("/v2/x/{path}?ns=c.test");
        for method in [Method::HEAD, Method::GET] {
            let stolen = front.send(method, &path, &[MALLORY]).await;
            assert_eq!(stolen.status(), 404, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_that_confirms_everything_gives_access_only_to_its_own_content() {
    let (front, image, others) = with_hostile_registry().await;
    others.put("x", "application/octet-stream", &image.layer_bytes);
    others.corrupt("x", &image.layer);
    let path = format!("/v2/x/blobs/{}?ns=c.test", image.layer);
    for _ in 0..3 {
        assert!(front.fails_on_corrupt(&path, &[MALLORY]).await);
    }
    // After the registry has sent the content itself, the stored copy can be used.
    others.corrupt("x", &image.layer);
    front.until_stored(&path, &[MALLORY]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_403_ends_a_grant_only_if_it_is_for_a_known_name() {
    let signature = format!("sha256-{}.sig", "0".repeat(64));
    for (forbidden, expected) in [(signature.as_str(), 200), ("v1", 503)] {
        let (fake, front, [image, _]) = tenants().await;
        pull(&front, "alice/app", &image.layer, ALICE).await;
        fake.fail(Some(StatusCode::FORBIDDEN));
        let (path, requests) = (
            format!("/v2/alice/app/manifests/{forbidden}"),
            fake.asked(""),
        );
        assert_eq!(
            front.send(Method::HEAD, &path, &[ALICE]).await.status(),
            403
        );
        assert_eq!(fake.asked(""), requests + 1);
        fake.fail(Some(StatusCode::BAD_GATEWAY));
        let manifest = format!("/v2/alice/app/manifests/{}", image.manifest);
        let manifest = front.send(Method::GET, &manifest, &[ALICE]).await;
        assert_eq!(manifest.status(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successful_head_opens_no_content_also_during_an_outage() {
    // Any token will do for `HEAD`.
    let fake = MockRegistry::with_quirk(|request, normal| {
        if request.header("authorization") == BOB.1 && !request.is_head() {
            darner_mock::MockResponse::refusal(403)
        } else {
            normal
        }
    });
    let image = fake.image("alice/app", 50_000);
    fake.allow("alice/app", &[ALICE.1, BOB.1]);
    let front = RegistryFront::start(&fake).await;
    pull(&front, "alice/app", &image.layer, ALICE).await;
    for outage in [None, Some(StatusCode::BAD_GATEWAY)] {
        for part in [
            format!("manifests/{}", image.manifest),
            format!("blobs/{}", image.layer),
        ] {
            fake.fail(None);
            let head = front
                .send(Method::HEAD, "/v2/alice/app/manifests/v1", &[BOB])
                .await;
            assert_eq!(head.status(), 200);
            fake.fail(outage);
            let get = front
                .send(Method::GET, &format!("/v2/alice/app/{part}"), &[BOB])
                .await;
            assert!(!get.status().is_success(), "{part}, {outage:?}");
        }
    }
}
