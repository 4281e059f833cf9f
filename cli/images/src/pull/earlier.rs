//! The layers of an earlier bundle, which the next one leaves out.
//!
//! They are read from its manifests, and not from its files. So the layers that it has left out
//! itself count too.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use darner_proto::digest::Digest;
use darner_proto::oci::{MAX_MANIFEST, Manifest};
use serde::Deserialize;

use super::import_index::IMPORT_INDEX;
use super::layout::{INDEX_FILE, blob_path};

#[derive(Deserialize)]
struct EarlierIndexJson {
    manifests: Vec<EarlierEntryJson>,
}

#[derive(Deserialize)]
struct EarlierEntryJson {
    digest: Digest,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// The blobs of all images in the layout at `root`. Blocks.
pub(super) fn blobs(root: &Path) -> io::Result<HashSet<Digest>> {
    let mut pending = roots(&read(&root.join(INDEX_FILE))?)?;
    let (mut seen, mut blobs) = (HashSet::new(), HashSet::new());
    while let Some(digest) = pending.pop() {
        if !seen.insert(digest) {
            continue;
        }
        let bytes = match read(&blob_path(root, &digest)) {
            // A platform that was not pulled.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            bytes => bytes?,
        };
        let manifest = Manifest::parse(&bytes)
            .ok()
            .filter(|_| digest.matches(&bytes));
        let manifest = manifest
            .ok_or_else(|| io::Error::other(format!("its manifest {digest} is corrupt")))?;
        pending.extend(manifest.manifests().map(|entry| entry.digest));
        blobs.extend(manifest.blobs().map(|entry| entry.digest));
    }
    Ok(blobs)
}

fn roots(index: &[u8]) -> io::Result<Vec<Digest>> {
    let index: EarlierIndexJson = serde_json::from_slice(index)?;
    let roots = index.manifests.iter().map(|entry| {
        let imported = entry.annotations.get(IMPORT_INDEX);
        imported
            .and_then(|it| it.parse().ok())
            .unwrap_or(entry.digest)
    });
    Ok(roots.collect())
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_MANIFEST as u64)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mutated_indexes_lead_to_no_file_outside_the_layout() {
        let digest = Digest::sha256(b"");
        let index =
            json!({ "manifests": [{ "digest": digest, "annotations": { IMPORT_INDEX: digest } }] });
        darner_mutate::each(
            "earlier-bundles",
            &[index.to_string().as_bytes()],
            |bytes| {
                for digest in roots(bytes).unwrap_or_default() {
                    assert_eq!(blob_path(Path::new("a"), &digest).iter().count(), 4);
                }
            },
        );
    }
}
