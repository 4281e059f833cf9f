//! An HTTP/1.1 server on a loopback port that answers by a script.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{self, BoxFuture, FutureExt as _};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::header::CONTENT_LENGTH;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::response::BodyEnd;
use crate::{MockRequest, MockResponse};

type Script = dyn Fn(MockRequest) -> BoxFuture<'static, MockResponse> + Send + Sync;
type MockBody = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// A running server. Clones share it. It ends with the test's runtime, so a helper need not keep it
/// alive.
#[derive(Debug, Clone)]
pub struct MockServer {
    address: SocketAddr,
    seen: Arc<Mutex<Vec<MockRequest>>>,
    listener: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl MockServer {
    /// Needs a tokio runtime.
    pub fn start(script: impl Fn(&MockRequest) -> MockResponse + Send + Sync + 'static) -> Self {
        let listener = bind().expect("a loopback port is free");
        Self::serve(listener, move |request| future::ready(script(&request)))
    }

    /// As [`MockServer::start`], on this listener and with a script that may wait.
    pub fn serve<F: Future<Output = MockResponse> + Send + 'static>(
        listener: TcpListener,
        script: impl Fn(MockRequest) -> F + Send + Sync + 'static,
    ) -> Self {
        let address = listener.local_addr().expect("the listener is bound");
        let script = move |request| script(request).boxed();
        let seen = Arc::default();
        #[allow(clippy::disallowed_methods, reason = "the runtime of the test owns it")]
        let task = tokio::spawn(accept(listener, Arc::new(script), Arc::clone(&seen)));
        Self {
            address,
            seen,
            listener: Arc::new(Mutex::new(Some(task))),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The same server under another host name.
    pub fn url_as_localhost(&self) -> String {
        format!("http://localhost:{}", self.address.port())
    }

    /// All requests so far.
    pub fn seen(&self) -> Vec<MockRequest> {
        self.seen.lock().clone()
    }

    /// As [`MockServer::stop`], without waiting for the port to be free.
    pub fn abort(&self) {
        self.listener.lock().iter().for_each(JoinHandle::abort);
    }

    /// Closes the port and all connections.
    pub async fn stop(&self) {
        let listener = self.listener.lock().take();
        if let Some(listener) = listener {
            listener.abort();
            let _ = listener.await;
        }
    }
}

fn bind() -> io::Result<TcpListener> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

async fn accept(listener: TcpListener, script: Arc<Script>, seen: Arc<Mutex<Vec<MockRequest>>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                connections.spawn(serve(stream, script.clone(), seen.clone()));
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve(stream: TcpStream, script: Arc<Script>, seen: Arc<Mutex<Vec<MockRequest>>>) {
    // Otherwise a body that follows its headers waits for their acknowledgement.
    let _ = stream.set_nodelay(true);
    let flushed = Arc::new(Notify::new());
    let stream = FlushReportingStream(stream, flushed.clone());
    let service = service_fn(|request| {
        let (script, seen, flushed) = (script.clone(), seen.clone(), flushed.clone());
        async move {
            let response = script(record(request, &seen).await).await;
            sleep(response.after).await;
            if response.disconnects {
                return Err(io::Error::other("disconnected"));
            }
            Ok(encode(response, flushed))
        }
    });
    // Faults end a connection with an error.
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn record(request: Request<Incoming>, seen: &Mutex<Vec<MockRequest>>) -> MockRequest {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let mut seen = seen.lock();
    let request = MockRequest {
        method: head.method,
        path: head.uri.path().to_owned(),
        query: head.uri.query().unwrap_or_default().to_owned(),
        headers: head.headers,
        body,
        before: seen.len(),
    };
    seen.push(request.clone());
    request
}

fn encode(response: MockResponse, flushed: Arc<Notify>) -> Response<MockBody> {
    let MockResponse {
        mut headers,
        mut body,
        pause,
        end,
        link,
        ..
    } = response;
    if !response.is_chunked {
        headers.entry(CONTENT_LENGTH).or_insert(body.len().into());
    }
    if let BodyEnd::Cut(length) | BodyEnd::Stall(length) = end {
        body.truncate(length);
    }
    let second_half = (!pause.is_zero()).then(|| body.split_off(body.len() / 2));
    let second_half = stream::iter(second_half).then(move |half| async move {
        sleep(pause).await;
        half
    });
    let frames = stream::iter([body])
        .chain(second_half)
        .flat_map(move |part| match link.clone() {
            Some((link, sent)) => link.carry(part, sent).boxed(),
            None => stream::iter([part]).boxed(),
        });
    let end = match end {
        BodyEnd::Complete => stream::empty().boxed(),
        BodyEnd::Stall(_) => stream::pending().boxed(),
        BodyEnd::Cut(_) => stream::once(async move {
            // On an error, hyper discards what it has not yet written.
            flushed.notified().await;
            Err(io::Error::other("cut"))
        })
        .boxed(),
    };
    let frames = frames.map(|bytes| Ok(Frame::data(bytes))).chain(end);
    let mut encoded = Response::new(StreamBody::new(frames.boxed()));
    *encoded.status_mut() = StatusCode::from_u16(response.status).expect("the status is valid");
    *encoded.headers_mut() = headers;
    encoded
}

/// Notifies whenever hyper has written all that it had buffered.
struct FlushReportingStream(TcpStream, Arc<Notify>);

impl AsyncRead for FlushReportingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for FlushReportingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.0).poll_flush(context));
        self.1.notify_waiters();
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
