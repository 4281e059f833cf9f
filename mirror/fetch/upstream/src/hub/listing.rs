//! Represents a revision of the hub and its files as manifests. Pure.
//!
//! A commit is an image. Every file that is not empty is a layer: a large one by its SHA-256, a
//! small one by its git blob hash. Volatile fields such as download counts are left out, so that
//! every node generates the same manifest.
//!
//! A list that is too long for that is an index of *parts*, each with the entries of a range of
//! paths. Parts have no layers: the links of one dataset would evict the store's records of images.
//!
//! So a commit with more than about 10,000 files does not appear in `darner images`, and only
//! eviction removes it.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::Repository;
use darner_proto::oci::MAX_MANIFEST;
use darner_proto::oci::media_type::{OCI_INDEX, OCI_MANIFEST};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The only tag of a revision's manifest.
pub const TAG: &str = "latest";
/// The field of a revision's description that names all its files.
pub const SIBLINGS: &str = "siblings";

const FILE: &str = "application/octet-stream";
/// Volatile counters. They are zeroed and not removed, because old clients require them.
const COUNTS: [&str; 2] = ["downloads", "likes"];
/// Other fields that are volatile.
const LEFT_OUT: [&str; 5] = [
    "downloadsAllTime",
    "trendingScore",
    "spaces",
    "inference",
    "inferenceProviderMapping",
];
/// As many as a manifest may have.
const MAX_LAYERS: usize = 10_000;
/// A description leaves out [`SIBLINGS`] above this size, since each request by a branch parses it.
const MAX_SIBLINGS_BYTES: usize = 512 << 10;
/// A part ends with the entry that reaches this size.
const PART_BYTES: usize = 1 << 20;

/// What any of these manifests says.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct HubListing {
    /// What the API says of the revision; empty in a part.
    pub info: Map<String, Value>,
    /// Empty for a branch and in an index.
    pub tree: Vec<HubEntry>,
    /// In the order of their paths; `None` unless it is an index.
    #[serde(rename = "manifests")]
    pub parts: Option<Vec<HubPart>>,
}

#[derive(Debug, Deserialize)]
pub struct HubPart {
    pub digest: String,
    /// The lowest of its paths.
    pub first: String,
}

/// A file or a folder.
#[derive(Debug, Deserialize)]
#[serde(from = "Map<String, Value>")]
pub struct HubEntry {
    pub path: String,
    /// What the API says of it, without the hash that leads clients to the hub's own transfer
    /// protocol.
    pub json: Box<str>,
    /// `None` for a folder.
    pub file: Option<HubFile>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubFile {
    pub size: u64,
    /// The ID that the hub's clients use: its SHA-256, or its git hash.
    pub tag: String,
    /// The same as a key of content. `None` if it is malformed: the hub masks it for callers
    /// without access.
    pub digest: Option<Digest>,
    /// Whether it is in the hub's large file storage, and not in git.
    pub is_large: bool,
}

/// The hub's description of a revision.
#[derive(Debug, Deserialize)]
#[serde(from = "Map<String, Value>")]
pub(super) struct HubInfo {
    /// As a manifest has it.
    pub(super) json: String,
    lacks_siblings: bool,
    pub(super) file_count: usize,
    pub(super) commit: Option<String>,
    /// Whether the hub lists the files for all callers, but serves them only to some.
    pub(super) is_gated: bool,
}

/// All files of a commit.
#[derive(Debug)]
pub(super) struct HubTree {
    /// The layers and the entries of an image; `None` if there are too many.
    image: Option<(String, String)>,
    /// With the lowest path of each.
    parts: Vec<(String, HubManifest)>,
    /// The path and size of each blob.
    pub(super) paths: HashMap<Digest, (String, u64)>,
    /// The largest of the large files, else of the small ones. A gate is most likely to cover it.
    pub(super) largest: Option<(String, HubFile)>,
}

/// A manifest generated from the hub's responses.
#[derive(Debug, Clone)]
pub(super) struct HubManifest {
    pub(super) media_type: &'static str,
    pub(super) digest: Digest,
    pub(super) bytes: Bytes,
}

impl HubListing {
    pub fn parse(manifest: &[u8]) -> Option<Self> {
        serde_json::from_slice(manifest).ok()
    }

    /// The commit that the revision is.
    pub fn commit(&self) -> Option<&str> {
        self.info.get("sha")?.as_str()
    }
}

impl From<Map<String, Value>> for HubEntry {
    fn from(mut entry: Map<String, Value>) -> Self {
        entry.remove("xetHash");
        let entry = Value::Object(entry);
        Self {
            path: entry["path"].as_str().unwrap_or_default().to_owned(),
            json: serde_json::to_string(&entry).unwrap_or_default().into(),
            file: file(&entry),
        }
    }
}

impl HubEntry {
    /// The digest and size of a file that has content.
    pub fn blob(&self) -> Option<(Digest, u64)> {
        let file = self.file.as_ref().filter(|file| file.size > 0)?;
        Some((file.digest?, file.size))
    }

    /// Whether the hub masks its hash, as it does for callers without access.
    pub(super) fn hides_hash(&self) -> bool {
        let file = self.file.as_ref();
        file.is_some_and(|file| file.is_large && file.digest.is_none())
    }

    /// About the bytes of memory that it takes.
    pub fn weight(&self) -> usize {
        size_of::<Self>() + self.path.len() + self.json.len()
    }
}

impl From<Map<String, Value>> for HubInfo {
    fn from(mut info: Map<String, Value>) -> Self {
        info.retain(|name, _| !LEFT_OUT.contains(&name.as_str()));
        for name in COUNTS {
            info.insert(name.to_owned(), json!(0));
        }
        let siblings = info.get(SIBLINGS).and_then(Value::as_array);
        let file_count = siblings.map_or(0, Vec::len);
        let lacks_siblings = file_count > MAX_LAYERS
            || info
                .get(SIBLINGS)
                .is_some_and(|all| all.to_string().len() > MAX_SIBLINGS_BYTES);
        if lacks_siblings {
            info.remove(SIBLINGS);
        }
        let info = Value::Object(info);
        Self {
            json: info.to_string(),
            lacks_siblings,
            file_count,
            commit: info["sha"].as_str().map(str::to_owned),
            is_gated: !info["gated"].is_null() && info["gated"] != false,
        }
    }
}

impl HubTree {
    pub(super) fn new(mut entries: Vec<HubEntry>) -> Self {
        let image = (entries.len() <= MAX_LAYERS).then(|| (layers(&entries), joined(&entries)));
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        let mut bytes = 0;
        let parts = entries.split_inclusive(|entry| {
            bytes = if bytes < PART_BYTES { bytes } else { 0 } + entry.json.len();
            bytes >= PART_BYTES
        });
        let parts = parts.filter_map(|part| {
            let fields = format!(r#""tree":[{}]"#, joined(part));
            Some((
                part.first()?.path.clone(),
                HubManifest::new(OCI_MANIFEST, &fields),
            ))
        });
        let parts = parts.collect();
        let files = entries
            .iter()
            .filter_map(|entry| Some((&entry.path, entry.file.as_ref()?)));
        let largest = files.max_by_key(|(_, file)| (file.is_large, file.size));
        let largest = largest.map(|(path, file)| (path.clone(), file.clone()));
        let paths = entries.into_iter().filter_map(|entry| {
            let (digest, size) = entry.blob()?;
            Some((digest, (entry.path, size)))
        });
        Self {
            image,
            parts,
            paths: paths.collect(),
            largest,
        }
    }

    /// The manifest of a revision with these files.
    pub(super) fn manifest(&self, info: &HubInfo) -> HubManifest {
        let image = self.image.as_ref().filter(|_| !info.lacks_siblings);
        let info = &info.json;
        let image = image.map(|(layers, tree)| {
            let fields = format!(r#""layers":[{layers}],"info":{info},"tree":[{tree}]"#);
            HubManifest::new(OCI_MANIFEST, &fields)
        });
        if let Some(image) = image.filter(|image| image.bytes.len() <= MAX_MANIFEST) {
            return image;
        }
        let parts = self.parts.iter().map(|(first, part)| {
            let (digest, size) = (part.digest.to_string(), part.bytes.len());
            json!({"digest": digest, "first": first, "mediaType": OCI_MANIFEST, "size": size})
        });
        let parts: Value = parts.collect();
        HubManifest::new(OCI_INDEX, &format!(r#""manifests":{parts},"info":{info}"#))
    }

    pub(super) fn part(&self, digest: &Digest) -> Option<&HubManifest> {
        let mut parts = self.parts.iter().map(|(_, part)| part);
        parts.find(|part| part.digest == *digest)
    }
}

impl HubManifest {
    fn new(media_type: &'static str, fields: &str) -> Self {
        let text = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}",{fields}}}"#);
        Self {
            media_type,
            digest: Digest::sha256(text.as_bytes()),
            bytes: text.into(),
        }
    }
}

/// The repository that stands for the same revision under the name that the hub gives in its
/// `manifest`, if that is another.
pub fn present_name(source: &Repository, manifest: &[u8]) -> Option<Repository> {
    #[derive(Deserialize)]
    struct NamedListing {
        info: NamedInfo,
    }
    #[derive(Deserialize)]
    struct NamedInfo {
        id: String,
    }
    let requested = Revision::of_repository(source)?;
    let listing: NamedListing = serde_json::from_slice(manifest).ok()?;
    let present = Revision {
        repository: listing.info.id,
        ..requested
    };
    let present = Repository {
        registry: source.registry.clone(),
        name: present.name()?,
    };
    (present != *source).then_some(present)
}

/// The elements of a JSON array of these entries.
pub fn joined<'a>(entries: impl IntoIterator<Item = &'a HubEntry>) -> String {
    let entries = entries.into_iter().map(|entry| &*entry.json);
    entries.collect::<Vec<_>>().join(",")
}

fn layers(entries: &[HubEntry]) -> String {
    let mut seen = HashSet::new();
    let blobs = entries.iter().filter_map(HubEntry::blob);
    let layers = blobs
        .filter(|(digest, _)| seen.insert(*digest))
        .map(|(digest, size)| {
            format!(r#"{{"mediaType":"{FILE}","digest":"{digest}","size":{size}}}"#)
        });
    layers.collect::<Vec<_>>().join(",")
}

fn file(entry: &Value) -> Option<HubFile> {
    if entry.get("type")?.as_str()? != "file" {
        return None;
    }
    let size = entry.get("size")?.as_u64()?;
    // The git hash of a large file is that of its pointer.
    let large = entry.get("lfs").filter(|lfs| !lfs.is_null());
    let tag = large.unwrap_or(entry).get("oid")?.as_str()?;
    let digest = match large {
        Some(_) => Digest::from_hex("sha256", tag),
        None => Digest::git_blob(tag, size),
    };
    Some(HubFile {
        size,
        tag: tag.to_owned(),
        digest: digest.ok(),
        is_large: large.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn large(path: &str, hash: &str, size: u64) -> Value {
        let lfs = json!({"oid": hash, "size": size, "pointerSize": 134});
        json!({"type": "file", "path": path, "size": size, "oid": "a".repeat(40), "lfs": lfs, "xetHash": "x"})
    }

    fn listed(info: Value, entries: Value) -> (HubTree, HubManifest) {
        let tree = HubTree::new(serde_json::from_value(entries).unwrap());
        let manifest = tree.manifest(&serde_json::from_value(info).unwrap());
        (tree, manifest)
    }

    #[test]
    fn files_are_layers_and_each_is_one_once() {
        let hash = "1".repeat(64);
        let entries = json!([
            {"type": "directory", "path": "onnx", "size": 0, "oid": "b"},
            {"type": "file", "path": "README.md", "size": 30, "oid": "c".repeat(40)},
            {"type": "file", "path": "empty", "size": 0, "oid": "e".repeat(40)},
            large("copy.bin", &hash, 7),
            large("model.safetensors", &hash, 7),
            {"type": "file", "path": "strange", "size": -1, "oid": "d"},
        ]);
        let (tree, manifest) = listed(json!({"sha": "1", "likes": 5, "spaces": []}), entries);
        let small = Digest::git_blob(&"c".repeat(40), 30).unwrap();
        let written: Value = serde_json::from_slice(&manifest.bytes).unwrap();
        let layers = json!([
            {"mediaType": FILE, "digest": small.to_string(), "size": 30},
            {"mediaType": FILE, "digest": format!("sha256:{hash}"), "size": 7},
        ]);
        assert_eq!(written["layers"], layers);
        assert_eq!(
            written["info"],
            json!({"sha": "1", "downloads": 0, "likes": 0})
        );
        assert_eq!(tree.largest.unwrap().0, "model.safetensors");
        assert!(!written.to_string().contains("xetHash"));
        let read = HubListing::parse(&manifest.bytes).unwrap();
        assert_eq!(read.tree[1].blob(), Some((small, 30)));
    }

    #[test]
    fn a_long_list_is_an_index_that_earlier_versions_do_not_take_for_an_empty_list() {
        let path = |number: usize| format!("{number:01000}");
        let entries = (0..4000)
            .rev()
            .map(|number| large(&path(number), &"1".repeat(64), 7));
        let (tree, manifest) = listed(json!({"sha": "1"}), entries.collect());
        let written: Value = serde_json::from_slice(&manifest.bytes).unwrap();
        assert!(written.get("tree").is_none());
        let mut paths = Vec::new();
        for part in HubListing::parse(&manifest.bytes).unwrap().parts.unwrap() {
            let bytes = &tree.part(&part.digest.parse().unwrap()).unwrap().bytes;
            assert!(bytes.len() < 2 * PART_BYTES && part.first == path(paths.len()));
            paths.extend(
                HubListing::parse(bytes)
                    .unwrap()
                    .tree
                    .into_iter()
                    .map(|entry| entry.path),
            );
        }
        assert!(paths.into_iter().eq((0..4000).map(path)));
    }

    #[test]
    fn mutated_pages_give_manifests_with_all_their_entries() {
        let good = json!([large("a/b", &"1".repeat(64), 7), {"type": "directory", "path": "a"}]);
        darner_mutate::each_text("hub-pages", &[&good.to_string()], |page| {
            if let Ok(entries) = serde_json::from_str::<Vec<HubEntry>>(page) {
                let count = entries.len();
                let manifest = HubTree::new(entries).manifest(&Map::new().into());
                assert!(
                    HubListing::parse(&manifest.bytes).is_none_or(|read| read.tree.len() == count)
                );
            }
        });
    }
}
