//! The images for tests. They are identical on every machine.

mod layer;

use anyhow::{Context as _, Result};
use darner_mock::{BLOB, INDEX, MANIFEST, RegistryContent};
use darner_proto::digest::Digest;
use parking_lot::Mutex;
use serde_json::{Value, json};

pub use layer::GeneratedLayer;

const TAG: &str = "v1";
const MIB: u64 = 1 << 20;

/// An image in the upstream registry.
#[derive(Debug, Clone)]
pub struct TestImage {
    pub repository: String,
    pub tag: String,
    /// The digest of the manifest or index with the tag.
    pub digest: Digest,
    /// The index, if there is one, and every manifest.
    pub manifests: Vec<TestBlob>,
    /// The configurations and layers of all platforms, without duplicates.
    pub blobs: Vec<TestBlob>,
}

/// A manifest, configuration or layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestBlob {
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
    /// From the manifest.
    pub media_type: String,
}

impl TestBlob {
    fn descriptor(&self) -> Value {
        json!({"mediaType": self.media_type, "digest": self.digest.to_string(), "size": self.size})
    }

    fn is_config(&self) -> bool {
        self.media_type.contains("config") || self.media_type.contains("container.image")
    }
}

impl TestImage {
    pub fn bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.size).sum()
    }

    /// `<repository>:<tag>` in a registry.
    pub fn reference(&self, registry: &str) -> String {
        format!("{registry}/{}:{}", self.repository, self.tag)
    }

    /// `<repository>@<digest>` in a registry.
    pub fn digest_reference(&self, registry: &str) -> String {
        format!("{registry}/{}@{}", self.repository, self.digest)
    }

    /// The path of a blob below `/v2/`.
    pub fn blob_path(&self, blob: &TestBlob) -> String {
        format!("{}/blobs/{}", self.repository, blob.digest)
    }

    /// The blobs that a runtime of this machine (amd64) pulls: with an index, those of the first
    /// manifest, which are the first blobs.
    pub fn own_blobs(&self) -> Result<Vec<&TestBlob>> {
        let config = self.blobs.iter().position(TestBlob::is_config);
        let config = config.context("no configuration")?;
        Ok(self.blobs[..=config].iter().collect())
    }

    /// The layers of [`TestImage::own_blobs`].
    pub fn own_layers(&self) -> Result<Vec<&TestBlob>> {
        let mut blobs = self.own_blobs()?;
        blobs.retain(|blob| !blob.is_config());
        Ok(blobs)
    }

    /// The configuration of [`TestImage::own_blobs`].
    pub fn own_config(&self) -> Result<&TestBlob> {
        self.blobs
            .iter()
            .find(|blob| blob.is_config())
            .context("no configuration")
    }

    /// The manifest that a runtime of this machine uses: with an index, the first one.
    pub fn own_manifest(&self) -> Result<&TestBlob> {
        let named = self.manifests.get(1).or_else(|| self.manifests.first());
        named.context("no manifest")
    }

    pub fn largest(&self) -> Result<&TestBlob> {
        let largest = self.blobs.iter().max_by_key(|blob| blob.size);
        largest.context("an image without blobs")
    }
}

/// The images that all scenes share. A test takes the smallest that shows its point.
#[derive(Debug, Clone)]
pub struct TestImages {
    /// Their bytes. A test that changes content has a [`RegistryContent`] of its own.
    pub content: RegistryContent,
    /// OCI, six layers, 62 MB. The largest can be read in parallel ranges.
    pub big: TestImage,
    /// Docker schema 2, three layers, 21 MB: for pulls that are interrupted or lack room.
    pub middle: TestImage,
    /// Docker schema 2, three layers of several pieces each, 4 MB.
    pub small: TestImage,
    /// An OCI index with three platforms, 2 MB.
    pub multi: TestImage,
    /// OCI, one layer of some KB.
    pub tiny: TestImage,
}

impl TestImages {
    pub(crate) fn shared() -> Result<Self> {
        static SHARED: Mutex<Option<TestImages>> = Mutex::new(None);
        match &mut *SHARED.lock() {
            Some(images) => Ok(images.clone()),
            none => Ok(none.insert(Self::generate()?).clone()),
        }
    }

    pub(crate) fn all(&self) -> [&TestImage; 5] {
        [
            &self.big,
            &self.middle,
            &self.small,
            &self.multi,
            &self.tiny,
        ]
    }

    fn generate() -> Result<Self> {
        let content = RegistryContent::default();
        let mut numbers = 1..;
        let mut layers = |unit: u64, sizes: &[u64]| -> Result<Vec<_>> {
            let numbered = sizes.iter().zip(&mut numbers);
            numbered
                .map(|(size, number)| GeneratedLayer::files(number, size * unit, ""))
                .collect()
        };
        let oci = |repository| ImageMaker::new(&content, repository);
        let docker = |repository| ImageMaker {
            is_docker: true,
            ..oci(repository)
        };
        Ok(Self {
            middle: docker("test/middle").push(TAG, &layers(MIB, &[32, 14, 4])?),
            big: oci("test/big").push(TAG, &layers(MIB, &[60, 40, 24, 12, 6, 2])?),
            multi: oci("test/multi").push_index(&layers(MIB, &[2, 1, 1, 1])?),
            tiny: oci("test/tiny").push(TAG, &layers(1 << 10, &[8])?),
            small: docker("test/small").push(TAG, &layers(MIB, &[6, 2, 1])?),
            content,
        })
    }
}

/// An image of `mib` MiB in four layers.
pub fn of_size(mib: usize) -> (RegistryContent, TestImage) {
    let content = RegistryContent::default();
    let layers = ["a", "b", "c", "d"].map(|name| GeneratedLayer::file(name, (mib << 20) / 4));
    let image = ImageMaker::new(&content, "test/of-size").push(TAG, &layers);
    (content, image)
}

/// Images of one repository, each with one layer of two fifths of `mib` MiB. The second has one
/// more file than the first. The third has nothing in common with them.
pub fn releases(mib: u64) -> Result<(RegistryContent, [TestImage; 3])> {
    let content = RegistryContent::default();
    let release = |tag, number, added| {
        let layer = GeneratedLayer::files(number, mib * MIB, added)?;
        anyhow::Ok(ImageMaker::new(&content, "test/app").push(tag, &[layer]))
    };
    let images = [
        release("1", 1, "")?,
        release("2", 1, "a change")?,
        release("other", 2, "")?,
    ];
    Ok((content, images))
}

/// Adds images to a repository of the mock registry.
#[derive(Debug)]
pub struct ImageMaker<'a> {
    content: &'a RegistryContent,
    repository: &'a str,
    /// Docker's media types, in place of OCI's.
    is_docker: bool,
}

impl<'a> ImageMaker<'a> {
    pub fn new(content: &'a RegistryContent, repository: &'a str) -> Self {
        Self {
            content,
            repository,
            is_docker: false,
        }
    }

    /// Adds an image for amd64.
    pub fn push(&self, tag: &str, layers: &[GeneratedLayer]) -> TestImage {
        let (manifest, blobs) = self.platform("amd64", layers);
        self.tagged(tag, vec![manifest], blobs)
    }

    /// Adds an index with a manifest for amd64 for each list of layers, as for several compressions
    /// of one image.
    pub fn push_variants(&self, tag: &str, variants: &[&[GeneratedLayer]]) -> TestImage {
        let (mut entries, mut manifests, mut blobs) = (Vec::new(), Vec::new(), Vec::new());
        for layers in variants {
            let (manifest, mut new) = self.platform("amd64", layers);
            let mut entry = manifest.descriptor();
            entry["platform"] = json!({"os": "linux", "architecture": "amd64"});
            entries.push(entry);
            manifests.push(manifest);
            new.retain(|blob| !blobs.contains(blob));
            blobs.extend(new);
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        manifests.insert(0, self.put(INDEX, INDEX, format!("{index:#}").as_bytes()));
        self.tagged(tag, manifests, blobs)
    }

    /// Adds an index of three platforms. Each has the first layer, and one of the others.
    fn push_index(&self, layers: &[GeneratedLayer]) -> TestImage {
        let (mut entries, mut manifests, mut blobs) = (Vec::new(), Vec::new(), Vec::new());
        for (architecture, own) in ["amd64", "arm64", "arm"].into_iter().zip(&layers[1..]) {
            let (manifest, mut new) =
                self.platform(architecture, &[layers[0].clone(), own.clone()]);
            let mut entry = manifest.descriptor();
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
            if architecture == "arm" {
                entry["platform"]["variant"] = "v7".into();
            }
            entries.push(entry);
            manifests.push(manifest);
            new.retain(|blob| !blobs.contains(blob));
            blobs.extend(new);
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        manifests.insert(0, self.put(INDEX, INDEX, format!("{index:#}").as_bytes()));
        self.tagged(TAG, manifests, blobs)
    }

    /// Returns the manifest and the blobs of one platform.
    fn platform(&self, architecture: &str, layers: &[GeneratedLayer]) -> (TestBlob, Vec<TestBlob>) {
        let [manifest_type, config_type, gzip_type] = if self.is_docker {
            [
                "application/vnd.docker.distribution.manifest.v2+json",
                "application/vnd.docker.container.image.v1+json",
                "application/vnd.docker.image.rootfs.diff.tar.gzip",
            ]
        } else {
            [
                MANIFEST,
                "application/vnd.oci.image.config.v1+json",
                "application/vnd.oci.image.layer.v1.tar+gzip",
            ]
        };
        let put_layer = |layer: &GeneratedLayer| match layer.bytes[..] {
            [0x1f, 0x8b, ..] => self.put(gzip_type, BLOB, &layer.bytes),
            [0x28, 0xb5, ..] => self.put(
                "application/vnd.oci.image.layer.v1.tar+zstd",
                BLOB,
                &layer.bytes,
            ),
            _ => self.put("application/vnd.oci.image.layer.v1.tar", BLOB, &layer.bytes),
        };
        let mut blobs: Vec<_> = layers.iter().map(put_layer).collect();
        let ids: Vec<_> = layers.iter().map(|layer| layer.id.to_string()).collect();
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": {"Cmd": ["/bin/true"]},
            "rootfs": {"type": "layers", "diff_ids": ids},
            "history": vec![json!({"created_by": "files"}); layers.len()],
        });
        let config = self.put(config_type, BLOB, config.to_string().as_bytes());
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": manifest_type,
            "config": config.descriptor(),
            "layers": blobs.iter().map(TestBlob::descriptor).collect::<Vec<_>>(),
        });
        blobs.push(config);
        let manifest = format!("{manifest:#}");
        (
            self.put(manifest_type, manifest_type, manifest.as_bytes()),
            blobs,
        )
    }

    fn put(&self, media_type: &str, served_as: &str, bytes: &[u8]) -> TestBlob {
        TestBlob {
            digest: self.content.put(self.repository, served_as, bytes),
            size: bytes.len() as u64,
            media_type: media_type.to_owned(),
        }
    }

    fn tagged(&self, tag: &str, manifests: Vec<TestBlob>, blobs: Vec<TestBlob>) -> TestImage {
        let digest = manifests[0].digest;
        self.content.tag(self.repository, tag, digest);
        TestImage {
            repository: self.repository.to_owned(),
            tag: tag.to_owned(),
            digest,
            manifests,
            blobs,
        }
    }
}
