//! Content served by the real HTTP server over sockets.

use std::net::SocketAddr;
use std::ops::Range;

use axum::{Extension, Router};
use darner_mirror_store::{ContentStore, StoreOptions, StoredContent};
use darner_proto::digest::Digest;
use darner_service::metrics::MetricsRegistry;
use futures_util::StreamExt as _;
use http_body_util::StreamBody;
use proptest::prelude::*;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::*;

mod tls;

const MAX_CONNECTIONS: usize = 8;
const SIZE: u64 = (6 << 20) + 77;

/// Serves `/START-END` of one content. With `?short`, the body is a byte shorter than announced.
/// `/text` does not come from a file.
struct Files {
    content: StoredContent,
    as_bytes: bool,
    /// Held by every answer from the content until it is sent.
    until_sent: Arc<()>,
    /// Notified when a body from the content is dropped.
    body_dropped: Arc<Notify>,
}

impl Files {
    fn server(self) -> HttpServer {
        let files = Arc::new(self);
        let routes = Router::new().fallback(move |Extension(outlet), request| async move {
            files.answer(request, outlet)
        });
        HttpServer {
            // A small buffer, so that unread data stays in the server.
            max_unsent_bytes: Some(64 << 10),
            ..HttpServer::new("test", MAX_CONNECTIONS, routes)
        }
    }

    fn answer(&self, request: Request<Body>, outlet: BodyOutlet) -> Response<Body> {
        if request.uri().path() == "/text" {
            return Response::new(Body::from(TEXT));
        }
        let range = range_of(request.uri().path());
        let mut length = range.end - range.start;
        if request.uri().query() == Some("short") {
            length -= 1;
        }
        let outlet = if self.as_bytes {
            BodyOutlet::of_bytes(buffered_body::BufferPool::default())
        } else {
            outlet
        };
        let frames = outlet.body(self.content.clone().spans(range));
        let body_dropped = BodyDropSignal(self.body_dropped.clone());
        let body = StreamBody::new(frames.map(move |bytes| {
            let _until = &body_dropped;
            bytes.map(Frame::data)
        }));
        Response::builder()
            .extension(UntilSent::new(self.until_sent.clone()))
            .header("content-length", length)
            .body(Body::new(body))
            .unwrap()
    }
}

/// Notifies when the response body is dropped.
struct BodyDropSignal(Arc<Notify>);

impl Drop for BodyDropSignal {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

const TEXT: &str = "no file, just a few words";

fn range_of(path: &str) -> Range<u64> {
    let (start, end) = path.trim_start_matches('/').split_once('-').unwrap();
    start.parse().unwrap()..end.parse().unwrap()
}

struct HttpTestServer {
    address: SocketAddr,
    whole: Vec<u8>,
    file: std::path::PathBuf,
    until_sent: Arc<()>,
    body_dropped: Arc<Notify>,
    shutdown: ProcessShutdown,
    _directory: tempfile::TempDir,
}

impl HttpTestServer {
    async fn start(as_bytes: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        let mut whole = vec![0; usize::try_from(SIZE).unwrap()];
        blake3::Hasher::new().finalize_xof().fill(&mut whole);
        let digest = Digest::sha256(&whole);
        store.put(&digest, whole.clone().into()).await.unwrap();
        let content = store.get(&digest).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = ProcessShutdown::default();
        let (until_sent, body_dropped) = (Arc::default(), Arc::default());
        let front = Files {
            content,
            as_bytes,
            until_sent: Arc::clone(&until_sent),
            body_dropped: Arc::clone(&body_dropped),
        };
        shutdown.spawn(accept(
            listener.into(),
            Arc::new(front.server()),
            ListenMetrics::default(),
            shutdown.clone(),
        ));
        let blobs = directory.path().join("store/blobs/sha256");
        Self {
            address,
            whole,
            file: blobs.join(digest.hex()),
            until_sent,
            body_dropped,
            shutdown,
            _directory: directory,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    fn bytes(&self, range: Range<u64>) -> &[u8] {
        &self.whole[usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap()]
    }
}

impl Drop for HttpTestServer {
    fn drop(&mut self) {
        self.shutdown.drain();
    }
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n")
}

/// Reads the body of one answer, by the length in its headers.
async fn answer(stream: &mut TcpStream) -> Vec<u8> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    body
}

/// Sends a request and reads until the server closes or resets the connection.
async fn until_cut(server: &HttpTestServer, path: &str) -> Vec<u8> {
    let mut stream = server.connect().await;
    stream.write_all(get(path).as_bytes()).await.unwrap();
    let mut got = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => break,
            Ok(read) => got.extend_from_slice(&buffer[..read]),
        }
    }
    let body = got.windows(4).position(|end| end == b"\r\n\r\n").unwrap();
    got.split_off(body + 4)
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_in_a_row_get_their_bytes() {
    for as_bytes in [false, true] {
        let server = HttpTestServer::start(as_bytes).await;
        let mut stream = server.connect().await;
        for range in [
            0..SIZE,
            5..5,
            0..1,
            (1 << 20) - 1..(2 << 20) + 3,
            SIZE - 9..SIZE,
        ] {
            let path = format!("/{}-{}", range.start, range.end);
            stream.write_all(get(&path).as_bytes()).await.unwrap();
            assert!(
                answer(&mut stream).await == server.bytes(range.clone()),
                "{range:?}"
            );
            stream.write_all(get("/text").as_bytes()).await.unwrap();
            assert_eq!(answer(&mut stream).await, TEXT.as_bytes());
        }
    }
}

/// The client sends all requests before it reads the first answer, so answers wait in the server
/// while the socket's buffer is full.
#[tokio::test(flavor = "multi_thread")]
async fn requests_sent_at_once_get_their_bytes_in_order() {
    let server = HttpTestServer::start(false).await;
    let mut stream = server.connect().await;
    let ranges: Vec<_> = (0..40)
        .map(|n| n * 150_001..n * 150_001 + n * 3000)
        .collect();
    let mut requests = String::new();
    for range in &ranges {
        requests += &get(&format!("/{}-{}", range.start, range.end));
        requests += &get("/text");
    }
    stream.write_all(requests.as_bytes()).await.unwrap();
    for range in ranges {
        assert!(
            answer(&mut stream).await == server.bytes(range.clone()),
            "{range:?}"
        );
        assert_eq!(answer(&mut stream).await, TEXT.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn response_resource_is_held_until_the_last_byte_is_sent() {
    let server = HttpTestServer::start(false).await;
    let idle_count = Arc::strong_count(&server.until_sent);
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 << 10).unwrap();
    let mut stream = socket.connect(server.address).await.unwrap();
    // The HTTP server accepts this much at once, but the kernel does not.
    let range = 0..384 << 10;
    let path = format!("/{}-{}", range.start, range.end);
    stream.write_all(get(&path).as_bytes()).await.unwrap();
    server.body_dropped.notified().await;
    assert!(Arc::strong_count(&server.until_sent) > idle_count);
    assert!(answer(&mut stream).await == server.bytes(range));
    let released = async {
        while Arc::strong_count(&server.until_sent) > idle_count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let released = timeout(Duration::from_secs(30), released).await;
    released.expect("it is let go while the connection stays open");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_ends_early_cuts_the_connection() {
    let server = HttpTestServer::start(false).await;
    let remaining = 3 << 20;
    // Files in the store are never truncated by the mirror itself, and are read-only.
    let writable = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&server.file, writable).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&server.file);
    file.unwrap().set_len(remaining).unwrap();
    let got = until_cut(&server, &format!("/0-{SIZE}")).await;
    assert!(got.len() as u64 <= remaining);
    assert!(got == server.bytes(0..got.len() as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_is_longer_than_promised_ends_the_connection() {
    let server = HttpTestServer::start(false).await;
    let mut stream = server.connect().await;
    let requests = get("/0-3000?short") + &get("/5000-6000");
    stream.write_all(requests.as_bytes()).await.unwrap();
    assert!(answer(&mut stream).await == server.bytes(0..2999));
    let mut rest = Vec::new();
    // The connection is closed or reset, without wrong bytes.
    let _ = stream.read_to_end(&mut rest).await;
    let body = rest.windows(4).position(|end| end == b"\r\n\r\n");
    let body = body.map_or(&[][..], |at| &rest[at + 4..]);
    assert!(server.bytes(5000..6000).starts_with(body));
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_on_a_plain_port_gets_an_http_error() {
    let server = HttpTestServer::start(false).await;
    let mut stream = server.connect().await;
    stream
        .write_all(&[TLS_HANDSHAKE, 3, 1, 0, 4])
        .await
        .unwrap();
    let mut refusal = Vec::new();
    stream.read_to_end(&mut refusal).await.unwrap();
    assert_eq!(refusal, NOT_TLS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_listener_closes_the_connection_idle_longest() {
    for (sent, is_answered) in [("", false), ("GET /te", false), (&get("/text"), true)] {
        let server = HttpTestServer::start(false).await;
        // The oldest connection has a response in progress.
        let mut downloading = server.connect().await;
        let whole = get(&format!("/0-{SIZE}"));
        downloading.write_all(whole.as_bytes()).await.unwrap();
        downloading.peek(&mut [0]).await.unwrap();
        let mut idle = Vec::new();
        for _ in 1..MAX_CONNECTIONS {
            let mut stream = server.connect().await;
            stream.write_all(sent.as_bytes()).await.unwrap();
            if is_answered {
                answer(&mut stream).await;
            }
            idle.push(stream);
        }
        let mut new = server.connect().await;
        new.write_all(get("/text").as_bytes()).await.unwrap();
        assert_eq!(answer(&mut new).await, TEXT.as_bytes());
        let closed = timeout(HEAD_TIMEOUT / 2, idle[0].read_u8()).await;
        assert!(matches!(closed, Ok(Err(_))), "{sent:?}");
        assert!(answer(&mut downloading).await == server.bytes(0..SIZE));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_without_idle_connections_refuses_at_once() {
    let server = HttpTestServer::start(false).await;
    let mut open = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        let mut stream = server.connect().await;
        let whole = get(&format!("/0-{SIZE}"));
        stream.write_all(whole.as_bytes()).await.unwrap();
        stream.peek(&mut [0]).await.unwrap();
        open.push(stream);
    }
    let mut refused = server.connect().await;
    let _ = refused.write_all(get("/text").as_bytes()).await;
    refused.read_u8().await.unwrap_err();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]
    #[test]
    fn any_ranges_on_any_connections(
        starts in prop::collection::vec((0..SIZE, 0..SIZE), 1..12),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let server = HttpTestServer::start(false).await;
            let requests = starts.iter().map(|(a, b)| async {
                let range = *a.min(b)..*a.max(b);
                let mut stream = server.connect().await;
                let path = format!("/{}-{}", range.start, range.end);
                stream.write_all(get(&path).as_bytes()).await.unwrap();
                answer(&mut stream).await == server.bytes(range)
            });
            let right = futures_util::stream::iter(requests).buffer_unordered(4);
            assert!(right.all(|right| async move { right }).await);
        });
    }
}
