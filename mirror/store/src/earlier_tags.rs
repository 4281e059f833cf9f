//! What a tag resolved to before it moved. The newer image may never arrive, and then the earlier one serves in an outage.
//!
//! A tag has one earlier record: the last one whose image the store holds, or else the last one. It follows the time of the
//! [renewal](super::renewals) in a stored tag. Versions up to 0.5.0 ignore it, and drop it when they write the tag.

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_proto::oci::{MAX_MANIFEST, Manifest};
use darner_service::clock::now_ms;

use super::index::IndexChange;
use super::records::StoreRecords;
use super::{ContentStore, StoreError, TagRecord};

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;
/// An index with more held manifests is judged by these.
const MAX_READ_PER_INDEX: usize = 8;

impl ContentStore {
    pub fn earlier_tag(&self, repository: &Repository, tag: &Tag) -> Option<TagRecord> {
        let records = self.inner.records.lock();
        let aged = records.repositories.get(repository)?.tags.get(tag)?;
        aged.earlier.as_deref().cloned()
    }

    /// Keeps an older record beside the tag's own. Fails like [`ContentStore::set_tag`].
    pub fn set_earlier_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        record: TagRecord,
    ) -> Result<(), StoreError> {
        self.inner
            .record(|records| Vec::from_iter(records.set_earlier(repository, tag, record)))
    }

    /// The tag's record and the earlier one, without those of `other_than`. One whose image the store holds comes first.
    pub fn other_tag_record(
        &self,
        repository: &Repository,
        tag: &Tag,
        other_than: &Digest,
    ) -> Option<TagRecord> {
        let records = [self.tag(repository, tag), self.earlier_tag(repository, tag)];
        match records.map(|record| record.filter(|it| it.digest != *other_than)) {
            [Some(newer), Some(older)]
                if !self.has_last_layer(&newer.digest, MAX_DEPTH)
                    && self.has_last_layer(&older.digest, MAX_DEPTH) =>
            {
                Some(older)
            }
            [newer, older] => newer.or(older),
        }
    }

    /// The earlier record of a tag that now resolves to `digest`; `None` if the tag has not moved.
    pub(super) fn earlier_after_move(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: &Digest,
    ) -> Option<TagRecord> {
        let known = self.inner.records.lock().tag(repository, tag, now_ms())?;
        (known.digest != *digest).then_some(())?;
        self.other_tag_record(repository, tag, digest)
    }

    /// Whether the store has the last layer of the image, for any platform. Reads a few manifests.
    fn has_last_layer(&self, manifest: &Digest, depth: usize) -> bool {
        let bytes = self.peek(manifest, MAX_MANIFEST as u64).unwrap_or_default();
        let is_held = |digest: &Digest| self.size_of(digest).is_some();
        Manifest::parse(&bytes).is_ok_and(|manifest| {
            let listed = manifest.manifests().map(|it| it.digest).filter(is_held);
            let mut listed = listed.take(if depth > 1 { MAX_READ_PER_INDEX } else { 0 });
            manifest
                .blobs()
                .last()
                .is_some_and(|it| is_held(&it.digest))
                || listed.any(|it| self.has_last_layer(&it, depth - 1))
        })
    }
}

impl StoreRecords {
    pub(super) fn set_earlier(
        &mut self,
        repository: &Repository,
        tag: &Tag,
        record: TagRecord,
    ) -> Option<IndexChange> {
        let aged = self.repositories.get_mut(repository)?.tags.get_mut(tag)?;
        (aged.record.digest != record.digest).then_some(())?;
        aged.earlier = Some(Box::new(record));
        Some(aged.change(repository, tag))
    }
}

/// `fields` are those of the tag's own record.
pub(super) fn stored_earlier(value: &[u8], fields: &[u8]) -> Option<TagRecord> {
    TagRecord::decode(value.get(fields.len() + 1 + size_of::<u64>()..)?)
}
