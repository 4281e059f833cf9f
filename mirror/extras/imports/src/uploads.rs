//! Finds room for the content of `darner import`, on this node or on others.
//!
//! The content has no name until all of it has arrived. Meanwhile its nodes protect it under a
//! lease, which the command renews. So a bundle cannot evict its own beginning, and one that is
//! abandoned becomes cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_mirror_middleware::layers::body::PUT_STALL_TIMEOUT;
use darner_mirror_store::{OfferedBlob, footprint};
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto_reports::imports::ImportedImage;
use darner_proto_reports::imports::holders::{BlobKey, CopyAnswer, HolderQuery, UploadId};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::ImportReplicator;
use crate::holder::CopyBytes;
use crate::placement::{SurveyedNode, copied_contents};
use crate::survey::{ImportSurveyor, SurveyScope};

const MAX_CONCURRENT_CLAIMS: usize = 16;

#[derive(Debug)]
pub struct ImportUploads {
    surveyor: Arc<ImportSurveyor>,
    /// From the last survey, less the room that uploads have taken since.
    nodes: Mutex<Vec<SurveyedNode>>,
}

#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error(
        "every store is too small for these images: {} MiB find no room beside the imports and files that the nodes keep. Raise [store] capacity, free disk space, or remove imports with darner images rm",
        .0.div_ceil(1 << 20)
    )]
    NoRoom(u64),
    #[error("what was sent does not have its digest")]
    Corrupt,
    #[error("the node {0} has not stored a blob; see its log, and run the import again")]
    NotStored(String),
}

impl ImportUploads {
    pub fn new(replicator: &ImportReplicator) -> Self {
        Self {
            surveyor: replicator.surveyor.clone(),
            nodes: Mutex::default(),
        }
    }

    /// Renews the lease, and extends it to what the nodes hold of `images`. Returns the rest, if it
    /// fits.
    pub(crate) async fn prepare(
        &self,
        upload: UploadId,
        images: &[ImportedImage],
    ) -> Result<Vec<Digest>, UploadError> {
        let query = HolderQuery {
            renews: Some(upload),
            with_cache: !images.is_empty(),
            ..HolderQuery::default()
        };
        let mut nodes = self.survey(&query).await;
        let sizes: BTreeMap<_, _> = images
            .iter()
            .flat_map(copied_contents)
            .map(|it| (it.digest, it.size))
            .collect();
        let claims = stream::iter(sizes).map(|(digest, size)| {
            self.unless_held(
                &nodes,
                OfferedBlob {
                    digest,
                    size,
                    upload: Some(upload),
                },
            )
        });
        let mut lacking: Vec<_> = claims
            .buffer_unordered(MAX_CONCURRENT_CLAIMS)
            .filter_map(std::future::ready)
            .collect()
            .await;
        lacking.sort_by_key(|blob| std::cmp::Reverse(blob.size));
        nodes.iter_mut().for_each(|node| node.keys = Arc::default());
        self.nodes.lock().clone_from(&nodes);
        let unplaced = lacking
            .iter()
            .filter(|blob| self.take_room(&mut nodes, blob.size, &[]).is_none());
        match unplaced
            .map(|blob| footprint(blob.size))
            .fold(0, u64::saturating_add)
        {
            0 => Ok(lacking.iter().map(|blob| blob.digest).collect()),
            bytes => Err(UploadError::NoRoom(bytes)),
        }
    }

    pub async fn store(
        &self,
        upload: UploadId,
        digest: Digest,
        size: u64,
        mut bytes: CopyBytes,
    ) -> Result<(), UploadError> {
        let blob = OfferedBlob {
            digest,
            size,
            upload: Some(upload),
        };
        let mut tried = Vec::new();
        let outcome = loop {
            let Some(host) = self.take_room(&mut self.nodes.lock(), size, &tried) else {
                break Err(UploadError::NoRoom(size));
            };
            match self.surveyor.claim_at(&host, blob).await {
                CopyAnswer::Kept => break Ok(()),
                CopyAnswer::Wanted => {
                    return match self.surveyor.send_to(&host, blob, bytes).await {
                        CopyAnswer::Kept => Ok(()),
                        CopyAnswer::Corrupt => Err(UploadError::Corrupt),
                        CopyAnswer::NoRoom => Err(UploadError::NoRoom(size)),
                        _ => Err(UploadError::NotStored(host.id.to_string())),
                    };
                }
                _ => tried.push(host),
            }
        };
        // A client that is still sending would see a broken connection in place of the response.
        while let Ok(Some(Ok(_))) = timeout(PUT_STALL_TIMEOUT, bytes.next()).await {}
        outcome
    }

    pub async fn end(&self, upload: UploadId) {
        // This one brings the names to the nodes, while the lease still protects their content.
        self.survey(&HolderQuery::default()).await;
        self.survey(&HolderQuery {
            ends: Some(upload),
            ..HolderQuery::default()
        })
        .await;
    }

    async fn survey(&self, query: &HolderQuery) -> Vec<SurveyedNode> {
        self.surveyor.discover().await;
        let mut nodes = self.surveyor.survey(SurveyScope::Wide, query).await.nodes;
        nodes.retain(SurveyedNode::is_present);
        nodes
    }

    async fn unless_held(&self, nodes: &[SurveyedNode], blob: OfferedBlob) -> Option<OfferedBlob> {
        for node in nodes {
            if node.keys.contains(&BlobKey::of(&blob.digest))
                && self.surveyor.claim_at(&node.host, blob).await == CopyAnswer::Kept
            {
                return None;
            }
        }
        Some(blob)
    }

    /// This node comes first, while that leaves it room for pulls.
    fn take_room(
        &self,
        nodes: &mut [SurveyedNode],
        size: u64,
        tried: &[Arc<Host>],
    ) -> Option<Arc<Host>> {
        let me = &self.surveyor.spreader.swarm.me().id;
        let able = nodes
            .iter_mut()
            .filter(|node| node.accepts(size) && tried.iter().all(|it| it.id != node.host.id));
        let best = able.min_by_key(|node| {
            let is_crowded = node.is_crowded_by(size);
            (
                node.standing,
                is_crowded,
                is_crowded || node.host.id != *me,
                node.kind,
                node.position,
            )
        })?;
        best.take_room(size);
        Some(best.host.clone())
    }
}
