//! Serves content that the store cannot take at the moment, so that it still leaves upstream once.
//!
//! It is passed through from a node that has it or downloads it. If there is none, and the content will fit when the running
//! downloads have ended, the client waits for that room. Only otherwise does this node read upstream for itself.
//!
//! Content that fits into no store is thus read upstream by each node, so seeds should have the most room. Private
//! content passes only through nodes that have access.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_exchange::download::SourceFailure;
use darner_proto::file::ContentOrigin;
use darner_proto::id::Role;
use darner_proto::timeouts;
use darner_service::telemetry::with_causes;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};

use super::open::{ContentBody, NotStorable, OpenError};
use super::{ContentService, Descriptor, chunks};
use crate::content::downloads::pass_through::PassThroughReason;
use crate::content::downloads::{ClientKind, DownloadError, DownloadFailure, ServedFrom};

/// Content that was used this recently may be on its way to other nodes.
const IN_USE_FOR: Duration = Duration::from_secs(2);
/// How often a client that waits for room looks for it, and for nodes that have the content.
const RETRY_EVERY: Duration = Duration::from_millis(250);

type Opened = Result<(ContentBody, ServedFrom), OpenError>;

impl ContentService {
    /// Whether a download would evict content that other nodes may still need. Without seeds, no node may have it afterwards.
    pub(super) fn spares_room_for_peers(&self, content: &Descriptor) -> bool {
        let downloads = self.own_downloads(content);
        let is_here = || self.is_stored(content) || downloads.running(&content.digest).is_some();
        let has_seeds = || {
            let swarm = &downloads.parts().swarm;
            let repository = content.origin.as_ref().and_then(|it| it.repository());
            let owners = repository.map_or_else(|| swarm.owners(), |it| swarm.owners_for(it));
            owners.iter().any(|owner| owner.role == Role::Seed)
        };
        content.origin.is_some() && !is_here() && self.expects_room(content) && !has_seeds()
    }

    /// Whether the content will fit later, and other nodes could then share its download.
    fn expects_room(&self, content: &Descriptor) -> bool {
        let parts = self.own_downloads(content).parts();
        let has_peers = || {
            parts
                .swarm
                .owners()
                .iter()
                .any(|owner| owner.id != parts.swarm.me().id)
        };
        parts.store.is_room_in_use(content.size, IN_USE_FOR) && has_peers()
    }

    /// Returns with the first byte, or at `headers_at`. `why` says why the content is not read through the store.
    pub(super) async fn open_without_room(
        &self,
        content: &Descriptor,
        why: OpenError,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        headers_at: Instant,
    ) -> Opened {
        let origin = content.origin.clone().ok_or(why)?;
        let may_wait = why == NotStorable::NoRoom.into();
        let (service, content) = (self.clone(), content.clone());
        let mut opening = Box::pin(async move {
            service
                .pass_through_or_wait(&content, &origin, ranges, client, may_wait)
                .await
        });
        if let Ok(opened) = timeout_at(headers_at, &mut opening).await {
            return opened;
        }
        let chunks = async move {
            let (body, _) = opening.await.map_err(io::Error::other)?;
            Ok::<_, io::Error>(into_chunks(body))
        };
        let chunks = stream::once(chunks).try_flatten().boxed();
        Ok((ContentBody::Chunks(chunks), ServedFrom::Upstream))
    }

    async fn pass_through_or_wait(
        &self,
        content: &Descriptor,
        origin: &ContentOrigin,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        mut may_wait: bool,
    ) -> Opened {
        let digest = content.digest;
        let started_at = Instant::now();
        let (first, passing) = loop {
            // Before the search, during which the room may become free.
            may_wait &=
                self.expects_room(content) && started_at.elapsed() < timeouts::SILENT_REGISTRY;
            let reason = PassThroughReason::NoRoom {
                needs_parent: may_wait,
            };
            let mut passing = self.pass_through(content, origin, &ranges, reason).await;
            match passing.next().await {
                Err(DownloadFailure::Source(SourceFailure::NoParent)) if may_wait => drop(passing),
                first => break (first, passing),
            }
            sleep(RETRY_EVERY).await;
            match self
                .open_spans(
                    content,
                    ranges.clone(),
                    client,
                    Instant::now() + timeouts::COMPLAINT,
                )
                .await
            {
                Err(OpenError::NotStorable(_)) => {}
                opened => return opened.map(|(spans, from)| (ContentBody::Spans(spans), from)),
            }
        };
        let checked = async {
            let first = first.map_err(|ended| io::Error::other(DownloadError::Ended(ended)))?;
            let (first, from) = first.unwrap_or((Bytes::new(), ServedFrom::Upstream));
            let is_checked = ranges == [0..content.size] && digest.is_of_content();
            let on_mismatch = is_checked.then(|| passing.on_mismatch());
            let mut bytes = stream::iter([Ok(first)])
                .chain(passing.into_stream())
                .boxed();
            if let Some(on_mismatch) = on_mismatch {
                let service = self.clone();
                let sent = content.clone();
                let mismatched = move |has_sent| {
                    on_mismatch();
                    if has_sent && client == ClientKind::Trusting {
                        service.forbid_resuming(&sent);
                    }
                };
                bytes = chunks::checked(bytes, digest, mismatched).boxed();
            }
            let first = bytes.next().await.transpose()?;
            Ok::<_, io::Error>((stream::iter(first.map(Ok)).chain(bytes), from))
        };
        match checked.await {
            Ok((bytes, from)) => {
                tracing::info!(source = %origin, %digest, from = from.as_str(), "passing content through that the store has no room for");
                Ok((ContentBody::Chunks(bytes.boxed()), from))
            }
            Err(error) => {
                tracing::warn!(source = %origin, %digest, error = %with_causes(&error), "cannot pass content through");
                Err(OpenError::NoSource)
            }
        }
    }
}

pub(super) fn into_chunks(body: ContentBody) -> BoxStream<'static, io::Result<Bytes>> {
    match body {
        ContentBody::Chunks(chunks) => chunks,
        ContentBody::Spans(spans) => spans
            .and_then(|span| async { span.read().await.map_err(io::Error::other) })
            .boxed(),
        ContentBody::Manifest(bytes) => stream::iter([Ok(bytes)]).boxed(),
    }
}
