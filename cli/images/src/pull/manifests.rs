//! What an image consists of: from its name through an index to manifests, and from these to blobs.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::oci::media_type::{DOCKER_INDEX, OCI_INDEX, OCI_MANIFEST};
use darner_proto::oci::{
    Descriptor, DescriptorKind, ImageName, IndexWalk, MAX_MANIFEST, Manifest, ManifestShape,
    Platform,
};
use serde_json::Value;

use super::blob;
use super::client::{PullClient, PullManifestResponse};
use super::layout::Layout;
use super::progress::{PullEvent, PullObserver};
use super::{PlatformChoice, PullError};
use crate::limits::MAX_BLOBS;

/// A larger configuration is not read to see its platform.
const MAX_CONFIG: u64 = 8 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullBlob {
    pub digest: Digest,
    pub size: u64,
}

/// The descriptor to list in `index.json`.
#[derive(Debug, Clone)]
pub(super) struct RootDescriptor {
    pub(super) digest: Digest,
    pub(super) media_type: String,
    pub(super) size: u64,
    /// The platform in the index entry, if the image was chosen from an index.
    pub(super) platform: Option<Value>,
}

/// An image whose manifests are in the layout.
#[derive(Debug)]
pub(super) struct PullImageContent {
    pub(super) top: RootDescriptor,
    /// What the name means at the registry: `top`, or the index that it was chosen from.
    pub(super) named: RootDescriptor,
    pub(super) manifests: Vec<Digest>,
    /// The other entries of `named` for the same platform, which are not in the layout.
    pub(super) alternatives: Vec<Digest>,
    pub(super) configs: HashSet<Digest>,
    /// Each once, in the order of the manifests: the configuration, then the layers.
    pub(super) blobs: Vec<PullBlob>,
}

/// Fetches the image's manifests into `layout`.
pub(super) async fn fetch(
    client: &PullClient,
    layout: &Layout,
    image: &ImageName,
    choice: &PlatformChoice,
    observer: &impl PullObserver,
) -> Result<PullImageContent, PullError> {
    let fetcher = PullManifestFetcher {
        client,
        layout,
        observer,
    };
    let top = match &image.reference {
        // Docker Hub counts each `GET` of a manifest towards its rate limit, and the layout may
        // have this one.
        tag @ Reference::Tag(_) if client.is_direct() => {
            let by_digest = Reference::Digest(client.resolve(tag).await?);
            match fetcher.manifest(&by_digest, None).await {
                // In some regions, registry.k8s.io serves signatures only by tag.
                Err(error) if error.status() == Some(404) => fetcher.manifest(tag, None).await,
                top => top,
            }
        }
        reference => fetcher.manifest(reference, None).await,
    }?;
    match choice {
        PlatformChoice::All => fetcher.all(image, top).await,
        PlatformChoice::Only(wanted) => fetcher.one(image, top, wanted, true).await,
        PlatformChoice::Host => fetcher.one(image, top, &Platform::host(), false).await,
    }
}

struct PullManifestFetcher<'a, W> {
    client: &'a PullClient,
    layout: &'a Layout,
    observer: &'a W,
}

impl<W: PullObserver> PullManifestFetcher<'_, W> {
    /// From the layout if it is there, else from the source and into the layout.
    async fn manifest(
        &self,
        reference: &Reference,
        media_type: Option<&str>,
    ) -> Result<PullManifestResponse, PullError> {
        if let Reference::Digest(digest) = reference
            && let Some(bytes) = self.layout.read(digest, MAX_MANIFEST as u64).await
        {
            return Ok(PullManifestResponse {
                digest: *digest,
                media_type: media_type.unwrap_or_default().to_owned(),
                bytes: bytes.into(),
            });
        }
        let manifest = self.client.manifest(reference).await?;
        self.layout.put(&manifest.digest, &manifest.bytes).await?;
        Ok(manifest)
    }

    /// The image for `wanted`. With `strict`, an image that no index gives a platform must match it
    /// too.
    async fn one(
        &self,
        image: &ImageName,
        mut response: PullManifestResponse,
        wanted: &Platform,
        strict: bool,
    ) -> Result<PullImageContent, PullError> {
        let (mut walk, mut platform) = (IndexWalk::for_platform(wanted.clone()), None);
        let mut manifest = self.parse(&response)?;
        let named = RootDescriptor::of(&response, &manifest, None);
        let mut blobs = PullBlobSet::default();
        while manifest.lists_manifests() {
            blobs.manifests.push(response.digest);
            walk.enter(&manifest).map_err(malformed(image))?;
            let entry = walk.next_entry();
            let entry = entry.ok_or_else(|| no_platform_error(image, wanted, &walk))?;
            response = self.child(&entry).await?;
            manifest = self.parse(&response)?;
            platform = entry.platform;
        }
        self.add_blobs(&response, &manifest, &mut blobs)?;
        if strict && platform.is_none() {
            self.check_platform(image, manifest.config(), wanted)
                .await?;
        }
        let alternatives = platform.iter().flat_map(|it| walk.alternatives_to(it));
        let alternatives = alternatives.map(|it| it.digest).collect();
        let top = RootDescriptor::of(&response, &manifest, platform);
        Ok(PullImageContent {
            alternatives,
            ..self.resolved(image, named, top, blobs)
        })
    }

    /// The index with everything it names, or a single image. Only one manifest is in memory at a
    /// time.
    async fn all(
        &self,
        image: &ImageName,
        mut response: PullManifestResponse,
    ) -> Result<PullImageContent, PullError> {
        let (mut walk, mut blobs) = (IndexWalk::all(), PullBlobSet::default());
        let mut manifest = self.parse(&response)?;
        let top = RootDescriptor::of(&response, &manifest, None);
        loop {
            self.add_blobs(&response, &manifest, &mut blobs)?;
            if manifest.is_index {
                walk.enter(&manifest).map_err(malformed(image))?;
            }
            let Some(entry) = walk.next_entry() else {
                return Ok(self.resolved(image, top.clone(), top, blobs));
            };
            response = self.child(&entry).await?;
            manifest = self.parse(&response)?;
        }
    }

    fn resolved(
        &self,
        image: &ImageName,
        named: RootDescriptor,
        top: RootDescriptor,
        blobs: PullBlobSet,
    ) -> PullImageContent {
        let digest = &top.digest;
        self.observer
            .on_event(PullEvent::Resolved { image, digest });
        PullImageContent {
            top,
            named,
            manifests: blobs.manifests,
            alternatives: Vec::new(),
            configs: blobs.configs,
            blobs: blobs.in_order,
        }
    }

    fn parse(&self, response: &PullManifestResponse) -> Result<Manifest, PullError> {
        Manifest::parse(&response.bytes).map_err(malformed(self.name(response)))
    }

    fn name(&self, manifest: &PullManifestResponse) -> String {
        let reference = Reference::Digest(manifest.digest);
        self.client.manifest_name(&reference)
    }

    async fn child(&self, entry: &Descriptor) -> Result<PullManifestResponse, PullError> {
        let reference = Reference::Digest(entry.digest);
        let manifest = self.manifest(&reference, Some(&entry.media_type)).await?;
        let found = manifest.bytes.len() as u64;
        if found != entry.size {
            return Err(PullError::SizeMismatch {
                subject: self.client.manifest_name(&reference),
                expected: entry.size,
                found,
            });
        }
        Ok(manifest)
    }

    fn add_blobs(
        &self,
        response: &PullManifestResponse,
        manifest: &Manifest,
        blobs: &mut PullBlobSet,
    ) -> Result<(), PullError> {
        let subject = self.name(response);
        if let Some(invalid) = &manifest.left_out {
            return Err(malformed(subject)(invalid.clone()));
        }
        blobs.manifests.push(response.digest);
        blobs
            .configs
            .extend(manifest.config().map(|config| config.digest));
        for entry in &manifest.entries {
            let blob = PullBlob::from(entry);
            match entry.kind {
                DescriptorKind::Config | DescriptorKind::Layer => blobs.add(&subject, blob)?,
                // Skopeo and others leave it out too.
                DescriptorKind::Foreign => {
                    self.observer.on_event(PullEvent::Foreign { blob: &blob })
                }
                DescriptorKind::Manifest => {}
            }
        }
        Ok(())
    }

    /// Checks the platform stated in the image's configuration.
    async fn check_platform(
        &self,
        image: &ImageName,
        config: Option<&Descriptor>,
        wanted: &Platform,
    ) -> Result<(), PullError> {
        let Some(config) = config.filter(|config| config.size <= MAX_CONFIG) else {
            return Ok(());
        };
        let config = &PullBlob::from(config);
        blob::fetch(self.client, self.layout, config, self.observer).await?;
        let bytes = self.layout.read(&config.digest, MAX_CONFIG).await;
        match bytes.and_then(|bytes| Platform::of_config(&bytes)) {
            Some(offered) if !offered.runs_on(wanted) => Err(PullError::Platform {
                subject: image.to_string(),
                wanted: wanted.to_string(),
                offered: offered.to_string(),
            }),
            _ => Ok(()),
        }
    }
}

impl From<&Descriptor> for PullBlob {
    fn from(entry: &Descriptor) -> Self {
        Self {
            digest: entry.digest,
            size: entry.size,
        }
    }
}

/// Blobs without duplicates, and the manifests that lead to them.
#[derive(Default)]
struct PullBlobSet {
    manifests: Vec<Digest>,
    configs: HashSet<Digest>,
    in_order: Vec<PullBlob>,
    sizes: BTreeMap<String, u64>,
}

impl PullBlobSet {
    fn add(&mut self, subject: &str, blob: PullBlob) -> Result<(), PullError> {
        let malformed = |why| PullError::Malformed {
            subject: subject.to_owned(),
            why,
        };
        match self.sizes.entry(blob.digest.to_string()) {
            Entry::Vacant(entry) => entry.insert(blob.size),
            Entry::Occupied(entry) if *entry.get() == blob.size => return Ok(()),
            Entry::Occupied(entry) => {
                return Err(malformed(format!("it gives {} two sizes", entry.key())));
            }
        };
        if self.in_order.len() == MAX_BLOBS {
            return Err(malformed(format!("it has more than {MAX_BLOBS} blobs")));
        }
        self.in_order.push(blob);
        Ok(())
    }
}

impl RootDescriptor {
    fn of(
        response: &PullManifestResponse,
        manifest: &Manifest,
        platform: Option<Platform>,
    ) -> Self {
        let shape = ManifestShape::of(&response.bytes);
        let stated = shape.as_ref().and_then(ManifestShape::stated_type);
        let media_type = stated.unwrap_or(match (manifest.is_index, &*response.media_type) {
            (true, DOCKER_INDEX) => DOCKER_INDEX,
            (true, _) => OCI_INDEX,
            (false, "") => OCI_MANIFEST,
            (false, declared) => declared,
        });
        Self {
            digest: response.digest,
            media_type: media_type.to_owned(),
            size: response.bytes.len() as u64,
            platform: platform.and_then(|platform| serde_json::to_value(platform).ok()),
        }
    }
}

fn malformed(subject: impl ToString) -> impl FnOnce(Invalid) -> PullError {
    move |invalid| PullError::Malformed {
        subject: subject.to_string(),
        why: match invalid.what {
            "manifest" | "index" => invalid.why,
            _ => invalid.to_string(),
        },
    }
}

fn no_platform_error(image: &ImageName, wanted: &Platform, walk: &IndexWalk) -> PullError {
    let subject = image.to_string();
    match walk.offered() {
        None => PullError::Malformed {
            subject,
            why: "it is an index that names no image for any platform".to_owned(),
        },
        Some(offered) => PullError::Platform {
            subject,
            wanted: wanted.to_string(),
            offered,
        },
    }
}
