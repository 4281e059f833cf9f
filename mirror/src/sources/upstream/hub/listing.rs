//! Represents a revision of the hub and its files as an image manifest. Pure.
//!
//! Every file that is not empty is a layer: a large one by its SHA-256, a small one by its git blob hash. Volatile fields
//! such as download counts are left out, so that every node generates the same manifest.

use std::collections::{HashMap, HashSet};

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::Repository;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The only tag of a revision's manifest.
pub(crate) const TAG: &str = "latest";

pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const FILE: &str = "application/octet-stream";
/// Volatile counters. They are zeroed and not removed, because old clients require them.
const COUNTS: [&str; 2] = ["downloads", "likes"];
/// Other fields that are volatile, or belong to the hub's own transfer protocol.
const LEFT_OUT: [&str; 5] = [
    "downloadsAllTime",
    "trendingScore",
    "spaces",
    "inference",
    "inferenceProviderMapping",
];

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HubListing {
    schema_version: u32,
    media_type: String,
    layers: Vec<Layer>,
    /// What the API says of the revision.
    pub(crate) info: Value,
    /// What it says of each file and directory; of a commit only.
    pub(crate) tree: Vec<Value>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    media_type: String,
    digest: String,
    size: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HubFile {
    pub(crate) size: u64,
    /// The ID that the hub's clients use: its SHA-256, or its git hash.
    pub(crate) tag: String,
    /// The same as a key of content. `None` if it is malformed: the hub masks it for callers without access.
    pub(crate) digest: Option<Digest>,
    /// Whether it is in the hub's large file storage, and not in git.
    pub(crate) is_large: bool,
}

impl HubListing {
    pub(super) fn new(mut info: Value, mut tree: Vec<Value>) -> Self {
        if let Value::Object(info) = &mut info {
            info.retain(|name, _| !LEFT_OUT.contains(&name.as_str()));
            for name in COUNTS {
                info.insert(name.to_owned(), json!(0));
            }
        }
        for entry in tree.iter_mut().filter_map(Value::as_object_mut) {
            entry.remove("xetHash");
        }
        let mut seen = HashSet::new();
        let files = tree.iter().filter_map(file);
        let layers = files.filter_map(|(_, file)| {
            let digest = file
                .digest
                .filter(|digest| file.size > 0 && seen.insert(*digest))?;
            Some(Layer {
                media_type: FILE.to_owned(),
                digest: digest.to_string(),
                size: file.size,
            })
        });
        Self {
            schema_version: 2,
            media_type: MANIFEST.to_owned(),
            layers: layers.collect(),
            info,
            tree,
        }
    }

    /// The commit that the revision is.
    pub(crate) fn commit(&self) -> Option<&str> {
        self.info.get("sha")?.as_str()
    }

    /// Every file by its path.
    pub(crate) fn files(&self) -> HashMap<String, HubFile> {
        let files = self.tree.iter().filter_map(file);
        files.map(|(path, file)| (path.to_owned(), file)).collect()
    }

    /// The path and size of each file with a digest.
    pub(super) fn paths(&self) -> HashMap<Digest, (String, u64)> {
        let files = self.tree.iter().filter_map(file);
        let files =
            files.filter_map(|(path, file)| Some((file.digest?, (path.to_owned(), file.size))));
        files.collect()
    }

    /// Whether the hub lists the files for all callers, but serves them only to some.
    pub(super) fn is_gated(&self) -> bool {
        let gated = self.info.get("gated");
        gated.is_some_and(|gated| !gated.is_null() && *gated != false)
    }

    /// Whether the hub masks hashes, as it does for callers without access. Such files would be missing from the layers.
    pub(super) fn hides_hashes(&self) -> bool {
        let mut files = self.tree.iter().filter_map(file);
        files.any(|(_, file)| file.is_large && file.digest.is_none())
    }

    /// A file that can be read only with access to the whole repository. Small files prove nothing: a gated model's
    /// card and licence are public.
    pub(super) fn guarded(&self) -> Option<&str> {
        let files = self.tree.iter().filter_map(file);
        let large = files.filter(|(_, file)| file.is_large);
        large
            .max_by_key(|(_, file)| file.size)
            .map(|(path, _)| path)
    }
}

/// The repository that stands for the same revision under the name that the hub gives in its `manifest`, if that is another.
pub(crate) fn present_name(source: &Repository, manifest: &[u8]) -> Option<Repository> {
    let requested = Revision::of_repository(source)?;
    let listing: HubListing = serde_json::from_slice(manifest).ok()?;
    let present = Revision {
        repository: listing.info.get("id")?.as_str()?.to_owned(),
        ..requested
    };
    let present = Repository {
        registry: source.registry.clone(),
        name: present.name()?,
    };
    (present != *source).then_some(present)
}

fn file(entry: &Value) -> Option<(&str, HubFile)> {
    if entry.get("type")?.as_str()? != "file" {
        return None;
    }
    let path = entry.get("path")?.as_str()?;
    let size = entry.get("size")?.as_u64()?;
    // The git hash of a large file is that of its pointer.
    let large = entry.get("lfs").filter(|lfs| !lfs.is_null());
    let tag = large.unwrap_or(entry).get("oid")?.as_str()?;
    let digest = match large {
        Some(_) => Digest::from_hex("sha256", tag),
        None => Digest::git_blob(tag, size),
    };
    let file = HubFile {
        size,
        tag: tag.to_owned(),
        digest: digest.ok(),
        is_large: large.is_some(),
    };
    Some((path, file))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn large(path: &str, hash: &str, size: u64) -> Value {
        let lfs = json!({"oid": hash, "size": size, "pointerSize": 134});
        json!({"type": "file", "path": path, "size": size, "oid": "a".repeat(40), "lfs": lfs, "xetHash": "x"})
    }

    #[test]
    fn files_are_layers_and_each_is_one_once() {
        let hash = "1".repeat(64);
        let tree = vec![
            json!({"type": "directory", "path": "onnx", "size": 0, "oid": "b"}),
            json!({"type": "file", "path": "README.md", "size": 3, "oid": "c".repeat(40)}),
            json!({"type": "file", "path": "empty", "size": 0, "oid": "e".repeat(40)}),
            large("onnx/copy.bin", &hash, 7),
            large("model.safetensors", &hash, 7),
            json!({"type": "file", "path": "strange", "size": -1, "oid": "d"}),
        ];
        let listing = HubListing::new(json!({"sha": "1", "likes": 5, "spaces": []}), tree);
        let small = Digest::git_blob(&"c".repeat(40), 3).unwrap();
        let written = serde_json::to_value(&listing).unwrap();
        assert_eq!(
            written["layers"],
            json!([
                {"mediaType": FILE, "digest": small.to_string(), "size": 3},
                {"mediaType": FILE, "digest": format!("sha256:{hash}"), "size": 7},
            ])
        );
        assert_eq!(
            written["info"],
            json!({"sha": "1", "downloads": 0, "likes": 0})
        );
        assert_eq!(listing.guarded(), Some("model.safetensors"));
        let files = listing.files();
        assert_eq!(files.len(), 4);
        assert_eq!(files["model.safetensors"].tag, hash);
        assert_eq!(files["README.md"].tag, "c".repeat(40));
        assert_eq!(files["README.md"].digest, Some(small));
        assert!(!written.to_string().contains("xetHash"));
    }

    #[test]
    fn public_files_do_not_prove_access() {
        let small = |path: &str| json!({"type": "file", "path": path, "size": 1, "oid": "e"});
        let listing = |tree| HubListing::new(json!({}), tree);
        assert_eq!(listing(vec![small("LICENSE")]).guarded(), None);
        let masked = large("weights", &"*".repeat(64), 9);
        let all = listing(vec![
            small("LICENSE"),
            masked,
            large("logo.png", &"1".repeat(64), 2),
        ]);
        assert_eq!(all.guarded(), Some("weights"));
        assert_eq!(all.files()["weights"].digest, None);
        assert!(all.hides_hashes() && !listing(vec![small("LICENSE")]).hides_hashes());
    }
}
