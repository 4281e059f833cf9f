//! Lets a layer follow a response's body until the server has taken all of it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::Method;
use http_body::{Body as _, Frame, SizeHint};

/// Without any data for this long, a client's upload is aborted.
pub const PUT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The server polls a body when the client has room for more.
#[derive(Debug, Clone, Copy)]
pub enum BodyEvent<'a> {
    /// The body waits for its content.
    Pending,
    Sent(u64),
    /// The server closes the connection, so that the client notices the missing end.
    Failed(&'a axum::Error),
}

/// Calls `watcher` whenever the body is polled, and drops it with the body.
pub fn watch(
    response: Response,
    watcher: impl FnMut(BodyEvent<'_>) + Send + Unpin + 'static,
) -> Response {
    response.map(|body| Body::new(WatchedBody { body, watcher }))
}

pub fn keep_with_body(response: Response, held: impl Send + Unpin + 'static) -> Response {
    watch(response, move |_| {
        let _held = &held;
    })
}

/// axum adds `Content-Length: 0` to a response with an empty body. After a `HEAD` that would state
/// a wrong size.
pub fn without_implied_length(method: &Method, response: Response) -> Response {
    if method != Method::HEAD || !response.body().is_end_stream() {
        return response;
    }
    response.map(|_| Body::from_stream(futures_util::stream::empty::<std::io::Result<Bytes>>()))
}

struct WatchedBody<F> {
    body: Body,
    watcher: F,
}

impl<F: FnMut(BodyEvent<'_>) + Unpin> http_body::Body for WatchedBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        (self.watcher)(match &frame {
            Poll::Pending => BodyEvent::Pending,
            Poll::Ready(Some(Ok(frame))) => {
                BodyEvent::Sent(frame.data_ref().map_or(0, |data| data.len() as u64))
            }
            Poll::Ready(Some(Err(error))) => BodyEvent::Failed(error),
            Poll::Ready(None) => BodyEvent::Sent(0),
        });
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
