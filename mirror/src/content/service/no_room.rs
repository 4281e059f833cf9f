//! Serves content that the store cannot take at the moment, so that it still leaves upstream once.
//!
//! It is passed through from a node that has it or downloads it. If there is none, and the content will fit when the running
//! downloads have ended, the client waits for that room. Only otherwise does this node read upstream for itself.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::file::ContentOrigin;
use darner_proto::id::Role;
use darner_proto::timeouts;
use darner_service::telemetry::with_causes;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};

use super::open::{ContentBody, NotStorable, OpenError};
use super::pass_through::{self, FirstFromPeers, PassThroughStream};
use super::{ContentService, Descriptor};
use crate::content::downloads::{ClientKind, ServedFrom};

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
        let (digest, downloads, started_at) =
            (content.digest, self.own_downloads(content), Instant::now());
        let scope = self.scope_of(content).await;
        let (first, stream) = loop {
            // Before the search, during which the room may become free.
            may_wait &=
                self.expects_room(content) && started_at.elapsed() < timeouts::SILENT_REGISTRY;
            let mut stream =
                PassThroughStream::new(downloads, origin, digest, content.size, ranges.clone());
            match stream.first_from_peers(scope.clone()).await {
                FirstFromPeers::Bytes(first, from) => break (Ok((first, from)), stream),
                FirstFromPeers::NoNode if may_wait => drop(stream),
                FirstFromPeers::NoNode | FirstFromPeers::TimedOut => {
                    break (stream.first_from_upstream().await, stream);
                }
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
        let (service, sent) = (self.clone(), content.clone());
        let sent_wrong_bytes = move || {
            if client == ClientKind::Trusting {
                service.forbid_resuming(&sent);
            }
        };
        let checked = async {
            let (first, from) = first?;
            let bytes = stream::iter([Ok(first)]).chain(stream.bytes());
            let mut bytes = if ranges == [0..content.size] && digest.is_of_content() {
                pass_through::checked(bytes, digest, sent_wrong_bytes).boxed()
            } else {
                bytes.boxed()
            };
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
