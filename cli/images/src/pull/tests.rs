//! Pulls from the mock registry, with injected faults.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use darner_mock::{INDEX, InjectedFault, MANIFEST, MockResponse};
use serde_json::{Value, json};
use tempfile::TempDir;

mod bundles;
mod fixture;

use super::*;
use fixture::PullFixture;

fn bytes(length: usize, seed: u8) -> Vec<u8> {
    (0..length)
        .map(|at| (at as u8).wrapping_mul(31) ^ seed)
        .collect()
}

fn digest(descriptor: &Value) -> Digest {
    descriptor["digest"].as_str().unwrap().parse().unwrap()
}

fn held(output: &Path, descriptor: &Value) -> Option<Vec<u8>> {
    let hex = digest(descriptor).hex();
    fs::read(output.join("blobs/sha256").join(hex)).ok()
}

fn index(output: &Path) -> Vec<Value> {
    let text = fs::read_to_string(output.join("index.json")).unwrap();
    let index: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(index["schemaVersion"], 2);
    index["manifests"].as_array().unwrap().clone()
}

fn platform(text: &str) -> PlatformChoice {
    PlatformChoice::Only(text.parse().unwrap())
}

fn output() -> TempDir {
    tempfile::tempdir().unwrap()
}

#[tokio::test]
async fn an_index_is_resolved_and_the_image_laid_out() {
    let (registry, dir) = (PullFixture::start(), output());
    let shared = registry.blob(bytes(5000, 1));
    let mut entries = Vec::new();
    for (architecture, seed) in [("arm64", 2), ("amd64", 3)] {
        let layers = [
            shared.clone(),
            registry.blob(bytes(100_000, seed)),
            shared.clone(),
        ];
        let mut entry = registry.image(None, architecture, &layers);
        entry["platform"] = json!({ "os": "linux", "architecture": architecture });
        entries.push((entry, layers));
    }
    let document = json!({
        "schemaVersion": 2,
        "mediaType": INDEX,
        "manifests": entries.iter().map(|(entry, _)| entry).collect::<Vec<_>>(),
    });
    let top = registry.manifest(Some("1"), INDEX, &document);
    let output = dir.path().join("new/layout");
    let pulled = registry
        .pull(":1", &output, platform("linux/amd64"))
        .await
        .unwrap();

    let (entry, layers) = &entries[1];
    assert_eq!(pulled.digest, digest(entry));
    assert_eq!(pulled.fetched, pulled.bytes);
    assert_eq!(held(&output, &layers[0]).unwrap(), bytes(5000, 1));
    assert_eq!(held(&output, &layers[1]).unwrap(), bytes(100_000, 3));
    assert!(held(&output, entry).is_some());
    assert!(held(&output, &entries[0].0).is_none(), "the other platform");
    let version = fs::read_to_string(output.join("oci-layout")).unwrap();
    assert_eq!(version, r#"{"imageLayoutVersion":"1.0.0"}"#);
    let named = &index(&output)[..];
    assert_eq!(named.len(), 1);
    assert_eq!(named[0]["digest"], entry["digest"]);
    assert_eq!(named[0]["mediaType"], MANIFEST);
    assert_eq!(named[0]["size"], entry["size"]);
    assert_eq!(named[0]["platform"], entry["platform"]);
    assert_eq!(
        named[0]["annotations"]["org.opencontainers.image.ref.name"],
        "1"
    );
    assert!(!output.join(".partial").exists());
    assert_eq!(
        registry.requests(&layers[0]),
        ["?ns=registry.example%3A5000 "],
        "once"
    );

    // All platforms into the same directory: what is there is not fetched again.
    let all = registry
        .pull(":1", &output, PlatformChoice::All)
        .await
        .unwrap();
    assert_eq!(all.digest, digest(&top));
    assert!(all.fetched < 110_000 && all.bytes > 205_000, "{all:?}");
    assert_eq!(held(&output, &entries[0].1[1]).unwrap(), bytes(100_000, 2));
    let named = &index(&output)[..];
    assert_eq!(named.len(), 1, "the name has moved");
    assert_eq!(
        (&named[0]["digest"], &named[0]["mediaType"]),
        (&top["digest"], &json!(INDEX))
    );

    let missing = registry
        .pull(":1", &output, platform("linux/s390x"))
        .await
        .unwrap_err();
    let message = missing.full_message();
    assert!(
        message.contains("only for linux/arm64, linux/amd64"),
        "{message}"
    );
}

#[tokio::test]
async fn a_pull_of_a_missing_image_leaves_no_files() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(3000, 1));
    registry.image(Some("1"), "arm64", std::slice::from_ref(&layer));
    let output = dir.path().join("new/layout");
    for (name, choice) in [
        (":missing", PlatformChoice::Host),
        (":1", platform("linux/s390x")),
    ] {
        registry.pull(name, &output, choice).await.unwrap_err();
        assert!(!dir.path().join("new").exists(), "{name}");
    }
    // Images that are in the layout stay.
    let choice = platform("linux/arm64");
    registry.pull(":1", &output, choice).await.unwrap();
    registry
        .pull(":missing", &output, PlatformChoice::Host)
        .await
        .unwrap_err();
    assert_eq!(index(&output).len(), 1);
    assert!(held(&output, &layer).is_some());
}

#[tokio::test]
async fn a_second_pull_fetches_nothing_and_repairs_what_is_broken() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(3000, 1));
    registry.image(
        Some("latest"),
        "amd64",
        &[layer.clone(), registry.blob(Bytes::new())],
    );
    let first = registry
        .pull("", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    let second = registry
        .pull("", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    assert_eq!((second.fetched, second.bytes), (0, first.bytes));
    let path = dir.path().join("blobs/sha256").join(digest(&layer).hex());
    fs::write(&path, bytes(3000, 2)).unwrap();
    let third = registry
        .pull("", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    assert_eq!(third.fetched, 3000);
    assert_eq!(fs::read(&path).unwrap(), bytes(3000, 1));
}

#[tokio::test]
async fn an_interrupted_blob_is_resumed() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(300_000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    let faults = [
        InjectedFault::Cut(100_000),
        InjectedFault::Status(503),
        InjectedFault::Cut(0),
        InjectedFault::Cut(150_000),
    ];
    registry.fault(&layer, &faults);
    let pulled = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    assert_eq!(pulled.fetched, pulled.bytes, "nothing came twice");
    assert_eq!(held(dir.path(), &layer).unwrap(), bytes(300_000, 1));
    let ranges = registry.requests(&layer);
    let ranges: Vec<_> = ranges
        .iter()
        .map(|line| line.split(' ').next_back().unwrap())
        .collect();
    let expected = [
        "",
        "bytes=100000-",
        "bytes=100000-",
        "bytes=100000-",
        "bytes=250000-",
    ];
    assert_eq!(ranges, expected);
}

/// Otherwise the mirror would prefetch small layers, and `darner verify` would name the store as
/// their source.
#[tokio::test]
async fn a_check_requests_whole_blobs_as_ranges() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(3000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    registry.check("1", dir.path()).await.unwrap();
    let requests = registry.requests(&layer);
    assert!(matches!(&requests[..], [one] if one.ends_with(" bytes=0-")));
}

#[tokio::test]
async fn a_mirror_without_ranges_serves_a_cut_blob_from_the_beginning() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(300_000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    registry.fault(
        &layer,
        &[InjectedFault::Cut(100_000), InjectedFault::IgnoreRange],
    );
    let pulled = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    assert_eq!(pulled.fetched, pulled.bytes + 100_000);
    assert_eq!(held(dir.path(), &layer).unwrap(), bytes(300_000, 1));
}

#[tokio::test]
async fn wrong_bytes_before_a_cut_are_replaced() {
    for sends_all_again in [true, false] {
        let (content, output) = (bytes(3000, 1), output());
        let wrong = MockResponse::new(200, content.clone()).corrupted();
        let all = MockResponse::new(200, content.clone());
        let is_first = AtomicBool::new(true);
        let layer_digest = Digest::sha256(&content).to_string();
        let registry = PullFixture::with_quirk(move |request, normal| {
            if !request.path.ends_with(&layer_digest) {
                normal
            } else if is_first.swap(false, Ordering::Relaxed) {
                wrong.clone().cut_after(2000)
            } else if sends_all_again {
                all.clone()
            } else {
                normal
            }
        });
        let layer = registry.blob(&content);
        registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
        let pulled = registry.pull(":1", output.path(), PlatformChoice::Host);
        pulled.await.unwrap();
        assert_eq!(held(output.path(), &layer).unwrap(), content);
        let requests = registry.requests(&layer).len();
        assert_eq!(requests, if sends_all_again { 2 } else { 3 });
    }
}

#[tokio::test]
async fn the_next_pull_resumes_a_failed_one() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(300_000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    registry.fault(
        &layer,
        &[InjectedFault::Cut(200_000), InjectedFault::Status(404)],
    );
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(matches!(failed, PullError::NotFound { .. }), "{failed}");
    assert!(
        !dir.path().join("index.json").exists(),
        "named before it is whole"
    );
    assert_eq!(held(dir.path(), &layer), None);
    registry.requests(&layer);
    registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
    assert_eq!(
        registry.requests(&layer),
        ["?ns=registry.example%3A5000 bytes=200000-"]
    );
    assert_eq!(held(dir.path(), &layer).unwrap(), bytes(300_000, 1));
}

/// Makes the layout of a pull that has received `content` of a blob.
fn write_leftover(output: &Path, descriptor: &Value, content: &[u8]) {
    fs::create_dir_all(output.join(".partial")).unwrap();
    fs::write(
        output.join("oci-layout"),
        r#"{"imageLayoutVersion":"1.0.0"}"#,
    )
    .unwrap();
    let name = digest(descriptor).to_string().replace(':', "-");
    fs::write(output.join(".partial").join(name), content).unwrap();
}

/// The fixture checks that the progress adds up to the image's size.
#[tokio::test]
async fn a_leftover_of_any_length_counts_as_progress_and_is_not_fetched_again() {
    let registry = PullFixture::start();
    let layer = registry.blob(bytes(3000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    for length in [0, 1, 2999, 3000] {
        let dir = output();
        write_leftover(dir.path(), &layer, &bytes(length, 1));
        let pulled = registry.pull(":1", dir.path(), PlatformChoice::Host);
        let pulled = pulled.await.unwrap();
        assert_eq!(pulled.bytes - pulled.fetched, length as u64);
        assert_eq!(held(dir.path(), &layer).unwrap(), bytes(3000, 1));
    }
}

#[tokio::test]
async fn a_damaged_leftover_is_thrown_away() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(300_000, 1));
    registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    for length in [1000, 300_000, 300_001] {
        let dir = dir.path().join(length.to_string());
        write_leftover(&dir, &layer, &bytes(length, 9));
        registry
            .pull(":1", &dir, PlatformChoice::Host)
            .await
            .unwrap();
        assert_eq!(held(&dir, &layer).unwrap(), bytes(300_000, 1));
    }
}

#[tokio::test]
async fn wrong_bytes_are_not_kept() {
    let (registry, dir) = (PullFixture::start(), output());
    let layer = registry.blob(bytes(3000, 1));
    let image = registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    registry.fault(&layer, &[InjectedFault::Corrupt]);
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(
        matches!(failed, PullError::DigestMismatch { .. }),
        "{failed}"
    );
    assert_eq!(failed.exit_status(), 1);
    assert_eq!(held(dir.path(), &layer), None);
    assert_eq!(
        registry.requests(&layer).len(),
        1,
        "wrong bytes do not get right"
    );
    let mut longer = layer.clone();
    longer["size"] = json!(3001);
    registry.image(Some("2"), "amd64", &[longer]);
    let failed = registry
        .pull(":2", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(matches!(failed, PullError::SizeMismatch { .. }), "{failed}");
    registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();

    registry.fault(&image, &[InjectedFault::Corrupt]);
    let name = format!("@{}", digest(&image));
    let failed = registry
        .pull(&name, output().path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(
        matches!(failed, PullError::DigestMismatch { .. }),
        "{failed}"
    );
}

#[tokio::test]
async fn failures_have_their_exit_status_and_say_what_to_do() {
    let (registry, dir) = (PullFixture::start(), output());
    let image = registry.image(Some("1"), "amd64", &[]);
    let name = format!("@{}", digest(&image));
    for (status, expected, hint) in [
        (401, 5, "no credentials"),
        (403, 5, "is refused"),
        (404, 1, "check its spelling"),
        (503, 1, "the mirror's log"),
    ] {
        registry.fault(&image, &[InjectedFault::Status(status)]);
        let failed = registry
            .pull(&name, dir.path(), PlatformChoice::Host)
            .await
            .unwrap_err();
        assert_eq!(failed.exit_status(), expected);
        let message = failed.full_message();
        assert!(
            message.contains(hint) && message.contains(": by the script"),
            "{message}"
        );
    }
    registry.mock.server.stop().await;
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert_eq!(failed.exit_status(), 4);
    assert!(
        failed.full_message().contains("darner up"),
        "{}",
        failed.full_message()
    );
}

#[tokio::test]
async fn an_image_without_an_index_must_match_the_requested_platform() {
    let (registry, dir) = (PullFixture::start(), output());
    registry.image(Some("1"), "arm64", &[registry.blob(bytes(10, 1))]);
    let failed = registry
        .pull(":1", dir.path(), platform("linux/amd64"))
        .await
        .unwrap_err();
    assert!(
        failed.full_message().contains("only for linux/arm64"),
        "{}",
        failed.full_message()
    );
    registry
        .pull(":1", dir.path(), platform("linux/arm64/v8"))
        .await
        .unwrap();
}

#[tokio::test]
async fn an_index_within_an_index_is_followed_to_the_platform() {
    let (registry, dir) = (PullFixture::start(), output());
    let mut inner = Vec::new();
    let mut images = Vec::new();
    for architecture in ["arm64", "amd64"] {
        let mut entry = registry.image(None, architecture, &[]);
        entry["platform"] = json!({ "os": "linux", "architecture": architecture });
        let document = json!({ "schemaVersion": 2, "manifests": [entry] });
        inner.push(registry.manifest(None, INDEX, &document));
        images.push(entry);
    }
    let document = json!({ "schemaVersion": 2, "manifests": inner });
    registry.manifest(Some("1"), INDEX, &document);
    for (wanted, expected) in [("linux/arm64", &images[0]), ("linux/amd64", &images[1])] {
        let pulled = registry.pull(":1", dir.path(), platform(wanted)).await;
        assert_eq!(pulled.unwrap().digest, digest(expected), "{wanted}");
    }
    let missing = registry.pull(":1", dir.path(), platform("linux/s390x"));
    let message = missing.await.unwrap_err().full_message();
    assert!(
        message.contains("only for linux/arm64, linux/amd64"),
        "{message}"
    );
}

#[tokio::test]
async fn a_layout_has_many_images_and_one_writer() {
    let (registry, dir) = (PullFixture::start(), output());
    let image = registry.image(Some("1"), "amd64", &[registry.blob(bytes(10, 1))]);
    registry.image(Some("2"), "amd64", &[registry.blob(bytes(10, 2))]);
    for name in [
        ":1".to_owned(),
        ":2".to_owned(),
        ":1".to_owned(),
        format!("@{}", digest(&image)),
    ] {
        registry
            .pull(&name, dir.path(), PlatformChoice::Host)
            .await
            .unwrap();
    }
    let names: Vec<_> = index(dir.path())
        .iter()
        .map(|entry| {
            entry["annotations"]["io.containerd.image.name"]
                .as_str()
                .unwrap()
                .to_owned()
        })
        .collect();
    let base = "registry.example:5000/team/app";
    let expected = [
        format!("{base}:2"),
        format!("{base}:1"),
        format!("{base}@{}", digest(&image)),
    ];
    assert_eq!(names, expected);

    let other = layout::Layout::open(dir.path()).await.unwrap();
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(matches!(failed, PullError::InUse(_)), "{failed}");
    drop(other);
    registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_directory_with_other_things_in_it_is_left_alone() {
    let (registry, dir) = (PullFixture::start(), output());
    registry.image(Some("1"), "amd64", &[]);
    fs::write(dir.path().join("thesis.txt"), "mine").unwrap();
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(matches!(failed, PullError::NotLayout(_)), "{failed}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    fs::write(
        dir.path().join("oci-layout"),
        r#"{"imageLayoutVersion":"2.0.0"}"#,
    )
    .unwrap();
    let failed = registry
        .pull(":1", dir.path(), PlatformChoice::Host)
        .await
        .unwrap_err();
    assert!(
        failed.full_message().contains("version \"2.0.0\""),
        "{}",
        failed.full_message()
    );
}

#[tokio::test]
async fn malformed_manifests_are_refused() {
    let (registry, dir) = (PullFixture::start(), output());
    let image = registry.image(None, "amd64", &[]);
    let config = registry.blob("{}");
    let mut other_size = config.clone();
    other_size["size"] = json!(3);
    let mut endless = image.clone();
    endless["platform"] = json!({ "os": "linux", "architecture": "amd64" });
    for _ in 0..10 {
        let document = json!({ "schemaVersion": 2, "manifests": [endless] });
        let platform = endless["platform"].clone();
        endless = registry.manifest(None, INDEX, &document);
        endless["platform"] = platform;
    }
    for (document, expected) in [
        (json!({}), "neither an image manifest nor an index"),
        (json!([]), "is malformed"),
        (
            json!({ "schemaVersion": 2, "manifests": [], "config": config, "layers": [] }),
            "at once",
        ),
        (
            json!({ "schemaVersion": 2, "config": config, "layers": [other_size] }),
            "two sizes",
        ),
        (
            json!({ "schemaVersion": 2, "config": config, "layers": [{ "mediaType": "x", "digest": "sha256:../..", "size": 1 }] }),
            "digest",
        ),
        (
            json!({ "schemaVersion": 2, "manifests": [endless] }),
            "nested",
        ),
    ] {
        registry.manifest(Some("1"), MANIFEST, &document);
        for choice in [platform("linux/amd64"), PlatformChoice::All] {
            let failed = registry.pull(":1", dir.path(), choice).await.unwrap_err();
            assert!(
                failed.full_message().contains(expected),
                "{expected}: {}",
                failed.full_message()
            );
        }
    }
}
