//! Finds the layers of the image that containerd is pulling. Only the config's bytes come from the
//! mirror, and their digest must be the one that containerd is waiting for.

mod variants;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::oci::{MAX_MANIFEST, Platform};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::containerd::{ContainerdClient, ContentInfo, Labels};

/// The label of a compressed layer that has its diffID.
pub(crate) const UNCOMPRESSED: &str = "containerd.io/uncompressed";
/// How long another manifest of the same index is awaited. containerd fetches it beside the config.
const VARIANT_TIMEOUT: Duration = Duration::from_secs(2);
const VARIANT_INTERVAL: Duration = Duration::from_millis(20);
/// Of a pull's lease. A pull has a few before its first layer, and Docker adds those of the image
/// that it replaces.
const MAX_LEASED_BLOBS: usize = 1000;
/// overlayfs mounts no more.
const MAX_LAYERS: usize = 500;
/// containerd passes annotations with this prefix on to the snapshotter, as labels.
const SNAPSHOT_LABELS: &str = "containerd.io/snapshot/";
/// The overlayfs snapshotter ignores these.
const ESTARGZ_LABELS: &str = "containerd.io/snapshot/stargz/";

#[derive(Debug)]
pub(crate) struct PulledImage {
    pub(crate) manifest: Digest,
    pub(crate) config: Digest,
    pub(crate) config_bytes: Bytes,
    pub(crate) layers: Vec<ImageLayer>,
}

#[derive(Debug, Clone)]
pub(crate) struct ImageLayer {
    /// The base layer has 1.
    pub(crate) number: usize,
    pub(crate) blob: BlobJson,
    pub(crate) diff_id: Digest,
    /// The name of its snapshot, and that of the layer below.
    pub(crate) chain_id: Digest,
    pub(crate) parent: Option<Digest>,
    /// The labels that name the layer's registry in the content store.
    content_labels: Labels,
    /// Whether containerd keeps the compressed layer after the pull.
    pub(crate) is_kept: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BlobJson {
    media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    urls: Option<Vec<String>>,
    annotations: Option<Labels>,
}

#[derive(Deserialize)]
struct ManifestJson {
    config: BlobJson,
    layers: Vec<BlobJson>,
}

#[derive(Deserialize)]
struct ConfigJson {
    rootfs: RootfsJson,
}

#[derive(Deserialize)]
struct RootfsJson {
    diff_ids: Vec<Digest>,
}

async fn find_manifest(containerd: &ContainerdClient, config: Digest) -> Result<ContentInfo> {
    let give_up_at = Instant::now() + VARIANT_TIMEOUT;
    loop {
        let pull = containerd.pull_content().await?;
        let blobs = pull.blobs.iter().take(MAX_LEASED_BLOBS);
        let stored = try_join_all(blobs.map(|it| containerd.content_info(it.clone()))).await?;
        let stored = Vec::from_iter(stored.into_iter().flatten());
        let choice = variants::choose(config, &pull, &stored)
            .context("containerd's pull has no manifest with this config")?;
        if !choice.may_change || Instant::now() >= give_up_at {
            return Ok(choice.manifest.clone());
        }
        sleep(VARIANT_INTERVAL).await;
    }
}

impl PulledImage {
    /// `containerd` has the lease of the pull.
    pub(crate) async fn find(containerd: &ContainerdClient, config: &[u8]) -> Result<Self> {
        let found = find_manifest(containerd, Digest::sha256(config)).await?;
        ensure!(
            found.size <= MAX_MANIFEST as u64,
            "the manifest is too large"
        );
        let name = found.digest.parse()?;
        let manifest: Vec<_> = containerd.read_content(name).await?.try_collect().await?;
        Self::parse(name, &manifest.concat(), &found.labels, config)
    }

    fn parse(
        name: Digest,
        manifest: &[u8],
        manifest_labels: &Labels,
        config: &[u8],
    ) -> Result<Self> {
        let manifest: ManifestJson =
            serde_json::from_slice(manifest).context("the manifest is unusual")?;
        ensure!(
            manifest.config.digest.matches(config),
            "the manifest names another config"
        );
        let is_native = Platform::of_config(config).is_some_and(|it| it.runs_on(&Platform::host()));
        ensure!(is_native, "the image is for another platform");
        let ConfigJson { rootfs } =
            serde_json::from_slice(config).context("the config is unusual")?;
        ensure!(
            rootfs.diff_ids.len() == manifest.layers.len(),
            "the config and the manifest list different numbers of layers"
        );
        ensure!(
            manifest.layers.len() <= MAX_LAYERS,
            "the image has more than {MAX_LAYERS} layers"
        );
        let mut labels = manifest_labels.clone();
        labels.retain(|key, _| key.starts_with("containerd.io/distribution.source."));
        let mut layers: Vec<ImageLayer> = Vec::new();
        for (blob, diff_id) in manifest.layers.into_iter().zip(rootfs.diff_ids) {
            ensure!(
                matches!(
                    (blob.digest, diff_id),
                    (Digest::Sha256(_), Digest::Sha256(_))
                ),
                "a layer's digest is not SHA-256"
            );
            let parent = layers.last().map(|below| below.chain_id);
            // With `discard_unpacked_layers`, no label of the manifest keeps the layer from the
            // garbage collection.
            let name = blob.digest.to_string();
            let is_kept = manifest_labels.values().any(|it| *it == name);

            layers.push(ImageLayer {
                number: layers.len() + 1,
                blob,
                diff_id,
                chain_id: parent.map_or(diff_id, |parent| {
                    Digest::sha256(format!("{parent} {diff_id}").as_bytes())
                }),
                parent,
                content_labels: labels.clone(),
                is_kept,
            });
        }
        Ok(Self {
            manifest: name,
            config: manifest.config.digest,
            config_bytes: Bytes::copy_from_slice(config),
            layers,
        })
    }
}

impl ImageLayer {
    /// The name under which containerd itself would write the layer into its content store.
    pub(crate) fn ingest_reference(&self) -> String {
        let name = self
            .blob
            .annotations
            .as_ref()
            .and_then(|it| it.get("org.opencontainers.image.ref.name"));
        let name = name.map(|it| format!("{it}@")).unwrap_or_default();
        format!("layer-{name}{}", self.blob.digest)
    }

    /// Like containerd, this records the diffID only if the tar has matched it.
    pub(crate) fn blob_labels(&self, has_matched: bool) -> Labels {
        let mut labels = self.content_labels.clone();
        labels.extend(has_matched.then(|| (UNCOMPRESSED.to_owned(), self.diff_id.to_string())));
        labels
    }

    pub(crate) fn snapshot_labels(&self) -> Labels {
        let mut labels = self.blob.annotations.clone().unwrap_or_default();
        labels.retain(|key, _| key.starts_with(SNAPSHOT_LABELS));
        labels.insert(
            "containerd.io/snapshot.ref".to_owned(),
            self.chain_id.to_string(),
        );
        labels
    }

    /// Fails for a layer that containerd treats specially, such as an encrypted one.
    pub(crate) fn may_be_compressed(&self) -> Result<bool> {
        let BlobJson {
            media_type,
            urls,
            annotations,
            ..
        } = &self.blob;
        ensure!(
            urls.as_ref().is_none_or(Vec::is_empty),
            "the layer has URLs of its own"
        );
        let has_labels = annotations
            .iter()
            .flatten()
            .any(|(key, _)| key.starts_with(SNAPSHOT_LABELS) && !key.starts_with(ESTARGZ_LABELS));
        ensure!(!has_labels, "the layer has annotations for a snapshotter");
        match media_type.as_str() {
            "application/vnd.oci.image.layer.v1.tar" => Ok(false),
            "application/vnd.oci.image.layer.v1.tar+gzip"
            | "application/vnd.oci.image.layer.v1.tar+zstd"
            | "application/vnd.docker.image.rootfs.diff.tar"
            | "application/vnd.docker.image.rootfs.diff.tar.gzip"
            | "application/vnd.docker.image.rootfs.diff.tar.zstd" => Ok(true),
            _ => bail!("the layer has the media type {media_type}"),
        }
    }
}
