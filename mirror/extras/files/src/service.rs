//! The service for files. It finds files by digest in the cluster, and takes them from clients.
//! [`version`] describes files by URL. The [content service](darner_mirror_content::ContentService)
//! reads the bytes of what is described here.

mod blocks;
mod replicas;
mod version;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_content::{Descriptor, PrivateContent};
use darner_mirror_download::Downloads;
use darner_mirror_download::buffers::Buffers;
use darner_mirror_middleware::layers::body::PUT_STALL_TIMEOUT;
use darner_mirror_name_lookup::access::checker::AccessChecker;
use darner_mirror_name_lookup::blocked::{Blocklist, ContentBlocked};
use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_store::{ContentStore, ContentTtl, StoreError};
use darner_mirror_upstream::Upstreams;
use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;
use darner_proto::piece_map::PieceSigner;
use futures_util::{Stream, StreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) use replicas::MAX_REPLICAS;
use replicas::TooFewReplicas;
pub use version::FileVersion;
use writer::FileWriter;

/// Holders that are asked for the size of a file. The next is asked only if one does not answer.
const MAX_HOLDERS_QUERIED: usize = 3;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct FileService(Arc<FileServiceInner>);

#[derive(Debug)]
struct FileServiceInner {
    /// The public store.
    store: ContentStore,
    downloads: Downloads,
    upstreams: Upstreams,
    swarm: SwarmHandle,
    peers: Peers,
    signer: Arc<PieceSigner>,
    buffers: Buffers,
    blocked: Blocklist,
    /// Keeps clients' credentials for downloads; `None` if this node keeps no private content.
    checker: Option<AccessChecker>,
}

/// How to keep a file that is put into the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PutOptions {
    /// The file is not evicted for this long, and then removed.
    pub(crate) ttl: Option<Duration>,
    /// The number of other nodes that must hold it.
    pub(crate) replicas: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum ResolveFileError {
    #[error(transparent)]
    Blocked(#[from] ContentBlocked),
    #[error("no node in the cluster holds {0}")]
    NotHeld(Digest),
    #[error("no node that holds it answered in time")]
    TimedOut,
}

#[derive(Debug, thiserror::Error)]
pub enum PutError {
    #[error(transparent)]
    Blocked(#[from] ContentBlocked),
    #[error("files of more than 1 TiB are refused")]
    TooLarge,
    #[error("the rest of the file was not received in time")]
    Stalled,
    #[error("the file was not received completely")]
    Incomplete,
    #[error("the size of the file differs from Content-Length")]
    WrongSize,
    #[error("what was sent does not have the digest {0}")]
    WrongDigest(Digest),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store holds the file, but cannot keep it for the TTL.
    #[error(transparent)]
    Ttl(StoreError),
    #[error(transparent)]
    Replicas(#[from] TooFewReplicas),
}

impl FileService {
    pub fn new(public: &Downloads, private: Option<&PrivateContent>, blocked: Blocklist) -> Self {
        let parts = public.parts();
        Self(Arc::new(FileServiceInner {
            store: parts.store.clone(),
            downloads: public.clone(),
            upstreams: parts.upstreams.clone(),
            swarm: parts.swarm.clone(),
            peers: parts.peers.clone(),
            signer: parts.signer.clone(),
            buffers: parts.buffers.clone(),
            blocked,
            checker: private.map(|private| private.checker.clone()),
        }))
    }

    /// Describes public content that this node or another one holds.
    pub async fn resolve(
        &self,
        digest: Digest,
        deadline: Instant,
    ) -> Result<Descriptor, ResolveFileError> {
        self.check_digest(&digest)?;
        let size = timeout_at(deadline, self.size_at_holders(&digest)).await;
        let size = size.map_err(|_| ResolveFileError::TimedOut)?;
        let size = size.ok_or(ResolveFileError::NotHeld(digest))?;
        Ok(Descriptor::public(digest, size, None))
    }

    /// Stores a file and makes it available to the cluster. `chunks` are read only if the store
    /// lacks the file.
    pub async fn put<E>(
        &self,
        digest: Digest,
        size: u64,
        options: PutOptions,
        chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
    ) -> Result<(), PutError> {
        self.check_digest(&digest)?;
        if size > MAX_SIZE {
            return Err(PutError::TooLarge);
        }
        if self.0.store.size_of(&digest) != Some(size) {
            let received = self.receive(digest, size, chunks).await;
            received.map_err(|error| match error {
                PutError::Store(StoreError::Mismatch { .. }) => PutError::WrongDigest(digest),
                error => error,
            })?;
        }
        if let Some(time) = options.ttl {
            let ttl = ContentTtl::lasting(time, true);
            let set = self.0.store.set_ttl(&digest, size, ttl);
            set.map_err(PutError::Ttl)?;
        }
        Ok(replicas::replicate(&self.0, digest, size, options).await?)
    }

    async fn receive<E>(
        &self,
        digest: Digest,
        size: u64,
        mut chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
    ) -> Result<(), PutError> {
        if size == 0 {
            return Ok(self.0.store.put(&digest, Bytes::new()).await?);
        }
        let mut writer = FileWriter::begin(&self.0, digest, size).await?;
        let mut received = 0u64;
        loop {
            let chunk = timeout(PUT_STALL_TIMEOUT, chunks.next()).await;
            let Some(chunk) = chunk.map_err(|_| PutError::Stalled)? else {
                break;
            };
            let chunk = chunk.map_err(|_| PutError::Incomplete)?;
            received += chunk.len() as u64;
            if received > size {
                break;
            }
            writer.push(chunk).await?;
        }
        if received != size {
            return Err(PutError::WrongSize);
        }
        Ok(writer.finish().await?)
    }

    async fn size_at_holders(&self, digest: &Digest) -> Option<u64> {
        if let Some(size) = self.0.store.size_of(digest) {
            return Some(size);
        }
        if let Some(running) = self.0.downloads.running(digest) {
            return Some(running.geometry.size());
        }
        let me = &self.0.swarm.me().id;
        let holders = self.0.swarm.find(digest).await;
        let others = holders.iter().filter(|host| host.id != *me);
        for host in others.take(MAX_HOLDERS_QUERIED) {
            match self.0.peers.size(host, digest).await {
                Ok((size, ends_in)) => {
                    self.adopt_ttl(digest, size, ends_in);
                    return Some(size);
                }
                Err(error) => {
                    tracing::debug!(%digest, host = %host.id, %error, "cannot get the size of content from its holder");
                }
            }
        }
        None
    }

    /// Removes the content here at the time at which its holder removes it.
    fn adopt_ttl(&self, digest: &Digest, size: u64, ends_in: Option<Duration>) {
        let Some(time) = ends_in else { return };
        let ttl = ContentTtl::lasting(time, false);
        if let Err(error) = self.0.store.set_ttl(digest, size, ttl) {
            tracing::debug!(%digest, %error, "cannot limit how long content is kept");
        }
    }
}
