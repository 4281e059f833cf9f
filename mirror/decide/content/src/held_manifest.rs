//! What a held manifest is: an image, or an index of images.

use std::collections::BTreeSet;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::oci::{DescriptorKind, Manifest, Platform};
use darner_proto_reports::holdings::{HeldImageBlob, ImageFacts, MAX_BLOBS};

/// The platform that buildx gives to attestations, which are not runnable images.
pub const ATTESTATION_PLATFORM: &str = "unknown/unknown";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeldManifest {
    /// Lists blobs.
    Image(Arc<ImageFacts>),
    /// Lists manifests, each with its platform where the index says so.
    Index(Vec<(Digest, Option<Platform>)>),
    /// Neither, or not parsable.
    Other,
}

impl HeldManifest {
    /// Parses `bytes`, which must have this digest.
    pub fn read(digest: &Digest, bytes: &[u8]) -> Self {
        let Ok(manifest) = Manifest::parse(bytes) else {
            return Self::Other;
        };
        if manifest.lists_manifests() {
            let listed = manifest.manifests();
            return Self::Index(listed.map(|it| (it.digest, it.platform.clone())).collect());
        }
        let mut seen = BTreeSet::new();
        let blobs = manifest.blobs().filter(|blob| seen.insert(blob.digest));
        let blobs = blobs.map(|blob| HeldImageBlob {
            digest: blob.digest,
            size: blob.size,
            config: blob.kind == DescriptorKind::Config,
        });
        let facts = ImageFacts {
            digest: *digest,
            platform: String::new(),
            blobs: blobs.take(MAX_BLOBS).collect(),
        };
        if facts.blobs.is_empty() {
            Self::Other
        } else {
            Self::Image(Arc::new(facts))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn images_list_blobs_and_indexes_list_images() {
        let digest = |n: u8| Digest::sha256(&[n]);
        let entry = |n: u8| json!({ "digest": digest(n).to_string(), "size": n });
        let image = json!({ "schemaVersion": 2, "config": entry(1), "layers": [entry(2), entry(3), entry(2)] });
        let HeldManifest::Image(facts) =
            HeldManifest::read(&digest(0), image.to_string().as_bytes())
        else {
            panic!("no image");
        };
        let blobs: Vec<_> = facts
            .blobs
            .iter()
            .map(|blob| (blob.size, blob.config))
            .collect();
        assert_eq!(blobs, [(1, true), (2, false), (3, false)]);

        let mut arm = entry(4);
        arm["platform"] = json!({ "os": "linux", "architecture": "arm64", "variant": "v8" });
        let index = json!({ "schemaVersion": 2, "manifests": [arm, entry(5)] });
        let listed = vec![
            (digest(4), "linux/arm64/v8".parse().ok()),
            (digest(5), None),
        ];
        let read = HeldManifest::read(&digest(0), index.to_string().as_bytes());
        assert_eq!(read, HeldManifest::Index(listed));
        for other in ["{}", "", "[]", "{\"schemaVersion\":2}"] {
            assert_eq!(
                HeldManifest::read(&digest(0), other.as_bytes()),
                HeldManifest::Other
            );
        }
    }
}
