//! The images for tests. They are generated once, identically on every machine, and pushed to a
//! registry's storage under `target/e2e`, with a description.

mod layer;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use darner_proto::digest::Digest;
use serde_json::{Value, json};

use crate::machine;
use crate::registry::{DistributionRegistry, Pusher};
use layer::GeneratedLayer;

/// Part of the storage's path. Every machine generates the images again when it changes.
const VERSION: u32 = 5;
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

#[derive(Debug, Clone)]
pub struct TestImages {
    /// The directory that a read-only registry serves.
    pub storage: PathBuf,
    /// OCI, six gzip layers, 144 MB unpacked.
    pub big: TestImage,
    /// Docker schema 2, three layers, some tens of MB.
    pub middle: TestImage,
    /// An OCI index with three platforms.
    pub multi: TestImage,
    /// OCI, one layer of some KB.
    pub tiny: TestImage,
}

/// The images of this machine. Generates them if they do not exist.
pub async fn images() -> Result<TestImages> {
    let root = machine::target()?.join(format!("e2e/images-{VERSION}"));
    fs::create_dir_all(&root)?;
    let list = root.join("images.json");
    let lock = File::create(root.join("lock"))?;
    let _lock_guard = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock)).await??;
    if !list.exists() {
        let generated = generate(&root)
            .await
            .context("cannot generate the test images")?;
        let new = root.join("images.json.new");
        fs::write(&new, serde_json::to_vec_pretty(&generated)?)?;
        fs::rename(&new, &list)?;
    }
    let text = fs::read(&list)?;
    read(root.join("storage"), &serde_json::from_slice(&text)?)
}

async fn generate(root: &Path) -> Result<Value> {
    let storage = root.join("storage");
    if storage.exists() {
        fs::remove_dir_all(&storage)?;
    }
    let work = tempfile::tempdir_in(root)?;
    let registry = DistributionRegistry::start(work.path(), &storage, false).await?;
    let mut maker = ImageMaker {
        pusher: registry.pusher(),
        work: work.path().to_owned(),
        layers: 0,
    };
    let big = [60, 40, 24, 12, 6, 2].map(|mib| mib * MIB);
    let middle = [32, 14, 4].map(|mib| mib * MIB);
    Ok(json!({
        "middle": maker.single("test/middle", TestImageFormat::Docker, &middle).await?,
        "big": maker.single("test/big", TestImageFormat::Oci, &big).await?,
        "multi": maker.index("test/multi").await?,
        "tiny": maker.single("test/tiny", TestImageFormat::Oci, &[8 << 10]).await?,
    }))
}

/// An image of `mib` MiB in four layers without files, which cannot be unpacked, in a registry of
/// the scene.
pub async fn of_size(directory: &Path, mib: u64) -> Result<(DistributionRegistry, TestImage)> {
    let storage = directory.join("storage-of-size");
    let registry = DistributionRegistry::start(directory, &storage, false).await?;
    let maker = ImageMaker {
        pusher: registry.pusher(),
        work: directory.to_owned(),
        layers: 0,
    };
    let length = usize::try_from(mib * MIB / 4)?;
    let layers = (1..=4).map(|number| GeneratedLayer::noise(number, length));
    let layers: Vec<_> = layers.collect();
    let part = maker.part("test/of-size", TestImageFormat::Oci, "amd64", &layers, TAG);
    let part = part.await?;
    let description = describe("test/of-size", &part.manifest, &[&part]);
    Ok((registry, read_image(&description)?))
}

/// Images of one repository, each with one layer of two fifths of `mib` MiB, in a registry of the scene. The second has one more file than the
/// first. The third has nothing in common with them.
pub async fn releases(
    directory: &Path,
    mib: u64,
) -> Result<(DistributionRegistry, [TestImage; 3])> {
    let storage = directory.join("storage-of-releases");
    let registry = DistributionRegistry::start(directory, &storage, false).await?;
    let maker = ImageMaker {
        pusher: registry.pusher(),
        work: directory.to_owned(),
        layers: 0,
    };
    let release = async |tag: &str, number, added: &[u8]| {
        let layers = [GeneratedLayer::files_with(number, mib * MIB, directory, added).await?];
        let part = maker.part("test/app", TestImageFormat::Oci, "amd64", &layers, tag);
        let part = part.await?;
        let image = read_image(&describe("test/app", &part.manifest, &[&part]))?;
        let tag = tag.to_owned();
        anyhow::Ok(TestImage { tag, ..image })
    };
    let images = [
        release("1", 1, b"").await?,
        release("2", 1, b"a change").await?,
        release("other", 2, b"").await?,
    ];
    Ok((registry, images))
}

/// The family of a manifest's media types.
#[derive(Debug, Clone, Copy)]
enum TestImageFormat {
    Oci,
    Docker,
}

impl TestImageFormat {
    fn types(self) -> [&'static str; 3] {
        match self {
            Self::Oci => [
                "application/vnd.oci.image.manifest.v1+json",
                "application/vnd.oci.image.config.v1+json",
                "application/vnd.oci.image.layer.v1.tar+gzip",
            ],
            Self::Docker => [
                "application/vnd.docker.distribution.manifest.v2+json",
                "application/vnd.docker.container.image.v1+json",
                "application/vnd.docker.image.rootfs.diff.tar.gzip",
            ],
        }
    }
}

const TAG: &str = "v1";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

struct ImageMaker {
    pusher: Pusher,
    work: PathBuf,
    /// The number of layers so far, since no two may be equal.
    layers: u32,
}

/// The pushed image of one platform.
struct PlatformImage {
    manifest: Value,
    blobs: Vec<Value>,
}

impl ImageMaker {
    async fn layer(&mut self, size: u64) -> Result<GeneratedLayer> {
        self.layers += 1;
        GeneratedLayer::files(self.layers, size, &self.work).await
    }

    /// An image with one manifest, and a layer of about each of `sizes` bytes before compression.
    async fn single(
        &mut self,
        repository: &str,
        image_format: TestImageFormat,
        sizes: &[u64],
    ) -> Result<Value> {
        let mut layers = Vec::new();
        for size in sizes {
            layers.push(self.layer(*size).await?);
        }
        let part = self
            .part(repository, image_format, "amd64", &layers, TAG)
            .await?;
        Ok(describe(repository, &part.manifest, &[&part]))
    }

    /// An image for three platforms that share a layer.
    async fn index(&mut self, repository: &str) -> Result<Value> {
        let shared = self.layer(2 * MIB).await?;
        let mut parts = Vec::new();
        for architecture in ["amd64", "arm64", "arm"] {
            let own = self.layer(MIB).await?;
            let layers = [shared.clone(), own];
            let part = self.part(repository, TestImageFormat::Oci, architecture, &layers, "");
            parts.push((architecture, part.await?));
        }
        let manifests: Vec<_> = parts
            .iter()
            .map(|(architecture, part)| {
                let mut manifest = part.manifest.clone();
                manifest["platform"] = json!({"os": "linux", "architecture": architecture});
                if *architecture == "arm" {
                    manifest["platform"]["variant"] = "v7".into();
                }
                manifest
            })
            .collect();
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
        let index = self.manifest(repository, TAG, INDEX, &index).await?;
        let parts: Vec<_> = parts.iter().map(|(_, part)| part).collect();
        Ok(describe(repository, &index, &parts))
    }

    async fn part(
        &self,
        repository: &str,
        image_format: TestImageFormat,
        architecture: &str,
        layers: &[GeneratedLayer],
        reference: &str,
    ) -> Result<PlatformImage> {
        let [manifest_type, config_type, layer_type] = image_format.types();
        let mut blobs = Vec::new();
        for layer in layers {
            let digest = self.pusher.blob(repository, layer.bytes.clone()).await?;
            blobs.push(descriptor(layer_type, &digest, layer.bytes.len()));
        }
        let ids: Vec<_> = layers.iter().map(|layer| layer.id.to_string()).collect();
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": {"Cmd": ["/bin/true"]},
            "rootfs": {"type": "layers", "diff_ids": ids},
            "history": layers.iter().map(|_| json!({"created_by": "files"})).collect::<Vec<_>>(),
        });
        let config = Bytes::from(serde_json::to_vec(&config)?);
        let length = config.len();
        let digest = self.pusher.blob(repository, config).await?;
        let config = descriptor(config_type, &digest, length);
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": manifest_type,
            "config": config,
            "layers": blobs,
        });
        blobs.push(config);
        let manifest = self
            .manifest(repository, reference, manifest_type, &manifest)
            .await?;
        Ok(PlatformImage { manifest, blobs })
    }

    /// Pushes a manifest with the tag `reference`, or by digest if that is empty.
    async fn manifest(
        &self,
        repository: &str,
        reference: &str,
        media_type: &str,
        manifest: &Value,
    ) -> Result<Value> {
        let bytes = Bytes::from(serde_json::to_vec_pretty(manifest)?);
        let digest = Digest::sha256(&bytes).to_string();
        let reference = if reference.is_empty() {
            &digest
        } else {
            reference
        };
        let length = bytes.len();
        let pushed = self
            .pusher
            .manifest(repository, reference, media_type, bytes);
        Ok(descriptor(media_type, &pushed.await?, length))
    }
}

fn descriptor(media_type: &str, digest: &Digest, size: usize) -> Value {
    json!({"mediaType": media_type, "digest": digest.to_string(), "size": size})
}

fn describe(repository: &str, top: &Value, parts: &[&PlatformImage]) -> Value {
    let mut manifests = vec![top.clone()];
    let mut blobs: Vec<Value> = Vec::new();
    for part in parts {
        if part.manifest != *top {
            manifests.push(part.manifest.clone());
        }
        for blob in &part.blobs {
            if !blobs.contains(blob) {
                blobs.push(blob.clone());
            }
        }
    }
    json!({"repository": repository, "tag": TAG, "manifests": manifests, "blobs": blobs})
}

fn read(storage: PathBuf, list: &Value) -> Result<TestImages> {
    let image = |name: &str| read_image(&list[name]).with_context(|| format!("image {name}"));
    Ok(TestImages {
        storage,
        big: image("big")?,
        middle: image("middle")?,
        multi: image("multi")?,
        tiny: image("tiny")?,
    })
}

fn read_image(image: &Value) -> Result<TestImage> {
    let text = |value: &Value| value.as_str().map(str::to_owned).context("not text");
    let blobs = |list: &Value| -> Result<Vec<TestBlob>> {
        let list = list.as_array().context("not a list")?;
        list.iter()
            .map(|blob| {
                Ok(TestBlob {
                    digest: text(&blob["digest"])?.parse()?,
                    size: blob["size"].as_u64().context("no size")?,
                    media_type: text(&blob["mediaType"])?,
                })
            })
            .collect()
    };
    let manifests = blobs(&image["manifests"])?;
    Ok(TestImage {
        repository: text(&image["repository"])?,
        tag: text(&image["tag"])?,
        digest: manifests.first().context("no manifest")?.digest,
        manifests,
        blobs: blobs(&image["blobs"])?,
    })
}
