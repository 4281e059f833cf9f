//! One resumable download, for the blobs of `darner pull` and the files of `darner get`.
//!
//! A transfer ends with all bytes of one version in its sink, or with an error.
//!
//! - A response continues the bytes so far only if [`version`] finds that it is of the same
//!   version. Otherwise the transfer starts again.
//! - If the digest is known, it is checked at the end. Bytes that were joined from several
//!   responses may be wrong only in their first part, so they are fetched once more from the start.

use std::fmt;
use std::io::{self, BufRead as _, BufReader, Read};
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::{Digest, Hasher};
use reqwest::Response;
use tokio::time::{sleep, timeout};

pub mod progress;
mod version;

use version::Placement;
pub use version::{ContentVersion, ExpectedContent, ResumePoint};

/// Consecutive retries without progress. With the backoff, the server may be down for six seconds.
pub const MAX_RETRIES: u32 = 5;
/// The delay before the first retry; it doubles each time.
pub const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// How often a transfer discards its bytes and starts again.
const MAX_RESTARTS: u32 = 10;
/// The timeout between chunks of a body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a file that are hashed at a time.
const HASH_BUFFER: usize = 1 << 20;

/// Where a transfer requests its bytes.
#[allow(
    async_fn_in_trait,
    reason = "a transfer runs in the task of its command"
)]
pub trait TransferSource {
    type Error: fmt::Display;

    /// Requests the rest, or without `resume` all of the content.
    async fn open(
        &mut self,
        resume: Option<ResumePoint<'_>>,
    ) -> Result<TransferResponse, Self::Error>;

    /// Turns a fault into the command's error.
    fn error(&self, fault: TransferFault) -> Self::Error;

    /// What to do after `error`, the last of this many consecutive `failures` without progress.
    fn recover(&mut self, error: &Self::Error, failures: u32) -> Recovery;

    /// The rest from a server that is preferred to the current one. Called between chunks.
    async fn open_preferred(&mut self, _: &Received) -> Option<TransferResponse> {
        None
    }
}

/// Where a transfer writes its bytes, in order.
#[allow(
    async_fn_in_trait,
    reason = "a transfer runs in the task of its command"
)]
pub trait TransferSink {
    type Error;

    fn received(&self) -> &Received;

    /// Discards the bytes so far. Those that follow are of `version`.
    async fn restart(&mut self, version: ContentVersion) -> Result<(), Self::Error>;

    async fn write(&mut self, bytes: &Bytes) -> Result<(), Self::Error>;

    /// False if bytes that were written cannot be replaced by others.
    fn can_rewind(&self) -> bool {
        true
    }
}

/// A response with status 200, 203, 206 or 416.
#[derive(Debug)]
pub struct TransferResponse {
    pub response: Response,
    /// The digest of the whole content, if the server states one.
    pub digest: Option<Digest>,
}

/// A source's decision after an error.
#[derive(Debug, Clone, Copy)]
pub struct Recovery {
    pub step: RecoveryStep,
    /// Whether the bytes so far may be wrong. They are discarded, unless a digest will check them.
    pub distrusts_bytes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Ask the same server after a backoff.
    Retry,
    /// The source has changed to another server.
    FallBack,
    Fail,
}

/// What a transfer itself finds wrong.
#[derive(Debug)]
pub enum TransferFault {
    /// The connection broke; `None` if the body stalled or ended early.
    Interrupted(Option<reqwest::Error>),
    Size {
        expected: u64,
        found: u64,
    },
    /// The response is not the requested part. Has its `Content-Range`.
    Range(String),
    Digest {
        expected: Box<Digest>,
        found: Box<Digest>,
    },
}

#[derive(Clone, Copy)]
pub enum TransferEvent<'a> {
    /// A response has started at the offset `at`. `source` is where the mirror got its first byte.
    Opened {
        at: u64,
        size: Option<u64>,
        source: Option<&'a str>,
    },
    Received(u64),
    /// An earlier run has left all of these bytes and their digest matches. No other event occurs.
    Reused(u64),
    /// The transfer was interrupted and is retried.
    Cut {
        at: u64,
        error: &'a dyn fmt::Display,
    },
}

/// The length, hash and version of the bytes in a sink.
#[derive(Debug)]
pub struct Received {
    len: u64,
    hasher: Hasher,
    version: ContentVersion,
}

impl Received {
    /// No bytes yet. Hashes with the algorithm of the expected digest, else with SHA-256.
    pub fn new(expected: ExpectedContent) -> Self {
        Self {
            len: 0,
            hasher: expected.digest.unwrap_or(Digest::Sha256([0; 32])).hasher(),
            version: expected.into(),
        }
    }

    /// The bytes that `reader` has left. Blocks.
    pub fn read(reader: impl Read, expected: ExpectedContent) -> io::Result<Self> {
        let mut received = Self::new(expected);
        // Its buffer is not zeroed, which would cost more than a small file.
        let mut reader = BufReader::with_capacity(HASH_BUFFER, reader);
        while let bytes @ [_, ..] = reader.fill_buf()? {
            let length = bytes.len();
            received.add(bytes);
            reader.consume(length);
        }
        Ok(received)
    }

    pub fn version(&self) -> &ContentVersion {
        &self.version
    }

    pub fn set_version(&mut self, version: ContentVersion) {
        self.version = version;
    }

    #[allow(clippy::len_without_is_empty, reason = "callers use it as an offset")]
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    pub fn add(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
    }

    pub fn clear(&mut self, version: ContentVersion) {
        (self.len, self.hasher, self.version) = (0, self.hasher.fresh(), version);
    }

    /// `None` if there are no bytes, or if their version is unknown.
    pub fn resume_point(&self) -> Option<ResumePoint<'_>> {
        self.version.resume_point(self.len)
    }

    /// Whether `response` has the bytes that follow these.
    pub fn is_continued_by(&self, response: &TransferResponse, expected: ExpectedContent) -> bool {
        matches!(self.place(response, expected), Ok(Placement::Rest { .. }))
    }

    fn place(
        &self,
        response: &TransferResponse,
        expected: ExpectedContent,
    ) -> Result<Placement, TransferFault> {
        let digest = expected.digest.or(response.digest);
        let (status, headers) = (response.response.status(), response.response.headers());
        let expected = ExpectedContent { digest, ..expected };
        self.version.place(self.len, status, headers, expected)
    }
}

/// Fills `sink` from `source`, and returns the number of bytes fetched, duplicates included.
pub async fn complete<S: TransferSource>(
    source: &mut S,
    sink: &mut impl TransferSink<Error = S::Error>,
    expected: ExpectedContent,
    observer: impl Fn(TransferEvent<'_>),
) -> Result<u64, S::Error> {
    let mut transfer = Transfer {
        is_joined: sink.received().len > 0,
        source,
        sink,
        expected,
        observer,
        fetched: 0,
        restarts: 0,
    };
    if transfer.has_all_bytes() && transfer.mismatch().is_none() {
        (transfer.observer)(TransferEvent::Reused(transfer.len()));
        return Ok(0);
    }
    transfer.fill().await?;
    if transfer.mismatch().is_some() && transfer.is_joined && transfer.sink.can_rewind() {
        transfer.restart(expected.into()).await?;
        transfer.fill().await?;
    }
    match transfer.mismatch() {
        Some(fault) => Err(transfer.source.error(fault)),
        None => Ok(transfer.fetched),
    }
}

struct Transfer<'a, S, K, O> {
    source: &'a mut S,
    sink: &'a mut K,
    expected: ExpectedContent,
    observer: O,
    /// Whether the bytes come from several responses.
    is_joined: bool,
    fetched: u64,
    restarts: u32,
}

impl<S, K, O> Transfer<'_, S, K, O>
where
    S: TransferSource,
    K: TransferSink<Error = S::Error>,
    O: Fn(TransferEvent<'_>),
{
    /// Makes attempts until the sink has as many bytes as the content.
    async fn fill(&mut self) -> Result<(), S::Error> {
        let (mut failures, mut before) = (0, self.len());
        while !self.has_all_bytes() {
            let Err(error) = self.attempt().await else {
                break;
            };
            let at = self.len();
            failures = if at > before { 1 } else { failures + 1 };
            before = at;
            let recovery = self.source.recover(&error, failures);
            if recovery.distrusts_bytes && self.sink.received().version.digest().is_none() {
                self.restart(ContentVersion::default()).await?;
            }
            match recovery.step {
                _ if self.restarts > MAX_RESTARTS => return Err(error),
                RecoveryStep::Fail => return Err(error),
                RecoveryStep::FallBack => failures = 0,
                RecoveryStep::Retry => {
                    (self.observer)(TransferEvent::Cut { at, error: &error });
                    back_off(failures).await;
                }
            }
        }
        Ok(())
    }

    /// Reads until the content ends, or until the first error.
    async fn attempt(&mut self) -> Result<(), S::Error> {
        let mut preferred = None;
        loop {
            let opened = match preferred.take() {
                Some(opened) => opened,
                None => {
                    let resume = self.sink.received().resume_point();
                    self.source.open(resume).await?
                }
            };
            let placement = self.sink.received().place(&opened, self.expected);
            let size = match placement.map_err(|fault| self.source.error(fault))? {
                Placement::Start(version) => {
                    let size = version.size();
                    self.restart(version).await?;
                    size
                }
                Placement::Rest { size } => {
                    self.is_joined = true;
                    Some(size)
                }
                Placement::OtherVersion => {
                    self.restart(ContentVersion::default()).await?;
                    continue;
                }
            };
            preferred = self.read(opened.response, size).await?;
            if preferred.is_none() {
                return Ok(());
            }
        }
    }

    /// Writes a body to the sink. Stops early if a preferred server offers the rest, and returns
    /// its response.
    async fn read(
        &mut self,
        mut response: Response,
        size: Option<u64>,
    ) -> Result<Option<TransferResponse>, S::Error> {
        let source = response.headers().get("x-darner-source");
        let (at, source) = (self.len(), source.and_then(|name| name.to_str().ok()));
        (self.observer)(TransferEvent::Opened { at, size, source });
        loop {
            let chunk = next_chunk(&mut response).await;
            let Some(chunk) = chunk.map_err(|fault| self.source.error(fault))? else {
                break;
            };
            self.fetched += chunk.len() as u64;
            let found = self.len() + chunk.len() as u64;
            if let Some(expected) = size.filter(|size| found > *size) {
                return Err(self.source.error(TransferFault::Size { expected, found }));
            }
            self.sink.write(&chunk).await?;
            (self.observer)(TransferEvent::Received(chunk.len() as u64));
            if let Some(rest) = self.source.open_preferred(self.sink.received()).await {
                return Ok(Some(rest));
            }
        }
        if size.is_some_and(|size| self.len() < size) {
            Err(self.source.error(TransferFault::Interrupted(None)))
        } else {
            Ok(None)
        }
    }

    fn len(&self) -> u64 {
        self.sink.received().len
    }

    /// False without an expected digest: only the server can then confirm that the bytes are
    /// complete.
    fn has_all_bytes(&self) -> bool {
        self.expected.digest.is_some() && self.expected.size == Some(self.len())
    }

    async fn restart(&mut self, version: ContentVersion) -> Result<(), S::Error> {
        self.restarts += u32::from(self.len() > 0);
        self.is_joined = false;
        self.sink.restart(version).await
    }

    fn mismatch(&self) -> Option<TransferFault> {
        let received = self.sink.received();
        let expected = self.expected.digest.or(received.version.digest())?;
        let found = received.digest();
        (found != expected).then(|| TransferFault::Digest {
            expected: Box::new(expected),
            found: Box::new(found),
        })
    }
}

/// Waits before the retry that follows these consecutive failures.
pub async fn back_off(failures: u32) {
    sleep(INITIAL_BACKOFF * (1 << (failures - 1))).await;
}

/// The next bytes of a body; `None` at its end.
pub async fn next_chunk(response: &mut Response) -> Result<Option<Bytes>, TransferFault> {
    let chunk = timeout(READ_TIMEOUT, response.chunk()).await;
    let chunk = chunk.map_err(|_| TransferFault::Interrupted(None))?;
    chunk.map_err(|error| TransferFault::Interrupted(Some(error.without_url())))
}

/// Runs `work` on the blocking thread pool.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // Nothing cancels it, so it has panicked.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
