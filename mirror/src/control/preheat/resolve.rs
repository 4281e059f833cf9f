//! Resolves an order: finds the blobs of an image, or the current version of a file.
//!
//! An image includes every compression that its index lists for the platform.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use darner_mirror_content::{Caller, ContentService, Descriptor, Freshness};
use darner_mirror_files::service::FileVersion;
use darner_mirror_limits::bandwidth::BandwidthLimit;
use darner_mirror_upstream::hub::listing::{HubEntry, HubListing};
use darner_proto::digest::Digest;
use darner_proto::file::FileUrl;
use darner_proto::hub::Revision;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Tag};
use darner_proto::oci::{ImageName, IndexWalk, Manifest, Platform};
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::preheat::{BlobInTransfer, MAX_IN_TRANSFER, OrderProgress, OrderStage};
use darner_service_settings::RouteTo;
use http::{HeaderMap, Method, StatusCode};

use super::Preheater;
use super::failure::PreheatError;

#[derive(Debug, Default)]
pub(super) struct PreheatContent {
    /// The manifest of a branch on the hub.
    branch: Option<Digest>,
    platform_manifest: Option<Digest>,
    pub(super) manifests: Vec<Descriptor>,
    pub(super) blobs: BTreeMap<Digest, Descriptor>,
}

impl Preheater {
    fn require_registry(&self, image: &ImageName) -> Result<(), PreheatError> {
        let registry = &image.repository.registry;
        if self.upstreams.has(registry) || self.content.has_imports_of(registry) {
            Ok(())
        } else {
            Err(PreheatError::Unknown(registry.to_string()))
        }
    }

    /// What a tag resolves to now; `None` if the registry has no such tag.
    pub(super) async fn check_tag(
        &self,
        image: &ImageName,
    ) -> Result<Option<Digest>, PreheatError> {
        self.require_registry(image)?;
        let target = ResolveTarget::Manifest(image.reference.clone());
        let found = self
            .content
            .resolve(&image.repository, &target, Caller::operator())
            .await;
        match found.map_err(PreheatError::from) {
            Ok(found) if found.freshness == Freshness::Stale => Err(PreheatError::Unavailable(
                "the registry is unavailable".to_owned(),
            )),
            Ok(found) => Ok(Some(found.digest)),
            Err(PreheatError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Resolves an image and stores its manifests. `tag` is its tag in the job, if it has one.
    pub(super) async fn image(
        &self,
        image: &ImageName,
        platform: Option<&Platform>,
        tag: Option<&Tag>,
    ) -> Result<PreheatContent, PreheatError> {
        self.require_registry(image)?;
        let repository = &image.repository;
        if let (Some(tag), Reference::Digest(digest)) = (tag, &image.reference) {
            self.content.expect_tag(repository, tag, digest)?;
        }
        let target = ResolveTarget::Manifest(image.reference.clone());
        let found = self
            .content
            .resolve(repository, &target, Caller::operator())
            .await;
        let upstream = self.upstreams.get(&repository.registry);
        let mut found = found.map_err(|error| match error.into() {
            PreheatError::Unavailable(why)
                if upstream.is_some_and(|it| it.status(None).is_out_of_reach) =>
            {
                PreheatError::OutOfReach(why)
            }
            error => error,
        })?;
        let branch = Revision::of_repository(repository);
        let commit = branch.and_then(|branch| branch.commit_in(&found.manifest_bytes()));
        if let Some(commit) = commit.as_ref().and_then(ImageName::of_model) {
            // A branch on the hub consists of the files of its latest commit.
            let mut wanted = Box::pin(self.image(&commit, None, None)).await?;
            wanted.branch = Some(found.digest);
            return Ok(wanted);
        }
        let mut manifests = vec![found.clone()];
        let mut manifest = Manifest::parse(&found.manifest_bytes())?;
        if manifest.is_index && Revision::of_repository(repository).is_some() {
            return self.long_list(found, &manifest).await;
        }
        let wanted = platform.cloned().unwrap_or_else(Platform::host);
        let mut walk = IndexWalk::for_platform(wanted.clone());
        let mut alternatives = Vec::new();
        while manifest.lists_manifests() {
            walk.enter(&manifest)?;
            let entry = walk.next_entry().ok_or_else(|| PreheatError::Platform {
                wanted: Box::new(wanted.clone()),
                available: walk.offered().unwrap_or_else(|| "no platform".to_owned()),
            })?;
            alternatives.extend(
                entry
                    .platform
                    .iter()
                    .flat_map(|it| walk.alternatives_to(it)),
            );
            let listed = ResolveTarget::Manifest(Reference::Digest(entry.digest));
            let listed = self
                .content
                .resolve_listed(&found, &listed, Caller::operator());
            found = listed.await?;
            manifests.push(found.clone());
            manifest = Manifest::parse(&found.manifest_bytes())?;
        }
        let mut content = PreheatContent {
            platform_manifest: Revision::of_repository(repository)
                .is_none()
                .then_some(found.digest),
            manifests,
            ..PreheatContent::default()
        };
        self.add_blobs(&found, manifest, &mut content)?;
        for entry in alternatives {
            let listed = ResolveTarget::Manifest(Reference::Digest(entry.digest));
            let other = self
                .content
                .resolve_listed(&content.manifests[0], &listed, Caller::operator())
                .await?;
            let manifest = Manifest::parse(&other.manifest_bytes())?;
            if !manifest.lists_manifests() {
                self.add_blobs(&other, manifest, &mut content)?;
            }
            content.manifests.push(other);
        }
        Ok(content)
    }

    /// An image outside an index names its platform only in its config, which the store must hold
    /// by now.
    pub(super) fn check_platform(
        &self,
        content: &PreheatContent,
        wanted: &Platform,
    ) -> Result<(), PreheatError> {
        let [manifest] = &content.manifests[..] else {
            return Ok(());
        };
        let own = || {
            let config = Manifest::parse(&manifest.manifest_bytes())
                .ok()?
                .entries
                .into_iter()
                .next()?;
            Platform::of_config(
                &self
                    .content
                    .stored_bytes(content.blobs.get(&config.digest)?)?,
            )
        };
        match own().filter(|it| !it.runs_on(wanted)) {
            Some(own) => Err(PreheatError::Platform {
                wanted: Box::new(wanted.clone()),
                available: own.to_string(),
            }),
            None => Ok(()),
        }
    }

    fn add_blobs(
        &self,
        found: &Descriptor,
        manifest: Manifest,
        content: &mut PreheatContent,
    ) -> Result<(), PreheatError> {
        for blob in manifest.blobs() {
            let listed = self.content.listed_blob(found, blob.digest, blob.size)?;
            content.blobs.insert(blob.digest, listed);
        }
        let is_empty = content
            .blobs
            .is_empty()
            .then(|| Invalid::new("manifest", "it lists no blobs"));
        manifest
            .left_out
            .or(is_empty)
            .map_or(Ok(()), |invalid| Err(invalid.into()))
    }

    /// Resolves a commit of the hub whose files are listed in the parts of an index.
    async fn long_list(
        &self,
        index: Descriptor,
        parts: &Manifest,
    ) -> Result<PreheatContent, PreheatError> {
        let mut wanted = PreheatContent::default();
        for part in &parts.entries {
            let target = ResolveTarget::Manifest(Reference::Digest(part.digest));
            let operator = Caller::operator();
            let part = self
                .content
                .resolve_listed(&index, &target, operator)
                .await?;
            let listing = HubListing::parse(&part.manifest_bytes());
            let listing = listing.ok_or_else(|| Invalid::new("manifest", "it lists no files"))?;
            for (digest, size) in listing.tree.iter().filter_map(HubEntry::blob) {
                let listed = self.content.listed_blob(&index, digest, size)?;
                wanted.blobs.insert(digest, listed);
            }
            wanted.manifests.push(part);
        }
        wanted.manifests.insert(0, index);
        Ok(wanted)
    }

    /// Resolves the current version of a file.
    pub(super) async fn file(&self, url: &FileUrl) -> Result<PreheatContent, PreheatError> {
        let (hosts, url) = (self.upstreams.files(), url.url());
        self.files.check_url(&Method::GET, url, &HeaderMap::new())?;
        if !matches!(hosts.route(url), None | Some(RouteTo::Swarm)) {
            let host = url.authority().parse();
            return Err(if host.is_ok_and(|host| self.upstreams.is_named(&host)) {
                PreheatError::RegistryUrl
            } else {
                PreheatError::Route
            });
        }
        self.files.check_redirect(url).await?;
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
        match self.files.describe_version(head, url, None) {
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
        // Upstream confirms each private blob. That is asked only now, so that the node's token is
        // fresh.
        if blob.repository().is_some() && blob.is_private() {
            let target = ResolveTarget::Blob(blob.digest);
            blob = self
                .content
                .resolve_listed(&blob, &target, Caller::operator())
                .await?;
        }
        let _cancels = CancelOnDrop(&self.content, &blob);
        self.content.fetch(&blob, limit).await?;
        Ok(blob.digest)
    }
}

/// An order that is withdrawn is dropped in the middle of its downloads.
struct CancelOnDrop<'a>(&'a ContentService, &'a Descriptor);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cancel_download(self.1);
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
            stage: OrderStage::Download,
            platform_manifest: self.platform_manifest,
            manifest: self
                .branch
                .or(self.manifests.first().map(|manifest| manifest.digest)),
        }
    }
}
