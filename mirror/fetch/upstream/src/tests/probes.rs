//! What a probe finds beside this node's other requests, and what it means for a request that is
//! late.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use darner_proto::peer::FailureCause;
use darner_proto::timeouts::SLOW_REGISTRY;
use darner_proto_reports::outage::knowledge::KnownManifest;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::auth::challenge;
use super::*;
use crate::RegistryHealth::{Down, Healthy};

const INTERMITTENT: RegistryHealth = RegistryHealth::Failing(FailingCause::Intermittent);
const SECOND: Duration = Duration::from_secs(1);

/// Knows the manifest of [`repository`] and [`tag`].
#[derive(Debug)]
struct OneManifest;

impl ManifestKnowledge for OneManifest {
    fn of_node(&self, _: &RegistryName) -> Vec<KnownManifest> {
        vec![KnownManifest {
            repository: repository(),
            reference: tag(),
            is_public: false,
        }]
    }

    fn of_holders<'a>(&'a self, _: &'a RegistryName, _: bool) -> BoxFuture<'a, Vec<KnownManifest>> {
        async { Vec::new() }.boxed()
    }
}

fn probing(url: String) -> Client {
    static KNOWLEDGE: LazyLock<Arc<dyn ManifestKnowledge>> =
        LazyLock::new(|| Arc::new(OneManifest));
    let client = client(settings(url));
    client
        .upstreams
        .probe_manifests_of(Arc::downgrade(&KNOWLEDGE));
    client
}

fn manifest() -> MockResponse {
    answer(200, &[], r#"{"mediaType":"a/b"}"#)
}

/// A registry with a token service, which serves only the tokens of that service.
fn with_tokens(seen: &MockRequest) -> MockResponse {
    match seen.header("authorization") {
        _ if seen.path == "/token" => answer(200, &[], r#"{"token":"anonymous"}"#),
        "Bearer anonymous" => manifest(),
        _ => challenge(&format!("http://{}/token", seen.header("host"))),
    }
}

fn late(seconds: u32, response: MockResponse) -> MockResponse {
    let mut response = response;
    response.after = seconds * SECOND;
    response
}

async fn head(upstream: &Upstream) -> Result<(), FailureCause> {
    let (repository, tag) = (repository(), tag());
    let head = upstream
        .head_manifest(&repository, &tag, Access::Anonymous)
        .await;
    head.map(drop).map_err(|error| error.failure_cause())
}

/// The status for a client with a wrong token.
async fn as_stranger(upstream: &Upstream) -> Option<u16> {
    let request = RegistryRequest::get(&repository(), RequestedObject::Manifest(tag()));
    let request = request.authorized(Some(HeaderValue::from_static("Bearer wrong")), None);
    upstream.forward(request).await.ok().map(|it| it.status)
}

async fn probe_beside_stranger(upstream: &Upstream) -> RegistryHealth {
    let stranger = async {
        loop {
            as_stranger(upstream).await;
            sleep(SECOND / 10).await;
        }
    };
    tokio::select! {
        biased;
        never = stranger => never,
        health = upstream.probe() => health,
    }
}

#[tokio::test]
async fn a_client_that_fills_a_limit_causes_no_outage_at_any_step() {
    let verdicts = ["/v2/", "/token", "/v2/team/app/manifests/latest"].map(async |rejected| {
        let of_stranger = AtomicUsize::new(0);
        let registry = MockServer::start(move |seen| {
            let is_rejected = match seen.header("authorization") {
                "Bearer wrong" => of_stranger.fetch_add(1, SeqCst).is_multiple_of(2),
                _ => seen.path == rejected,
            };
            if is_rejected {
                answer(503, &[], "")
            } else {
                with_tokens(seen)
            }
        });
        let upstream = probing(registry.url()).upstream;
        // The limit is full before the probe begins.
        assert_eq!(as_stranger(&upstream).await, Some(401));
        probe_beside_stranger(&upstream).await
    });
    assert_eq!(join_all(verdicts).await, [INTERMITTENT; 3]);
}

#[tokio::test]
async fn refusals_do_not_hide_a_part_that_fails() {
    for (status, is_token, cause) in [
        (503, true, DownCause::ServerError),
        (502, false, DownCause::ManifestsFail),
    ] {
        let registry = MockServer::start(move |seen| {
            let fails = is_token && seen.path == "/token"
                || seen.header("authorization") == "Bearer anonymous";
            if fails {
                answer(status, &[], "")
            } else {
                with_tokens(seen)
            }
        });
        let upstream = probing(registry.url()).upstream;
        assert_eq!(probe_beside_stranger(&upstream).await, Down(cause));
    }
}

#[tokio::test]
async fn a_download_that_holds_the_gateways_connection_causes_no_outage() {
    let registry = MockServer::start(|seen| {
        if seen.path.contains("/blobs/") {
            answer(200, &[], "abc").stall_after(1)
        } else {
            answer(503, &[], "")
        }
    });
    let (upstream, digest) = (plain(&registry), Digest::sha256(b"abc"));
    let download = upstream
        .blob(&repository(), &digest, 0..3, 3)
        .await
        .unwrap();
    assert_eq!(upstream.probe().await, INTERMITTENT);
    drop(download);
    assert_eq!(upstream.probe().await, Down(DownCause::ServerError));
}

#[tokio::test]
async fn an_outage_right_after_a_served_request_is_found_by_one_call() {
    let is_down = Arc::new(AtomicBool::new(false));
    let fails = is_down.clone();
    let registry = MockServer::start(move |seen| {
        if fails.load(SeqCst) {
            answer(503, &[], "")
        } else {
            with_tokens(seen)
        }
    });
    let upstream = probing(registry.url()).upstream;
    head(&upstream).await.unwrap();
    is_down.store(true, SeqCst);
    let health = timeout(SLOW_REGISTRY, upstream.probe()).await;
    assert_eq!(health, Ok(Down(DownCause::ServerError)));
}

#[tokio::test]
async fn the_probe_follows_a_redirect_to_a_registry_with_tokens_of_its_own() {
    for (status, expected) in [(200, Healthy), (503, Down(DownCause::ManifestsFail))] {
        let target = MockServer::start(move |seen| match seen.header("authorization") {
            "Bearer anonymous" => answer(status, &[], ""),
            _ => with_tokens(seen),
        });
        let url = target.url();
        let front = MockServer::start(move |seen| match seen.header("authorization") {
            _ if seen.path == "/token" => answer(200, &[], r#"{"token":"of-front"}"#),
            "Bearer of-front" => answer(307, &[("location", &format!("{url}{}", seen.path))], ""),
            _ => with_tokens(seen),
        });
        assert_eq!(probing(front.url()).upstream.probe().await, expected);
        let sent = Vec::from_iter(
            target
                .seen()
                .iter()
                .map(|it| it.header("authorization").to_owned()),
        );
        assert_eq!(sent, ["", "", "Bearer anonymous"]);
    }
}

#[tokio::test]
async fn a_registry_without_anonymous_tokens_is_asked_for_a_manifest() {
    for (has_database, expected) in [(true, Healthy), (false, Down(DownCause::ManifestsFail))] {
        let registry = MockServer::start(move |seen| match seen.path.as_str() {
            "/token" => answer(401, &[], ""),
            path if path == "/v2/" || has_database => with_tokens(seen),
            _ => answer(500, &[], ""),
        });
        assert_eq!(probing(registry.url()).upstream.probe().await, expected);
    }
}

#[tokio::test]
async fn failing_tokens_with_a_scope_are_a_failing_token_service() {
    let registry = MockServer::start(|seen| match seen.path.as_str() {
        "/token" if seen.query.contains("scope") => answer(500, &[], ""),
        "/token" => answer(403, &[], ""),
        _ => with_tokens(seen),
    });
    let health = probing(registry.url()).upstream.probe().await;
    assert_eq!(health, Down(DownCause::ServerError));
}

#[tokio::test]
async fn a_hanging_handshake_is_no_connection_and_a_hanging_response_is_silence() {
    let outcomes = ["https", "http"].map(async |scheme| {
        // The kernel completes TCP's handshake, and nothing follows.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = client(settings(format!(
            "{scheme}://{}",
            listener.local_addr().unwrap()
        )));
        let request = timeout(SLOW_REGISTRY + 4 * SECOND, head(&client.upstream)).await;
        let status = client.upstream.status(Some(&repository()));
        assert!(status.is_silent);
        let is_reported = client.upstreams.watch_reads()().is_some();
        (
            request.ok(),
            status.health,
            status.is_cut_off(),
            is_reported,
        )
    });
    let unreachable = Some(Err(FailureCause::Unreachable));
    assert_eq!(
        join_all(outcomes).await,
        [
            (unreachable, Down(DownCause::NoConnection), true, false),
            (None, Down(DownCause::Silence), false, true)
        ]
    );
}

/// A client whose pooled connection gets no further response, with the server's end of it.
async fn with_dead_connection(listener: &TcpListener) -> (Upstream, TcpStream) {
    let upstream = client(settings(format!(
        "http://{}",
        listener.local_addr().unwrap()
    )))
    .upstream;
    let answer_once = async {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        let response = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(response).await.unwrap();
        stream
    };
    let (stream, first) = tokio::join!(answer_once, head(&upstream));
    assert_eq!(first, Err(FailureCause::Status(404)));
    // The library returns the connection to its pool in the background.
    sleep(SECOND / 10).await;
    (upstream, stream)
}

#[tokio::test]
async fn the_probe_uses_no_pooled_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (upstream, _kept_open) = with_dead_connection(&listener).await;
    MockServer::serve(listener, async |_| manifest());
    assert_eq!(upstream.probe().await, Healthy);
}

#[tokio::test]
async fn a_request_on_a_dead_pooled_connection_fails_when_the_probe_gets_no_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (upstream, _kept_open) = with_dead_connection(&listener).await;
    drop(listener);
    let sent_at = Instant::now();
    let second = timeout(SLOW_REGISTRY, head(&upstream)).await;
    assert_eq!(second, Ok(Err(FailureCause::Unreachable)));
    assert!(
        sent_at.elapsed() >= SECOND,
        "the pooled connection was not used"
    );
}

#[tokio::test]
async fn a_token_service_without_a_connection_fails_a_sign_in_and_no_slow_request() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let realm = format!("https://{}/token", listener.local_addr().unwrap());
    let registry = MockServer::start(move |seen| match seen.header("authorization") {
        "" => challenge(&realm),
        _ => late(8, manifest()),
    });
    let upstream = plain(&registry);
    let sign_in = timeout(SLOW_REGISTRY + 4 * SECOND, upstream.sign_in(None, None));
    let (signed_in, status) = tokio::join!(sign_in, as_stranger(&upstream));
    assert_eq!(
        signed_in.unwrap().err(),
        Some(LoginFailure::TokenService(FailureCause::Unreachable))
    );
    assert_eq!(status, Some(200));
}

#[tokio::test]
async fn a_late_token_fails_when_the_probe_gets_no_connection_to_the_registry() {
    let tokens = MockServer::start(|seen| late(100, with_tokens(seen)));
    let realm = format!("{}/token", tokens.url());
    let registry = MockServer::start(move |_| challenge(&realm));
    let upstream = plain(&registry);
    let stop = async {
        while tokens.seen().is_empty() {
            sleep(SECOND / 100).await;
        }
        registry.stop().await;
    };
    let (head, ()) = tokio::join!(timeout(2 * SLOW_REGISTRY, head(&upstream)), stop);
    assert_eq!(head, Ok(Err(FailureCause::Unreachable)));
}

#[tokio::test]
async fn an_empty_challenge_is_a_failure_while_other_manifests_hang() {
    let registry = MockServer::start(|seen| match seen.header("authorization") {
        "Bearer anonymous" if seen.path.ends_with("/latest") => late(60, manifest()),
        "Bearer anonymous" => answer(401, &[("www-authenticate", "")], ""),
        _ => with_tokens(seen),
    });
    let upstream = probing(registry.url()).upstream;
    assert_eq!(upstream.probe().await, Down(DownCause::ManifestsSilent));
    let (repository, other) = (repository(), "other".parse().unwrap());
    let head = upstream.head_manifest(&repository, &other, Access::Anonymous);
    let error = head.await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn an_empty_challenge_is_a_refusal_while_the_probe_meets_a_rate_limit() {
    let registry = MockServer::start(|seen| match seen.header("authorization") {
        "Bearer anonymous" if seen.path.ends_with("/latest") => answer(429, &[], ""),
        "Bearer anonymous" => answer(401, &[("www-authenticate", "")], ""),
        _ => with_tokens(seen),
    });
    let upstream = probing(registry.url()).upstream;
    let (repository, other) = (repository(), "other".parse().unwrap());
    let head = upstream.head_manifest(&repository, &other, Access::Anonymous);
    let error = head.await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Denied, "{error}");
    let limited = RegistryHealth::Failing(crate::FailingCause::RateLimit);
    assert_eq!(upstream.status(None).health, limited);
}

#[tokio::test]
async fn slow_manifests_keep_their_slots() {
    let registry = MockServer::start(|_| late(7, manifest()));
    let upstream = plain(&registry);
    // There are four slots.
    let heads = join_all([(); 5].map(|()| as_stranger(&upstream))).await;
    assert_eq!(heads, [Some(200); 5]);
}

#[tokio::test]
async fn only_content_and_its_refusal_count_as_served() {
    let registry = MockServer::start(with_tokens);
    let upstream = probing(registry.url()).upstream;
    let served_at = || upstream.status(None).served_at;
    assert_eq!(upstream.probe().await, Healthy);
    upstream.sign_in(Some(&repository()), None).await.unwrap();
    assert_eq!(served_at(), None);
    assert_eq!(as_stranger(&upstream).await, Some(401));
    let refused_at = served_at();
    head(&upstream).await.unwrap();
    assert!(refused_at.is_some() && served_at() > refused_at);
}
