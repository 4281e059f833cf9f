use std::fs::Permissions;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;

use super::source::MAX_RETRIES;
use super::transfer::INITIAL_BACKOFF;
use super::*;

#[test]
fn targets_are_urls_or_digests() {
    assert!(matches!(
        "https://a.example/b?c=d".parse(),
        Ok(GetTarget::Url(_))
    ));
    let digest = Digest::sha256(b"x");
    assert!(matches!(
        digest.to_string().parse(),
        Ok(GetTarget::Digest(found)) if found == digest
    ));
    for text in [
        "",
        "a",
        "ftp://a/b",
        "sha256:00",
        "file:///etc/passwd",
        "/etc/passwd",
    ] {
        assert!(text.parse::<GetTarget>().is_err(), "{text}");
    }
}

#[test]
fn a_signed_url_is_shown_without_its_signature() {
    let target: GetTarget = "https://a.example/b?Signature=secret#x".parse().unwrap();
    assert_eq!(target.to_string(), "https://a.example/b");
}

#[test]
fn headers_are_parsed() {
    let (name, value) = parse_header("Authorization: Bearer x:y").unwrap();
    assert_eq!(
        (name.as_str(), value.to_str().unwrap()),
        ("authorization", "Bearer x:y")
    );
    assert!(value.is_sensitive());
    for text in ["Authorization", ": x", "a b: c", "a: b\nc"] {
        assert!(parse_header(text).is_err(), "{text}");
    }
}

#[tokio::test]
async fn a_partial_download_is_resumed() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("file");
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let mut partial = PartialGetFile::open(&output, &target, None).await.unwrap();
    assert_eq!((partial.len(), partial.tag()), (0, None));
    partial.restart(Some("\"v1\"")).await.unwrap();
    partial.write(&"hel".into()).await.unwrap();
    let busy = PartialGetFile::open(&output, &target, None).await;
    assert!(matches!(busy, Err(GetError::InUse(_))));
    drop(partial);
    let mut partial = PartialGetFile::open(&output, &target, None).await.unwrap();
    assert_eq!((partial.len(), partial.tag()), (3, Some("\"v1\"")));
    partial.write(&"lo".into()).await.unwrap();
    let found = partial.finish(None, None).await.unwrap();
    assert_eq!(found, Digest::sha256(b"hello"));
    assert_eq!(std::fs::read(&output).unwrap(), b"hello");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn a_partial_download_of_another_file_is_not_resumed() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("file");
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let mut partial = PartialGetFile::open(&output, &target, None).await.unwrap();
    partial.restart(Some("\"v1\"")).await.unwrap();
    partial.write(&"hello".into()).await.unwrap();
    drop(partial);
    let other: GetTarget = "https://a.example/c".parse().unwrap();
    let partial = PartialGetFile::open(&output, &other, None).await.unwrap();
    assert_eq!((partial.len(), partial.tag()), (0, None));
}

#[tokio::test]
async fn wrong_bytes_are_not_kept() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("file");
    std::fs::write(&output, "before").unwrap();
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let expected = Some(Digest::sha256(b"right"));
    let mut partial = PartialGetFile::open(&output, &target, expected)
        .await
        .unwrap();
    partial.restart(None).await.unwrap();
    partial.write(&"wrong".into()).await.unwrap();
    let error = partial.finish(expected, None).await.unwrap_err();
    assert!(matches!(error, GetError::DigestMismatch { .. }));
    assert_eq!(std::fs::read(&output).unwrap(), b"before");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn a_server_that_never_responded_is_not_retried() {
    #[derive(clap::Parser)]
    struct Given {
        #[command(flatten)]
        args: GetArgs,
    }
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("file").display().to_string();
    // A port that is bound but not listening.
    let silent = tokio::net::TcpSocket::new_v4().unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed_url = &format!("http://{}", silent.local_addr().unwrap());
    let given = ["get", closed_url, "-o", &output, "--via", closed_url];
    let given: Given = clap::Parser::parse_from(given);
    let started_at = std::time::Instant::now();
    let error = get(&given.args).await.unwrap_err();
    assert!(matches!(error, GetError::Unreachable { .. }), "{error}");
    // Using all retries would take longer.
    assert!(started_at.elapsed() < INITIAL_BACKOFF * ((1 << MAX_RETRIES) - 1));
}

#[tokio::test]
async fn links_stay_and_lead_to_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let (file, link) = (
        directory.path().join("v1"),
        directory.path().join("current"),
    );
    std::fs::write(&file, "before").unwrap();
    std::os::unix::fs::symlink("v1", &link).unwrap();
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let mut partial = PartialGetFile::open(&link, &target, None).await.unwrap();
    partial.restart(None).await.unwrap();
    partial.write(&"after".into()).await.unwrap();
    partial.finish(None, None).await.unwrap();
    assert!(link.is_symlink());
    assert_eq!(std::fs::read(&file).unwrap(), b"after");
}

#[tokio::test]
async fn a_file_that_is_replaced_keeps_its_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("file");
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    for kept in [0o600, 0o755, 0o444] {
        std::fs::write(&output, "before").unwrap();
        std::fs::set_permissions(&output, Permissions::from_mode(kept)).unwrap();
        let mut partial = PartialGetFile::open(&output, &target, None).await.unwrap();
        let partial_path = directory.path().join(".file.darner-part");
        assert_eq!(mode(&partial_path), kept | 0o600);
        partial.restart(None).await.unwrap();
        partial.write(&"after".into()).await.unwrap();
        partial.finish(None, None).await.unwrap();
        assert_eq!(mode(&output), kept);
        assert_eq!(std::fs::read(&output).unwrap(), b"after");
        std::fs::remove_file(&output).unwrap();
    }
}

#[tokio::test]
async fn an_open_file_descriptor_is_written_to() {
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    // As shells name the pipe of `-o >(sha256sum)`.
    let output = format!("/dev/fd/{}", writer.as_raw_fd());
    let mut partial = PartialGetFile::open(Path::new(&output), &target, None)
        .await
        .unwrap();
    partial.restart(None).await.unwrap();
    partial.write(&"x".into()).await.unwrap();
    partial.finish(None, None).await.unwrap();
    drop(writer);
    assert_eq!(std::io::read_to_string(reader).unwrap(), "x");
}

#[tokio::test]
async fn a_directory_as_output_is_refused_before_the_download() {
    let directory = tempfile::tempdir().unwrap();
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    for output in [directory.path().to_owned(), directory.path().join("new/")] {
        let opened = PartialGetFile::open(&output, &target, None).await;
        assert!(matches!(opened, Err(GetError::NoFile(_))));
    }
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn devices_stay_and_are_written_once() {
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let null = Path::new("/dev/null");
    let mut partial = PartialGetFile::open(null, &target, None).await.unwrap();
    partial.restart(None).await.unwrap();
    partial.write(&"x".into()).await.unwrap();
    let again = partial.restart(None).await.unwrap_err();
    assert!(matches!(again, GetError::NotRewindable(_)), "{again}");
    assert_eq!(
        partial.finish(None, None).await.unwrap(),
        Digest::sha256(b"x")
    );
    assert!(!null.metadata().unwrap().is_file());
}

#[tokio::test]
async fn long_names_work_and_only_resumable_partials_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("n".repeat(255));
    let target: GetTarget = "https://a.example/b".parse().unwrap();
    let left = || std::fs::read_dir(directory.path()).unwrap().count();
    for (tag, expected) in [(None, 0), (Some("\"v1\""), 2)] {
        let mut partial = PartialGetFile::open(&output, &target, None).await.unwrap();
        partial.restart(tag).await.unwrap();
        partial.write(&"x".into()).await.unwrap();
        drop(partial);
        assert_eq!(left(), expected);
    }
    let partial = PartialGetFile::open(&output, &target, None).await.unwrap();
    partial.finish(None, None).await.unwrap();
    assert_eq!(
        (left(), std::fs::read(&output).unwrap()),
        (1, b"x".to_vec())
    );
}
