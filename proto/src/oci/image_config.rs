//! An image's config: its copy inside the manifest, and the diffIDs in it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::digest::Digest;

#[derive(Deserialize)]
struct InlineManifestJson {
    config: InlineDescriptorJson,
}

#[derive(Deserialize)]
struct InlineDescriptorJson {
    digest: String,
    data: String,
}

#[derive(Deserialize)]
struct ImageConfigJson {
    rootfs: RootfsJson,
}

#[derive(Deserialize)]
struct RootfsJson {
    diff_ids: Vec<String>,
}

/// The config that a manifest has in `data`, if it matches its digest.
pub fn inline_config(manifest: &[u8]) -> Option<Vec<u8>> {
    let InlineManifestJson { config } = serde_json::from_slice(manifest).ok()?;
    let digest: Digest = config.digest.parse().ok()?;
    STANDARD
        .decode(config.data)
        .ok()
        .filter(|it| digest.matches(it))
}

/// The digests of the uncompressed layers; `None` for the config of an artifact.
pub fn diff_ids(config: &[u8]) -> Option<Vec<Digest>> {
    let ImageConfigJson { rootfs } = serde_json::from_slice(config).ok()?;
    rootfs.diff_ids.iter().map(|it| it.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inline_config_must_match_its_digest() {
        let manifest = |data: &str| {
            format!(
                r#"{{"config":{{"digest":"{}","data":"{data}"}}}}"#,
                Digest::sha256(b"{}")
            )
        };
        assert_eq!(
            inline_config(manifest("e30=").as_bytes()),
            Some(b"{}".to_vec())
        );
        assert_eq!(inline_config(manifest("W10=").as_bytes()), None);
    }
}
