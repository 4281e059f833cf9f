//! The repositories and blobs that operators have blocked.

use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::Source;
use darner_proto::rules::Rules;
use parking_lot::RwLock;

/// What this node refuses to serve. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Blocklist(Arc<RwLock<Arc<Rules>>>);

impl Blocklist {
    /// Whether a whole repository is blocked.
    pub(crate) fn repository(&self, source: &Source) -> bool {
        self.rules().blocks_repository(source)
    }

    /// Whether a blob or manifest is blocked, in whatever repository.
    pub(crate) fn digest(&self, digest: &Digest) -> bool {
        self.rules().blocks_digest(digest)
    }

    fn rules(&self) -> Arc<Rules> {
        self.0.read().clone()
    }

    pub(crate) fn set(&self, rules: Arc<Rules>) {
        *self.0.write() = rules;
    }
}
