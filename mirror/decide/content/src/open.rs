//! Reads ranges of a content for a client: from the store, from a download in progress, or past the
//! store if that has no room, the runtime [keeps the content](crate::unstored), or the client only
//! [peeks](crate::peek).
//!
//! A client ends with the right bytes or with an error, however many requests it makes:
//!
//! - Stored content is [checked](darner_mirror_download::integrity). If it is corrupt, the response
//!   continues from a new download.
//! - The bytes that clients get from a download never add up to the whole content before its digest
//!   has matched.
//! - If it does not match, clients hold wrong bytes. Those that [trust the
//!   mirror](ClientKind::Trusting) are then refused ranges, which they would join with these bytes.
//!
//! If the size of a blob is known and the registry is being asked for it, the headers are sent
//! after six seconds even without a first byte.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::integrity::StoredReader;
use darner_mirror_download::{
    ClientKind, DownloadError, DownloadFailure, DownloadFollower, OpenedContent,
};
use darner_mirror_name_lookup::access::checker::{AccessRequest, OwnAnswer};
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_store::FileSpan;
use darner_mirror_upstream::RequestBudget;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};

use crate::outage::GivenBlob;
use crate::{ContentBlocked, ContentService, Descriptor, FetchError};

/// How long ranges are refused after wrong bytes. Programs that download in parts retry within
/// minutes.
const REFUSE_PARTS_FOR: Duration = Duration::from_secs(10 * 60);
/// The same for ranges that reach the end of the content: a user may resume a download days later.
const REFUSE_REST_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// After this long, headers are sent before the first byte if a source is alive: a slow upstream is
/// not a dead one.
const EARLY_HEADERS_AFTER: Duration = Duration::from_secs(6);
/// They are sent this long before the deadline at the latest, since the check of access may have
/// taken most of the time.
const BEFORE_DEADLINE: Duration = Duration::from_millis(500);
const RETRY_CHECK_AFTER: Duration = Duration::from_secs(1);
/// Smaller manifests are sent from memory.
const SMALL_MANIFEST: u64 = 16 << 10;

/// The bytes of the requested ranges, one range after another. An error ends them.
#[expect(missing_debug_implementations, reason = "it holds a stream")]
pub enum ContentBody {
    Spans(SpanStream),
    Chunks(BoxStream<'static, io::Result<Bytes>>),
    Manifest(Bytes),
}

impl ContentBody {
    /// Calls `count` with the length of each part of a blob.
    pub fn counted(self, count: impl Fn(u64) + Send + 'static) -> Self {
        match self {
            Self::Spans(spans) => Self::Spans(spans.inspect_ok(move |it| count(it.len())).boxed()),
            Self::Chunks(chunks) => {
                Self::Chunks(chunks.inspect_ok(move |it| count(it.len() as u64)).boxed())
            }
            Self::Manifest(_) => self,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("{}", ContentBlocked)]
    Blocked,
    /// Only for files that were put into the cluster: other content is passed through.
    #[error(transparent)]
    NotStorable(#[from] NotStorable),
    #[error("the registry sent wrong bytes")]
    Mismatch,
    #[error(
        "bytes of this file that were sent earlier turned out wrong, so a download cannot be resumed; remove the partial file and download all of it"
    )]
    CannotResume,
    #[error("no source could deliver the content")]
    NoSource,
    #[error("{0}, and no node could deliver the content")]
    Upstream(FailureCause),
    #[error("no source delivers the content in time")]
    TimedOut,
}

/// Why content cannot be read through the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotStorable {
    #[error("the store has no room for the content")]
    NoRoom,
    #[error("the store cannot write the content; see the mirror's log")]
    StoreFailed,
    /// One of two manifests or holders states a wrong size.
    #[error("this node has the content with another size")]
    OtherSize,
    /// Each registry must send its own bytes of a private blob.
    #[error("this node has the content from another registry")]
    OtherRegistry,
}

impl From<ContentBlocked> for OpenError {
    fn from(_: ContentBlocked) -> Self {
        Self::Blocked
    }
}

/// Reads the spans of one response.
struct SpanReader {
    service: ContentService,
    content: Descriptor,
    client: ClientKind,
    from: SpanSource,
    /// The first span of stored content, which is checked before the headers are sent.
    first: Option<FileSpan>,
}

enum SpanSource {
    Stored(StoredReader),
    Arriving(DownloadFollower),
}

type SpanStream = BoxStream<'static, io::Result<FileSpan>>;

impl ContentService {
    /// Returns once the first byte is available, with its source.
    pub fn open<'a>(
        &'a self,
        content: &'a Descriptor,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(ContentBody, ServedFrom), OpenError>> {
        Box::pin(async move {
            self.check(content)?;
            if let Some(request) = content.unchecked.clone() {
                let spans =
                    self.clone()
                        .open_when_checked(content.clone(), *request, ranges, client);
                return Ok((
                    ContentBody::Spans(stream::once(spans).try_flatten().boxed()),
                    ServedFrom::Upstream,
                ));
            }
            if let Some(GivenBlob::Bytes(bytes, from)) = &content.given {
                let parts = ranges
                    .iter()
                    .map(|it| Ok(bytes.slice(it.start as usize..it.end as usize)));
                return Ok((
                    ContentBody::Chunks(stream::iter(Vec::from_iter(parts)).boxed()),
                    *from,
                ));
            }
            let gate = self.proof_gate(content);
            let content = gate.as_ref().map_or(content, |gate| &gate.blob);
            let is_whole = ranges == [0..content.size];
            let is_rest = ranges.iter().any(|range| range.end == content.size);
            let headers_at = match client {
                ClientKind::Staying => deadline,
                _ => Instant::now() + EARLY_HEADERS_AFTER,
            };
            let headers_at = headers_at.min(deadline - BEFORE_DEADLINE);
            let opened = timeout_at(deadline, async {
                if client == ClientKind::Trusting && !is_whole {
                    if let Some(peeked) = Box::pin(self.peek(content, &ranges)).await {
                        return Ok(peeked);
                    }
                    Box::pin(self.verify_peeks(content)).await?;
                }
                if client == ClientKind::Containerd
                    && is_whole
                    && let Some(passed) =
                        Box::pin(self.open_without_copy(content, headers_at)).await
                {
                    return passed;
                }
                self.open_with_store(content, ranges, client, headers_at)
                    .await
            });
            let opened = opened.await.unwrap_or_else(|_| {
                tracing::warn!(digest = %content.digest, "no source delivered content in time");
                Err(OpenError::TimedOut)
            });
            // Last, since the download that the client has joined may have replaced one with wrong
            // bytes.
            let refuse_for = if is_rest {
                REFUSE_REST_FOR
            } else {
                REFUSE_PARTS_FOR
            };
            let since = self.store_of(content).since_wrong_bytes(&content.digest);
            // A download that began as public may continue with the client's credentials.
            let public = &self.0.public.parts().store;
            let since = since.or_else(|| public.since_wrong_bytes(&content.digest));
            match since.filter(|_| client == ClientKind::Trusting && !is_whole) {
                Some(since) if since < refuse_for => Err(OpenError::CannotResume),
                _ => match gate {
                    Some(gate) => Box::pin(gate.guard(opened?, headers_at)).await,
                    None => opened,
                },
            }
        })
    }

    /// Reads from the store or a download, and past the store only if that cannot take the content.
    pub(crate) async fn open_with_store(
        &self,
        content: &Descriptor,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        headers_at: Instant,
    ) -> Result<(ContentBody, ServedFrom), OpenError> {
        let is_whole = ranges == [0..content.size];
        match self
            .open_spans(content, ranges.clone(), client, headers_at)
            .await
        {
            // Only complete content can be checked while it is passed through. A file's digest is
            // its client's claim.
            Err(OpenError::Mismatch) if !is_whole || content.repository().is_none() => {
                Err(OpenError::Mismatch)
            }
            Err(error @ (OpenError::NotStorable(_) | OpenError::Mismatch)) => {
                Box::pin(self.open_without_room(content, error, ranges, client, headers_at)).await
            }
            opened => opened.map(|(spans, from)| (ContentBody::Spans(spans), from)),
        }
    }

    /// Waits for upstream's answer to the check of a blob, as long as a download waits for a silent
    /// registry. A refusal cuts the response, and the client's retry gets it.
    async fn open_when_checked(
        self,
        blob: Descriptor,
        request: AccessRequest,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
    ) -> io::Result<SpanStream> {
        let private = self
            .private_of(&blob)
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let give_up_at = Instant::now() + timeouts::SILENT_REGISTRY;
        let upstream = self
            .0
            .resolver
            .upstreams()
            .get(&request.repository.registry);
        let is_cut_off = || {
            upstream
                .as_ref()
                .is_some_and(|it| it.status(None).is_cut_off())
        };
        loop {
            match private
                .checker
                .ask(request.clone(), &RequestBudget::until(give_up_at))
                .await
            {
                OwnAnswer::Granted(granted) if granted.known.link.size == blob.size => break,
                OwnAnswer::Outage(cause)
                    if (matches!(cause, FailureCause::TimedOut | FailureCause::RateLimited)
                        || is_cut_off())
                        && Instant::now() < give_up_at =>
                {
                    sleep(RETRY_CHECK_AFTER).await;
                }
                _ => {
                    return Err(io::Error::other(
                        "the registry has not given this client the blob",
                    ));
                }
            }
        }
        let (spans, _) = self
            .open_spans(&blob, ranges, client, Instant::now())
            .await
            .map_err(io::Error::other)?;
        Ok(spans)
    }

    /// The body of a manifest. A large one is sent from its file if it is held, so that slow
    /// clients keep none in memory.
    pub fn open_manifest(&self, manifest: &Descriptor) -> ContentBody {
        let size = manifest.size;
        let held = (size > SMALL_MANIFEST).then(|| self.store_of(manifest).get(&manifest.digest));
        match held.flatten().filter(|held| held.size() == size) {
            Some(held) => ContentBody::Spans(held.spans(0..size).boxed()),
            None => ContentBody::Manifest(manifest.manifest_bytes()),
        }
    }

    /// Records that clients may hold bytes that do not belong to this content, and must not resume
    /// it.
    pub fn forbid_resuming(&self, content: &Descriptor) {
        self.store_of(content).record_wrong_bytes(&content.digest);
    }

    pub fn open_spans<'a>(
        &'a self,
        content: &'a Descriptor,
        mut ranges: Vec<Range<u64>>,
        client: ClientKind,
        headers_at: Instant,
    ) -> BoxFuture<'a, Result<(SpanStream, ServedFrom), OpenError>> {
        Box::pin(async move {
            if self.spares_room_for_peers(content) {
                return Err(NotStorable::NoRoom.into());
            }
            let mut reader = SpanReader {
                from: self.span_source(content, client).await?,
                service: self.clone(),
                content: content.clone(),
                client,
                first: None,
            };
            ranges.retain(|range| !range.is_empty());
            if let SpanSource::Arriving(download) = &mut reader.from {
                download.will_read(&ranges).await;
            }
            let from = match ranges.first() {
                Some(first) => reader.first_source(first.clone(), headers_at).await?,
                None => ServedFrom::Store,
            };
            reader.note_source();
            Ok((reader.into_spans(ranges), from))
        })
    }

    async fn span_source(
        &self,
        content: &Descriptor,
        client: ClientKind,
    ) -> Result<SpanSource, OpenError> {
        match self.find_or_download(content, None).await {
            Ok(OpenedContent::Stored(stored)) if stored.size() == content.size => {
                let reader = StoredReader::new(self.downloads_of(content), stored, client);
                Ok(SpanSource::Stored(reader))
            }
            Ok(OpenedContent::Arriving(download)) if download.size() == content.size => {
                Ok(SpanSource::Arriving(download.for_client(client)))
            }
            Ok(OpenedContent::Stored(_) | OpenedContent::Arriving(_)) => {
                Err(NotStorable::OtherSize.into())
            }
            Ok(OpenedContent::Bypass) if self.store_of(content).write_problem().is_none() => {
                Err(NotStorable::NoRoom.into())
            }
            Ok(OpenedContent::Bypass) => Err(NotStorable::StoreFailed.into()),
            Err(FetchError::OtherRegistry(_)) => Err(NotStorable::OtherRegistry.into()),
            Err(FetchError::Blocked) => Err(OpenError::Blocked),
            Err(error) => {
                tracing::error!(digest = %content.digest, error = %with_causes(&error), "cannot open content");
                Err(NotStorable::StoreFailed.into())
            }
        }
    }
}

impl SpanReader {
    /// Adds the senders of what can be read now to the provenance of the response.
    fn note_source(&self) {
        let Some(provenance) = &self.content.provenance else {
            return;
        };
        let senders = match &self.from {
            SpanSource::Stored(_) => Some(
                self.service
                    .store_of(&self.content)
                    .senders(&self.content.digest),
            ),
            SpanSource::Arriving(download) => download.senders(),
        };
        senders.inspect(|senders| provenance.add_source(senders));
    }

    /// Waits until the first byte of `range` can be sent.
    async fn first_source(
        &mut self,
        range: Range<u64>,
        headers_at: Instant,
    ) -> Result<ServedFrom, OpenError> {
        if let SpanSource::Stored(stored) = &mut self.from {
            self.first = stored.span(range.clone()).await.ok();
            if self.first.is_none() {
                self.replace_corrupt().await?;
            }
        }
        let SpanSource::Arriving(download) = &mut self.from else {
            return Ok(ServedFrom::Store);
        };
        download.first_source(range, headers_at).await.map_err(|error| match error {
            DownloadError::Ended(DownloadFailure::Store) => NotStorable::StoreFailed.into(),
            DownloadError::Ended(DownloadFailure::Mismatch) => OpenError::Mismatch,
            error => {
                tracing::warn!(digest = %self.content.digest, %error, "no source delivered content");
                OpenError::NoSource
            }
        })
    }

    fn into_spans(self, ranges: Vec<Range<u64>>) -> SpanStream {
        let state = (self, 0..0, ranges.into_iter());
        let spans = stream::try_unfold(state, |(mut reader, left, mut ranges)| async move {
            let Some(left) = Some(left)
                .filter(|left| !left.is_empty())
                .or_else(|| ranges.next())
            else {
                return Ok(None);
            };
            let span = reader.span(left.clone()).await?;
            reader.note_source();
            let left = left.start + span.len()..left.end;
            Ok(Some((span, (reader, left, ranges))))
        });
        spans.boxed()
    }

    async fn span(&mut self, range: Range<u64>) -> io::Result<FileSpan> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        if let SpanSource::Stored(stored) = &mut self.from {
            match stored.span(range.clone()).await {
                Ok(span) => return Ok(span),
                Err(_) => self.replace_corrupt().await.map_err(io::Error::other)?,
            }
        }
        match &mut self.from {
            SpanSource::Stored(stored) => stored.span(range).await.map_err(io::Error::other),
            SpanSource::Arriving(download) => download.span(range).await,
        }
    }

    /// Continues with a new download. The store has quarantined the corrupt content.
    async fn replace_corrupt(&mut self) -> Result<(), OpenError> {
        self.from = self.service.span_source(&self.content, self.client).await?;
        Ok(())
    }
}
