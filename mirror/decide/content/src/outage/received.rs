//! Describes what a holder has given, and keeps it in the store for private content. So this node
//! becomes a holder too, and its clients need the registry's permission again when the outage is
//! over.

use bytes::Bytes;
use darner_mirror_download::{DownloadError, DownloadScope, OpenedContent};
use darner_mirror_limits::bandwidth::BandwidthLimit;
use darner_mirror_name_lookup::served_from::{ManifestBytes, ServedFrom};
use darner_mirror_peer_client::SwarmKey;
use darner_mirror_store::{LinkRecord, TagRecord};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::choice::{ClaimedRecord, RecordWeight};

use super::give::HolderAnswer;
use super::search;
use crate::blocks::refuse_resolved;
use crate::{ContentService, Descriptor, PrivateContent, ResolveError};

/// How a private blob is read that the registry has not linked for this request.
#[derive(Debug, Clone)]
pub(crate) enum GivenBlob {
    Bytes(Bytes, ServedFrom),
    Key(SwarmKey),
    /// From this node's own store.
    Stored,
}

impl ContentService {
    pub(crate) async fn describe_opened(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        opened: search::OpenedContent,
    ) -> Result<Descriptor, ResolveError> {
        let search::OpenedContent {
            digest,
            answer,
            from,
        } = opened;
        let private = self.0.private.as_ref().ok_or(ResolveError::NotPublic)?;
        refuse_resolved(&self.0.blocked, repository, target, &digest)?;
        self.0.outage.count("client");
        let described = |size, given| Descriptor {
            given,
            ..Descriptor::public(digest, size, Some(repository.clone().into())).into_private()
        };
        let (media_type, bytes) = match answer {
            HolderAnswer::Stored(blob) => {
                return Ok(described(blob.size(), Some(GivenBlob::Stored)));
            }
            HolderAnswer::Message(OutageAnswer::Key { size, secret }) => {
                return Ok(described(
                    size,
                    Some(GivenBlob::Key(SwarmKey::from_secret(secret))),
                ));
            }
            // Its origin must not be the private repository, since schedulers and seeds learn it.
            HolderAnswer::Message(OutageAnswer::PublicBlob { size, repository }) => {
                return Ok(Descriptor::public(digest, size, repository.map(Into::into)));
            }
            HolderAnswer::Message(OutageAnswer::Content {
                media_type, bytes, ..
            }) => (media_type, bytes),
            HolderAnswer::Message(_) => {
                return Err(ResolveError::Undescribed);
            }
        };
        let link = LinkRecord {
            manifest: matches!(target, ResolveTarget::Manifest(_)),
            media_type,
            size: bytes.len() as u64,
        };
        if from != ServedFrom::Store {
            private
                .links()
                .add_received(repository, &digest, &link, Some(bytes.clone()))
                .await;
        }
        if !link.manifest {
            return Ok(described(link.size, Some(GivenBlob::Bytes(bytes, from))));
        }
        if let Some(upstream) = self
            .0
            .resolver
            .upstreams()
            .get(&repository.registry)
            .filter(|_| from != ServedFrom::Store)
        {
            upstream.record_answer_of_holder();
        }
        Ok(Descriptor {
            manifest: Some(ManifestBytes {
                media_type: link.media_type,
                bytes,
                from,
            }),
            ..described(link.size, None)
        })
    }

    /// Keeps the private record that a client has been served, with its time.
    pub(crate) fn keep_private_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        record: &ClaimedRecord,
    ) {
        let Some(store) = self.0.private.as_ref().map(PrivateContent::store) else {
            return;
        };
        store.reinstate(
            repository,
            Some(&ResolveTarget::Manifest(Reference::Tag(tag.clone()))),
            record.pulled_ms,
        );
        let mut kept = Ok(());
        if store
            .tag(repository, tag)
            .is_none_or(|known| known.checked_ms < record.pulled_ms)
        {
            let stored = TagRecord {
                digest: record.digest,
                checked_ms: record.pulled_ms,
            };
            kept = store.set_tag_vouching(
                (repository, tag),
                &stored,
                record.weight == RecordWeight::Vouching,
            );
        }
        if record.hides_public && !store.tag_hides_public(repository, tag) {
            kept = kept.and(store.set_tag_hides_public((repository, tag), &record.digest));
        }
        if let Err(error) = kept {
            tracing::debug!(source = %repository, %error, "a tag's record is not on disk yet");
        }
    }
}

impl GivenBlob {
    pub(crate) fn scope(
        &self,
        private: &PrivateContent,
        repository: &Repository,
        digest: Digest,
    ) -> DownloadScope {
        match self {
            Self::Key(key) => private.sharing.scope_of_received(repository, digest, key),
            Self::Bytes(..) | Self::Stored => DownloadScope::Node,
        }
    }

    /// A key opens no bytes that the node has or reads under another key. Those are passed through
    /// from the holder instead.
    pub(crate) async fn find_or_download(
        &self,
        private: &PrivateContent,
        repository: &Repository,
        (digest, size): (Digest, u64),
        limit: Option<BandwidthLimit>,
    ) -> Result<OpenedContent, DownloadError> {
        let Self::Key(key) = self else {
            return Ok(private
                .store()
                .get(&digest)
                .map_or(OpenedContent::Bypass, OpenedContent::Stored));
        };
        let scope = self.scope(private, repository, digest);
        let permit = private.links().open_unlinked(repository, &digest);
        if permit.is_none() || private.sharing.is_contested(&digest, &scope) {
            return Ok(OpenedContent::Bypass);
        }
        let origins = vec![repository.clone().into()];
        match private
            .downloads
            .find_or_start_in(scope, (&digest, size), origins, limit)
            .await?
        {
            OpenedContent::Stored(_) if !private.sharing.opens_stored(digest, key).await => {
                Ok(OpenedContent::Bypass)
            }
            opened => Ok(opened),
        }
    }
}
