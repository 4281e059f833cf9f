//! Manifests and indexes of OCI and of Docker's schema 2.
//!
//! [`ManifestShape`] tells whether bytes are a manifest at all: a mirror serves those too whose
//! entries it cannot read. [`Manifest`] has the entries.

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::media_type::{
    self, DOCKER_CONFIG, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, SCHEMA1_SIGNED, SCHEMA1_UNSIGNED,
};
use super::platform::{Platform, or_default};
use crate::digest::Digest;
use crate::geometry::MAX_SIZE;
use crate::invalid::Invalid;

/// The size up to which the distribution specification expects registries to take manifests.
pub const MAX_MANIFEST: usize = 4 << 20;
/// More entries than any real image, index or model has.
pub const MAX_ENTRIES: usize = 10_000;
/// Parts of the media types of blobs. Any other entry of an index counts as a manifest.
const BLOB_TYPES: [&str; 5] = [
    ".layer.",
    ".rootfs.",
    ".config.",
    ".cacheconfig.",
    "/octet-stream",
];

/// What a manifest or an index lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub is_index: bool,
    /// In their order, the configuration first.
    pub entries: Vec<Descriptor>,
    /// Why an entry was left out, such as for a digest of an unknown algorithm; `None` if all are
    /// there.
    pub left_out: Option<Invalid>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Descriptor {
    pub kind: DescriptorKind,
    /// As the manifest claims it; may be empty.
    pub media_type: String,
    pub digest: Digest,
    pub size: u64,
    pub platform: Option<Platform>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorKind {
    Config,
    /// A layer or another blob. BuildKit's cache is an index that lists these.
    Layer,
    /// A layer that need not be in the registry, because of its licence.
    Foreign,
    /// A manifest or another index.
    Manifest,
}

/// The fields of a manifest, without its entries.
#[derive(Debug)]
pub struct ManifestShape(ManifestJson<ConfigTypeJson, IgnoredAny>);

/// `Config` and `List` decide how much of the entries is read.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestJson<Config, List> {
    schema_version: Option<serde_json::Number>,
    media_type: Option<String>,
    config: Option<Config>,
    layers: Option<List>,
    /// The layers of ORAS' artifact manifests.
    blobs: Option<List>,
    manifests: Option<List>,
    fs_layers: Option<IgnoredAny>,
    signatures: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigTypeJson {
    media_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DescriptorJson {
    #[serde(default, deserialize_with = "or_default")]
    media_type: String,
    digest: String,
    size: u64,
    platform: Option<Platform>,
}

fn invalid(why: impl Into<String>) -> Invalid {
    Invalid::new("manifest", why)
}

impl<Config: DeserializeOwned, List: DeserializeOwned> ManifestJson<Config, List> {
    /// The types have a fixed depth, and serde skips unknown fields without recursion. So the size
    /// bounds the work.
    fn parse(bytes: &[u8]) -> Result<Self, Invalid> {
        if bytes.len() > MAX_MANIFEST {
            return Err(invalid("it is larger than 4 MiB"));
        }
        if !bytes.trim_ascii_start().starts_with(b"{") {
            return Err(invalid("it is not a JSON object"));
        }
        serde_json::from_slice(bytes).map_err(|error| {
            // The error's own text would repeat values of any length.
            let (line, column) = (error.line(), error.column());
            invalid(format!(
                "a field is missing or invalid at line {line}, column {column}"
            ))
        })
    }

    fn is_image(&self) -> bool {
        self.config.is_some() || self.layers.is_some()
    }
}

impl ManifestShape {
    /// `None` if the bytes are not a manifest.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let json = ManifestJson::parse(bytes).ok()?;
        let is_manifest = json.schema_version.is_some()
            || json.media_type.is_some()
            || json.manifests.is_some()
            || json.is_image();
        is_manifest.then_some(Self(json))
    }

    /// The media type that the manifest states itself.
    pub fn stated_type(&self) -> Option<&str> {
        let stated = self.0.media_type.as_deref();
        stated.filter(|text| media_type::is_valid(text))
    }

    /// The stated media type, or else the one that clients infer from the fields.
    pub fn media_type(&self) -> Option<&str> {
        let json = &self.0;
        let of_config = json.config.as_ref().and_then(|it| it.media_type.as_deref());
        let is_schema1 = json.fs_layers.is_some();
        let inferred = match (json.manifests.is_some(), json.is_image()) {
            (true, false) => Some(OCI_INDEX),
            (false, true) if of_config == Some(DOCKER_CONFIG) => Some(DOCKER_MANIFEST),
            (false, true) => Some(OCI_MANIFEST),
            (false, false) if is_schema1 && json.signatures.is_some() => Some(SCHEMA1_SIGNED),
            (false, false) if is_schema1 => Some(SCHEMA1_UNSIGNED),
            _ => None,
        };
        self.stated_type().or(inferred)
    }
}

impl Manifest {
    /// An ambiguous document is refused, so that one reader's image cannot be another's index
    /// (CVE-2021-41190).
    pub fn parse(bytes: &[u8]) -> Result<Self, Invalid> {
        let json = ManifestJson::<DescriptorJson, Vec<DescriptorJson>>::parse(bytes)?;
        let is_index = json.manifests.is_some();
        let is_image = json.is_image() || json.blobs.is_some();
        if is_index && is_image {
            return Err(invalid("it is a manifest and an index at once"));
        }
        if !(is_index || is_image) || json.schema_version != Some(2.into()) {
            return Err(invalid(
                "it is neither an image manifest nor an index (Docker's schema 1 is not supported)",
            ));
        }
        let config = json.config.map(|entry| (DescriptorKind::Config, entry));
        let listed = [json.layers, json.blobs, json.manifests];
        let listed = listed.into_iter().flatten().flatten();
        let listed = listed.map(|entry| (entry.kind(is_index), entry));
        let mut manifest = Self {
            is_index,
            entries: Vec::new(),
            left_out: None,
        };
        for (count, (kind, entry)) in config.into_iter().chain(listed).enumerate() {
            if count == MAX_ENTRIES {
                return Err(invalid(format!("it has more than {MAX_ENTRIES} entries")));
            }
            match entry.checked(kind) {
                Ok(entry) => manifest.entries.push(entry),
                Err(why) => manifest.left_out = Some(why),
            }
        }
        Ok(manifest)
    }

    pub fn config(&self) -> Option<&Descriptor> {
        let first = self.entries.first();
        first.filter(|entry| entry.kind == DescriptorKind::Config)
    }

    /// The configuration and the layers that the registry has.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        let entries = self.entries.iter();
        entries.filter(|entry| matches!(entry.kind, DescriptorKind::Config | DescriptorKind::Layer))
    }

    pub fn manifests(&self) -> impl Iterator<Item = &Descriptor> {
        let entries = self.entries.iter();
        entries.filter(|entry| entry.kind == DescriptorKind::Manifest)
    }

    /// Whether it leads to other manifests. An index of blobs alone is read like an image.
    pub fn lists_manifests(&self) -> bool {
        self.is_index && (self.manifests().next().is_some() || self.blobs().next().is_none())
    }
}

impl DescriptorJson {
    fn kind(&self, is_in_index: bool) -> DescriptorKind {
        let has = |word| self.media_type.contains(word);
        if is_in_index && !BLOB_TYPES.into_iter().any(has) {
            DescriptorKind::Manifest
        } else if has(".foreign.") || has(".nondistributable.") {
            DescriptorKind::Foreign
        } else {
            DescriptorKind::Layer
        }
    }

    fn checked(self, kind: DescriptorKind) -> Result<Descriptor, Invalid> {
        let digest: Digest = self.digest.parse()?;
        if self.size > MAX_SIZE {
            let limit = MAX_SIZE >> 30;
            return Err(invalid(format!("{digest} is larger than {limit} GiB")));
        }
        if self.media_type.len() > media_type::MAX_LENGTH {
            return Err(invalid(format!("the media type of {digest} is too long")));
        }
        Ok(Descriptor {
            kind,
            media_type: self.media_type,
            digest,
            size: self.size,
            platform: self.platform.filter(Platform::is_stated),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::DescriptorKind::{Config, Foreign, Layer};
    use super::*;

    fn entry(media_type: &str, size: u64) -> Value {
        let digest = Digest::sha256(&size.to_be_bytes()).to_string();
        json!({ "mediaType": media_type, "digest": digest, "size": size })
    }

    fn parse(mut document: Value) -> Result<Manifest, Invalid> {
        document["schemaVersion"] = json!(2);
        Manifest::parse(document.to_string().as_bytes())
    }

    fn kinds(document: Value) -> Vec<DescriptorKind> {
        let entries = parse(document).unwrap().entries;
        entries.iter().map(|entry| entry.kind).collect()
    }

    #[test]
    fn entries_are_told_apart_by_their_place_and_type() {
        let foreign = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip";
        let layer = "application/vnd.oci.image.layer.v1.tar+gzip";
        let layers = [entry(layer, 2), entry(foreign, 3), entry(OCI_MANIFEST, 4)];
        let image = json!({ "config": entry("", 1), "layers": layers });
        assert_eq!(kinds(image), [Config, Layer, Foreign, Layer]);
        let artifact = json!({ "config": entry("", 1), "layers": null, "manifests": null });
        assert_eq!(kinds(artifact), [Config]);

        let listed = [entry(OCI_MANIFEST, 1), entry(OCI_INDEX, 2), entry("", 3)];
        let index = json!({ "manifests": listed });
        assert_eq!(kinds(index.clone()), [DescriptorKind::Manifest; 3]);
        assert!(parse(index).unwrap().lists_manifests());
        let records = entry("application/vnd.buildkit.cacheconfig.v0", 2);
        let cache = json!({ "manifests": [entry(layer, 1), records] });
        assert_eq!(kinds(cache.clone()), [Layer, Layer]);
        assert!(!parse(cache).unwrap().lists_manifests());
    }

    #[test]
    fn an_unusable_entry_is_left_out_and_reported() {
        let weak = json!({ "digest": "md5:00", "size": 1 });
        for unusable in [weak, entry("", MAX_SIZE + 1), entry(&"a".repeat(256), 1)] {
            let manifest = parse(json!({ "layers": [unusable, entry("", 2)] })).unwrap();
            assert_eq!(manifest.entries.len(), 1);
            assert!(manifest.left_out.is_some());
        }
    }

    #[test]
    fn ambiguous_and_oversized_documents_are_refused() {
        let many = |count: u64| json!({ "layers": vec![entry("", 1); count as usize] });
        assert_eq!(parse(many(10_000)).unwrap().entries.len(), 10_000);
        for refused in [
            many(10_001),
            json!({}),
            json!({ "manifests": [], "layers": [] }),
            json!({ "layers": [{ "digest": "a", "size": -1 }] }),
            json!({ "layers": [], "padding": " ".repeat(MAX_MANIFEST) }),
        ] {
            assert!(parse(refused).is_err());
        }
        for refused in ["", "[]", r#"{"schemaVersion":1,"layers":[]}"#] {
            assert!(Manifest::parse(refused.as_bytes()).is_err(), "{refused}");
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let deep = "[".repeat(200_000) + &"]".repeat(200_000);
        let image = format!(r#"{{"schemaVersion":2,"layers":[],"x":{deep}}}"#);
        assert!(Manifest::parse(image.as_bytes()).is_ok());
    }

    #[test]
    fn mutated_manifests_give_bounded_entries() {
        let image = json!({ "schemaVersion": 2, "config": entry("a/b", 5), "layers": [entry("", u64::MAX)] });
        let mut listed = entry(OCI_MANIFEST, 1);
        listed["platform"] = json!({ "os": "linux", "architecture": "arm64", "variant": "v9.1" });
        let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [listed] });
        let good = [image.to_string(), index.to_string(), "[".repeat(2000)];
        let good = good.each_ref().map(String::as_bytes);
        darner_mutate::each("manifest-links", &good, |bytes| {
            let shape = ManifestShape::of(bytes);
            let media_type = shape.as_ref().and_then(ManifestShape::media_type);
            assert!(media_type.is_none_or(media_type::is_valid));
            for entry in Manifest::parse(bytes).iter().flat_map(|it| &it.entries) {
                assert!(entry.media_type.len() <= media_type::MAX_LENGTH && entry.size <= MAX_SIZE);
                assert!(entry.platform.iter().all(|it| it.runs_on(it)));
            }
        });
    }
}
