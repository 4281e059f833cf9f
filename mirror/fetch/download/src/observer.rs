//! How downloads report to the records of pulls. No decision depends on an observer.

use std::fmt::Debug;
use std::sync::Arc;

use darner_proto::amounts::ByteSource;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::id::HostId;

use crate::waits::DownloadWaits;

pub trait DownloadObserver: Debug + Send + Sync {
    fn begin_download(
        &self,
        digest: Digest,
        is_private: bool,
        origin: Option<&ContentOrigin>,
    ) -> Box<dyn ObservedDownload>;
}

/// One download or pass-through. It ends when this is dropped.
pub trait ObservedDownload: Debug + Send + Sync {
    /// A pass-through calls this again for each range.
    fn observe(&self, waits: Arc<DownloadWaits>);

    /// Counts bytes that were kept.
    fn received(&self, source: ByteSource, bytes: u64);

    /// Counts the bytes of a piece that another node has sent.
    fn peer_sent(&self, peer: &HostId, bytes: u64);

    /// Counts all bytes that a registry sends, also those that it repeats after a broken
    /// connection.
    fn registry_sent(&self, bytes: u64);

    /// The download has all pieces.
    fn completed(&self);

    /// Has the effect of dropping it, for a window that outlasts its client.
    fn end(&self);
}
