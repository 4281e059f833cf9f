//! Failover between a registry and its mirrors.

use darner_service_settings::UpstreamSettings;
use futures_util::StreamExt as _;

use super::*;

const MANIFEST: &str = r#"{"layers":[]}"#;
const TYPE: (&str, &str) = ("content-type", "application/vnd.oci.image.manifest.v1+json");

fn answering(status: u16) -> MockServer {
    MockServer::start(move |_| answer(status, &[TYPE], MANIFEST))
}

fn with_mirrors(registry: &MockServer, mirrors: &[&MockServer]) -> Upstream {
    client(UpstreamSettings {
        mirrors: mirrors.iter().map(|mirror| mirror.url()).collect(),
        credentials: credentials(),
        ..settings(registry.url())
    })
    .upstream
}

async fn ask(upstream: &Upstream) -> Result<FetchedManifest, UpstreamError> {
    let (repository, tag) = (repository(), tag());
    let request = upstream.manifest(&repository, &tag, Access::Configured);
    request.await
}

#[tokio::test]
async fn the_first_mirror_that_answers_is_enough() {
    let (registry, first, second) = (answering(200), answering(200), answering(200));
    let upstream = with_mirrors(&registry, &[&first, &second]);
    assert_eq!(ask(&upstream).await.unwrap().bytes, MANIFEST);
    let request_counts = [&first, &second, &registry].map(|server| server.seen().len());
    assert_eq!(request_counts, [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_mirror_is_retried_after_backoff() {
    let (registry, broken) = (answering(200), answering(500));
    let upstream = with_mirrors(&registry, &[&broken]);
    for _ in 0..3 {
        ask(&upstream).await.unwrap();
    }
    assert_eq!((broken.seen().len(), registry.seen().len()), (1, 3));
    tokio::time::advance(Duration::from_secs(6)).await;
    ask(&upstream).await.unwrap();
    assert_eq!((broken.seen().len(), registry.seen().len()), (2, 4));
}

#[tokio::test]
async fn a_miss_at_a_mirror_falls_back_to_the_registry() {
    let (registry, empty) = (answering(200), answering(404));
    let upstream = with_mirrors(&registry, &[&empty]);
    for _ in 0..2 {
        ask(&upstream).await.unwrap();
    }
    // Not having something is no fault: it is asked each time.
    assert_eq!((empty.seen().len(), registry.seen().len()), (2, 2));
    let (registry, limited) = (answering(404), answering(429));
    let upstream = with_mirrors(&registry, &[&limited]);
    let error = ask(&upstream).await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::NotFound);
}

#[tokio::test]
async fn a_mirror_in_backoff_is_the_last_resort() {
    let mirror = answering(200);
    let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", gone.local_addr().unwrap());
    drop(gone);
    let upstream = client(UpstreamSettings {
        mirrors: vec![mirror.url()],
        ..settings(url)
    })
    .upstream;
    upstream.inner.mirrors[0].demote();
    ask(&upstream).await.unwrap();
    assert_eq!(mirror.seen().len(), 1);
}

#[tokio::test]
async fn a_broken_mirror_download_fails_over_to_the_registry() {
    const BLOB: &[u8] = b"0123456789";
    let broken = MockServer::start(|_| {
        let headers = [("content-length", "10")];
        answer(200, &headers, BLOB).cut_after(4)
    });
    let registry = MockServer::start(|_| answer(200, &[], BLOB));

    let upstream = client(UpstreamSettings {
        mirrors: vec![broken.url()],
        ..settings(registry.url())
    })
    .upstream;
    let (repository, digest) = (repository(), Digest::sha256(BLOB));
    let read = async || {
        let body = upstream
            .blob(&repository, &digest, 0..10, 10)
            .await
            .unwrap();
        let chunks: Vec<_> = body.stream.collect().await;
        chunks.into_iter().collect::<Result<Vec<_>, _>>()
    };
    assert!(read().await.is_err());
    assert_eq!(read().await.unwrap().concat(), BLOB);
    assert_eq!((broken.seen().len(), registry.seen().len()), (1, 1));
    // The same holds for a mirror that has sent wrong content.
    let (registry, mirror) = (answering(200), answering(200));
    let upstream = with_mirrors(&registry, &[&mirror]);
    upstream.back_off_from_mirrors();
    ask(&upstream).await.unwrap();
    assert_eq!((mirror.seen().len(), registry.seen().len()), (0, 1));
}

#[tokio::test]
async fn the_registrys_credentials_are_not_shown_to_its_mirrors() {
    let basic = [("www-authenticate", "Basic realm=\"r\"")];
    let guarded = || async {
        MockServer::start(move |seen| match seen.header("authorization") {
            "" => answer(401, &basic, ""),
            _ => answer(200, &[TYPE], MANIFEST),
        })
    };
    let (registry, mirror) = tokio::join!(guarded(), guarded());
    let upstream = with_mirrors(&registry, &[&mirror]);
    ask(&upstream).await.unwrap();
    assert!(
        mirror
            .seen()
            .iter()
            .all(|seen| seen.header("authorization").is_empty())
    );
    assert!(!registry.seen()[1].header("authorization").is_empty());
}

#[tokio::test]
async fn a_status_without_retry_after_stops_no_later_request() {
    for status in [429, 502] {
        let registry = answering(status);
        let upstream = plain(&registry);
        for requests in [3, 6] {
            ask(&upstream).await.unwrap_err();
            assert_eq!(registry.seen().len(), requests);
        }
    }
}
