//! The kinds of output, and the partial file beside it.

use std::fs::Permissions;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;

use darner_cli_client::transfer::{ContentVersion, TransferSink as _};

use super::*;
use crate::get::partial::PartialGetFile;

async fn open(output: &Path, name: &str) -> Result<PartialGetFile, GetError> {
    let target = format!("https://a.example/{name}").parse().unwrap();
    PartialGetFile::open(output, &target, ExpectedContent::default()).await
}

/// A partial download with these bytes, of the version with this validator.
async fn start(output: &Path, validator: &str, bytes: &'static str) -> PartialGetFile {
    let mut partial = open(output, "b").await.unwrap();
    let version = ContentVersion::parse(validator);
    partial.restart(version).await.unwrap();
    partial.write(&bytes.into()).await.unwrap();
    partial
}

#[tokio::test]
async fn a_partial_download_is_resumed() {
    let fixture = GetFixture::new();
    let output = &fixture.output();
    let partial = start(output, "\"v1\"", "hel").await;
    assert!(matches!(open(output, "b").await, Err(GetError::InUse(_))));
    drop(partial);
    let mut partial = open(output, "b").await.unwrap();
    let resume = partial.received().resume_point().unwrap();
    assert_eq!((resume.at, resume.if_range), (3, Some("\"v1\"")));
    partial.write(&"lo".into()).await.unwrap();
    let found = partial.finish(None).await.unwrap();
    assert_eq!(found, Digest::sha256(b"hello"));
    assert_eq!((&*fixture.read(""), fixture.files()), ("hello", 1));
}

#[tokio::test]
async fn a_partial_download_of_another_file_is_not_resumed() {
    let fixture = GetFixture::new();
    drop(start(&fixture.output(), "\"v1\"", "hello").await);
    let partial = open(&fixture.output(), "c").await.unwrap();
    assert_eq!(partial.received().len(), 0);
}

#[tokio::test]
async fn wrong_bytes_are_not_kept() {
    let fixture = GetFixture::new();
    std::fs::write(fixture.output(), "before").unwrap();
    let server = scripted(&[|_| MockResponse::new(200, "wrong")]);
    let digest = Digest::sha256(b"right").to_string();
    let failed = fixture.get(&server.url(), &["--digest", &digest]).await;
    assert!(matches!(failed, Err(GetError::DigestMismatch { .. })));
    assert_eq!((&*fixture.read(""), fixture.files()), ("before", 1));
}

#[tokio::test]
async fn links_stay_and_lead_to_the_file() {
    let fixture = GetFixture::new();
    let link = fixture.directory.path().join("current");
    std::fs::write(fixture.output(), "before").unwrap();
    std::os::unix::fs::symlink("out", &link).unwrap();
    start(&link, "", "after").await.finish(None).await.unwrap();
    assert!(link.is_symlink());
    assert_eq!(fixture.read(""), "after");
}

#[tokio::test]
async fn a_file_that_is_replaced_keeps_its_permissions() {
    let fixture = GetFixture::new();
    let output = &fixture.output();
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    for kept in [0o600, 0o755, 0o444] {
        std::fs::write(output, "before").unwrap();
        std::fs::set_permissions(output, Permissions::from_mode(kept)).unwrap();
        let partial = start(output, "", "after").await;
        let partial_path = output.with_file_name(".out.darner-part");
        assert_eq!(mode(&partial_path), kept | 0o600);
        partial.finish(None).await.unwrap();
        assert_eq!((mode(output), &*fixture.read("")), (kept, "after"));
        std::fs::remove_file(output).unwrap();
    }
}

#[tokio::test]
async fn an_open_file_keeps_none_of_its_old_bytes() {
    let fixture = GetFixture::new();
    std::fs::write(fixture.output(), "much longer").unwrap();
    let file = std::fs::File::open(fixture.output()).unwrap();
    let output = PathBuf::from(format!("/dev/fd/{}", file.as_raw_fd()));
    start(&output, "", "x").await.finish(None).await.unwrap();
    assert_eq!(fixture.read(""), "x");
}

#[tokio::test]
async fn a_directory_as_output_is_refused_before_the_download() {
    let fixture = GetFixture::new();
    let directory = fixture.directory.path();
    for output in [directory.to_owned(), directory.join("new/")] {
        assert!(matches!(open(&output, "b").await, Err(GetError::NoFile(_))));
    }
    assert_eq!(fixture.files(), 0);
}

#[tokio::test]
async fn devices_stay() {
    let null = Path::new("/dev/null");
    let found = start(null, "", "x").await.finish(None).await.unwrap();
    assert_eq!(found, Digest::sha256(b"x"));
    assert!(!null.metadata().unwrap().is_file());
}

#[tokio::test]
async fn long_names_work_and_only_resumable_partials_are_kept() {
    let fixture = GetFixture::new();
    let output = fixture.directory.path().join("n".repeat(255));
    for (validator, expected) in [("", 0), ("\"v1\"", 2)] {
        drop(start(&output, validator, "x").await);
        assert_eq!(fixture.files(), expected);
    }
    let partial = open(&output, "b").await.unwrap();
    partial.finish(None).await.unwrap();
    assert_eq!(std::fs::read(&output).unwrap(), b"x");
    assert_eq!(fixture.files(), 1);
}
