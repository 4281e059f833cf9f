//! Makes the manifests for Docker's archive, whose `manifest.json` lists only the files of each
//! image.
//!
//! The bytes of a manifest depend on nothing but those files, and are the ones that
//! `ctr images import` makes. They must never change, since operators pin their digest. Layers stay
//! compressed or not, as they are.
//!
//! A digest that is only computed would hide damage. So each file is checked against one that the
//! archive states: in the file's name, or in the image's configuration.

use std::collections::HashMap;
use std::io::Read;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::oci::MAX_MANIFEST;
use darner_proto::oci::media_type::{DOCKER_CONFIG, DOCKER_MANIFEST, OCI_MANIFEST};
use darner_proto_reports::imports::{MAX_CONTENTS, MAX_IMAGES};
use serde::Deserialize;

use super::compression::{Compression, MAGIC_BYTES};
use super::files::{DOCKER_LIST, FileTree, LayoutFile, joined};
use super::layout::null_as_empty;
use super::names::IndexEntry;
use super::{LayoutError, excerpt};

/// How many times its size a layer is decompressed for a check. gzip cannot exceed this.
pub const MAX_LAYER_RATIO: u64 = 2000;
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const CHUNK: usize = 64 << 10;

#[derive(Debug)]
pub(super) enum DockerBlob {
    File(String),
    Manifest(LayoutFile),
}

/// Readers in Go ignore the case of these names, so writers may differ in it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerImageJson {
    #[serde(alias = "config")]
    config: String,
    #[serde(alias = "repoTags", default, deserialize_with = "null_as_empty")]
    repo_tags: Vec<String>,
    #[serde(alias = "layers", default, deserialize_with = "null_as_empty")]
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct ConfigJson {
    rootfs: RootJson,
}

#[derive(Deserialize)]
struct RootJson {
    /// The digests of the layers without compression.
    #[serde(default, deserialize_with = "null_as_empty")]
    diff_ids: Vec<Digest>,
}

#[derive(Clone, Copy)]
struct DockerLayer {
    digest: Digest,
    size: u64,
    compression: Compression,
}

struct DockerArchive<'a> {
    files: &'a FileTree,
    folder: &'a str,
    /// By path and `diff_id`, so that a layer of many images is read once.
    layers: HashMap<(String, Digest), DockerLayer>,
    blobs: HashMap<Digest, DockerBlob>,
}

/// The entries that an index would have, and their blobs.
pub(super) fn convert(
    files: &FileTree,
    folder: &str,
    images: Vec<DockerImageJson>,
) -> Result<(Vec<IndexEntry>, HashMap<Digest, DockerBlob>), LayoutError> {
    if images
        .iter()
        .map(|it| it.repo_tags.len().max(1))
        .sum::<usize>()
        > MAX_IMAGES
    {
        return Err(LayoutError::TooMany(MAX_IMAGES, "images"));
    }
    if images.iter().map(|it| it.layers.len()).sum::<usize>() > MAX_CONTENTS {
        return Err(LayoutError::TooMany(MAX_CONTENTS, "manifests and blobs"));
    }
    let mut archive = DockerArchive {
        files,
        folder,
        layers: HashMap::new(),
        blobs: HashMap::new(),
    };
    let mut entries = Vec::new();
    for image in images {
        let digest = archive.add(&image)?;
        if image.repo_tags.is_empty() {
            entries.push(IndexEntry::new(digest, None));
        }
        entries.extend(
            image
                .repo_tags
                .into_iter()
                .map(|name| IndexEntry::new(digest, Some(name))),
        );
    }
    Ok((entries, archive.blobs))
}

impl DockerArchive<'_> {
    /// Returns the digest of the image's manifest.
    fn add(&mut self, image: &DockerImageJson) -> Result<Digest, LayoutError> {
        let file = self.file(&image.config)?;
        let ConfigJson { rootfs } = file.json(&image.config, MAX_MANIFEST)?;
        let (config_size, config) = (file.size, sha256(file)?);
        if let Some(stated) = digest_in_name(&image.config).filter(|it| *it != config) {
            return Err(LayoutError::WrongDigest(stated.to_string()));
        }
        if rootfs.diff_ids.len() != image.layers.len() {
            let why = format!("{config} has another number of layers");
            return Err(LayoutError::invalid(
                DOCKER_LIST,
                Invalid::new("configuration", why),
            ));
        }
        self.blobs
            .insert(config, DockerBlob::File(image.config.clone()));
        let layers = image
            .layers
            .iter()
            .zip(rootfs.diff_ids)
            .map(|(name, diff_id)| self.layer(name, diff_id));
        let manifest =
            manifest(config, config_size, &layers.collect::<Result<Vec<_>, _>>()?).into_bytes();
        let digest = Digest::sha256(&manifest);
        self.blobs.insert(
            digest,
            DockerBlob::Manifest(LayoutFile::in_memory(manifest)),
        );
        Ok(digest)
    }

    fn layer(&mut self, name: &str, diff_id: Digest) -> Result<DockerLayer, LayoutError> {
        let key = (joined(self.folder, name)?, diff_id);
        if let Some(known) = self.layers.get(&key) {
            return Ok(*known);
        }
        let file = self.file(name)?;
        let (size, compression) = (file.size, Compression::of(&file.read_at(0, MAGIC_BYTES)?)?);
        // The mirror checks the bytes against this digest.
        let mut digest = diff_id;
        if compression != Compression::None {
            digest = sha256(file.clone())?;
            if digest_in_name(name) != Some(digest) {
                check_unpacked(compression, file, &diff_id)?;
            }
        }
        let layer = DockerLayer {
            digest,
            size,
            compression,
        };
        self.layers.insert(key, layer);
        self.blobs.insert(digest, DockerBlob::File(name.to_owned()));
        Ok(layer)
    }

    fn file(&self, name: &str) -> Result<LayoutFile, LayoutError> {
        self.files
            .file(self.folder, name)?
            .ok_or_else(|| LayoutError::Missing {
                missing: format!("{:?}", excerpt(name)),
                needed_by: DOCKER_LIST.to_owned(),
            })
    }
}

fn check_unpacked(
    compression: Compression,
    file: LayoutFile,
    diff_id: &Digest,
) -> Result<(), LayoutError> {
    let limit = file.size.saturating_mul(MAX_LAYER_RATIO);
    let mut unpacked = compression.decoder(file)?.take(limit);
    if sha256(&mut unpacked)? == *diff_id {
        Ok(())
    } else if unpacked.limit() == 0 {
        let why = format!(
            "it unpacks to more than {MAX_LAYER_RATIO} times its size; save the image as an OCI layout"
        );
        Err(LayoutError::invalid(diff_id, Invalid::new("layer", why)))
    } else {
        Err(LayoutError::WrongDigest(diff_id.to_string()))
    }
}

/// Docker's media types have none for zstd, so an image with such a layer gets those of OCI.
fn manifest(config: Digest, config_size: u64, layers: &[DockerLayer]) -> String {
    let is_oci = layers.iter().any(|it| it.compression == Compression::Zstd);
    let descriptor = |kind: &str, digest: Digest, size: u64| {
        format!(r#"{{"mediaType":"{kind}","digest":"{digest}","size":{size}}}"#)
    };
    let layers = layers.iter().map(|layer| {
        let kind = match (layer.compression, is_oci) {
            (Compression::None, false) => "application/vnd.docker.image.rootfs.diff.tar",
            (Compression::Gzip, false) => "application/vnd.docker.image.rootfs.diff.tar.gzip",
            (Compression::None, true) => "application/vnd.oci.image.layer.v1.tar",
            (Compression::Gzip, true) => "application/vnd.oci.image.layer.v1.tar+gzip",
            (Compression::Zstd, _) => "application/vnd.oci.image.layer.v1.tar+zstd",
        };
        descriptor(kind, layer.digest, layer.size)
    });
    let (kind, config_kind) = if is_oci {
        (OCI_MANIFEST, OCI_CONFIG)
    } else {
        (DOCKER_MANIFEST, DOCKER_CONFIG)
    };
    let (config, layers) = (
        descriptor(config_kind, config, config_size),
        Vec::from_iter(layers).join(","),
    );
    format!(r#"{{"schemaVersion":2,"mediaType":"{kind}","config":{config},"layers":[{layers}]}}"#)
}

/// As in `HEX.json`, `HEX.tar.gz`, `sha256:HEX` and `blobs/sha256/HEX`.
fn digest_in_name(path: &str) -> Option<Digest> {
    let hex = path.rsplit(['/', ':']).next()?.split('.').next()?;
    Digest::from_hex("sha256", hex).ok()
}

fn sha256(mut input: impl Read) -> Result<Digest, LayoutError> {
    let (mut hasher, mut chunk) = (Digest::sha256(&[]).hasher(), vec![0; CHUNK]);
    loop {
        match input.read(&mut chunk).map_err(LayoutError::of_stream)? {
            0 => return Ok(hasher.finish()),
            read => hasher.update(&chunk[..read]),
        }
    }
}
