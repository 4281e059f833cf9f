//! Reads a blob through the site's relay, as its [`RelayPlan`] decides.
//!
//! An opening returns with its first bytes. A body ends early when it fails, and the download then
//! opens the rest. So one mechanism serves for a late segment, a wrong one, a cut link and a
//! restart.

mod patch;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::DownloadScope;
use darner_mirror_download::read::ReadError;
use darner_mirror_download::source::{
    BlobSource, ReadRoute, SourceOpening, SourceRead, SourcedDownload,
};
use darner_mirror_peer_client::SwarmHandle;
use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_upstream::{BlobBody, UpstreamErrorKind};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::{BoxFuture, pending, ready};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use crate::bases::{BaseLayer, SiteBases};
use crate::client::{RelayClient, RelayError, RelayResponse};
use crate::plan::RelayPlan;
use crate::request::{RelayRequest, RelayRequestKind};

const RETRY_AFTER: Duration = Duration::from_secs(3);
/// A bypassed relay may have returned since its last ping.
const PING_HEAD_START: Duration = Duration::from_millis(300);

/// Nodes announce this key while they bypass their relay.
fn bypass_key() -> Digest {
    Digest::sha256(b"darner: nodes that bypass their relay")
}

type RelayedBytes = BoxStream<'static, Result<Bytes, RelayError>>;

/// What a node needs to read through a relay.
#[derive(Debug, Clone)]
pub struct SiteRelay {
    pub client: RelayClient,
    pub bases: SiteBases,
    pub swarm: SwarmHandle,
    pub shutdown: ProcessShutdown,
}

/// What one download knows of the relay.
#[derive(Debug)]
struct RelayedDownload {
    site: SiteRelay,
    /// Found at the first read.
    base: OnceCell<Vec<BaseLayer>>,
    state: Mutex<RelayedState>,
}

#[derive(Debug, Default)]
struct RelayedState {
    plan: RelayPlan,
    has_awaited_ping: bool,
    /// The repository of which the relay has sent bytes.
    received_from: Option<Repository>,
    /// The end of the last segment and its offset, if it lay beyond that read. The next read begins
    /// with it.
    surplus: Option<(u64, Bytes)>,
    /// Bytes that were rebuilt and did not cross the link, and that no written piece has accounted
    /// for.
    saved: u64,
}

/// One opening of a blob.
#[derive(Clone)]
struct RelayedRead {
    blob: SourceRead,
    download: Arc<RelayedDownload>,
}

impl BlobSource for SiteRelay {
    fn begin(&self) -> Arc<dyn SourcedDownload> {
        Arc::new(RelayedDownload {
            site: self.clone(),
            base: OnceCell::new(),
            state: Mutex::default(),
        })
    }
}

impl SourcedDownload for RelayedDownload {
    fn open(
        self: Arc<Self>,
        blob: SourceRead,
        range: Range<u64>,
    ) -> BoxFuture<'static, Result<SourceOpening, ReadError>> {
        RelayedRead {
            blob,
            download: self,
        }
        .open(range)
        .boxed()
    }

    fn may_be_patched(&self) -> bool {
        self.source() == ReadRoute::Patch && !self.site.client.is_bypassed()
    }

    fn would_wait(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let relay = &self.site.client;
            self.source() != ReadRoute::Registry
                && !relay.is_bypassed()
                && relay.check().await.is_err()
        })
    }

    fn take_saved(&self, bytes: u64) -> u64 {
        let saved = &mut self.state.lock().saved;
        let taken = bytes.min(*saved);
        *saved -= taken;
        taken
    }

    fn mismatched(&self) {
        if let Some(repository) = &self.state.lock().received_from {
            self.site
                .client
                .not_delivered(repository, &RelayError::Wrong);
        }
    }
}

impl RelayedDownload {
    fn source(&self) -> ReadRoute {
        self.state.lock().plan.source()
    }

    fn fall_back_to(&self, source: ReadRoute) {
        self.state.lock().plan.fall_back_to(source);
    }
}

impl RelayedRead {
    async fn open(self, range: Range<u64>) -> Result<SourceOpening, ReadError> {
        loop {
            let source = self.download.source();
            if source == ReadRoute::Registry {
                return Ok(SourceOpening::Registry(pending().boxed()));
            }
            if self.is_relay_bypassed().await {
                return Ok(SourceOpening::Registry(
                    self.relay().clone().until_back().boxed(),
                ));
            }
            match self.attempt(source, range.clone()).await {
                Ok(Some(body)) => return Ok(SourceOpening::Body(body, source)),
                Ok(None) => {}
                Err(error) => self.failed(&error).await?,
            }
        }
    }

    fn relay(&self) -> &RelayClient {
        &self.download.site.client
    }

    async fn is_relay_bypassed(&self) -> bool {
        if !std::mem::replace(&mut self.download.state.lock().has_awaited_ping, true) {
            let _ = timeout(PING_HEAD_START, self.relay().clone().until_back()).await;
        }
        self.relay().is_bypassed()
    }

    /// `None` if there is no segment; the plan knows why.
    async fn attempt(
        &self,
        source: ReadRoute,
        range: Range<u64>,
    ) -> Result<Option<BlobBody>, RelayError> {
        let is_patch = source == ReadRoute::Patch;
        let _waiting = is_patch.then(|| self.blob.wait_for_patch());
        let mut bytes = if is_patch {
            Box::pin(self.open_patch(range.clone())).await?
        } else {
            self.open_whole(range.clone()).await?
        };
        let Some(first) = bytes.try_next().await? else {
            return Ok(None);
        };
        self.relay().delivers(&self.blob.repository);
        let mut state = self.download.state.lock();
        state.plan.delivered();
        state.received_from = Some(self.blob.repository.clone());
        let rest = bytes.scan(self.relay().clone(), |relay, next| {
            ready(next.inspect_err(|error| relay.failed(error)).ok())
        });
        let stream = stream::iter([first]).chain(rest).map(Ok).boxed();
        Ok(Some(BlobBody {
            ranged: true,
            range,
            is_direct: false,
            is_cache_miss: false,
            stream,
        }))
    }

    async fn failed(&self, error: &RelayError) -> Result<(), ReadError> {
        if matches!(error, RelayError::Refused(_) | RelayError::Wrong) {
            self.download.fall_back_to(ReadRoute::Registry);
        } else {
            self.relay().failed(error);
            if matches!(error, RelayError::Key) || Box::pin(self.has_failed_for_long()).await? {
                // A wrong key says nothing about other nodes.
                if self.relay().bypass() && !matches!(error, RelayError::Key) {
                    self.announce_bypass();
                }
                self.download.state.lock().plan.gave_up();
            } else {
                sleep(RETRY_AFTER).await;
            }
        }
        if self.download.source() == ReadRoute::Registry {
            self.relay().not_delivered(&self.blob.repository, error);
        }
        Ok(())
    }

    fn announce_bypass(&self) {
        let (relay, key) = (self.relay().clone(), bypass_key());
        let (swarm, shutdown) = (
            self.download.site.swarm.clone(),
            self.download.site.shutdown.clone(),
        );
        self.download.site.shutdown.spawn(async move {
            swarm.announce(vec![key]);
            tokio::select! {
                () = relay.until_in_use() => swarm.send_input(SessionInput::Withdrawn(vec![key])).await,
                () = shutdown.draining() => {}
            }
        });
    }

    /// Requests one byte from the registry, to tell a failed relay from a cut link.
    async fn has_failed_for_long(&self) -> Result<bool, ReadError> {
        let failed_at = Instant::now();
        let answered = match self.blob.probe_registry().await {
            Err(ReadError::Upstream(error)) if error.kind() == UpstreamErrorKind::Unavailable => {
                Err(ReadError::Upstream(error))
            }
            // A refusal is an answer too.
            _ => Ok(Instant::now()),
        };
        let gives_up = self
            .download
            .state
            .lock()
            .plan
            .failed(failed_at, answered.as_ref().ok().copied());
        answered?;
        Ok(gives_up
            || !self
                .download
                .site
                .swarm
                .find(&bypass_key())
                .await
                .is_empty())
    }

    async fn send(
        &self,
        kind: RelayRequestKind,
        base: &[BaseLayer],
    ) -> Result<RelayResponse, RelayError> {
        let mut keys: Vec<_> = base.iter().filter_map(|it| it.key.clone()).collect();
        if let DownloadScope::Private(key) = self.blob.scope() {
            keys.push(key.clone());
        }
        let request = RelayRequest {
            repository: self.blob.repository.clone(),
            digest: self.blob.digest(),
            proofs: Vec::new(),
            kind,
        };
        self.relay().send(&request, &keys).await
    }

    async fn open_whole(&self, range: Range<u64>) -> Result<RelayedBytes, RelayError> {
        let length = range.end - range.start;
        let response = self.send(RelayRequestKind::Blob { range }, &[]).await?;
        let chunks = stream::try_unfold(
            (self.clone(), response, length),
            |(read, mut response, left)| async move {
                match read.receive(&mut response).await? {
                    Some(bytes) => {
                        let left = left
                            .checked_sub(bytes.len() as u64)
                            .ok_or(RelayError::Wrong)?;
                        Ok(Some((bytes, (read, response, left))))
                    }
                    None if left == 0 => Ok(None),
                    None => Err(RelayError::Wrong),
                }
            },
        );
        Ok(chunks.boxed())
    }

    async fn receive(&self, response: &mut RelayResponse) -> Result<Option<Bytes>, RelayError> {
        let bytes = response.next().await?;
        if let Some(bytes) = &bytes {
            self.blob.received(bytes.len() as u64).await;
        }
        Ok(bytes)
    }
}
