//! What the client makes of a registry that fails as a whole.

use std::sync::atomic::{AtomicBool, Ordering};

use darner_proto::peer::FailureCause;
use tokio::time::Instant;

use super::auth::challenge;
use super::*;

fn budget() -> RequestBudget {
    RequestBudget::until(Instant::now() + Duration::from_secs(10))
}

async fn head(upstream: &Upstream) -> Result<ManifestHead, UpstreamError> {
    upstream
        .head_manifest(&repository(), &tag(), Access::Anonymous)
        .await
}

#[tokio::test]
async fn repeated_calls_within_one_budget_leave_attempts_for_the_account() {
    let registry = MockServer::start(|_| answer(503, &[], ""));
    let upstream = plain(&registry).within(&budget());
    for _ in 0..5 {
        assert_eq!(
            head(&upstream).await.unwrap_err().failure_cause(),
            FailureCause::Status(503)
        );
    }
    assert_eq!(registry.seen().len(), 6);
    let own = RegistryRequest::get(&repository(), RequestedObject::Manifest(tag()));
    let own = own.authorized(Some(HeaderValue::from_static("Bearer own")), None);
    upstream.forward(own).await.unwrap_err();
    assert_eq!(registry.seen().len(), 7);
}

#[tokio::test]
async fn a_404_for_a_list_is_an_outage_while_the_gateway_has_no_route_for_v2_either() {
    let has_route = Arc::new(AtomicBool::new(false));
    let routes = has_route.clone();
    let registry = MockServer::start(move |seen| {
        let is_answered = seen.path == "/v2/" && routes.load(Ordering::SeqCst);
        answer(if is_answered { 200 } else { 404 }, &[], "")
    });
    let upstream = plain(&registry);
    let list = async || {
        let request = RegistryRequest::get(&repository(), RequestedObject::Tags);
        let response = upstream.forward(request).await;
        response
            .map(|it| it.status)
            .map_err(|it| it.failure_cause())
    };
    assert_eq!(
        upstream.probe_entry().await,
        RegistryHealth::Down(DownCause::NoRoute)
    );
    assert_eq!(list().await, Err(FailureCause::NO_ROUTE));
    // The caller judges the refusal of a manifest.
    assert_eq!(
        head(&upstream).await.unwrap_err().kind(),
        UpstreamErrorKind::NotFound
    );
    has_route.store(true, Ordering::SeqCst);
    assert_eq!(list().await, Ok(404));
    let before = registry.seen().len();
    assert_eq!(list().await, Ok(404));
    assert_eq!(
        registry.seen().len(),
        before + 1,
        "a missing list costs one request again"
    );
}

#[tokio::test]
async fn a_sign_in_that_meets_the_gateway_s_404_is_an_outage_of_the_registry() {
    let has_route = Arc::new(AtomicBool::new(true));
    let routes = has_route.clone();
    let registry = MockServer::start(move |seen| match seen.path.as_str() {
        _ if !routes.load(Ordering::SeqCst) => answer(404, &[], ""),
        "/token" => answer(200, &[], r#"{"token":"anybodys"}"#),
        _ if seen.header("authorization").is_empty() => {
            challenge(&format!("http://{}/token", seen.header("host")))
        }
        _ => answer(200, &[], r#"{"mediaType":"a/b"}"#),
    });
    let upstream = plain(&registry);
    head(&upstream).await.unwrap();
    has_route.store(false, Ordering::SeqCst);
    let account = RegistryAccount::new("me", "one").unwrap();
    let signed_in = upstream.sign_in(Some(&repository()), Some(&account)).await;
    assert!(matches!(
        signed_in,
        Err(LoginFailure::Registry(FailureCause::NO_ROUTE))
    ));
    let checked = upstream.check_token_service(&repository()).await;
    assert_eq!(checked.unwrap_err().failure_cause(), FailureCause::NO_ROUTE);
}

#[tokio::test]
async fn a_host_that_ends_its_connections_is_down_unless_tls_says_why() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const HANDSHAKE_FAILURE: &[u8] = &[21, 3, 3, 0, 2, 2, 40];
    // A socket that is closed with unread bytes resets its connection.
    for (scheme, reads, sends, is_down) in [
        ("http", 1, &[][..], true),
        ("https", 1, &[], true),
        ("https", 1 << 16, &[], true),
        ("https", 1 << 16, HANDSHAKE_FAILURE, false),
    ] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let mut server = tokio::task::JoinSet::new();
        server.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if stream.read(&mut vec![0; reads]).await.is_ok() {
                    stream.write_all(sends).await.ok();
                }
            }
        });
        let health = client(settings(url)).upstream.probe().await;
        assert_eq!(health.is_down(), is_down, "{scheme}, {reads}: {health}");
    }
}

#[tokio::test]
async fn failing_blobs_are_a_problem_although_manifests_work() {
    let works = Arc::new(AtomicBool::new(false));
    let storage_works = works.clone();
    let registry = MockServer::start(move |seen| match seen.path.contains("/blobs/") {
        true if storage_works.load(Ordering::SeqCst) => answer(200, &[], "x"),
        true => answer(503, &[], ""),
        false => answer(200, &[], r#"{"mediaType":"a/b"}"#),
    });
    let client = client(settings(registry.url()));
    let (problem, digest) = (client.upstreams.watch_downloads(), Digest::sha256(b"x"));
    let pull = async || {
        let blob = client.upstream.blob(&repository(), &digest, 0..1, 1).await;
        head(&client.upstream).await.unwrap();
        blob.is_ok()
    };
    assert!(!pull().await && problem().is_none());
    assert!(!pull().await && problem().is_some_and(|text| text.contains("503")));
    works.store(true, Ordering::SeqCst);
    assert!(pull().await && problem().is_none());
}
