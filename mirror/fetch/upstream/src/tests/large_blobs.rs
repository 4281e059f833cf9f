//! The ranges of one download: their connections, and where they are sent.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use darner_service_settings::UpstreamSettings;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_rustls::TlsAcceptor;

use super::*;

const LARGE: u64 = 1 << 30;
const RANGE: Range<u64> = 0..1 << 20;

/// The TLS connections over which a server with these protocols gets four ranges that are open at
/// once.
async fn connections(protocols: &[&str], size: u64) -> usize {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let mut tls = rustls::ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![signed.cert.der().clone()], signed.signing_key.into())
        .unwrap();
    tls.alpn_protocols = protocols.iter().map(|it| it.as_bytes().to_vec()).collect();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let service = hyper::service::service_fn(move |_| async move {
        let endless = futures_util::stream::pending::<Result<Bytes, Infallible>>();
        http::Response::builder()
            .status(206)
            .header("content-range", format!("bytes 0-{}/{size}", RANGE.end - 1))
            .body(reqwest::Body::wrap_stream(endless))
    });
    let (count, shutdown) = (Arc::new(AtomicUsize::new(0)), ProcessShutdown::default());
    let accepted = count.clone();
    shutdown.clone().spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };
            accepted.fetch_add(1, Ordering::SeqCst);
            if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                shutdown.spawn(
                    http2::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), service),
                );
            } else {
                shutdown
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        }
    });
    let trusted = file(&signed.cert.pem());
    let upstream = client(UpstreamSettings {
        ca_file: Some(trusted.to_path_buf()),
        max_connections: 16,
        ..settings(url)
    })
    .upstream;
    let mut open = Vec::new();
    while open.len() < 4 {
        open.push(
            upstream
                .blob(&repository(), &Digest::sha256(b""), RANGE, size)
                .await
                .unwrap(),
        );
    }
    count.load(Ordering::SeqCst)
}

#[tokio::test]
async fn each_range_of_a_large_blob_has_a_connection_unless_the_server_lacks_http1() {
    assert_eq!(connections(&["h2", "http/1.1"], LARGE).await, 4);
    assert_eq!(connections(&["h2", "http/1.1"], 2 << 20).await, 1);
    assert_eq!(connections(&["h2"], LARGE).await, 1);
}

#[tokio::test]
async fn a_storage_url_is_used_as_long_as_it_works() {
    for (uses, of_registry, of_storage) in [(10, 1, 10), (4, 3, 12), (1, 10, 12)] {
        let seen = parking_lot::Mutex::new(Vec::new());
        let storage = MockServer::start(move |request| {
            let mut seen = seen.lock();
            seen.push(request.query.clone());
            if seen.iter().filter(|it| **it == request.query).count() > uses {
                return MockResponse::refusal(403);
            }
            MockResponse::new(200, "0123456789").ranged(request)
        });
        let url = storage.url();
        let registry = MockServer::start(move |request| {
            MockResponse::new(307, "").with(
                "location",
                format!("{url}/blob?{CANARY}={}", request.before),
            )
        });
        let client = client(settings(registry.url()));
        let download = client.upstreams.for_download();
        let upstream = download.get(client.upstream.name()).unwrap();

        for at in 0..10 {
            let body = upstream
                .download(blob_of_client(Digest::sha256(b"")), at..at + 1, 10)
                .await;
            assert_eq!(body.unwrap().range, at..at + 1);
        }
        assert_eq!(
            (registry.seen().len(), storage.seen().len()),
            (of_registry, of_storage)
        );
        assert!(
            storage
                .seen()
                .iter()
                .all(|it| it.header("authorization").is_empty())
        );
        assert!(!format!("{download:?}").contains(CANARY));
    }
}

async fn plain_start(registry: &MockServer) -> BlobBody {
    let request = blob_of_client(Digest::sha256(b"")).plain(true);
    plain(registry).download(request, 0..2, 10).await.unwrap()
}

#[tokio::test]
async fn a_plain_read_has_its_range_only_at_the_storage() {
    let sender = MockServer::start(|request| MockResponse::new(200, "0123456789").ranged(request));
    let body = plain_start(&sender).await;
    assert_eq!((body.is_direct, body.range), (true, 0..10));

    let url = sender.url();
    let registry = MockServer::start(move |_| MockResponse::new(307, "").with("location", &url));
    let body = plain_start(&registry).await;
    assert_eq!((body.is_direct, body.range), (false, 0..2));
    assert_eq!(registry.seen()[0].header("range"), "");
}

#[tokio::test]
async fn a_cache_miss_is_recognised_by_its_headers() {
    for (name, value, is_miss) in [
        ("x-cache", "MISS from squid", true),
        ("cache-status", "squid;fwd=miss", true),
        ("x-cache-status", "EXPIRED", true),
        ("age", "0", true),
        ("x-cache", "HIT from squid", false),
        ("age", "12", false),
        ("cache-control", "max-age=31536000", false),
        ("via", "1.1 google", false),
    ] {
        let cache = MockServer::start(move |_| answer(200, &[(name, value)], "0123456789"));
        assert_eq!(plain_start(&cache).await.is_cache_miss, is_miss, "{value}");
    }
}

#[tokio::test]
async fn a_further_range_is_repeated_only_within_half_of_a_gateways_connections() {
    for (status, still_open, is_further, is_repeated) in [
        (503, 4, true, false),
        (429, 4, true, false),
        (503, 1, true, true),
        (503, 4, false, true),
    ] {
        let gateway = MockServer::start(move |request| match request.before {
            4 => MockResponse::refusal(status),
            _ => MockResponse::new(200, "0123456789"),
        });
        let upstream = client(UpstreamSettings {
            max_connections: 16,
            ..settings(gateway.url())
        })
        .upstream;
        let blob = || blob_of_client(Digest::sha256(b""));
        let mut accepted = Vec::new();
        for _ in 0..4 {
            accepted.push(upstream.download(blob(), 0..10, 10).await.unwrap());
        }
        accepted.truncate(still_open);
        let request = if is_further {
            blob().further_range()
        } else {
            blob()
        };
        let result = upstream.download(request, 0..10, 10).await;
        assert_eq!(
            (result.is_ok(), gateway.seen().len()),
            (is_repeated, 5 + usize::from(is_repeated)),
            "{status} beside {still_open}"
        );
    }
}

#[tokio::test]
async fn a_gateways_503_leaves_no_room_for_further_ranges() {
    let gateway = MockServer::start(|request| match request.before {
        0..4 => MockResponse::new(200, "0123456789"),
        _ => MockResponse::refusal(503),
    });
    let upstream = client(UpstreamSettings {
        max_connections: 16,
        ..settings(gateway.url())
    })
    .upstream;
    let open = || upstream.download(blob_of_client(Digest::sha256(b"")), 0..10, 10);
    let mut accepted = Vec::new();
    while let Ok(body) = open().await {
        assert!(upstream.has_room(SlotKind::FurtherRange));
        accepted.push(body);
    }
    accepted.truncate(2);
    assert!(!upstream.has_room(SlotKind::FurtherRange));
    accepted.truncate(1);
    assert!(upstream.has_room(SlotKind::FurtherRange));
}
