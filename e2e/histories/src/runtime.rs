//! A simulated container runtime. Like a real one, it requests only the content that it lacks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::data::image::{TestBlob, TestImage};
use darner_mock::RegistryContent;
use darner_proto::digest::Digest;
use darner_service::clock::{now_ms, system_time};
use tokio::time::sleep;

use crate::check::WrongContent;
use crate::client::RuntimeClient;
use crate::event::{DrawnName, RuntimeKind};

/// containerd has a layer's file this long before it discards it.
const UNPACKING_TIME: Duration = Duration::from_millis(300);

/// The default one has no content and no folder.
#[derive(Default)]
pub(super) struct AgingRuntime {
    /// containerd's content folder.
    folder: Option<PathBuf>,
    discards_layers: bool,
    /// Also the layers that are only left unpacked.
    content: HashSet<Digest>,
    /// The content that the registry has sent past a running mirror.
    past_mirror: HashSet<Digest>,
    /// Each file of the folder, with each repository that lists it.
    labels: BTreeSet<(Digest, String)>,
    /// With the time of the last pull, which updates the record even if its image stays the same.
    names: BTreeMap<String, (Digest, u64)>,
}

impl AgingRuntime {
    pub(super) fn new(kind: RuntimeKind, folder: PathBuf) -> Result<Self> {
        if kind == RuntimeKind::Docker {
            return Ok(Self::default());
        }
        for part in ["blobs/sha256", "ingest"] {
            fs::create_dir_all(folder.join(part))?;
        }
        Ok(Self {
            folder: Some(folder),
            discards_layers: kind == RuntimeKind::DiscardingContainerd,
            ..Self::default()
        })
    }

    pub(super) fn folder(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    /// Pulls the image that the name has resolved to.
    pub(super) async fn pull(
        &mut self,
        client: &mut RuntimeClient,
        name: DrawnName,
        image: &TestImage,
    ) -> Result<()> {
        for (kind, blobs) in [("manifests", &image.manifests), ("blobs", &image.blobs)] {
            for blob in blobs {
                if self.content.contains(&blob.digest) {
                    continue;
                }
                let path = format!("{kind}/{}", blob.digest);
                let bytes = client.fetch(&path).await?;
                ensure!(blob.digest.matches(&bytes), WrongContent(path));
                self.keep(blob, &bytes)?;
                if client.has_bypassed_mirror {
                    self.past_mirror.insert(blob.digest);
                }
            }
        }
        if self.discards_layers {
            sleep(UNPACKING_TIME).await;
        }
        self.finish(name, image)
    }

    pub(super) fn has_bypassed_mirror(&self, image: &TestImage) -> bool {
        let mut blobs = image.manifests.iter().chain(&image.blobs);
        blobs.any(|it| self.past_mirror.contains(&it.digest))
    }

    /// Takes an image from the registry, as before the mirror's install.
    pub(super) fn pull_directly(
        &mut self,
        registry: &RegistryContent,
        name: DrawnName,
        image: &TestImage,
    ) -> Result<()> {
        for blob in image.manifests.iter().chain(&image.blobs) {
            let bytes = registry.get(&image.repository, &blob.digest);
            self.keep(blob, &bytes.context("the registry lacks a blob")?)?;
        }
        self.finish(name, image)
    }

    /// Writes what `darner setup runtime-images` finds before each start of a mirror.
    pub(super) fn list_images(&self, data_dir: &Path) -> Result<()> {
        if self.folder.is_none() {
            return Ok(());
        }
        let labels = self.labels.iter();
        let labels = labels.map(|(digest, repository)| format!("{digest} {repository}\n"));
        let names = self.names.iter();
        let names =
            names.map(|(name, (digest, pulled_ms))| format!("image {digest} {name} {pulled_ms}\n"));
        let list: String = labels.chain(names).collect();
        Ok(fs::write(data_dir.join("runtime-images"), list)?)
    }

    fn keep(&mut self, blob: &TestBlob, bytes: &[u8]) -> Result<()> {
        self.content.insert(blob.digest);
        if let Some(folder) = self.folder() {
            let arriving = folder.join("ingest/data");
            let mut file = fs::File::create(&arriving)?;
            file.write_all(bytes)?;
            file.set_modified(system_time())?;
            fs::rename(
                arriving,
                folder.join("blobs/sha256").join(blob.digest.hex()),
            )?;
        }
        Ok(())
    }

    fn discards(&self, blob: &TestBlob) -> bool {
        self.discards_layers && blob.media_type.contains(".layer.")
    }

    /// Names the image, and labels or discards its files.
    fn finish(&mut self, name: DrawnName, image: &TestImage) -> Result<()> {
        let repository = name.repository();
        for blob in image.manifests.iter().chain(&image.blobs) {
            if !self.discards(blob) {
                self.labels.insert((blob.digest, repository.to_string()));
            } else if let Some(folder) = self.folder() {
                let file = folder.join("blobs/sha256").join(blob.digest.hex());
                if file.exists() {
                    fs::remove_file(file)?;
                }
            }
        }
        // The CRI plugin names every image by its digest too.
        let by_digest = image.digest_reference(repository.registry);
        let by_tag =
            matches!(name, DrawnName::Tag(_)).then(|| image.reference(repository.registry));
        for name in by_tag.into_iter().chain([by_digest]) {
            self.names.insert(name, (image.digest, now_ms()));
        }
        Ok(())
    }
}
