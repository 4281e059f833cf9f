//! crane and oras, which copy images directly from the registry in the reference and support no
//! mirrors.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::data::image::TestImage;
use crate::scene::Scene;
use crate::{machine, process};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// From go-containerregistry.
    Crane,
    /// From the ORAS project.
    Oras,
}

/// One of the tools, with a directory for its files.
#[derive(Debug)]
pub struct Copier {
    tool: Tool,
    directory: PathBuf,
}

impl Copier {
    pub fn new(tool: Tool, scene: &Scene, name: &str) -> Result<Self> {
        let directory = scene.make_directory(name)?;
        Ok(Self { tool, directory })
    }

    /// Copies an image into an OCI layout.
    pub async fn copy(&self, reference: &str) -> Result<()> {
        self.remove()?;
        let layout = self.layout();
        let mut command = match self.tool {
            Tool::Crane => {
                let mut command = Command::new(machine::required_tool("crane")?);
                command.args(["pull", "--insecure", "--format=oci", reference]);
                command.arg(layout);
                command
            }
            Tool::Oras => {
                let mut command = Command::new(machine::required_tool("oras")?);
                command.args(["copy", "--from-plain-http", "--to-oci-layout", reference]);
                command.arg(format!("{}:copy", layout.display()));
                command
            }
        };
        command.env("HOME", &self.directory);
        process::run(command).await.map(drop)
    }

    /// Checks the manifest and every copied blob.
    pub fn check(&self, image: &TestImage) -> Result<()> {
        for blob in image.manifests.iter().chain(&image.blobs) {
            let path = self.layout().join("blobs/sha256").join(blob.digest.hex());
            let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
            ensure!(blob.digest.matches(&bytes), "{} is wrong", path.display());
        }
        Ok(())
    }

    /// Whether there is an image, complete or not.
    pub fn has_any(&self) -> bool {
        self.layout().join("index.json").exists()
    }

    pub fn remove(&self) -> Result<()> {
        if self.layout().exists() {
            Ok(fs::remove_dir_all(self.layout())?)
        } else {
            Ok(())
        }
    }

    fn layout(&self) -> PathBuf {
        self.directory.join("layout")
    }
}
