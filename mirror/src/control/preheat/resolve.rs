//! Resolves an order: finds the blobs of an image, or the current version of a file.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto::file::FileUrl;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::{Reference, RepositoryName, Source, Tag};
use darner_proto::peer::ResolveTarget;
use darner_proto::preheat::{BlobInTransfer, Image, MAX_IN_TRANSFER, OrderProgress, Platform};
use darner_service::settings::RouteTo;
use http::StatusCode;

use super::Preheater;
use super::failure::PreheatError;
use super::platform::{chosen, own_platform};
use crate::content::file_version::FileVersion;
use crate::content::names::links;
use crate::content::service::{ContentService, Descriptor};
use crate::sources::bandwidth::BandwidthLimit;
use crate::sources::upstream::hub::listing::{HubListing, TAG};

#[derive(Debug, Default)]
pub(super) struct PreheatContent {
    /// The manifest of a branch on the hub.
    branch: Option<Digest>,
    pub(super) manifests: Vec<Descriptor>,
    pub(super) blobs: BTreeMap<Digest, Descriptor>,
}

impl Preheater {
    /// Resolves an image and stores its manifests. `tag` is its tag in the job, if it has one.
    pub(super) async fn image(
        &self,
        image: &Image,
        platform: Option<&Platform>,
        tag: Option<&Tag>,
    ) -> Result<PreheatContent, PreheatError> {
        let registry = &image.source.registry;
        if !self.upstreams.has(registry) {
            return Err(PreheatError::Unknown(registry.to_string()));
        }
        let source = &image.source;
        if let (Some(tag), Reference::Digest(digest)) = (tag, &image.reference) {
            self.content.expect_tag(source, tag, digest);
        }
        let target = ResolveTarget::Manifest(image.reference.clone());
        let mut found = self
            .content
            .resolve(source, &target, self.operator(source))
            .await?;
        if let Some(commit) = revision(source).and_then(|of| commit(&of, &found.manifest_bytes())) {
            // A branch on the hub consists of the files of its latest commit.
            let commit = Image {
                source: Source {
                    registry: registry.clone(),
                    repository: commit,
                },
                reference: Reference::Tag(TAG.parse().map_err(|_| PreheatError::Manifest)?),
            };
            let mut wanted = Box::pin(self.image(&commit, None, None)).await?;
            wanted.branch = Some(found.digest);
            return Ok(wanted);
        }
        let mut manifests = vec![found.clone()];
        if links(&found.manifest_bytes())
            .iter()
            .any(|(_, link)| link.manifest)
        {
            let wanted = platform.cloned().unwrap_or_else(own_platform);
            let chosen = Reference::Digest(chosen(&found.manifest_bytes(), wanted)?);
            let chosen = ResolveTarget::Manifest(chosen);
            found = self
                .content
                .resolve_listed(&found, &chosen, self.operator(source))
                .await?;
            manifests.push(found.clone());
        }
        let links = links(&found.manifest_bytes()).into_iter();
        let blobs = links.filter(|(_, link)| !link.manifest);
        let blobs: BTreeMap<_, _> = blobs
            .map(|(digest, link)| (digest, found.listed_blob(digest, link.size)))
            .collect();
        if blobs.is_empty() {
            return Err(PreheatError::Manifest);
        }
        if blobs.keys().any(|digest| self.content.is_blocked(digest)) {
            return Err(PreheatError::Blocked);
        }
        Ok(PreheatContent {
            branch: None,
            manifests,
            blobs,
        })
    }

    /// Resolves the current version of a file.
    pub(super) async fn file(&self, url: &FileUrl) -> Result<PreheatContent, PreheatError> {
        let (hosts, url) = (self.upstreams.files(), url.url());
        if !matches!(hosts.route(url), None | Some(RouteTo::Swarm)) {
            return Err(PreheatError::Route);
        }
        let head = hosts.head(url, true).await?;
        if head.status != StatusCode::OK {
            return Err(PreheatError::Refused(head.status));
        }
        let why = match (head.shared, head.size) {
            (false, _) => PreheatError::NotShared,
            (true, None) => PreheatError::NoSize,
            (true, Some(_)) => PreheatError::NoVersion,
        };
        // An empty file needs no download.
        let is_empty = head.size == Some(0);
        let mut wanted = PreheatContent::default();
        match FileVersion::of(head, hosts, url, None) {
            Some(FileVersion { content, .. }) => wanted.blobs.extend([(content.digest, content)]),
            None if is_empty => {}
            None => return Err(why),
        }
        Ok(wanted)
    }

    /// Returns the blob's digest when the store holds it.
    pub(super) async fn fetch_blob(
        &self,
        mut blob: Descriptor,
        limit: Option<BandwidthLimit>,
    ) -> Result<Digest, PreheatError> {
        // Upstream confirms each private blob. That is asked only now, so that the node's token is fresh.
        if let Some(repository) = blob.repository().filter(|_| blob.is_private()) {
            let target = ResolveTarget::Blob(blob.digest);
            blob = self
                .content
                .resolve_listed(&blob, &target, self.operator(repository))
                .await?;
        }
        self.content.fetch(&blob, limit).await?;
        Ok(blob.digest)
    }
}

impl PreheatContent {
    /// The verified bytes: complete blobs, and pieces of those in progress.
    pub(super) fn progress(
        &self,
        content: &ContentService,
        completed: &HashSet<Digest>,
    ) -> OrderProgress {
        let mut in_transfer = Vec::new();
        let mut bytes = 0;
        for (digest, blob) in &self.blobs {
            if completed.contains(digest) {
                bytes += blob.size;
            } else if let Some(held) = content.downloaded_bytes(blob) {
                bytes += held;
                in_transfer.push(BlobInTransfer {
                    digest: *digest,
                    bytes: held,
                    total_bytes: blob.size,
                });
            }
        }
        // Some may also be downloaded for clients; the report lists those with the most bytes.
        in_transfer.sort_by_key(|in_transfer| Reverse(in_transfer.bytes));
        in_transfer.truncate(MAX_IN_TRANSFER);
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        OrderProgress {
            bytes,
            total_bytes: self.blobs.values().map(|blob| blob.size).sum(),
            blobs: count(completed.len()),
            total_blobs: count(self.blobs.len()),
            in_transfer,
            manifest: self
                .branch
                .or(self.manifests.first().map(|manifest| manifest.digest)),
        }
    }
}

/// The revision on the hub that a repository stands for.
fn revision(source: &Source) -> Option<Revision> {
    let is_hub = source.registry.as_str() == REGISTRY;
    Revision::of_name(source.repository.as_str()).filter(|_| is_hub)
}

/// The repository of the commit to which a branch on the hub points.
fn commit(branch: &Revision, manifest: &[u8]) -> Option<RepositoryName> {
    let listing: HubListing = serde_json::from_slice(manifest).ok()?;
    let commit = branch.at(listing.commit()?);
    commit.name().filter(|_| !branch.is_commit())
}
