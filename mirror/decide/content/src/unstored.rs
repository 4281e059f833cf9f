//! Passes content through to a client without storing it, because the store has no room or the
//! runtime will keep it anyway. The node takes part in the swarm all the same.
//!
//! Afterwards the store offers the runtime's file, with the signed piece hashes that other nodes
//! need to read it.
//!
//! One node with room still stores a new layer: a seed, or else the first mirror. It keeps the
//! layer whatever the runtimes do, reads upstream on more connections, and goes on if its client
//! leaves.
//!
//! A node with room writes no copy of a layer that two other mirrors hold, unless containerd
//! discards layers. Above 4 MiB it is enough that one other node has or fetches it. With
//! `concurrent_layer_fetch_buffer`, a node without room shares a layer only after the pull, and
//! only if it is public. Two clients of one node do not share a window.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::pass_through::{PassThrough, PassThroughReason};
use darner_mirror_download::{ClientKind, DownloadError, DownloadFailure};
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_piece_planner::SMALL_CONTENT;
use darner_mirror_piece_planner::download::{SourceFailure, has_enough_holders};
use darner_mirror_store::{PassedBlob, Senders};
use darner_proto::hash_states::DigestChain;
use darner_proto::id::Role;
use darner_proto::piece_map::PieceMap;
use darner_proto::scheduler::WantedNodes;
use darner_proto::timeouts;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::open::NotStorable;
use crate::{ContentBody, ContentService, Descriptor, OpenError, chunks};

/// Content that was used this recently may be on its way to other nodes.
const IN_USE_FOR: Duration = Duration::from_secs(2);
const NEEDS_STORE: DownloadFailure = DownloadFailure::Source(SourceFailure::NeedsStore);

type Opened = Result<(ContentBody, ServedFrom), OpenError>;
type ByteChunks = BoxStream<'static, io::Result<Bytes>>;

impl ContentService {
    /// Whether a download would evict content that other nodes may still need, and that no seed
    /// has.
    pub(crate) fn spares_room_for_peers(&self, content: &Descriptor) -> bool {
        let parts = self.own_downloads(content).parts();
        let is_needed = || {
            let owners = content
                .repository()
                .map_or_else(|| parts.swarm.owners(), |it| parts.swarm.owners_for(it));
            owners.iter().any(|owner| {
                owner.id != parts.swarm.me().id && (content.is_private || owner.role != Role::Seed)
            })
        };
        content.origin.is_some()
            && !self.is_here(content)
            && parts.store.is_room_in_use(content.size, IN_USE_FOR)
            && is_needed()
    }

    fn is_here(&self, content: &Descriptor) -> bool {
        self.is_stored(content)
            || self
                .downloads_of(content)
                .running(&content.digest)
                .is_some()
    }

    fn may_need_no_copy(&self, blob: &Descriptor) -> bool {
        let parts = self.0.public.parts();
        parts.store.runtime_evidence().will_keep(&blob.digest)
            && blob.size > 0
            && !self.is_here(blob)
            && parts.swarm.me().role != Role::Seed
    }

    /// Whether a prefetch for containerd would write a copy of what other mirrors hold.
    pub(crate) async fn needs_no_copy(&self, blob: &Descriptor) -> bool {
        if !self.may_need_no_copy(blob) {
            return false;
        }
        let task = self.scope_of(blob).await.task(&blob.digest);
        let holders = timeout(
            timeouts::FIND_FOR_COPY,
            self.0
                .public
                .parts()
                .swarm
                .find_nodes(&task, WantedNodes::KnownHolders),
        )
        .await;
        has_enough_holders(holders.iter().flatten())
    }

    /// The whole blob for containerd; `None` if the node should store it.
    pub(crate) async fn open_without_copy(
        &self,
        blob: &Descriptor,
        headers_at: Instant,
    ) -> Option<Opened> {
        let origin = blob
            .origin
            .as_ref()
            .filter(|_| self.may_need_no_copy(blob))?;
        let response = self.unstored(
            blob,
            vec![0..blob.size],
            ClientKind::Containerd,
            PassThroughReason::NoCopy,
        );
        let passing = self
            .pass_through(blob, origin, &response.ranges, response.reason)
            .await;
        if !passing.spares_copy() {
            return None;
        }
        let headers_due = join(sleep_until(headers_at), passing.worth_waiting_for());
        Some(with_early_headers(headers_due, response.open(passing, headers_at).boxed()).await)
    }

    /// `why` says why the content is not read through the store.
    pub(crate) async fn open_without_room(
        &self,
        content: &Descriptor,
        why: OpenError,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        headers_at: Instant,
    ) -> Opened {
        let origin = content.origin.clone().ok_or(why)?;
        let reason = match why {
            OpenError::NotStorable(NotStorable::NoRoom | NotStorable::StoreFailed) => {
                PassThroughReason::NoRoom
            }
            _ => PassThroughReason::Conflict,
        };
        tracing::info!(source = %origin, digest = %content.digest, "passing content through that the store has no room for");
        let response = self.unstored(content, ranges, client, reason);
        let mut passing = self
            .pass_through(content, &origin, &response.ranges, reason)
            .await;
        // Slow clients may keep all memory for minutes. No headers go out meanwhile, so that the
        // request's deadline ends the wait with an error, and the client falls back.
        passing.reserve().await;
        let opening = response.open(passing, headers_at);
        with_early_headers(sleep_until(headers_at), opening.boxed()).await
    }

    fn unstored(
        &self,
        content: &Descriptor,
        ranges: Vec<Range<u64>>,
        client: ClientKind,
        reason: PassThroughReason,
    ) -> Arc<UnstoredResponse> {
        let is_checked = ranges == [0..content.size] && content.digest.is_of_content();
        Arc::new(UnstoredResponse {
            service: self.clone(),
            content: content.clone(),
            ranges,
            client,
            reason,
            chain: is_checked.then(|| Mutex::new(DigestChain::new(&content.digest, content.size))),
            map: Mutex::default(),
        })
    }
}

/// Returns with the first byte, or when the headers are due.
async fn with_early_headers(due: impl Future, mut opening: BoxFuture<'static, Opened>) -> Opened {
    tokio::select! {
        opened = &mut opening => return opened,
        _ = due => {}
    }
    Ok((
        ContentBody::Chunks(chunks_of(opening)),
        ServedFrom::Upstream,
    ))
}

fn chunks_of(opening: BoxFuture<'static, Opened>) -> ByteChunks {
    stream::once(opening)
        .map_ok(|(body, _)| into_chunks(body))
        .map_err(io::Error::other)
        .try_flatten()
        .boxed()
}

struct UnstoredResponse {
    service: ContentService,
    content: Descriptor,
    ranges: Vec<Range<u64>>,
    client: ClientKind,
    reason: PassThroughReason,
    /// The digest of the bytes so far; `None` unless the client reads all of a content that has
    /// one.
    chain: Option<Mutex<DigestChain>>,
    /// Set once all pieces have passed.
    map: Mutex<Option<PieceMap>>,
}

impl UnstoredResponse {
    /// Returns with the first byte.
    async fn open(self: Arc<Self>, mut passing: PassThrough, headers_at: Instant) -> Opened {
        let Descriptor { digest, size, .. } = self.content;
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(%digest, %error, "cannot pass content through");
            OpenError::NoSource
        };
        let (first, from) = match passing.next().await {
            Ok(first) => first.unwrap_or((Bytes::new(), ServedFrom::Upstream)),
            Err(NEEDS_STORE) => {
                drop(passing);
                return self.through_store(self.ranges.clone(), headers_at).await;
            }
            Err(ended) => return Err(failed(&DownloadError::Ended(ended))),
        };
        if self.client == ClientKind::Containerd && size > SMALL_CONTENT {
            self.service
                .0
                .public
                .parts()
                .store
                .runtime_evidence()
                .set_obstacle(passing.obstacle());
        }
        self.hash(|chain| passing.hash(chain, &first));
        let on_mismatch = passing.on_mismatch();
        let mut bytes = stream::iter([Ok(first)])
            .chain(self.clone().rest(passing))
            .boxed();
        if self.chain.is_some() {
            bytes = self.checked(bytes, on_mismatch);
        }
        let first = bytes.try_next().await.map_err(|error| failed(&error))?;
        Ok((
            ContentBody::Chunks(stream::iter(first.map(Ok)).chain(bytes).boxed()),
            from,
        ))
    }

    fn hash(&self, update: impl FnOnce(&mut DigestChain)) {
        if let Some(chain) = &self.chain {
            update(&mut chain.lock());
        }
    }

    fn through_store(
        self: &Arc<Self>,
        ranges: Vec<Range<u64>>,
        headers_at: Instant,
    ) -> BoxFuture<'static, Opened> {
        let response = self.clone();
        async move {
            response
                .service
                .open_with_store(&response.content, ranges, response.client, headers_at)
                .await
        }
        .boxed()
    }

    /// If the window gives way, a download into the store takes over at the next byte.
    fn rest(self: Arc<Self>, passing: PassThrough) -> ByteChunks {
        let parts = stream::unfold(Some((self, passing)), |state| async move {
            let (response, mut passing) = state?;
            match passing.next().await {
                Ok(Some((bytes, _))) => {
                    response.hash(|chain| passing.hash(chain, &bytes));
                    Some((
                        stream::iter([Ok(bytes)]).left_stream(),
                        Some((response, passing)),
                    ))
                }
                Ok(None) => {
                    *response.map.lock() = passing.piece_map();
                    None
                }
                Err(NEEDS_STORE) => {
                    let rest =
                        chunks_of(response.through_store(vec![passing.rest()], Instant::now()));
                    let rest =
                        rest.inspect_ok(move |bytes| response.hash(|chain| chain.update(bytes)));
                    Some((rest.boxed().right_stream(), None))
                }
                Err(ended) => Some((
                    stream::iter([Err(io::Error::other(DownloadError::Ended(ended)))])
                        .left_stream(),
                    None,
                )),
            }
        });
        parts.flatten().boxed()
    }

    /// Holds back the last bytes until the digest has matched.
    fn checked(
        self: Arc<Self>,
        bytes: ByteChunks,
        on_mismatch: impl FnOnce() + Send + 'static,
    ) -> ByteChunks {
        let (response, mut sent) = (self.clone(), 0);
        let is_right = move |has_sent| {
            let found = response
                .chain
                .as_ref()
                .and_then(|chain| chain.lock().digest());
            if found == Some(response.content.digest) {
                return true;
            }
            on_mismatch();
            if has_sent && response.client == ClientKind::Trusting {
                response.service.forbid_resuming(&response.content);
            }
            false
        };
        let checked = chunks::checked(bytes, is_right);
        checked
            .inspect_ok(move |bytes| {
                sent += bytes.len() as u64;
                if sent == self.content.size {
                    self.expect_in_runtime();
                }
            })
            .boxed()
    }

    /// Has the store offer the runtime's file as soon as it appears.
    fn expect_in_runtime(&self) -> Option<()> {
        let (blob, store) = (
            &self.content,
            &self.service.own_downloads(&self.content).parts().store,
        );
        store.runtime_evidence().folder()?;
        if self.client != ClientKind::Containerd
            || self.reason == PassThroughReason::Conflict
            || self.service.is_here(blob)
        {
            return None;
        }
        let passed = PassedBlob {
            registry: blob.repository()?.registry.clone(),
            map: self.map.lock().take()?,
        };
        if let Some(senders) = blob.provenance.as_ref().and_then(|it| it.senders()) {
            store.add_senders(&blob.digest, &senders);
        }
        // The mirror may crash before the runtime has the file, and only this record then names the
        // file's registry.
        if blob.is_private {
            store.add_senders(&blob.digest, &Senders::only(&passed.registry));
            store.save_records();
        }
        store.runtime_evidence().expect(blob.digest, passed);
        Some(())
    }
}

pub(crate) fn into_chunks(body: ContentBody) -> BoxStream<'static, io::Result<Bytes>> {
    match body {
        ContentBody::Chunks(chunks) => chunks,
        ContentBody::Spans(spans) => spans
            .and_then(|span| async { span.read().await.map_err(io::Error::other) })
            .boxed(),
        ContentBody::Manifest(bytes) => stream::iter([Ok(bytes)]).boxed(),
    }
}
