use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use darner_proto::id::Role;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{
    AcceptedCallers, IdentityMetrics, PeerRole, ProcessIdentity, Protocol,
};
use darner_service_settings::config::{self, Flag, ProcessCommand, Sources};
use futures_util::future::join_all;
use futures_util::stream;
use http::Version;
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};

use super::*;

async fn identity(name: &str) -> ProcessIdentity {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    std::fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let set = [
        format!("data_dir={}", directory.path().display()),
        format!("node.id={name}"),
        format!("identity.cluster_key_file={}", key.display()),
        "gossip.enabled=true".to_owned(),
        "pieces.advertise=127.0.0.1:9".to_owned(),
    ];
    let sources = Sources {
        flags: set.iter().map(|setting| Flag::set(setting)).collect(),
        ..Sources::default()
    };
    let settings = config::load(ProcessCommand::Mirror, &sources).unwrap();
    let (metrics, shutdown) = (IdentityMetrics::default(), ProcessShutdown::default());
    let opened = ProcessIdentity::open(&settings, Role::Mirror, &metrics, &shutdown);
    opened.await.unwrap()
}

/// Answers every request with a body that never ends, like an availability stream.
async fn serve(identity: ProcessIdentity, tcp: TcpStream, protocol: Protocol) {
    let accepted = identity.accept(
        tcp.into(),
        protocol,
        AcceptedCallers::Known,
        PeerRole::NODES,
    );
    let stream = TokioIo::new(accepted.await.unwrap());
    let service = service_fn(async |_| {
        let frames = stream::pending::<Result<Frame<Bytes>, Infallible>>();
        Ok::<_, Infallible>(Response::new(StreamBody::new(frames)))
    });
    let _ = if stream.inner().is_http2() {
        let server = http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, service).await
    } else {
        let server = http1::Builder::new();
        server.serve_connection(stream, service).await
    };
}

/// Opens ten streams at once and cancels them, three times. Returns their version, and the
/// connections that were made.
async fn stream_from_a_peer_with(protocol: Protocol) -> (Version, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (peer, connections) = (identity("peer").await, Arc::new(AtomicUsize::new(0)));
    let counted = connections.clone();
    ProcessShutdown::default().spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            ProcessShutdown::default().spawn(serve(peer.clone(), tcp, protocol));
        }
    });
    let me = identity("me").await;
    let client = PeerHttpClient::new(me.connector(Protocol::Http1, PeerRole::NODES));
    let request = Request::get(format!("https://{address}/availability"));
    let request = request.body(Bytes::new()).unwrap();
    let mut versions = Vec::new();
    for _ in 0..3 {
        let responses = join_all((0..10).map(|_| client.send(&address, request.clone()))).await;
        versions.extend(responses.into_iter().map(|one| one.unwrap().version()));
    }
    versions.dedup();
    assert_eq!(versions.len(), 1, "{versions:?}");
    (versions[0], connections.load(Ordering::Relaxed))
}

#[tokio::test]
async fn streams_share_one_connection_that_survives_their_cancellation() {
    let used = stream_from_a_peer_with(Protocol::AnyHttp).await;
    assert_eq!(used, (Version::HTTP_2, 1));
}

#[tokio::test]
async fn a_peer_of_an_earlier_version_is_asked_over_http1() {
    let (version, connections) = stream_from_a_peer_with(Protocol::Http1).await;
    assert_eq!(version, Version::HTTP_11);
    // Only the first ten requests may try HTTP/2.
    assert!((31..=40).contains(&connections), "{connections}");
}

#[tokio::test]
async fn a_request_survives_the_cancellation_of_the_one_that_was_connecting() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (me, peer) = (identity("me").await, identity("peer").await);
    let client = PeerHttpClient::new(me.connector(Protocol::Http1, PeerRole::NODES));
    let request = Request::get(format!("https://{address}/availability"));
    let request = request.body(Bytes::new()).unwrap();
    let cancelled = client.send(&address, request.clone());
    let cancelled = tokio::time::timeout(Duration::from_millis(100), cancelled);
    ProcessShutdown::default().spawn(async move {
        let _unanswered = listener.accept().await.unwrap();
        serve(peer, listener.accept().await.unwrap().0, Protocol::AnyHttp).await;
    });
    let (cancelled, response) = tokio::join!(biased; cancelled, client.send(&address, request));
    assert!(cancelled.is_err());
    assert_eq!(response.unwrap().version(), Version::HTTP_2);
}
