//! Follows which registries have sent the bytes of a download or a response.
//!
//! A reader knows its registry, and a parent states the senders of its pieces in each response. So the proof that a blob is
//! public travels with the blob, and costs no request.

use std::sync::Arc;

use darner_mirror_store::{ContentStore, Senders};
use darner_mirror_upstream::serves_models;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use http::HeaderValue;
use parking_lot::Mutex;

/// The senders that all sources so far have in common. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Provenance(Arc<Mutex<Option<Senders>>>);

impl Provenance {
    /// Must be called before any byte of the source can be read.
    pub(crate) fn add_source(&self, senders: &Senders) {
        self.0
            .lock()
            .get_or_insert_with(|| senders.clone())
            .narrow(senders);
    }

    /// `None` before the first source.
    pub(crate) fn senders(&self) -> Option<Senders> {
        self.0.lock().clone()
    }
}

/// The senders that another node has stated in the header of a response.
pub(crate) fn stated_senders(
    header: Option<&HeaderValue>,
    store: &ContentStore,
    digest: &Digest,
) -> Senders {
    match header {
        Some(value) => value
            .to_str()
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or_default(),
        None => unrecorded_senders(store, digest),
    }
}

/// For bytes from a node of an earlier version, or from an interrupted download.
pub(super) fn unrecorded_senders(store: &ContentStore, digest: &Digest) -> Senders {
    match store.listed(digest) {
        Some(_) => Senders::default(),
        None => Senders::PRESUMED,
    }
}

/// The Hub sends no manifests: nodes make them from its lists of files, so a publisher cannot choose their digests.
pub(crate) fn is_manifest_proved(
    store: &ContentStore,
    repository: &Repository,
    digest: &Digest,
) -> bool {
    serves_models(&repository.registry) || store.is_sent_by(&repository.registry, digest)
}
