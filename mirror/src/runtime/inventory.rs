//! Lists the images in the runtime's folder for the manager, which needs them for `darner rollout`.
//!
//! The stores do not know all of them: the runtime may have pulled an image past the mirror, or
//! have had its layers before. The same images have a claim in the stores. The list has only
//! digests, and offers no content to other nodes.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::path::Path;

use darner_mirror_content::held_manifest::{ATTESTATION_PLATFORM, HeldManifest};
use darner_proto::digest::Digest;
use darner_proto_reports::holdings::{MAX_RUNTIME_IMAGES, RuntimeCopy, RuntimeImages};

use super::RuntimeFile;
use super::images::read_json_blocking;

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;

#[derive(Debug, Default)]
pub(super) struct RuntimeInventory {
    /// Each file is read once.
    pub(super) manifests: HashMap<Digest, HeldManifest>,
}

impl RuntimeInventory {
    /// The newest images among the `files` of `folder`. Blocks.
    pub(super) fn list(
        &mut self,
        folder: &Path,
        files: &HashMap<Digest, RuntimeFile>,
    ) -> RuntimeImages {
        self.manifests
            .retain(|digest, _| files.contains_key(digest));
        let mut documents: Vec<_> = files.iter().filter(|(_, file)| !file.is_layer).collect();
        documents.sort_by_key(|(digest, file)| (Reverse(file.first_seen), **digest));
        for &(digest, _) in &documents {
            if !self.manifests.contains_key(digest)
                && let Some(bytes) = read_json_blocking(folder, *digest)
            {
                self.manifests
                    .insert(*digest, HeldManifest::read(digest, &bytes));
            }
        }
        let mut images = RuntimeImages {
            is_readable: true,
            ..RuntimeImages::default()
        };
        for (digest, _) in documents {
            match self.copy_of(digest, files, MAX_DEPTH) {
                RuntimeCopy::Whole => images.whole.push(*digest),
                RuntimeCopy::WithoutLayers => images.without_layers.push(*digest),
                RuntimeCopy::Absent => {}
            }
            if images.whole.len() + images.without_layers.len() == MAX_RUNTIME_IMAGES {
                break;
            }
        }
        images
    }

    /// The manifests that the last call of [`RuntimeInventory::list`] has found, and the blobs of
    /// their images.
    pub(super) fn contents(&self) -> HashSet<Digest> {
        let mut contents = HashSet::new();
        for (digest, manifest) in &self.manifests {
            contents.insert(*digest);
            if let HeldManifest::Image(facts) = manifest {
                contents.extend(facts.blobs.iter().map(|blob| blob.digest));
            }
        }
        contents
    }

    fn copy_of(
        &self,
        digest: &Digest,
        files: &HashMap<Digest, RuntimeFile>,
        depth: usize,
    ) -> RuntimeCopy {
        match self.manifests.get(digest) {
            Some(HeldManifest::Image(facts)) => {
                let copies = facts.blobs.iter().map(|blob| {
                    match (files.contains_key(&blob.digest), blob.config) {
                        (true, _) => RuntimeCopy::Whole,
                        (false, false) => RuntimeCopy::WithoutLayers,
                        (false, true) => RuntimeCopy::Absent,
                    }
                });
                copies.min().unwrap_or(RuntimeCopy::Absent)
            }
            Some(HeldManifest::Index(entries)) if depth > 1 => {
                let runnable = entries.iter().filter(|(_, platform)| {
                    platform
                        .as_ref()
                        .is_none_or(|it| it.to_string() != ATTESTATION_PLATFORM)
                });
                let distinct: HashSet<_> = runnable.map(|(child, _)| child).collect();
                let copies = distinct
                    .into_iter()
                    .map(|child| self.copy_of(child, files, depth - 1));
                copies.max().unwrap_or(RuntimeCopy::Absent)
            }
            _ => RuntimeCopy::Absent,
        }
    }
}

#[cfg(test)]
mod tests {

    use serde_json::json;
    use tokio::time::Instant;

    use super::super::RuntimeFileState;
    use super::*;
    use crate::control::holdings::testing::{digest, entry};

    #[test]
    fn an_index_is_whole_once_a_runnable_image_of_it_is() {
        let manifest = |config, layer| {
            json!({ "schemaVersion": 2, "config": entry(config), "layers": [entry(layer)] })
                .to_string()
        };
        let (image, attestation) = (manifest("{}", "layer"), manifest("{ }", "statement"));
        let mut attached = entry(&attestation);
        attached["platform"] = json!({ "os": "unknown", "architecture": "unknown" });
        let index =
            json!({ "schemaVersion": 2, "manifests": [entry(&image), attached] }).to_string();
        let folder = tempfile::tempdir().unwrap();
        let (mut inventory, mut files) = (RuntimeInventory::default(), HashMap::new());
        for (added, expected) in [
            (
                &[index.as_str(), &image, &attestation, "{ }", "statement"][..],
                RuntimeCopy::Absent,
            ),
            (&["{}"], RuntimeCopy::WithoutLayers),
            (&["layer"], RuntimeCopy::Whole),
        ] {
            for text in added {
                std::fs::write(folder.path().join(digest(text).hex()), text).unwrap();
                let file = RuntimeFile {
                    inode: 0,
                    first_seen: Instant::now(),
                    is_new: true,
                    is_layer: !text.starts_with('{'),
                    state: RuntimeFileState::Unused,
                };
                files.insert(digest(text), file);
            }
            let images = inventory.list(folder.path(), &files);
            assert_eq!(images.copy_of(&[digest(&index)].into()), Some(expected));
        }
    }
}
