//! Offers a layer from fast unpacking's file, in the seconds before containerd has its copy.
//!
//! The store takes that file like one of containerd's, and only for a blob that it has passed on and verified. If the loan ends
//! without a copy, containerd counts as having discarded the layer.

use darner_proto::digest::Digest;
use tokio::time::Instant;

use super::{RuntimeContent, RuntimeFileState};

impl RuntimeContent {
    pub(super) fn is_lent(&self, digest: &Digest) -> bool {
        self.public.runtime_evidence().lent(digest).is_some()
    }

    /// The passed blobs of which there is only a lent file, and that no store was given yet.
    pub(super) fn new_loans(&self) -> Vec<Digest> {
        let passed = self
            .stores()
            .flat_map(|it| it.runtime_evidence().expected());
        let is_new = |digest: &Digest| {
            !self.files.contains_key(digest)
                && !self.borrowed.contains(digest)
                && self.holder(digest).is_none()
                && self.public.runtime_evidence().lent_whole(digest).is_some()
        };
        passed.filter(is_new).collect()
    }

    /// Needs the files of the current scan. Blocks.
    pub(super) fn end_loans(&mut self, now: Instant) {
        for digest in std::mem::take(&mut self.borrowed) {
            let is_taken = self.stores().any(|it| it.is_runtime_backed(&digest));
            if let Some(file) = self.files.get_mut(&digest) {
                if is_taken {
                    file.state = RuntimeFileState::Taken;
                }
                self.stores().for_each(|it| it.runtime_copied(&digest));
            // A loan ends after the copy is made, which may have happened since the folder was listed.
            } else if self.is_lent(&digest) || self.folder.blobs().join(digest.hex()).exists() {
                self.borrowed.insert(digest);
            } else {
                self.retention.dropped(now);
                self.stores().for_each(|it| it.runtime_removed(&digest));
            }
        }
    }
}
