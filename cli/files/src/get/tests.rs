use darner_cli_client::transfer::{INITIAL_BACKOFF, MAX_RETRIES};
use darner_mock::{MockRequest, MockResponse, MockServer};
use tempfile::TempDir;

use super::*;

mod outputs;
mod resuming;
mod trees;

/// `darner get` into a directory of its own.
struct GetFixture {
    directory: TempDir,
    /// Bound but not listening.
    closed: tokio::net::TcpSocket,
}

impl GetFixture {
    fn new() -> Self {
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self {
            directory: tempfile::tempdir().unwrap(),
            closed,
        }
    }

    fn closed_url(&self) -> String {
        format!("http://{}", self.closed.local_addr().unwrap())
    }

    fn output(&self) -> PathBuf {
        self.directory.path().join("out")
    }

    fn read(&self, path: &str) -> String {
        let output = self.output().join(path);
        std::fs::read_to_string(output.components().as_path()).unwrap_or_default()
    }

    /// The number of files beside the output, itself included.
    fn files(&self) -> usize {
        std::fs::read_dir(self.directory.path()).unwrap().count()
    }

    /// Runs the command. Unless `flags` say otherwise, it writes to the output and finds no mirror.
    async fn get(&self, what: &str, flags: &[&str]) -> Result<(), GetError> {
        #[derive(clap::Parser)]
        #[command(args_override_self = true)]
        struct Given {
            #[command(flatten)]
            args: GetArgs,
        }
        let (output, via) = (self.output().display().to_string(), self.closed_url());
        let given = ["get", what, "-o", &output, "--via", &via];
        let given: Given = clap::Parser::parse_from(given.iter().chain(flags));
        get(given.args).await
    }
}

/// A server that sends these responses in order, and then the last one again.
fn scripted(responses: &[fn(&MockRequest) -> MockResponse]) -> MockServer {
    let responses = responses.to_vec();
    MockServer::start(move |request| responses[request.before.min(responses.len() - 1)](request))
}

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
async fn a_server_that_never_responded_is_not_retried() {
    let fixture = GetFixture::new();
    let started_at = tokio::time::Instant::now();
    let error = fixture.get(&fixture.closed_url(), &[]).await.unwrap_err();
    assert!(matches!(error, GetError::Unreachable { .. }), "{error}");
    // Using all retries would take longer.
    assert!(started_at.elapsed() < INITIAL_BACKOFF * ((1 << MAX_RETRIES) - 1));
}

#[tokio::test]
async fn a_folder_is_no_object_and_has_no_version() {
    let fixture = GetFixture::new();
    for name in ["s3://bucket", "gs://bucket/a/"] {
        assert!(matches!(
            fixture.get(name, &[]).await,
            Err(GetError::Folder)
        ));
    }
    let refused = fixture.get("gs://bucket/a#1", &["-r"]).await;
    assert!(matches!(refused, Err(GetError::VersionOfFolder)));
}

#[tokio::test]
async fn flags_that_would_be_ignored_are_refused() {
    let fixture = GetFixture::new();
    let digest = Digest::sha256(b"x").to_string();
    let flags = ["--only-mirror", "--digest", &digest];
    let refused = fixture.get("hf://team/model", &flags).await;
    assert!(matches!(refused, Err(GetError::DigestOfModel)));
    let refused = fixture.get(&fixture.closed_url(), &["-r", "-o", "-"]).await;
    assert!(matches!(refused, Err(GetError::TreeToStdout)));
}
