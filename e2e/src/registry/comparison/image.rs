//! Images in memory, which a real runtime can unpack.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::digest::Digest;
use serde_json::json;

use crate::data::noise::noise;

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// Two blocks of zeros end a tar archive, and runtimes ignore what follows.
const EMPTY_ARCHIVE: usize = 1024;

#[derive(Debug)]
pub struct SimulatedImage {
    /// Stands for the digests in messages.
    pub label: String,
    pub digest: Digest,
    pub config: Digest,
    pub layers: Vec<Digest>,
    /// The manifest, the configuration and the layers.
    pub contents: BTreeMap<Digest, Bytes>,
}

/// A layer of `size` bytes that depend only on `seed`.
pub fn layer(seed: u64, size: usize) -> Bytes {
    let mut bytes = noise(seed, size);
    bytes[..EMPTY_ARCHIVE].fill(0);
    bytes.into()
}

pub(super) fn is_layer(content: &[u8]) -> bool {
    content.starts_with(&[0; EMPTY_ARCHIVE])
}

impl SimulatedImage {
    pub fn new(label: &str, layers: &[Bytes]) -> Arc<Self> {
        let mut contents = BTreeMap::new();
        let mut add = |kind: &str, bytes: Bytes| {
            let digest = Digest::sha256(&bytes);
            let descriptor = json!({
                "mediaType": format!("application/vnd.oci.image.{kind}"),
                "digest": digest.to_string(),
                "size": bytes.len(),
            });
            contents.insert(digest, bytes);
            (digest, descriptor)
        };
        let added = layers.iter().map(|one| add("layer.v1.tar", one.clone()));
        let (layers, descriptors): (Vec<_>, Vec<_>) = added.unzip();
        let ids: Vec<_> = layers.iter().map(Digest::to_string).collect();
        let config = json!({
            "architecture": "amd64",
            "os": "linux",
            "config": {"Labels": {"label": label}},
            "rootfs": {"type": "layers", "diff_ids": ids},
        });
        let (config, config_descriptor) = add("config.v1+json", config.to_string().into());
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": config_descriptor,
            "layers": descriptors,
        });
        let (digest, _) = add("manifest.v1+json", manifest.to_string().into());
        Arc::new(Self {
            label: label.to_owned(),
            digest,
            config,
            layers,
            contents,
        })
    }

    /// The configuration and the layers.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        std::iter::once(self.config).chain(self.layers.iter().copied())
    }

    /// The name of one of the image's digests in messages.
    pub fn name_of(&self, digest: Digest) -> Option<String> {
        let label = &self.label;
        if digest == self.digest {
            return Some(label.clone());
        }
        if digest == self.config {
            return Some(format!("{label}.config"));
        }
        let number = self.layers.iter().position(|layer| *layer == digest)?;
        Some(format!("{label}.layer-{number}"))
    }
}
