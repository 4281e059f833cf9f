//! The records of what a manifest refers to.
//!
//! The blobs that a public manifest lists become links of its repository, with their sizes, so
//! pulling them needs no further look-up. Upstream is asked again only if manifests disagree about
//! a size, or a blob has another size than its manifest says. A link gives no access to held bytes:
//! those need a proof.

use darner_mirror_store::LinkRecord;
use darner_proto::digest::Digest;
use darner_proto::oci::{DescriptorKind, Manifest};

/// The blobs and manifests that the manifest in `bytes` refers to. Empty if it cannot be parsed:
/// their sizes are then requested one by one.
pub fn links(bytes: &[u8]) -> Vec<(Digest, LinkRecord)> {
    let entries = Manifest::parse(bytes).map(|manifest| manifest.entries);
    let links = entries.into_iter().flatten().filter_map(|entry| {
        let (manifest, media_type) = match entry.kind {
            DescriptorKind::Foreign => return None,
            // An index may be wrong about a manifest's media type; only upstream or the manifest
            // itself is trusted.
            DescriptorKind::Manifest => (true, String::new()),
            DescriptorKind::Config | DescriptorKind::Layer => (false, entry.media_type),
        };
        let record = LinkRecord {
            manifest,
            media_type,
            size: entry.size,
        };
        Some((entry.digest, record))
    });
    links.collect()
}

/// The configuration that the image manifest in `bytes` names.
pub(super) fn config(bytes: &[u8]) -> Option<Digest> {
    Some(Manifest::parse(bytes).ok()?.config()?.digest)
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::media_type::OCI_MANIFEST;
    use serde_json::json;

    use super::*;

    #[test]
    fn what_the_registry_has_is_linked_as_a_manifest_or_a_blob() {
        let entry = |media_type: &str, size: u8| {
            let digest = Digest::sha256(&[size]).to_string();
            json!({ "mediaType": media_type, "digest": digest, "size": size })
        };
        let entries = [
            entry(OCI_MANIFEST, 1),
            entry("application/vnd.buildkit.cacheconfig.v0", 2),
            entry("application/vnd.docker.image.rootfs.foreign.diff.tar", 3),
        ];
        let index = json!({ "schemaVersion": 2, "manifests": entries });
        let linked = links(index.to_string().as_bytes()).into_iter();
        let linked = linked.map(|(_, link)| (link.size, link.manifest, link.media_type.is_empty()));
        assert_eq!(
            linked.collect::<Vec<_>>(),
            [(1, true, true), (2, false, false)]
        );
        assert!(links(b"not json").is_empty());
    }
}
