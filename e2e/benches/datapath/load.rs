//! Load generators. Each client is a thread with one socket.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use darner_proto::geometry::Geometry;
use darner_proto::peer::{CHILD, FIRST_PIECE};
use tokio::time::Instant;

use crate::content::Blob;
use crate::processors::Processors;
use crate::secured::{Member, Secured};

/// The size of socket reads; larger ones are not faster.
pub(crate) const BUFFER: usize = 256 << 10;

/// The server and the content to request.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    address: SocketAddr,
    path: String,
    /// The piece length, if pieces are requested; `None` for range requests.
    piece_length: Option<u64>,
    /// The requesting child: a peer serves children in turn.
    child: u64,
    member: Option<Member>,
}

#[derive(Debug)]
pub(crate) enum Connection {
    Plain(TcpStream),
    Secured(Box<Secured>),
}

impl Target {
    /// A URL path; parts of it are requested with `Range`.
    pub(crate) fn file(address: SocketAddr, path: &str) -> Self {
        Self {
            address,
            path: path.to_owned(),
            piece_length: None,
            child: 0,
            member: None,
        }
    }

    /// A blob's pieces, requested with the peer protocol.
    pub(crate) fn pieces(address: SocketAddr, blob: &Blob) -> Self {
        let path = format!("/v1/tasks/{}/pieces", blob.digest);
        Self {
            address,
            path,
            piece_length: Some(Geometry::of(blob.size).piece_length()),
            child: 0,
            member: None,
        }
    }

    /// The same target, requested by another child.
    fn for_child(&self, child: u64) -> Self {
        Self {
            child,
            ..self.clone()
        }
    }

    /// The same target, requested over TLS with a member's certificate.
    pub(crate) fn secured(self, member: &Member) -> Self {
        let member = Some(member.clone());
        Self { member, ..self }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn connect(&self) -> Result<Connection> {
        let stream = TcpStream::connect(self.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(match &self.member {
            Some(member) => Connection::Secured(Box::new(member.connect(stream)?)),
            None => Connection::Plain(stream),
        })
    }

    /// A request for `start..end`.
    pub(crate) fn request(&self, start: u64, end: u64) -> String {
        let Self { address, path, .. } = self;
        if let Some(length) = self.piece_length {
            let (first, last) = (start / length, (end - 1) / length);
            return format!(
                "GET {path}?want={first}-{last} HTTP/1.1\r\nhost: {address}\r\n{CHILD}: {}\r\n\r\n",
                self.child
            );
        }
        let last = end - 1;
        format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nrange: bytes={start}-{last}\r\n\r\n")
    }

    /// A request for the whole content.
    pub(crate) fn whole(&self) -> String {
        format!(
            "GET {} HTTP/1.1\r\nhost: {}\r\n\r\n",
            self.path, self.address
        )
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(tcp) => tcp.read(buffer),
            Self::Secured(tls) => tls.read(buffer),
        }
    }
}

impl Write for Connection {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(tcp) => tcp.write(bytes),
            Self::Secured(tls) => tls.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Plain(tcp) => tcp.flush(),
            Self::Secured(tls) => tls.flush(),
        }
    }
}

/// Range requests for a blob, up to a total number of bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) connections: u64,
    pub(crate) bytes: u64,
    pub(crate) request: u64,
    pub(crate) size: u64,
}

impl Load {
    /// Runs a short load to warm up caches and code paths.
    pub(crate) fn warm(&self, target: &Target) -> Result<()> {
        let once = Self {
            bytes: self.size.max(self.request * self.connections),
            ..*self
        };
        once.run(target).map(drop)
    }

    /// Runs the load and returns its duration.
    pub(crate) fn run(&self, target: &Target) -> Result<Duration> {
        let next = AtomicU64::new(0);
        let started = Instant::now();
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..self.connections)
                .map(|child| {
                    let (target, next) = (target.for_child(child), &next);
                    scope.spawn(move || self.client(&target, next))
                })
                .collect();
            for client in clients {
                client
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client panicked"))??;
            }
            Ok::<_, anyhow::Error>(())
        })?;
        Ok(started.elapsed())
    }

    fn client(&self, target: &Target, next: &AtomicU64) -> Result<()> {
        let mut stream = target.connect()?;
        let mut buffer = vec![0; BUFFER];
        loop {
            let at = next.fetch_add(self.request, Ordering::Relaxed);
            if at >= self.bytes {
                return Ok(());
            }
            let mut start = at % self.size;
            let end = self.size.min(start + self.request);
            // A peer chooses how many of the pieces it sends for one request.
            while start < end {
                stream.write_all(target.request(start, end).as_bytes())?;
                let length = match read_body(&mut stream, &mut buffer, |_| Ok(())) {
                    Err(error) if error.is::<Busy>() && target.piece_length.is_some() => continue,
                    length => length?,
                };
                ensure!(
                    length > 0 && length <= end - start,
                    "{length} bytes of {start}..{end}"
                );
                start += length;
            }
        }
    }
}

/// Reads a response and passes its body to `on_chunk` as it arrives. Returns the body's length.
pub(crate) fn read_body(
    stream: &mut impl Read,
    buffer: &mut [u8],
    mut on_chunk: impl FnMut(&[u8]) -> Result<()>,
) -> Result<u64> {
    read_pieces(stream, buffer, |_, bytes| on_chunk(bytes))
}

/// As [`read_body`], for a peer's response. The peer chooses which of the requested pieces it
/// sends, so `on_chunk` also gets the index of the first one.
pub(crate) fn read_pieces(
    stream: &mut impl Read,
    buffer: &mut [u8],
    mut on_chunk: impl FnMut(Option<u64>, &[u8]) -> Result<()>,
) -> Result<u64> {
    let mut filled = 0;
    let body = loop {
        let read = stream.read(&mut buffer[filled..])?;
        ensure!(read > 0, "the connection ended before a response");
        filled += read;
        let end = buffer[..filled]
            .windows(4)
            .position(|end| end == b"\r\n\r\n");
        if let Some(end) = end {
            break end + 4;
        }
    };
    let length = content_length(&buffer[..body])?;
    let first = header_value(&buffer[..body], FIRST_PIECE);
    let first = first.map(|first| first.parse()).transpose()?;
    on_chunk(first, &buffer[body..filled])?;
    let mut left = length - (filled - body) as u64;
    while left > 0 {
        let limit = buffer
            .len()
            .min(usize::try_from(left).unwrap_or(usize::MAX));
        let read = stream.read(&mut buffer[..limit])?;
        ensure!(read > 0, "the connection ended {left} bytes early");
        on_chunk(first, &buffer[..read])?;
        left -= read as u64;
    }
    Ok(length)
}

/// Status 503 without a body. A seed returns it for pieces that it has just sent to another child.
#[derive(Debug)]
struct Busy;

impl std::fmt::Display for Busy {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the response has status 503")
    }
}

/// The `Content-Length` of a successful response.
fn content_length(head: &[u8]) -> Result<u64> {
    let head = String::from_utf8_lossy(head).to_ascii_lowercase();
    let status = head.split(' ').nth(1).unwrap_or_default();
    let length = header_value(head.as_bytes(), "content-length");
    if status == "503" && length.as_deref() == Some("0") {
        bail!(Busy);
    }
    ensure!(status.starts_with('2'), "the response has status {status}");
    Ok(length.context("no Content-Length")?.parse()?)
}

fn header_value(head: &[u8], name: &str) -> Option<String> {
    let head = String::from_utf8_lossy(head).to_ascii_lowercase();
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));
    let (_, value) = fields.find(|(found, _)| *found == name)?;
    Some(value.to_owned())
}

/// The number of body bytes still to come; `None` until the headers are complete.
pub(crate) fn body_left(received: &[u8]) -> Result<Option<usize>> {
    let end = received.windows(4).position(|end| end == b"\r\n\r\n");
    let Some(body) = end.map(|end| end + 4) else {
        return Ok(None);
    };
    let length = usize::try_from(content_length(&received[..body])?)?;
    Ok(Some(length - (received.len() - body)))
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Pulled {
    pub(crate) took: Duration,
    pub(crate) first_byte: Duration,
    /// Use of all processors during the pull, in percent.
    pub(crate) busy: f64,
}

/// Pulls a blob whole and verifies it, as a runtime does.
pub(crate) fn pull(target: &Target, blob: &Blob) -> Result<Pulled> {
    let mut hasher = blob.digest.hasher();
    let pulled = download(target, |bytes| hasher.update(bytes))?;
    ensure!(
        hasher.finish() == blob.digest,
        "wrong bytes from {}",
        target.address
    );
    Ok(pulled)
}

/// Downloads a blob and discards it without verifying.
pub(crate) fn read(target: &Target) -> Result<Pulled> {
    download(target, |_| ())
}

fn download(target: &Target, mut on_chunk: impl FnMut(&[u8])) -> Result<Pulled> {
    let mut stream = target.connect()?;
    let processors = Processors::now()?;
    let started = Instant::now();
    stream.write_all(target.whole().as_bytes())?;
    let mut first_byte = None;
    read_body(&mut stream, &mut vec![0; BUFFER], |bytes| {
        if !bytes.is_empty() {
            first_byte.get_or_insert_with(|| started.elapsed());
        }
        on_chunk(bytes);
        Ok(())
    })?;
    Ok(Pulled {
        took: started.elapsed(),
        first_byte: first_byte.context("an empty blob")?,
        busy: processors.busy_since()?,
    })
}

/// The results of sequential small requests on each connection.
#[derive(Debug)]
pub(crate) struct SmallRequestResults {
    pub(crate) count: u64,
    pub(crate) p99: Duration,
}

/// Sends requests back to back, or with a `pause`, at that fixed interval on each connection.
pub(crate) fn small_requests(
    target: &Target,
    connections: usize,
    time: Duration,
    pause: Option<Duration>,
) -> Result<SmallRequestResults> {
    let until = Instant::now() + time;
    let client = || {
        let mut stream = target.connect()?;
        let mut buffer = vec![0; BUFFER];
        let mut took = Vec::new();
        let mut due = Instant::now();
        while Instant::now() < until {
            let started = match pause {
                None => Instant::now(),
                Some(pause) => {
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    // Latency counts from when the request was due, even if it was sent late.
                    due += pause;
                    due - pause
                }
            };
            stream.write_all(target.whole().as_bytes())?;
            read_body(&mut stream, &mut buffer, |_| Ok(()))?;
            took.push(started.elapsed());
        }
        Ok::<_, anyhow::Error>(took)
    };
    let mut all = Vec::new();
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..connections).map(|_| scope.spawn(client)).collect();
        for client in clients {
            all.extend(
                client
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client panicked"))??,
            );
        }
        Ok::<_, anyhow::Error>(())
    })?;
    all.sort_unstable();
    let p99 = all.get(all.len() * 99 / 100).copied().unwrap_or_default();
    Ok(SmallRequestResults {
        count: all.len() as u64,
        p99,
    })
}
