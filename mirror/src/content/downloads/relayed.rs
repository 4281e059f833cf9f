//! Reads a blob through the site's relay: whole, or as a patch against an earlier layer of its repository.
//!
//! Each opening picks the best source at that moment. A body ends early when a better source is ready or its own has failed,
//! and the [reader](super::read) then opens the rest. So one mechanism serves for a patch that comes late, a wrong patch, a cut
//! link and a restart.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_mirror_store::StoredContent;
use darner_mirror_swarm::SwarmKey;
use darner_mirror_upstream::BlobBody;
use darner_patch::SegmentHeader;
use darner_proto::name::Repository;
use futures_util::future::{BoxFuture, pending};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use super::DownloadScope;
use super::driver::DownloadContext;
use crate::content::patches::{StoredBlob, earlier_layers};
use crate::content::sharing::key_of_stored;
use crate::relay::{
    MAX_PATCH_WAIT, PatchOffer, RelayBody, RelayClient, RelayError, RelayRequest, RelayRequestKind,
};

/// How often a body looks whether the link has been measured, or the relay may be asked again.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// What one download knows of the relay.
#[derive(Debug)]
pub(super) struct RelayedDownload {
    relay: RelayClient,
    /// Found at the first read. They stay open, so that no eviction ends a patch.
    bases: OnceCell<Vec<PatchBase>>,
    state: Mutex<RelayedState>,
}

#[derive(Debug, Clone)]
struct PatchBase {
    blob: StoredContent,
    /// `None` for a public blob.
    key: Option<SwarmKey>,
}

#[derive(Debug)]
struct RelayedState {
    patch: PatchOffer,
    /// Only the first opening waits for a patch.
    has_waited: bool,
    has_received: bool,
    /// The relay does not deliver this blob.
    is_refused: bool,
    /// Bytes that were rebuilt and did not cross the link, and that no written piece has accounted for.
    saved: u64,
}

pub(super) enum RelayedOpening {
    /// Its bytes on the link are reported and throttled already.
    Body(BlobBody),
    /// The registry must be read, until this says that the relay is back.
    Registry(BoxFuture<'static, ()>),
}

/// One opening of a blob.
#[derive(Clone)]
pub(super) struct RelayedRead {
    pub(super) context: Arc<DownloadContext>,
    pub(super) download: Arc<RelayedDownload>,
    pub(super) repository: Repository,
}

impl RelayedDownload {
    pub(super) fn new(relay: RelayClient) -> Self {
        Self {
            relay,
            bases: OnceCell::new(),
            state: Mutex::new(RelayedState {
                patch: PatchOffer::Later,
                has_waited: false,
                has_received: false,
                is_refused: false,
                saved: 0,
            }),
        }
    }

    /// Further connections would only fetch parts of a patch twice.
    pub(super) fn may_be_patched(&self) -> bool {
        let state = self.state.lock();
        state.patch != PatchOffer::Never && !state.is_refused && self.relay.may_ask()
    }

    /// How many of these written bytes count as saved by a patch.
    pub(super) fn take_saved(&self, bytes: u64) -> u64 {
        let saved = &mut self.state.lock().saved;
        let taken = bytes.min(*saved);
        *saved -= taken;
        taken
    }

    /// The blob did not have its digest.
    pub(super) fn mismatched(&self) {
        if self.state.lock().has_received {
            self.relay.failed(&RelayError::Wrong);
        }
    }
}

impl RelayedRead {
    pub(super) async fn open(self, range: Range<u64>) -> RelayedOpening {
        let (relay, state) = (&self.download.relay, &self.download.state);
        if !state.lock().is_refused && relay.may_ask() {
            let has_waited = std::mem::replace(&mut state.lock().has_waited, true);
            let left = if has_waited {
                0
            } else {
                range.end - range.start
            };
            let patch_wait = relay.speeds().patch_wait(Instant::now(), left);
            if !patch_wait.is_zero() {
                self.ask_for_patch(patch_wait).await;
            }
            if let Some(body) = self.open_patch(range.clone()).await {
                return RelayedOpening::Body(body);
            }
            if let Some(body) = self.open_whole(range).await {
                return RelayedOpening::Body(body);
            }
        }
        RelayedOpening::Registry(self.until_relay_is_back().boxed())
    }

    async fn send(
        &self,
        kind: RelayRequestKind,
        bases: &[PatchBase],
    ) -> Result<RelayBody, RelayError> {
        let relay = &self.download.relay;
        if !relay.may_ask() {
            return Err(RelayError::Silent);
        }
        let mut keys: Vec<_> = bases.iter().filter_map(|it| it.key.clone()).collect();
        if let DownloadScope::Private(key) = &self.context.scope {
            keys.push(key.clone());
        }
        let request = RelayRequest {
            repository: self.repository.clone(),
            digest: self.context.shared.digest,
            proofs: Vec::new(),
            kind,
        };
        relay.send(&request, &keys).await
    }

    async fn open_whole(&self, range: Range<u64>) -> Option<BlobBody> {
        let body = self.request_whole(range.clone()).await?;
        let chunks = stream::unfold(
            (self.clone(), body, None, range.end - range.start),
            |(read, mut body, previous, left)| async move {
                let Some(bytes) = read.receive(&mut body).await else {
                    // Asking again would cost the same wait.
                    read.download.state.lock().is_refused |= previous.is_none();
                    return None;
                };
                let (now, left) = (Instant::now(), left.checked_sub(bytes.len() as u64));
                let Some(left) = left else {
                    read.download.relay.failed(&RelayError::Wrong);
                    return None;
                };
                if let Some(previous) = previous {
                    let mut speeds = read.download.relay.speeds();
                    speeds.received(now, previous, bytes.len() as u64);
                }
                Some((Ok(bytes), (read, body, Some(now), left)))
            },
        );
        let stream = chunks.take_until(self.clone().until_patch_pays()).boxed();
        Some(BlobBody {
            ranged: true,
            range,
            stream,
        })
    }

    async fn request_whole(&self, range: Range<u64>) -> Option<RelayBody> {
        let sent = self.send(RelayRequestKind::Blob { range }, &[]).await;
        if let Err(error @ RelayError::Refused(_)) = &sent {
            let (source, task) = (&self.repository, self.context.shared.digest);
            tracing::info!(%source, %task, %error, "the relay leaves a blob to the registry");
            self.download.state.lock().is_refused = true;
        }
        sent.ok()
    }

    async fn receive(&self, body: &mut RelayBody) -> Option<Bytes> {
        let bytes = body.next().await?;
        self.download.state.lock().has_received = true;
        self.context.received(bytes.len() as u64).await;
        self.context.upstream_limits(bytes.len() as u64).await;
        Some(bytes)
    }

    async fn until_relay_is_back(self) {
        while !self.download.state.lock().is_refused {
            sleep(LOOK_INTERVAL).await;
            if self.request_whole(0..0).await.is_some() {
                return;
            }
        }
        pending().await
    }

    async fn until_patch_pays(self) {
        while self.download.state.lock().patch != PatchOffer::Never {
            self.ask_for_patch(MAX_PATCH_WAIT).await;
            if self.paying_base().is_some() {
                return;
            }
            sleep(LOOK_INTERVAL).await;
        }
        pending().await
    }

    /// Has the relay make a patch, unless it is known already what becomes of that.
    async fn ask_for_patch(&self, wait: Duration) {
        let (relay, state) = (&self.download.relay, &self.download.state);
        if state.lock().patch != PatchOffer::Later {
            return;
        }
        let is_fast = relay.speeds().patch_pays(Instant::now(), 0.0) == Some(false);
        let bases = if is_fast {
            &[][..]
        } else {
            self.download.bases.get_or_init(|| self.find_bases()).await
        };
        if bases.is_empty() {
            state.lock().patch = PatchOffer::Never;
            return;
        }
        let kind = RelayRequestKind::Offer {
            bases: bases.iter().map(|base| base.blob.digest()).collect(),
            format: darner_patch::FORMAT,
            wait_ms: wait.as_millis() as u64,
        };
        let offer = match self.send(kind, bases).await {
            Ok(body) => body.offer().await.unwrap_or(PatchOffer::Never),
            Err(RelayError::Refused(_)) => PatchOffer::Never,
            Err(_) => return,
        };
        state.lock().patch = offer;
    }

    async fn find_bases(&self) -> Vec<PatchBase> {
        let (store, shared) = (&self.context.store, &self.context.shared);
        let target = (&shared.digest, shared.geometry.size());
        let mut bases = Vec::new();
        for blob in earlier_layers(store, &self.repository, target) {
            let key = if self.context.scope.is_public() {
                None
            } else {
                key_of_stored(store, &self.repository, &blob).await
            };
            bases.push(PatchBase { blob, key });
        }
        bases
    }

    /// The base of a patch that is ready, and quicker than the blob.
    fn paying_base(&self) -> Option<PatchBase> {
        let PatchOffer::Ready { base, size } = self.download.state.lock().patch else {
            return None;
        };
        let share = size as f64 / self.context.shared.geometry.size() as f64;
        let pays = self
            .download
            .relay
            .speeds()
            .patch_pays(Instant::now(), share);
        let mut bases = self.download.bases.get()?.iter();
        let base = bases.find(|it| it.blob.digest() == base);
        base.filter(|_| pays == Some(true)).cloned()
    }

    async fn open_patch(&self, range: Range<u64>) -> Option<BlobBody> {
        let base = self.paying_base()?;
        let kind = RelayRequestKind::Patch {
            base: base.blob.digest(),
            range: range.clone(),
        };
        let sent = self.send(kind, std::slice::from_ref(&base)).await;
        if let Err(RelayError::Refused(_)) = sent {
            // A relay that has restarted makes it again.
            self.download.state.lock().patch = PatchOffer::Later;
        }
        let rebuilder = LayerRebuilder {
            read: self.clone(),
            body: sent.ok()?,
            received: BytesMut::new(),
            base: base.blob,
            left: range.clone(),
        };
        let segments = stream::unfold(rebuilder, |mut rebuilder| async move {
            Some((Ok(rebuilder.next().await?), rebuilder))
        });
        Some(BlobBody {
            ranged: true,
            range,
            stream: segments.boxed(),
        })
    }
}

/// Turns the segments of a patch into the bytes of a range.
struct LayerRebuilder {
    read: RelayedRead,
    body: RelayBody,
    received: BytesMut,
    base: StoredContent,
    left: Range<u64>,
}

impl LayerRebuilder {
    async fn next(&mut self) -> Option<Bytes> {
        if self.left.is_empty() {
            // A body that is read to its end leaves its connection for the next request.
            self.body.next().await;
            return None;
        }
        self.read.paying_base()?;
        let (head, relay) = (SegmentHeader::SIZE, self.read.download.relay.clone());
        let header = match SegmentHeader::parse(self.take(head).await?.first_chunk()?) {
            Ok(header) if header.range().contains(&self.left.start) => header,
            Ok(_) => return self.give_up(&"a segment is for other bytes"),
            Err(error) => return self.give_up(&error),
        };
        let (range, body) = (header.range(), self.take(header.body_length()).await?);
        let on_link = (head + body.len()) as u64;
        let (base, _permit) = (
            StoredBlob::of(self.base.clone()),
            relay.rebuild_permit().await,
        );
        let began = Instant::now();
        let rebuild = move || darner_patch::rebuild(&base, &header, &body);
        let bytes = match tokio::task::spawn_blocking(rebuild).await.ok()? {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) => return self.give_up(&error),
        };
        relay.speeds().rebuilt(bytes.len() as u64, began.elapsed());
        let wanted = self.left.start..self.left.end.min(range.end);
        self.left.start = wanted.end;
        let saved = (wanted.end - wanted.start).saturating_sub(on_link);
        self.read.download.state.lock().saved += saved;
        Some(
            bytes.slice((wanted.start - range.start) as usize..(wanted.end - range.start) as usize),
        )
    }

    async fn take(&mut self, length: usize) -> Option<Bytes> {
        while self.received.len() < length {
            match self.read.receive(&mut self.body).await {
                Some(bytes) => self.received.extend_from_slice(&bytes),
                // The body has ended without a failure of the link.
                None if self.read.download.relay.may_ask() => {
                    return self.give_up(&"it ends too early");
                }
                None => return None,
            }
        }
        Some(self.received.split_to(length).freeze())
    }

    fn give_up(&self, error: &dyn std::fmt::Display) -> Option<Bytes> {
        let (task, base) = (self.read.context.shared.digest, self.base.digest());
        tracing::warn!(%task, %base, %error, "a patch cannot be used; reading the rest of the layer");
        self.read.download.state.lock().patch = PatchOffer::Never;
        None
    }
}
