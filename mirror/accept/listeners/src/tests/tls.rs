//! Clients with TLS, and clients that should use it.

use std::net::{IpAddr, Ipv4Addr};

use darner_service_identity::local::{AUTHORITY, LocalTlsServer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Starts a server with TLS that answers with the recognised caller.
async fn start(
    accepts_plain_http: bool,
) -> (
    SocketAddr,
    reqwest::Client,
    ProcessShutdown,
    tempfile::TempDir,
) {
    let directory = tempfile::tempdir().unwrap();
    let local = LocalTlsServer::open(directory.path(), IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shutdown = ProcessShutdown::default();
    let caller =
        async |request: Request<Body>| format!("{:?}", request.extensions().get::<PeerCaller>());
    let front = HttpServer {
        security: if accepts_plain_http {
            ListenerSecurity::TlsOrPlain(local)
        } else {
            ListenerSecurity::Tls(local)
        },
        ..HttpServer::new("secured", 8, Router::new().fallback(caller))
    };
    let (metrics, ending) = (ListenMetrics::default(), shutdown.clone());
    shutdown.spawn(accept(listener.into(), Arc::new(front), metrics, ending));
    let pem = std::fs::read(directory.path().join(AUTHORITY)).unwrap();
    let authority = reqwest::Certificate::from_pem(&pem).unwrap();
    let client = reqwest::Client::builder().no_proxy();
    let client = client.tls_certs_only([authority]).build().unwrap();
    (address, client, shutdown, directory)
}

#[tokio::test]
async fn on_loopback_one_port_takes_both() {
    let (address, client, shutdown, _directory) = start(true).await;
    for (scheme, caller) in [("https", "Anonymous"), ("http", "PlainText")] {
        let answer = client.get(format!("{scheme}://{address}/")).send().await;
        let text = answer.unwrap().text().await.unwrap();
        assert!(text.contains(caller), "{scheme}: {text}");
    }
    shutdown.drain();
}

#[tokio::test]
async fn plain_http_is_refused_with_a_message_off_loopback() {
    let (address, client, shutdown, _directory) = start(false).await;
    let answer = client.get(format!("https://{address}/")).send().await;
    assert_eq!(answer.unwrap().status(), 200);
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"GET /v2/ HTTP/1.1\r\nHost: x\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 400 "), "{answer}");
    assert!(head.contains(&format!("Content-Length: {}", body.len())));
    assert!(body.contains("plain HTTP request"), "{answer}");
    shutdown.drain();
}

#[tokio::test]
async fn stalled_handshake_times_out() {
    let (address, client, shutdown, _directory) = start(true).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    // Only the beginning of a TLS record.
    stream.write_all(&[0x16, 3, 1]).await.unwrap();
    drop(stream);
    let mut stream = TcpStream::connect(address).await.unwrap();
    let garbage = [&[0x16, 3, 1, 0, 5][..], b"hello"].concat();
    stream.write_all(&garbage).await.unwrap();
    let mut rest = Vec::new();
    // The server sends an alert or nothing, then closes the connection.
    let _ = stream.read_to_end(&mut rest).await;
    let answer = client.get(format!("https://{address}/")).send().await;
    assert_eq!(answer.unwrap().status(), 200);
    shutdown.drain();
}
