//! podman and buildah. They have no daemon and share a library and their store: each pull is a
//! process, with a store of the test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::clients::system::{System, has_overlay};
use crate::data::image::TestImage;
use crate::process;
use crate::scene::Scene;

const STORAGE_CONF: &str = "storage.conf";
/// That file must have them; flags override them.
const PATHS: &str = "runroot = \"/run/store\"\ngraphroot = \"/run/unused\"\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Podman,
    Buildah,
}

impl Program {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }
}

/// One of the programs, with its store.
#[derive(Debug)]
pub struct Podman {
    program: Program,
    system: System,
    directory: PathBuf,
    registries: PathBuf,
    driver: &'static str,
}

/// After a failed pull, the store is still mounted. The scene's directory could not be removed.
impl Drop for Podman {
    fn drop(&mut self) {
        let mut umount = Command::new("umount");
        process::run_quietly(umount.arg("--quiet").arg(self.store().join("overlay")));
    }
}

impl Podman {
    /// The program of a system, with this registries.conf.
    pub async fn of(
        system: &System,
        program: Program,
        scene: &Scene,
        name: &str,
        registries: &Path,
    ) -> Result<Self> {
        let directory = scene.make_directory(name)?;
        let overlay = has_overlay(&directory).await?;
        Ok(Self {
            program,
            system: system.clone(),
            directory,
            registries: registries.to_owned(),
            driver: if overlay { "overlay" } else { "vfs" },
        })
    }

    pub fn command(&self) -> Result<Command> {
        let mut command = self.system.command(self.program.name())?;
        command.env("HOME", &self.directory);
        command.env("TMPDIR", &self.directory);
        command.env("CONTAINERS_REGISTRIES_CONF", &self.registries);
        command.env("PODMAN_IGNORE_CGROUPSV1_WARNING", "1");
        let storage_conf = self.directory.join(STORAGE_CONF);
        if storage_conf.exists() {
            command.env("CONTAINERS_STORAGE_CONF", storage_conf);
        }
        command.arg("--root").arg(self.store());
        // The path must be short. It disappears with the mount namespace.
        command.args(["--runroot", "/run/store"]);
        command.args(["--storage-driver", self.driver]);
        if self.program == Program::Podman {
            command.args(["--cgroup-manager", "cgroupfs"]);
            command.args(["--events-backend", "none"]);
        }
        Ok(command)
    }

    /// Returns `false` if the file system does not support them.
    pub fn enable_partial_pulls(&self) -> Result<bool> {
        let options = "[storage.options.pull_options]\nenable_partial_images = \"true\"\n";
        let text = format!("[storage]\ndriver = \"{}\"\n{PATHS}{options}", self.driver);
        fs::write(self.directory.join(STORAGE_CONF), text)?;
        Ok(self.driver == "overlay")
    }

    pub async fn run(&self, arguments: &[&str]) -> Result<()> {
        let mut command = self.command()?;
        command.args(arguments);
        process::run(command).await.map(drop)
    }

    pub fn store(&self) -> PathBuf {
        self.directory.join("store")
    }

    /// Pulls with this file of logins.
    pub async fn pull(&self, reference: &str, logins: &Path) -> Result<()> {
        let mut command = self.command()?;
        command.env("REGISTRY_AUTH_FILE", logins);
        command.args(["pull", "--quiet", reference]);
        process::run(command).await.map(drop)
    }

    fn list(&self, of: &str) -> Result<Vec<Value>> {
        let file = format!("{}-{of}/{of}.json", self.driver);
        let path = self.store().join(file);
        if !path.exists() {
            return Ok(Vec::new());
        }
        let text = fs::read(&path).with_context(|| path.display().to_string())?;
        Ok(serde_json::from_slice(&text)?)
    }

    pub fn has_any(&self) -> Result<bool> {
        Ok(!self.list("images")?.is_empty())
    }

    /// Checks the digests that the program computed for the pulled image.
    pub fn check(&self, image: &TestImage) -> Result<()> {
        let images = self.list("images")?;
        let found = images.first().context("no image")?;
        let id = image.own_config()?.digest.hex();
        ensure!(found["id"] == id.as_str(), "{found}, not {id}");
        let layers = self.list("layers")?;
        for layer in image.own_layers()? {
            let digest = layer.digest.to_string();
            let mut digests = layers.iter().map(|layer| &layer["compressed-diff-digest"]);
            ensure!(digests.any(|has| *has == digest), "no layer {digest}");
        }
        Ok(())
    }

    pub fn remove(&self) -> Result<()> {
        let store = self.store();
        if store.exists() {
            fs::remove_dir_all(&store).with_context(|| store.display().to_string())?;
        }
        Ok(())
    }
}
