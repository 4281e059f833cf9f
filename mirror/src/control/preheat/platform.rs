//! Selects the manifest for a platform from an index.

use darner_proto::digest::Digest;
use darner_proto::preheat::Platform;
use serde::Deserialize;

use super::failure::PreheatError;

#[derive(Deserialize)]
struct ImageIndex {
    manifests: Vec<IndexEntry>,
}

#[derive(Deserialize)]
struct IndexEntry {
    digest: String,
    platform: Option<PlatformEntry>,
}

#[derive(Deserialize)]
struct PlatformEntry {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    variant: String,
}

impl PlatformEntry {
    fn is(&self, wanted: &Platform) -> bool {
        let variant = wanted.variant.as_ref();
        self.os == wanted.os
            && self.architecture == wanted.architecture
            && variant.is_none_or(|variant| *variant == self.variant)
    }
}

/// The first manifest for `wanted`.
pub(super) fn chosen(index: &[u8], wanted: Platform) -> Result<Digest, PreheatError> {
    let index: ImageIndex = serde_json::from_slice(index).map_err(|_| PreheatError::Manifest)?;
    let is_for = |entry: &&IndexEntry| {
        let platform = entry.platform.as_ref();
        platform.is_some_and(|platform| platform.is(&wanted))
    };
    match index.manifests.iter().find(is_for) {
        Some(entry) => entry.digest.parse().map_err(|_| PreheatError::Manifest),
        None => {
            let available = index.manifests.iter().filter_map(|entry| {
                // Attestations have the platform "unknown".
                let known = |platform: &&PlatformEntry| platform.os != "unknown";
                let platform = entry.platform.as_ref().filter(known)?;
                Some(format!("{}/{}", platform.os, platform.architecture))
            });
            let available = available.collect::<Vec<_>>().join(", ");
            Err(PreheatError::Platform { wanted, available })
        }
    }
}

/// The platform that a runtime on this node would choose, by the names of the image specification.
pub(super) fn own_platform() -> Platform {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    };
    Platform {
        os: "linux".to_owned(),
        architecture: architecture.to_owned(),
        variant: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn entry(digest: &Digest, architecture: &str, variant: &str) -> serde_json::Value {
        json!({ "digest": digest.to_string(), "size": 1,
            "platform": { "os": "linux", "architecture": architecture, "variant": variant } })
    }

    #[test]
    fn an_index_is_resolved_by_platform() {
        let digests: Vec<_> = (0..3u8).map(|n| Digest::sha256(&[n])).collect();
        let index = json!({ "schemaVersion": 2, "manifests": [
            entry(&digests[0], "arm", "v6"),
            entry(&digests[1], "arm", "v7"),
            entry(&digests[2], "amd64", ""),
            { "digest": digests[0].to_string(), "size": 1,
                "platform": { "os": "unknown", "architecture": "unknown" } },
        ]});
        let index = index.to_string().into_bytes();
        for (platform, expected) in [("linux/arm", 0), ("linux/arm/v7", 1), ("linux/amd64", 2)] {
            let found = chosen(&index, platform.parse().unwrap()).unwrap();
            assert_eq!(found, digests[expected], "{platform}");
        }
        let none = chosen(&index, "windows/amd64".parse().unwrap()).unwrap_err();
        assert!(none.is_permanent());
        assert!(
            none.to_string()
                .ends_with("linux/arm, linux/arm, linux/amd64"),
            "{none}"
        );
    }
}
