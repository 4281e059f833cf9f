use darner_service_settings::UpstreamSettings;
use futures_util::StreamExt as _;

use super::*;

const BLOB: &[u8] = b"0123456789";

fn digest() -> Digest {
    Digest::sha256(BLOB)
}

/// A storage host's answer, with ranges.
fn stored(seen: &MockRequest) -> MockResponse {
    let range = seen.header("range").strip_prefix("bytes=");
    let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
        return answer(200, &[], BLOB);
    };
    let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
    let range = format!("bytes {first}-{last}/10");
    answer(206, &[("content-range", &range)], &BLOB[first..=last])
}

async fn read(mut body: BlobBody) -> (Vec<u8>, Option<UpstreamError>) {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.stream.next().await {
        match chunk {
            Ok(chunk) => bytes.extend_from_slice(&chunk),
            Err(error) => {
                assert!(
                    body.stream.next().await.is_none(),
                    "something after an error"
                );
                return (bytes, Some(error));
            }
        }
    }
    (bytes, None)
}

async fn open(upstream: &Upstream, range: Range<u64>) -> Result<BlobBody, UpstreamError> {
    upstream
        .blob(&repository(), &digest(), range, BLOB.len() as u64)
        .await
}

#[tokio::test]
async fn ranges_are_asked_for_and_the_whole_is_not_one() {
    let registry = MockServer::start(stored);
    let upstream = plain(&registry);
    let part = open(&upstream, 2..5).await.unwrap();
    assert_eq!((part.ranged, part.range.clone()), (true, 2..5));
    assert_eq!(read(part).await.0, b"234");
    let whole = open(&upstream, 0..10).await.unwrap();
    assert_eq!((whole.ranged, whole.range.clone()), (false, 0..10));
    assert_eq!(read(whole).await.0, BLOB);
    let seen = registry.seen();
    assert_eq!(seen[0].path, format!("/v2/team/app/blobs/{}", digest()));
    assert_eq!(seen[0].header("range"), "bytes=2-4");
    assert_eq!(seen[1].header("range"), "");
}

#[tokio::test]
async fn an_empty_blob_is_a_blob() {
    let registry = MockServer::start(|_| answer(200, &[], ""));
    let upstream = plain(&registry);
    let empty = Digest::sha256(b"");
    let body = upstream.blob(&repository(), &empty, 0..0, 0).await.unwrap();
    let (bytes, error) = read(body).await;
    assert!(bytes.is_empty() && error.is_none());
}

#[tokio::test]
async fn an_upstream_without_ranges_sends_everything() {
    let registry = MockServer::start(|_| answer(200, &[], BLOB));
    let body = open(&plain(&registry), 2..5).await.unwrap();
    assert_eq!((body.ranged, body.range.clone()), (false, 0..10));
    assert_eq!(read(body).await.0, BLOB);
}

#[tokio::test]
async fn answers_to_something_else_are_invalid() {
    type Script = fn() -> MockResponse;
    let scripts: [Script; 5] = [
        || answer(206, &[("content-range", "bytes 0-2/10")], "012"),
        || answer(206, &[("content-range", "bytes 2-4/11")], "234"),
        || answer(206, &[], "234"),
        || answer(200, &[], "0123456789a"),
        || answer(416, &[("content-range", "bytes */1")], ""),
    ];
    for script in scripts {
        let registry = MockServer::start(move |_| script());
        let error = open(&plain(&registry), 2..5).await.unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Invalid, "{error}");
    }
}

#[tokio::test]
async fn a_refused_range_falls_back_to_the_whole_blob() {
    for status in [400, 403, 405, 416, 501] {
        let registry = MockServer::start(move |seen| match seen.header("range") {
            "" => answer(200, &[("content-encoding", "gzip")], BLOB),
            _ => answer(status, &[], ""),
        });
        let body = open(&plain(&registry), 2..5).await.unwrap();
        assert_eq!(
            (body.ranged, body.range.clone()),
            (false, 0..10),
            "{status}"
        );
        assert_eq!(read(body).await.0, BLOB);
        assert_eq!(registry.seen().len(), 2);
        let size = plain(&registry);
        let (repository, digest) = (repository(), digest());
        let size = size.head_blob(&repository, &digest, Access::Anonymous);
        assert_eq!(size.await.unwrap(), Ok(10));
    }
}

#[tokio::test]
async fn ranges_outside_the_blob_are_not_asked_for() {
    let registry = MockServer::start(stored);
    let upstream = plain(&registry);
    for range in [3..3, 5..11] {
        assert!(open(&upstream, range).await.is_err());
    }
    assert!(registry.seen().is_empty());
}

#[tokio::test]
async fn a_cut_body_ends_with_an_error() {
    let registry =
        MockServer::start(|_| answer(200, &[("content-length", "10")], BLOB).cut_after(4));
    let body = open(&plain(&registry), 0..10).await.unwrap();
    let (bytes, error) = read(body).await;
    assert_eq!(bytes, b"0123");
    assert_eq!(error.unwrap().kind(), UpstreamErrorKind::Unavailable);
}

#[tokio::test]
async fn a_body_of_another_length_ends_with_an_error() {
    for (sent, kind) in [
        (&b"0123"[..], UpstreamErrorKind::Unavailable),
        (&b"0123456789abc"[..], UpstreamErrorKind::Invalid),
    ] {
        let registry = MockServer::start(move |_| answer(200, &[], sent.to_vec()).chunked());
        let body = open(&plain(&registry), 0..10).await.unwrap();
        assert_eq!(read(body).await.1.unwrap().kind(), kind);
    }
}

async fn open_as_client(registry: &MockServer, range: Range<u64>) -> BlobBody {
    let opened = plain(registry)
        .download(blob_of_client(digest()), range, 10)
        .await;
    opened.unwrap()
}

#[tokio::test]
async fn a_redirect_to_another_host_takes_the_range_but_no_credentials() {
    let storage = MockServer::start(stored);
    let location = format!("{}/bucket/x?sig={CANARY}", storage.url_as_localhost());
    let registry = MockServer::start(move |seen| match seen.header("authorization") {
        "" => answer(401, &[("www-authenticate", r#"Basic realm="x""#)], ""),
        _ => answer(307, &[("location", &location)], ""),
    });
    let body = open_as_client(&registry, 2..5).await;
    assert_eq!(read(body).await.0, b"234");
    let seen = storage.seen();
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].header("authorization"), "");
    assert_eq!(seen[0].header("range"), "bytes=2-4");
    assert_eq!(seen[0].parameter("sig").as_deref(), Some(CANARY));
}

#[tokio::test]
async fn the_operators_credentials_read_only_public_blobs() {
    let registry = MockServer::start(|seen| match seen.header("authorization") {
        // Metadata is not content.
        "" if seen.method == Method::HEAD => answer(200, &[], BLOB),
        "" => answer(401, &[("www-authenticate", r#"Basic realm="x""#)], ""),
        _ => answer(200, &[], BLOB),
    });
    let upstream = configured(&registry);
    for _ in 0..2 {
        let refused = open(&upstream, 0..10).await.unwrap_err();
        assert_eq!(refused.kind(), UpstreamErrorKind::Denied);
    }
    let seen = registry.seen();
    assert!(
        seen.iter()
            .all(|seen| seen.header("authorization").is_empty())
    );
}

/// A registry with tokens that limits anonymous `GET`s. It answers anonymous `HEAD`s of the blob
/// with `head`.
fn limiting(head: fn() -> MockResponse) -> MockServer {
    MockServer::start(
        move |seen| match (&*seen.path, seen.header("authorization")) {
            ("/token", "") => answer(200, &[], r#"{"token":"anonymous"}"#),
            ("/token", _) => answer(200, &[], r#"{"token":"account"}"#),
            (_, "Bearer account") => stored(seen),
            (_, "Bearer anonymous") if seen.method == Method::GET => answer(429, &[], ""),
            (path, "Bearer anonymous") if path.ends_with(&digest().to_string()) => head(),
            _ => {
                let realm = format!(r#"Bearer realm="http://{}/token""#, seen.header("host"));
                answer(401, &[("www-authenticate", &realm)], "")
            }
        },
    )
}

#[tokio::test]
async fn under_a_rate_limit_the_account_reads_each_blob_that_is_offered_anonymously() {
    let registry = limiting(|| answer(200, &[], BLOB));
    let upstream = configured(&registry);
    assert_eq!(read(open(&upstream, 0..10).await.unwrap()).await.0, BLOB);
    let (repository, private) = (repository(), Digest::sha256(b"9876543210"));
    let refused = upstream.blob(&repository, &private, 0..10, 10).await;
    assert_eq!(refused.unwrap_err().kind(), UpstreamErrorKind::Denied);
}

#[tokio::test]
async fn a_login_page_does_not_make_a_blob_public() {
    let pages: [fn() -> _; 2] = [
        || answer(200, &[("content-type", "text/html")], "<p>log in!"),
        || answer(200, &[], "please log in"),
    ];
    for page in pages {
        let upstream = configured(&limiting(page));
        assert_eq!(
            open(&upstream, 0..10).await.unwrap_err().status(),
            Some(429)
        );
    }
}

#[tokio::test]
async fn another_port_is_another_host() {
    let storage = MockServer::start(stored);
    let location = storage.url();
    let registry = MockServer::start(move |seen| match seen.before {
        0 => answer(307, &[("location", "/elsewhere")], ""),
        1 if !seen.header("authorization").is_empty() => {
            answer(307, &[("location", &location)], "")
        }
        _ => answer(500, &[], ""),
    });
    let body = open_as_client(&registry, 0..10).await;
    assert_eq!(read(body).await.0, BLOB);
    assert_eq!(storage.seen()[0].header("authorization"), "");
}

#[tokio::test]
async fn a_blobs_size() {
    let registry = MockServer::start(|_| answer(200, &[], BLOB));
    let size = plain(&registry);
    let size = size
        .head_blob(&repository(), &digest(), Access::Anonymous)
        .await;
    assert_eq!(size.unwrap(), Ok(10));
    assert_eq!(registry.seen()[0].method, Method::HEAD);
}

#[tokio::test]
async fn a_blobs_size_where_storage_knows_only_get() {
    let storage = MockServer::start(|seen| match seen.method {
        Method::HEAD => answer(403, &[], ""),
        _ => stored(seen),
    });
    let location = storage.url_as_localhost();
    let registry = MockServer::start(move |_| answer(307, &[("location", &location)], ""));
    let size = plain(&registry);
    let size = size
        .head_blob(&repository(), &digest(), Access::Anonymous)
        .await;
    assert_eq!(size.unwrap(), Ok(10));
    assert_eq!(storage.seen().len(), 2);
}

#[tokio::test]
async fn a_body_holds_its_slot_until_it_ends() {
    let registry = MockServer::start(|seen| match seen.before {
        0 => answer(200, &[], BLOB).chunked().stall_after(4),
        _ => answer(200, &[], BLOB),
    });
    let client = client(UpstreamSettings {
        max_connections: 1,
        ..settings(registry.url())
    });
    let in_use = || {
        client
            .exposition()
            .contains(r#"darner_upstream_connections{registry="r.example"} 1"#)
    };
    let mut first = open(&client.upstream, 0..10).await.unwrap();
    assert_eq!(first.stream.next().await.unwrap().unwrap(), "0123");
    assert!(in_use());
    let second = open(&client.upstream, 0..10);
    let mut second = std::pin::pin!(second);
    assert!(futures_util::poll!(&mut second).is_pending());
    assert_eq!(registry.seen().len(), 1);
    drop(first);
    let second = second.await.unwrap();
    assert_eq!(read(second).await.0, BLOB);
    assert!(!in_use());
}

#[tokio::test(start_paused = true)]
async fn clients_do_not_queue_for_long() {
    let registry = MockServer::start(|_| answer(200, &[], BLOB).chunked().stall_after(4));
    let client = client(UpstreamSettings {
        max_connections: 1,
        ..settings(registry.url())
    });
    let first = open(&client.upstream, 0..10).await.unwrap();
    let started_at = tokio::time::Instant::now();
    let head = client
        .upstream
        .head_blob(&repository(), &digest(), Access::Anonymous)
        .await;
    assert_eq!(head.unwrap_err().kind(), UpstreamErrorKind::Unavailable);
    assert_eq!(started_at.elapsed().as_secs(), 8);
    assert!(!client.upstream.has_room(crate::SlotKind::Large));
    // A read for the store waits for as long as the others take, within reason.
    assert!(open(&client.upstream, 0..10).await.is_err());
    assert_eq!(started_at.elapsed().as_secs(), 608);
    assert_eq!(registry.seen().len(), 1);
    drop(first);
    assert!(client.upstream.has_room(crate::SlotKind::Large));
}

#[tokio::test]
async fn a_forbidden_blob_has_the_registrys_reason() {
    let registry = MockServer::start(|_| answer(403, &[], "blocked by a policy"));
    let (upstream, repository, digest) = (plain(&registry), repository(), digest());
    let size = upstream.head_blob(&repository, &digest, Access::Anonymous);
    let refusal = size.await.unwrap().unwrap_err();
    assert_eq!(refusal.body, "blocked by a policy");
    assert_eq!(registry.seen().len(), 3);
}
