//! A place from which a lease holder reads a blob ahead of the registry. A site's relay plugs in
//! here.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_store::ContentStore;
use darner_mirror_upstream::BlobBody;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use futures_util::future::BoxFuture;

use crate::context::DownloadContext;
use crate::intake::MeasuredRead;
use crate::read::{ReadError, open_blob};
use crate::scope::DownloadScope;
use crate::waits::Bottleneck;

pub trait BlobSource: Debug + Send + Sync {
    fn begin(&self) -> Arc<dyn SourcedDownload>;
}

/// What a source knows of one download.
pub trait SourcedDownload: Debug + Send + Sync {
    /// Fails if neither the source nor the registry answers. The reader waits for that as for any
    /// outage. A body may end early, and the reader then opens the rest.
    fn open(
        self: Arc<Self>,
        read: SourceRead,
        range: Range<u64>,
    ) -> BoxFuture<'static, Result<SourceOpening, ReadError>>;

    /// Further connections would only fetch parts of a patch twice.
    fn may_be_patched(&self) -> bool;

    /// Whether a read would now wait for a source that fails.
    fn would_wait(&self) -> BoxFuture<'_, bool>;

    /// How many of these written bytes count as saved by a patch.
    fn take_saved(&self, bytes: u64) -> u64;

    /// The blob did not have its digest. The next download of it reads the registry.
    fn mismatched(&self);
}

/// How a blob's bytes reach the reader, the cheapest way first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadRoute {
    #[default]
    Patch,
    Whole,
    Registry,
}

#[expect(missing_debug_implementations, reason = "it holds a future")]
pub enum SourceOpening {
    /// Its bytes on the link are reported and throttled already.
    Body(BlobBody, ReadRoute),
    /// The registry must be read, until this says that the source is back.
    Registry(BoxFuture<'static, ()>),
}

/// What a source gets to see of the download for one opening.
#[derive(Debug, Clone)]
pub struct SourceRead {
    pub repository: Repository,
    pub(crate) context: Arc<DownloadContext>,
    pub(crate) read: u64,
    pub(crate) measured: Arc<MeasuredRead>,
}

impl SourceRead {
    pub fn digest(&self) -> Digest {
        self.context.shared.digest
    }

    pub fn size(&self) -> u64 {
        self.context.shared.geometry.size()
    }

    pub fn scope(&self) -> &DownloadScope {
        &self.context.scope
    }

    /// The private store and its clients' credentials; `None` for a public blob.
    pub fn private(&self) -> Option<(&ContentStore, &CredentialCache)> {
        Some((&self.context.store, self.context.credentials.as_ref()?))
    }

    /// Books the time until the result is dropped.
    pub fn wait_for_patch(&self) -> impl Send + '_ {
        self.context.shared.waits.block(Bottleneck::Patch)
    }

    /// Reports bytes that have crossed the link, and waits for the bandwidth limits.
    pub async fn received(&self, bytes: u64) {
        self.measured.received(bytes);
        self.context
            .received(self.read, bytes, self.measured.width())
            .await;
        self.context.upstream_limits(bytes).await;
    }

    /// Requests one byte from the registry.
    pub async fn probe_registry(&self) -> Result<BlobBody, ReadError> {
        let DownloadContext {
            upstreams,
            credentials,
            ..
        } = &*self.context;
        open_blob(
            upstreams,
            credentials.as_ref(),
            &self.repository,
            &self.digest(),
            (0..1, self.size()),
        )
        .await
    }
}
