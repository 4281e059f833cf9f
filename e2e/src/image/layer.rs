//! Layers: tar archives of generated files, compressed with gzip. They are identical on every
//! machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use darner_proto::digest::Digest;

use crate::noise::noise;
use crate::process;

/// Large files, so that runtimes spend little time on unpacking.
const FILE: usize = 1 << 20;
/// The first [`NOISE`] bytes of each block of this size are random and the rest are zero, so that the layers compress
/// about as well as real ones.
const BLOCK: usize = 10 << 10;
const NOISE: usize = 4 << 10;

#[derive(Debug, Clone)]
pub(super) struct GeneratedLayer {
    /// The digest of the uncompressed archive.
    pub(super) id: Digest,
    /// The compressed archive.
    pub(super) bytes: Bytes,
}

impl GeneratedLayer {
    /// Bytes that do not compress and are not an archive.
    pub(super) fn noise(seed: u64, length: usize) -> Self {
        let bytes = noise(seed, length);
        Self {
            id: Digest::sha256(&bytes),
            bytes: bytes.into(),
        }
    }

    /// An archive of about `size` bytes of files, which compress to two fifths. Its content depends
    /// on `number`.
    pub(super) async fn files(number: u32, size: u64, work: &Path) -> Result<Self> {
        Self::files_with(number, size, work, &[]).await
    }

    /// The same, after one more file unless `added` is empty.
    pub(super) async fn files_with(
        number: u32,
        size: u64,
        work: &Path,
        added: &[u8],
    ) -> Result<Self> {
        let directory = work.join(format!("layer-{number}"));
        fs::create_dir_all(&directory)?;
        if !added.is_empty() {
            fs::write(directory.join("added"), added)?;
        }
        let mut left = usize::try_from(size)?;
        for file in 0_u32.. {
            let length = left.min(FILE);
            let seed = u64::from(number) << 32 | u64::from(file);
            fs::write(
                directory.join(format!("file-{file:04}")),
                content(seed, length),
            )?;
            left -= length;
            if left == 0 {
                break;
            }
        }
        let layer = archive(&directory, work).await;
        fs::remove_dir_all(&directory)?;
        layer
    }
}

fn content(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = noise(seed, length);
    for block in bytes.chunks_mut(BLOCK) {
        block.iter_mut().skip(NOISE).for_each(|byte| *byte = 0);
    }
    bytes
}

/// Archives the directory under its own name, without owners and times.
async fn archive(directory: &Path, work: &Path) -> Result<GeneratedLayer> {
    let tar = work.join("layer.tar");
    let name = directory
        .file_name()
        .context("a directory without a name")?;
    let mut command = Command::new("tar");
    command.args(["--create", "--sort=name", "--format=ustar", "--mtime=@0"]);
    command.args([
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--mode=u=rwX,go=rX",
    ]);
    command.arg("--file").arg(&tar);
    command.arg("--directory").arg(work).arg(name);
    process::run(command).await?;
    let id = {
        let tar = tar.clone();
        tokio::task::spawn_blocking(move || digest_of(&tar)).await??
    };
    let mut command = Command::new("gzip");
    command.args(["--fast", "--no-name", "--force"]).arg(&tar);
    process::run(command).await?;
    let bytes = fs::read(tar.with_extension("tar.gz"))?;
    Ok(GeneratedLayer {
        id,
        bytes: bytes.into(),
    })
}

fn digest_of(path: &Path) -> Result<Digest> {
    let bytes = fs::read(path).with_context(|| path.display().to_string())?;
    Ok(Digest::sha256(&bytes))
}
