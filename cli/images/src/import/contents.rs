//! Lists the manifests and blobs below an entry of an index.
//!
//! A bundle may leave out what the cluster holds. Absent layers are listed like any others, and the
//! upload finds out whether a node has them. Absent manifests and configurations are read from the
//! cluster's imports.
//!
//! An index may also list platforms that were never exported. So a platform whose manifest or
//! configuration is absent counts only if the cluster can complete it. An index must keep one
//! platform.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::oci::{DescriptorKind, MAX_MANIFEST, Manifest, ManifestShape};
use darner_proto_reports::imports::{ImportedContent, MAX_IMAGE_CONTENTS, platform_of_config};
use serde::Deserialize;

use super::layout::Bundle;
use super::{BundleError, LayoutError};

pub(super) type ContentTree = BTreeMap<Digest, ImportedContent>;

pub struct ContentSources<'a> {
    pub bundle: &'a Bundle,
    /// Reads a manifest or a configuration of an earlier import.
    pub imported: &'a dyn Fn(&Digest) -> Option<Vec<u8>>,
    /// Blobs that are known to be neither in the bundle nor in the cluster.
    pub missing: &'a BTreeSet<Digest>,
}

struct SmallBlob {
    /// Cut off after [`MAX_MANIFEST`] and one.
    bytes: Vec<u8>,
    is_in_bundle: bool,
}

#[derive(Deserialize)]
struct SubjectJson {
    subject: Option<DigestJson>,
}

#[derive(Deserialize)]
struct DigestJson {
    digest: Digest,
}

impl ContentSources<'_> {
    /// The inner error is an absent digest without which there is no image. `path` has the entry.
    pub(super) fn tree(
        &self,
        root: &Digest,
        path: &Arc<str>,
    ) -> Result<Result<ContentTree, Digest>, BundleError> {
        let (mut tree, mut pending, mut seen) =
            (ContentTree::new(), vec![*root], BTreeSet::from([*root]));
        let (mut has_image, mut absent) = (false, None);
        while let Some(digest) = pending.pop() {
            if tree.len().max(seen.len()) > MAX_IMAGE_CONTENTS {
                return Err(LayoutError::TooMany(
                    MAX_IMAGE_CONTENTS,
                    "manifests and blobs in an image",
                )
                .at(path));
            }
            let Some(SmallBlob {
                bytes,
                mut is_in_bundle,
            }) = self.read(&digest)?
            else {
                absent = absent.or(Some(digest));
                continue;
            };
            let (mut content, manifest) = parse_manifest(digest, &bytes).map_err(|cause| {
                LayoutError::invalid(format!("manifest {digest}"), cause).at(path)
            })?;
            let mut lacks = manifest
                .blobs()
                .find(|it| self.missing.contains(&it.digest));
            if let Some(config) = manifest.config() {
                let read = self.read(&config.digest)?;
                is_in_bundle &= read.as_ref().is_some_and(|it| it.is_in_bundle);
                lacks = lacks.or(read.is_none().then_some(config));
                content.platform = read.and_then(|it| platform_of_config(&it.bytes));
            }
            if let Some(blob) = lacks.filter(|_| !is_in_bundle && digest != *root) {
                absent = Some(blob.digest);
                continue;
            }
            self.add_blobs(&manifest, &mut tree)?;
            has_image |= manifest.manifests().next().is_none();
            pending.extend(
                manifest
                    .manifests()
                    .map(|entry| entry.digest)
                    .filter(|it| seen.insert(*it)),
            );
            tree.insert(digest, content);
        }
        Ok(absent.filter(|_| !has_image).map_or(Ok(tree), Err))
    }

    fn add_blobs(&self, manifest: &Manifest, tree: &mut ContentTree) -> Result<(), BundleError> {
        for blob in manifest
            .entries
            .iter()
            .filter(|it| it.kind != DescriptorKind::Manifest)
        {
            match self.bundle.blob(&blob.digest)? {
                Some((file, path)) if file.size != blob.size => {
                    return Err(LayoutError::WrongDigest(blob.digest.to_string()).at(path));
                }
                None if blob.kind == DescriptorKind::Foreign => continue,
                _ => {}
            }
            tree.entry(blob.digest).or_insert(ImportedContent {
                digest: blob.digest,
                size: blob.size,
                media_type: None,
                subject: None,
                platform: None,
            });
        }
        Ok(())
    }

    fn read(&self, digest: &Digest) -> Result<Option<SmallBlob>, BundleError> {
        let Some((file, path)) = self.bundle.blob(digest)? else {
            let bytes = (self.imported)(digest).filter(|it| digest.matches(it));
            return Ok(bytes.map(|bytes| SmallBlob {
                bytes,
                is_in_bundle: false,
            }));
        };
        let bytes = file
            .read_at(0, MAX_MANIFEST + 1)
            .map_err(|it| LayoutError::from(it).at(path))?;
        if bytes.len() <= MAX_MANIFEST && !digest.matches(&bytes) {
            return Err(LayoutError::WrongDigest(digest.to_string()).at(path));
        }
        Ok(Some(SmallBlob {
            bytes,
            is_in_bundle: true,
        }))
    }
}

fn parse_manifest(digest: Digest, bytes: &[u8]) -> Result<(ImportedContent, Manifest), Invalid> {
    let mut manifest = Manifest::parse(bytes)?;
    if let Some(left_out) = manifest.left_out.take() {
        return Err(left_out);
    }
    let shape = ManifestShape::of(bytes);
    let media_type = shape.as_ref().and_then(ManifestShape::media_type);
    let subject = serde_json::from_slice::<SubjectJson>(bytes).ok();
    let content = ImportedContent {
        digest,
        size: bytes.len() as u64,
        media_type: Some(
            media_type
                .ok_or_else(|| Invalid::new("media type", "is missing"))?
                .to_owned(),
        ),
        subject: subject.and_then(|it| Some(it.subject?.digest)),
        platform: None,
    };
    Ok((content, manifest))
}
