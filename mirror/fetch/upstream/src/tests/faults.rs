use darner_service_settings::UpstreamSettings;

use super::*;

async fn head(upstream: &Upstream) -> Result<ManifestHead, UpstreamError> {
    upstream
        .head_manifest(&repository(), &tag(), Access::Anonymous)
        .await
}

#[tokio::test]
async fn statuses_map_to_error_kinds_and_only_a_failed_head_falls_back_to_get() {
    for (status, kind, requests) in [
        (401, UpstreamErrorKind::Denied, 1),
        (403, UpstreamErrorKind::Denied, 1),
        (404, UpstreamErrorKind::NotFound, 1),
        (412, UpstreamErrorKind::Denied, 1),
        (405, UpstreamErrorKind::Invalid, 2),
        // Only these are retried.
        (429, UpstreamErrorKind::Unavailable, 4),
        (500, UpstreamErrorKind::Unavailable, 4),
        (503, UpstreamErrorKind::Unavailable, 4),
    ] {
        let registry = MockServer::start(move |_| answer(status, &[], CANARY));
        let error = head(&plain(&registry)).await.unwrap_err();
        assert_eq!((error.kind(), error.status()), (kind, Some(status)));
        // On a busy machine, a late response also starts a probe of `/v2/`.
        let seen = registry.seen();
        let pings = seen.iter().filter(|it| it.path == "/v2/").count();
        assert_eq!(seen.len() - pings, requests, "{status}");
        assert!(status != 401 || pings > 0, "`/v2/` may have the challenge");
        assert!(!everything(&error).contains(CANARY));
    }
}

#[tokio::test]
async fn a_transient_error_is_retried() {
    let registry = MockServer::start(|seen| match seen.before {
        0 | 1 => answer(502, &[], ""),
        _ => answer(200, &[], r#"{"mediaType":"a/b"}"#),
    });
    assert_eq!(
        head(&plain(&registry))
            .await
            .unwrap()
            .manifest
            .unwrap()
            .media_type,
        "a/b"
    );
}

#[tokio::test]
async fn an_upstream_that_is_not_there_is_unavailable() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let error = head(&client(settings(url)).upstream).await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
    assert_eq!(error.status(), None);
}

#[tokio::test]
async fn a_limited_registry_is_not_asked() {
    let registry = MockServer::start(|_| answer(429, &[("retry-after", "30")], ""));
    let client = client(settings(registry.url()));
    for _ in 0..3 {
        let error = head(&client.upstream).await.unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
        assert_eq!(error.status(), Some(429));
    }
    // Some limit `HEAD` alone.
    assert_eq!(registry.seen().len(), 2);
    let text = client.exposition();
    assert!(
        text.contains(r#"darner_upstream_rate_limited_total{registry="r.example"} 2"#),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_upstream_times_out() {
    // Accepted by the system, never answered.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let started_at = tokio::time::Instant::now();
    let error = head(&client(settings(url)).upstream).await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
    // As long as clients wait.
    assert_eq!(started_at.elapsed().as_secs(), 120);
}

#[tokio::test]
async fn redirects_end() {
    let registry = MockServer::start(|_| answer(302, &[("location", "/again")], ""));
    let error = head(&plain(&registry)).await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
    assert_eq!(registry.seen().len(), 11);
}

#[tokio::test]
async fn redirects_that_are_refused_are_not_quoted() {
    if !darner_mock::is_isolated() {
        return;
    }
    for location in [
        format!("http://169.254.169.254/latest?sig={CANARY}"),
        format!("http://u:{CANARY}@127.0.0.1/"),
        format!("ftp://127.0.0.1/{CANARY}"),
        format!("http://[{CANARY}/"),
    ] {
        let registry = MockServer::start(move |_| answer(302, &[("location", &location)], ""));
        let error = head(&plain(&registry)).await.unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
        assert!(!everything(&error).contains(CANARY), "{error:?}");
    }
}

#[tokio::test]
async fn signed_urls_are_in_no_error() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let location = format!("http://{}/x?sig={CANARY}", listener.local_addr().unwrap());
    drop(listener);
    let registry = MockServer::start(move |_| answer(307, &[("location", &location)], ""));
    let error = head(&plain(&registry)).await.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
    assert!(
        !everything(&error).contains(CANARY),
        "{}",
        everything(&error)
    );
}

#[tokio::test]
async fn storage_that_refuses_says_nothing_about_access() {
    for (status, kind) in [
        (403, UpstreamErrorKind::Unavailable),
        (404, UpstreamErrorKind::NotFound),
    ] {
        let storage = MockServer::start(move |_| answer(status, &[], ""));
        let location = storage.url();
        let registry = MockServer::start(move |_| answer(307, &[("location", &location)], ""));
        let error = head(&plain(&registry)).await.unwrap_err();
        assert_eq!(error.kind(), kind);
    }
}

#[tokio::test]
async fn requests_are_counted_in_metrics() {
    let registry = MockServer::start(|seen| match seen.before {
        0 => answer(500, &[], ""),
        1 => answer(200, &[("content-type", "a/b")], "12345"),
        _ => answer(404, &[], ""),
    });
    let client = client(settings(registry.url()));
    for _ in 0..2 {
        let _ = client
            .upstream
            .manifest(&repository(), &tag(), Access::Anonymous)
            .await;
    }
    let text = client.exposition();
    for line in [
        r#"darner_upstream_requests_total{registry="r.example",method="GET",kind="manifest",status="5xx"} 1"#,
        r#"darner_upstream_requests_total{registry="r.example",method="GET",kind="manifest",status="2xx"} 1"#,
        r#"darner_upstream_requests_total{registry="r.example",method="GET",kind="manifest",status="4xx"} 1"#,
        r#"darner_upstream_bytes_total{registry="r.example",kind="manifest"} 5"#,
        r#"darner_upstream_errors_total{registry="r.example",kind="not_found"} 1"#,
        r#"darner_upstream_connections{registry="r.example"} 0"#,
    ] {
        assert!(text.contains(line), "no {line} in\n{text}");
    }
}

#[tokio::test]
async fn a_stopping_process_asks_nothing() {
    let registry = MockServer::start(|_| answer(200, &[], ""));
    let shutdown = ProcessShutdown::default();
    let upstreams = Upstreams::new(
        &[settings(registry.url())],
        &MetricsRegistry::default(),
        &shutdown,
    );
    let upstream = upstreams
        .unwrap()
        .get(&"r.example".parse().unwrap())
        .unwrap();
    shutdown.finish(Duration::ZERO).await;
    assert!(head(&upstream).await.is_err());
    assert!(registry.seen().is_empty());
}

#[test]
fn only_what_is_configured_exists() {
    let upstreams = Upstreams::new(
        &[],
        &MetricsRegistry::default(),
        &ProcessShutdown::default(),
    )
    .unwrap();
    let name = "evil.example".parse().unwrap();
    assert!(upstreams.get(&name).is_none());
    assert_eq!(
        UpstreamError::unknown(&name).kind(),
        UpstreamErrorKind::NotFound
    );
}

#[test]
fn invalid_ca_files_fail_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let empty = dir.path().join("empty.pem");
    std::fs::write(&empty, "nothing").unwrap();
    for ca_file in [dir.path().join("none.pem"), empty] {
        let settings = UpstreamSettings {
            ca_file: Some(ca_file),
            ..settings("https://r.example".to_owned())
        };
        let error = Upstreams::new(
            &[settings],
            &MetricsRegistry::default(),
            &ProcessShutdown::default(),
        )
        .unwrap_err();
        assert!(error.to_string().contains("ca_file"), "{error}");
    }
}

#[test]
fn futures_are_send() {
    fn sent<T: Send>(_: T) {}
    let upstream = client(settings("http://127.0.0.1:1".to_owned())).upstream;
    let (repository, tag, digest) = (repository(), tag(), Digest::sha256(b""));
    sent(upstream.head_manifest(&repository, &tag, Access::Anonymous));
    sent(upstream.manifest(&repository, &tag, Access::Anonymous));
    sent(upstream.head_blob(&repository, &digest, Access::Anonymous));
    sent(upstream.blob(&repository, &digest, 0..1, 1));
    sent(upstream.forward(RegistryRequest::get(&repository, RequestedObject::Tags)));
}
