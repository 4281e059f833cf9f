//! Response bodies that the kernel sends from a file with `sendfile`: their bytes never enter this
//! process.
//!
//! The HTTP server takes a body as [`Bytes`] and passes slices of them to the connection. Here
//! these slices are *placeholders*: regions of one buffer whose contents are never read. A queue
//! beside the HTTP server records which bytes of which file each placeholder stands for. A
//! [`BodyOutlet`] fills it, and the [`PlainConnection`] takes from it.
//!
//! These conditions must hold:
//!
//! - *A placeholder is never sent.* Only the outlet of a connection creates placeholders, and only
//!   the outlet of a [`PlainConnection`] does. The server must not copy bodies into its own
//!   buffers. It does not for a connection with vectored writes; if it did, it would use the plain
//!   write, which fails while placeholders are queued. A test sends through the real server.
//! - *Each placeholder is sent from its own span.* A connection answers one request at a time and
//!   keeps the order of bodies. Placeholders that are queued at the same time are different regions
//!   of the buffer. If a slice is not at the position that the front of the queue expects, the
//!   connection is closed instead of sending wrong bytes.
//! - *The length is as announced.* If a file ends early, the connection is closed. If a body is
//!   longer than its `Content-Length`, a span is left in the queue, on which the next one fails.
//! - *The bytes do not change while they are sent.* The kernel refers to the file's own pages until
//!   the client has them. [`FileSpan`]s are of bytes that are never written again.
//! - *Sending does not wait for the disk.* Spans are in the page cache when they are created (see
//!   [`FileSpan::warm`]); if one was evicted since, a thread waits for the disk once.
//!
//! A client that reads slowly costs an open file and a queue entry, but no buffer.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use darner_mirror_store::{FileSpan, MAX_SPAN};
use futures_util::{Stream, StreamExt as _, stream::BoxStream};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::buffered_body::BufferPool;

/// The size of all placeholders of one connection. The server takes a new frame only when most of
/// the last one was sent, so there are at most two spans at a time.
const PLACEHOLDER_BYTES: usize = 4 * MAX_SPAN as usize;
/// After this many bytes, a connection whose client reads fast yields to the others, so that
/// clients that request the same content get it at about the same time.
const YIELD_AFTER_BYTES: usize = 512 << 10;

/// Zeroes at known addresses. They are never read, so they take address space and no memory.
static PLACEHOLDERS: LazyLock<&'static [u8]> =
    LazyLock::new(|| Vec::leak(vec![0; PLACEHOLDER_BYTES]));

/// Where the body of a response goes. Clones are for the same response.
#[derive(Debug, Clone)]
pub struct BodyOutlet {
    kind: BodyOutletKind,
    used: Arc<AtomicBool>,
}

#[derive(Debug, Clone)]
enum BodyOutletKind {
    /// Sent from the file by the kernel.
    File(Arc<Mutex<SpanQueue>>),
    /// Read into buffers.
    Copied(BufferPool),
}

impl BodyOutlet {
    /// For connections that need the bytes, which are read into buffers of `pool`.
    pub(super) fn of_bytes(pool: BufferPool) -> Self {
        Self::new(BodyOutletKind::Copied(pool))
    }

    /// For a response that this process reads itself.
    pub fn in_process() -> Self {
        Self::of_bytes(BufferPool::default())
    }

    fn new(kind: BodyOutletKind) -> Self {
        Self {
            kind,
            used: Arc::default(),
        }
    }

    /// An outlet for the next response on the same connection.
    pub(super) fn for_request(&self) -> Self {
        Self::new(self.kind.clone())
    }

    /// Whether the response is sent from files, so that it takes no memory while a slow client
    /// reads it.
    pub fn is_used(&self) -> bool {
        self.used.load(Ordering::Relaxed)
    }

    /// Converts spans to the body of a response on this connection.
    pub fn body(
        self,
        spans: impl Stream<Item = io::Result<FileSpan>> + Send + 'static,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        self.used.store(true, Ordering::Relaxed);
        match self.kind {
            BodyOutletKind::File(queue) => spans.map(move |span| queue.lock().push(span?)).boxed(),
            BodyOutletKind::Copied(pool) => pool.bytes(spans).boxed(),
        }
    }
}

/// Spans whose placeholders were handed out and that are not sent yet, in order.
#[derive(Debug, Default)]
struct SpanQueue {
    pending: VecDeque<QueuedSpan>,
    /// The position of the next placeholder.
    next: usize,
    /// The total length of the queued spans.
    bytes: usize,
}

#[derive(Debug)]
struct QueuedSpan {
    span: FileSpan,
    /// The position of its next byte in the placeholders.
    offset: usize,
}

impl SpanQueue {
    /// Queues a span and returns its placeholder.
    fn push(&mut self, span: FileSpan) -> io::Result<Bytes> {
        let length = usize::try_from(span.len()).unwrap_or(usize::MAX);
        // Less than one span is skipped at the end of the placeholders.
        if span.len() > MAX_SPAN || self.bytes + length > PLACEHOLDER_BYTES - 2 * MAX_SPAN as usize
        {
            return Err(out_of_sync("too many bytes are queued"));
        }
        if self.next + length > PLACEHOLDER_BYTES {
            self.next = 0;
        }
        let offset = self.next;
        self.next += length;
        if length > 0 {
            self.bytes += length;
            self.pending.push_back(QueuedSpan { span, offset });
        }
        Ok(Bytes::from_static(&PLACEHOLDERS[offset..offset + length]))
    }

    /// The span of the placeholder at `offset`.
    fn front(&mut self, offset: usize, length: usize) -> io::Result<&mut QueuedSpan> {
        let front = self.pending.front_mut();
        front
            .filter(|front| front.offset == offset && length as u64 <= front.span.len())
            .ok_or_else(|| out_of_sync("a placeholder is out of order"))
    }

    /// Removes `sent` bytes from the front.
    fn advance(&mut self, sent: usize) {
        self.bytes -= sent.min(self.bytes);
        if let Some(front) = self.pending.front_mut() {
            front.span.advance(sent as u64);
            front.offset += sent;
            if front.span.is_empty() {
                self.pending.pop_front();
            }
        }
    }
}

/// The position of a slice in the placeholders; `None` if it is not a placeholder.
fn placeholder_offset(slice: &[u8]) -> Option<usize> {
    let offset = slice
        .as_ptr()
        .addr()
        .checked_sub(PLACEHOLDERS.as_ptr().addr())?;
    (offset < PLACEHOLDER_BYTES && !slice.is_empty()).then_some(offset)
}

fn out_of_sync(message: &'static str) -> io::Error {
    io::Error::other(message)
}

/// A connection without TLS, whose bodies the kernel sends.
#[derive(Debug)]
pub(crate) struct PlainConnection {
    stream: TcpStream,
    queue: Arc<Mutex<SpanQueue>>,
    /// Bytes sent since the socket buffer was last full.
    sent_since_yield: usize,
}

impl PlainConnection {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            queue: Arc::default(),
            sent_since_yield: 0,
        }
    }

    pub(crate) fn outlet(&self) -> BodyOutlet {
        BodyOutlet::new(BodyOutletKind::File(self.queue.clone()))
    }

    /// Sends as soon as the socket buffer has room.
    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        mut send: impl FnMut(&TcpStream) -> Result<usize, Errno>,
    ) -> Poll<io::Result<usize>> {
        if self.sent_since_yield >= YIELD_AFTER_BYTES {
            self.sent_since_yield = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        loop {
            let ready = self.stream.poll_write_ready(context)?;
            if ready.is_pending() {
                self.sent_since_yield = 0;
                return Poll::Pending;
            }
            let stream = &self.stream;
            let sent = stream.try_io(Interest::WRITABLE, || Ok(send(stream)?));
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(sent) => {
                    self.sent_since_yield += sent;
                    return Poll::Ready(Ok(sent));
                }
                failed => return Poll::Ready(failed),
            }
        }
    }

    fn poll_send_file(
        &mut self,
        context: &mut Context<'_>,
        offset: usize,
        length: usize,
    ) -> Poll<io::Result<usize>> {
        let queue = self.queue.clone();
        let mut queue = queue.lock();
        let span = &queue.front(offset, length)?.span;
        let (file, start) = (span.file(), span.start());
        let sent = self.poll_send(context, |stream| {
            let mut at = start;
            rustix::fs::sendfile(stream, file, Some(&mut at), length)
        });
        let sent = ready!(sent)?;
        if sent == 0 {
            let early = "the file is shorter than the content";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, early)));
        }
        queue.advance(sent);
        Poll::Ready(Ok(sent))
    }
}

impl AsyncWrite for PlainConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(offset) = placeholder_offset(bytes) {
            return self.poll_send_file(context, offset, bytes.len());
        }
        if !self.queue.lock().pending.is_empty() {
            return Poll::Ready(Err(out_of_sync("placeholders may have been copied")));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let placeholder = slices
            .iter()
            .position(|slice| placeholder_offset(slice).is_some());
        match placeholder {
            None => Pin::new(&mut self.stream).poll_write_vectored(context, slices),
            Some(first) if slices[..first].iter().all(|slice| slice.is_empty()) => {
                let placeholder = &slices[first];
                // The search above found it.
                let offset = placeholder_offset(placeholder).unwrap_or_default();
                self.poll_send_file(context, offset, placeholder.len())
            }
            // The head is sent together with the beginning of the body.
            Some(first) => self.poll_send(context, |stream| {
                let flags = SendFlags::MORE | SendFlags::NOSIGNAL;
                let nothing = &mut SendAncillaryBuffer::default();
                rustix::net::sendmsg(stream, &slices[..first], nothing, flags)
            }),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for PlainConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_store::{ContentStore, StoreOptions};

    use super::*;
    use darner_proto::digest::Digest;
    use darner_service::metrics::MetricsRegistry;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    /// A connection, its client, and a span of a file.
    async fn connection() -> (PlainConnection, TcpStream, FileSpan, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        let bytes = Bytes::from_static(&[7; 5000]);
        let digest = Digest::sha256(&bytes);
        store.put(&digest, bytes).await.unwrap();
        let span = store.get(&digest).unwrap().span(0..5000).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap());
        let (client, server) = tokio::join!(client, listener.accept());
        (
            PlainConnection::new(server.unwrap().0),
            client.unwrap(),
            span,
            directory,
        )
    }

    #[tokio::test]
    async fn server_that_copies_bodies_is_detected() {
        let (mut plain, mut client, span, _directory) = connection().await;
        let placeholder = plain.queue.lock().push(span).unwrap();
        let copied = [b"HTTP/1.1 200 OK\r\n\r\n", &placeholder[..]].concat();
        assert!(plain.write_all(&copied).await.is_err());
        drop(plain);
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert!(got.is_empty());
    }

    #[tokio::test]
    async fn placeholders_out_of_order_are_refused() {
        let (mut plain, _client, span, _directory) = connection().await;
        let first = plain.queue.lock().push(span.clone()).unwrap();
        let second = plain.queue.lock().push(span).unwrap();
        assert!(plain.write(&second).await.is_err());
        assert!(plain.write(&first[1..]).await.is_err());
        assert_eq!(plain.write(&first).await.unwrap(), 5000);
        assert!(plain.write(&first).await.is_err());
        assert_eq!(plain.write(&second[..10]).await.unwrap(), 10);
        assert_eq!(plain.write(&second[10..]).await.unwrap(), 4990);
        assert!(plain.queue.lock().pending.is_empty());
    }

    #[tokio::test]
    async fn span_queue_is_bounded() {
        let (plain, _client, span, _directory) = connection().await;
        let mut queue = plain.queue.lock();
        let mut taken = 0;
        while queue.push(span.clone()).is_ok() {
            taken += 1;
        }
        assert_eq!(taken, 2 * MAX_SPAN / 5000);
    }
}
