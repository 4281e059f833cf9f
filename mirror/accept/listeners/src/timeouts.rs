//! A connection with timeouts: for idle connections, for the head of a request, and for writes that
//! make no progress. It also holds resources until a response was sent.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use darner_service_identity::listener::{ConnectionSlot, SlotInUse, SlotUsage};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// A request's head is a single packet.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Between requests. Peers close their idle connections before this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a request is being answered, and the resource to hold until the last response was sent.
/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionActivity(Arc<ActivityState>);

#[derive(Debug, Default)]
struct ActivityState {
    slot: Option<SlotUsage>,
    requests: AtomicU64,
    responses: AtomicU64,
    held_until_sent: Mutex<Option<HeldResource>>,
}

pub(super) type HeldResource = Arc<dyn Any + Send + Sync>;

/// Exists while a request is being answered.
#[derive(Debug)]
pub(super) struct ResponseInProgress(ConnectionActivity);

impl ConnectionActivity {
    pub(super) fn new(slot: Option<SlotUsage>) -> Self {
        Self(Arc::new(ActivityState {
            slot,
            ..ActivityState::default()
        }))
    }

    pub(super) fn slot(&self) -> Option<&SlotUsage> {
        self.0.slot.as_ref()
    }

    pub(super) fn begin(&self) -> ResponseInProgress {
        self.0.requests.fetch_add(1, Ordering::AcqRel);
        ResponseInProgress(self.clone())
    }

    /// Holds the resource until everything written so far was passed to the operating system, or
    /// the connection has ended.
    pub(super) fn hold(&self, held: HeldResource) {
        self.change(Some(held));
    }

    fn change(&self, next: Option<HeldResource>) {
        let last = std::mem::replace(&mut *self.0.held_until_sent.lock(), next);
        // Outside the lock, since dropping it may run other code.
        drop(last);
    }

    fn is_responding(&self) -> bool {
        self.0.responses.load(Ordering::Acquire) < self.0.requests.load(Ordering::Acquire)
    }

    /// Completes when no request was open for [`IDLE_TIMEOUT`], or up to twice as long.
    pub(super) async fn idle(&self) {
        loop {
            let responses = self.0.responses.load(Ordering::Acquire);
            tokio::time::sleep(IDLE_TIMEOUT).await;
            if self.0.requests.load(Ordering::Acquire) == responses {
                return;
            }
        }
    }
}

impl Drop for ResponseInProgress {
    fn drop(&mut self) {
        self.0.0.responses.fetch_add(1, Ordering::AcqRel);
    }
}

/// What the client is expected to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedInput {
    Head,
    Idle,
    Nothing,
}

/// Fails with [`io::ErrorKind::TimedOut`] if the client is too slow, or its slot was given to
/// another connection.
#[derive(Debug)]
pub(super) struct TimedStream<S> {
    inner: S,
    activity: ConnectionActivity,
    waiting: ExpectedInput,
    reading: Pin<Box<Sleep>>,
    /// How long a write may make no progress.
    stall_timeout: Duration,
    /// Set while a write makes no progress.
    writing: Option<(Pin<Box<Sleep>>, Option<SlotInUse>)>,
    /// Kept with the stream, which outlives the HTTP server as a tunnel.
    slot: Option<ConnectionSlot>,
}

impl<S> TimedStream<S> {
    pub(super) fn new(inner: S, activity: ConnectionActivity, stall_timeout: Duration) -> Self {
        Self {
            inner,
            activity,
            waiting: ExpectedInput::Head,
            reading: Box::pin(tokio::time::sleep(HEAD_TIMEOUT)),
            stall_timeout,
            writing: None,
            slot: None,
        }
    }

    pub(super) fn in_slot(self, slot: Option<ConnectionSlot>) -> Self {
        Self { slot, ..self }
    }

    /// Starts the timeout for `next`, unless it is running.
    fn wait_for(&mut self, next: ExpectedInput, time: Duration) {
        if self.waiting != next {
            self.waiting = next;
            self.reading.as_mut().reset(Instant::now() + time);
        }
    }

    fn read_pending(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(slot) = &mut self.slot
            && slot.poll_replaced(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        // The end of a response may still be in transit, as long as the client keeps reading.
        if self.activity.is_responding() || self.writing.is_some() {
            self.waiting = ExpectedInput::Nothing;
            return Poll::Pending;
        }
        if self.waiting == ExpectedInput::Nothing {
            self.wait_for(ExpectedInput::Idle, IDLE_TIMEOUT);
        }
        ready!(self.reading.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn sent(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(1..)), Some(slot)) = (&written, &self.slot) {
            slot.sent();
        }
        self.written(context, written)
    }

    /// Returns the result of a write, or fails if it has made no progress for too long.
    fn written<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.writing = None;
            return written;
        }
        let time = self.stall_timeout;
        let (stalled, _) = self.writing.get_or_insert_with(|| {
            let in_use = self.activity.slot().map(SlotUsage::begin);
            (Box::pin(tokio::time::sleep(time)), in_use)
        });
        ready!(stalled.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.inner).poll_read(context, buffer) {
            Poll::Pending => self.read_pending(context),
            read => {
                if !self.activity.is_responding() {
                    self.wait_for(ExpectedInput::Head, HEAD_TIMEOUT);
                }
                read
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.sent(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.sent(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(context);
        if flushed.is_ready() {
            self.activity.change(None);
        }
        self.written(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn slow_request_head_times_out() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut server = TimedStream::new(server, ConnectionActivity::default(), STALL_TIMEOUT);
        let started = Instant::now();
        let trickle = async {
            while client.write_all(b"G").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let read = async {
            let mut head = Vec::new();
            server.read_to_end(&mut head).await
        };
        let error = tokio::select! {
            () = trickle => panic!("the client gave up first"),
            read = read => read.expect_err("cut"),
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), HEAD_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_is_longer_and_does_not_apply_while_responding() {
        let (mut client, server) = tokio::io::duplex(64);
        let activity = ConnectionActivity::default();
        let mut server = TimedStream::new(server, activity.clone(), STALL_TIMEOUT);
        client.write_all(b"x").await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'x');
        let answering = activity.begin();
        let long = tokio::time::timeout(Duration::from_secs(3600), server.read_u8());
        assert!(long.await.is_err());
        drop(answering);
        let started = Instant::now();
        let error = server.read_u8().await.expect_err("cut");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), IDLE_TIMEOUT.as_secs());
    }

    #[tokio::test]
    async fn response_resource_is_released_after_flush() {
        let (mut client, server) = tokio::io::duplex(8);
        let activity = ConnectionActivity::default();
        let mut server = TimedStream::new(
            tokio::io::BufWriter::new(server),
            activity.clone(),
            STALL_TIMEOUT,
        );
        let held = Arc::new(());
        server.write_all(&[0; 64]).await.unwrap();
        activity.hold(held.clone());
        tokio::select! {
            biased;
            _ = server.flush() => panic!("more has left than fits on the way"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(Arc::strong_count(&held), 2);
        let mut taken = [0; 64];
        let (flushed, taken) = tokio::join!(server.flush(), client.read_exact(&mut taken));
        assert!(flushed.is_ok() && taken.is_ok());
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_reads_nothing_times_out() {
        let (_client, server) = tokio::io::duplex(8);
        let mut server = TimedStream::new(server, ConnectionActivity::default(), STALL_TIMEOUT);
        let started = Instant::now();
        let error = server.write_all(&[0; 64]).await.expect_err("cut");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), STALL_TIMEOUT.as_secs());
    }
}
