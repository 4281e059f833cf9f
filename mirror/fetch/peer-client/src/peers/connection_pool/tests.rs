use std::collections::BTreeMap;

use darner_proto::id::Role;
use darner_service_identity::{IdentityMetrics, PeerRole, ProcessIdentity, Protocol};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const ANSWER: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nabcde";

/// A peer that answers as a test says, and this node's connections to it.
struct PiecePoolFixture {
    listener: TcpListener,
    host: Host,
    connections: PieceConnectionPool,
    shutdown: ProcessShutdown,
}

impl PiecePoolFixture {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = Host {
            id: "peer".parse().unwrap(),
            address: listener.local_addr().unwrap().to_string(),
            role: Role::Mirror,
            labels: BTreeMap::new(),
            signing_key: None,
            upload_slots: 1,
        };
        let identity = ProcessIdentity::insecure(&IdentityMetrics::default());
        let connector = identity.connector(Protocol::Http1, PeerRole::NODES);
        let shutdown = ProcessShutdown::default();
        Self {
            listener,
            host,
            connections: PieceConnectionPool::new(connector, shutdown.clone()),
            shutdown,
        }
    }

    async fn accept(&self) -> TcpStream {
        self.listener.accept().await.unwrap().0
    }

    async fn ask(&self) -> Result<(Response<()>, PeerResponseBody), PeerError> {
        let headers = HeaderMap::new();
        self.connections
            .ask(&self.host, ("/pieces", &headers), None)
            .await
    }

    /// Sends a request and reads the whole body.
    async fn whole(&self) -> Result<Vec<u8>, PeerError> {
        let (_, mut body) = self.ask().await?;
        let mut bytes = Vec::new();
        while body.read(&mut bytes).await? > 0 {}
        Ok(bytes)
    }

    /// The peer's end of a connection that has been used once.
    async fn used(&self) -> TcpStream {
        let peer = async {
            let mut stream = self.accept().await;
            serve(&mut stream, ANSWER).await;
            stream
        };
        let (stream, taken) = tokio::join!(peer, self.whole());
        taken.unwrap();
        stream
    }

    fn idle(&self) -> usize {
        self.connections.idle().count
    }
}

/// Reads a request and answers it.
async fn serve(stream: &mut TcpStream, answer: &str) {
    request(stream).await;
    stream.write_all(answer.as_bytes()).await.unwrap();
}

async fn request(stream: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        assert!(stream.read_buf(&mut head).await.unwrap() > 0);
    }
    assert!(head.starts_with(b"GET /pieces HTTP/1.1\r\nhost: 127.0.0.1:"));
}

#[tokio::test]
async fn a_connection_is_used_again() {
    let fixture = PiecePoolFixture::new().await;
    let peer = async {
        let mut stream = fixture.accept().await;
        for _ in 0..3 {
            serve(&mut stream, ANSWER).await;
        }
        // A busy peer has no body.
        let busy = "HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n";
        serve(&mut stream, busy).await;
        serve(&mut stream, ANSWER).await;
        stream
    };
    let child = async {
        for _ in 0..3 {
            assert_eq!(fixture.whole().await.unwrap(), b"abcde");
        }
        assert_eq!(fixture.ask().await.unwrap().0.status(), 503);
        assert_eq!(fixture.whole().await.unwrap(), b"abcde");
    };
    tokio::join!(peer, child);
    assert_eq!(fixture.idle(), 1);
}

#[tokio::test]
async fn requests_are_retried_after_a_pooled_connection_closes() {
    let fixture = PiecePoolFixture::new().await;
    let peer = async {
        let mut stream = fixture.accept().await;
        serve(&mut stream, ANSWER).await;
        // The connection closes before the next request, and then during one.
        drop(stream);
        let mut stream = fixture.accept().await;
        serve(&mut stream, ANSWER).await;
        request(&mut stream).await;
        drop(stream);
        serve(&mut fixture.accept().await, ANSWER).await;
    };
    let child = async {
        for _ in 0..3 {
            assert_eq!(fixture.whole().await.unwrap(), b"abcde");
        }
    };
    tokio::join!(peer, child);
}

#[tokio::test]
async fn a_connection_with_something_left_on_it_is_not_used_again() {
    let fixture = PiecePoolFixture::new().await;
    let peer = async {
        serve(&mut fixture.accept().await, ANSWER).await;
        serve(&mut fixture.accept().await, &format!("{ANSWER}more")).await;
        let closing = ANSWER.replace("content", "connection: close\r\ncontent");
        serve(&mut fixture.accept().await, &closing).await;
    };
    let child = async {
        let (_, body) = fixture.ask().await.unwrap();
        drop(body);
        for _ in 0..2 {
            assert_eq!(fixture.whole().await.unwrap(), b"abcde");
            assert_eq!(fixture.idle(), 0);
        }
    };
    tokio::join!(peer, child);
}

#[tokio::test]
async fn a_truncated_response_is_an_error() {
    let fixture = PiecePoolFixture::new().await;
    for answer in [&ANSWER[..20], &ANSWER[..ANSWER.len() - 1], ""] {
        let peer = async { serve(&mut fixture.accept().await, answer).await };
        let (_, taken) = tokio::join!(peer, fixture.whole());
        let broken = matches!(taken, Err(PeerError::Broken(_)));
        assert!(broken, "{answer:?}: {taken:?}");
    }
}

#[tokio::test]
async fn a_body_fills_what_room_there_is_and_no_more_than_its_length() {
    let fixture = PiecePoolFixture::new().await;
    let peer = async {
        let mut stream = fixture.accept().await;
        serve(&mut stream, &ANSWER[..ANSWER.len() - 3]).await;
        stream.write_all(b"cdemore").await.unwrap();
        stream
    };
    let child = async {
        let (_, mut body) = fixture.ask().await.unwrap();
        let mut bytes = Vec::with_capacity(64);
        assert_eq!(body.read((&mut bytes).limit(1)).await.unwrap(), 1);
        while bytes.len() < 4 {
            let room = 4 - bytes.len();
            let room = (&mut bytes).limit(room);
            assert!(body.read(room).await.unwrap() > 0);
        }
        assert_eq!(body.left(), 1);
        assert_eq!(body.read(&mut bytes).await.unwrap(), 1);
        assert_eq!(body.read(&mut bytes).await.unwrap(), 0);
        assert_eq!(bytes, b"abcde");
    };
    tokio::join!(peer, child);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_expire() {
    let fixture = PiecePoolFixture::new().await;
    let mut stream = fixture.used().await;
    assert_eq!(fixture.idle(), 1);
    let kept = Instant::now();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    assert!(
        (POOL_IDLE_TIMEOUT..POOL_IDLE_TIMEOUT + 2 * CLEANUP_INTERVAL).contains(&kept.elapsed())
    );
    assert_eq!(fixture.idle(), 0);

    let mut stream = fixture.used().await;
    fixture.shutdown.drain();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn idle_connections_are_limited() {
    let fixture = PiecePoolFixture::new().await;
    let peer = async {
        let mut streams = Vec::new();
        for _ in 0..=IDLE_PER_PEER {
            let mut stream = fixture.accept().await;
            serve(&mut stream, ANSWER).await;
            streams.push(stream);
        }
        streams
    };
    let requests = futures_util::future::join_all((0..=IDLE_PER_PEER).map(|_| fixture.whole()));
    let (streams, _) = tokio::join!(peer, requests);
    assert_eq!(
        (streams.len(), fixture.idle()),
        (IDLE_PER_PEER + 1, IDLE_PER_PEER)
    );
}
