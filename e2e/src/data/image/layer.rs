//! Layers: tar archives of generated files.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_proto::digest::Digest;

use crate::data::noise::noise;
use crate::machine;

/// Part of the path of compressed layers. Change it with their content.
const VERSION: u32 = 1;
/// Large files, so that runtimes spend little time on unpacking.
const FILE: usize = 1 << 20;
/// The first [`NOISE`] bytes of each block of this size are random and the rest are zero, so that
/// the layers compress about as well as real ones.
const BLOCK: usize = 10 << 10;
const NOISE: usize = 4 << 10;
const TAR_BLOCK: usize = 512;
const TAR_END: [u8; 2 * TAR_BLOCK] = [0; _];

#[derive(Debug, Clone)]
pub struct GeneratedLayer {
    /// The digest of the uncompressed archive.
    pub(super) id: Digest,
    pub(super) bytes: Bytes,
}

impl GeneratedLayer {
    /// Exactly these bytes, which need not be an archive.
    pub fn of(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self {
            id: Digest::sha256(&bytes),
            bytes,
        }
    }

    /// `bytes` are the archive in gzip or zstd.
    pub fn compressed(archive: &[u8], bytes: Vec<u8>) -> Self {
        Self {
            id: Digest::sha256(archive),
            bytes: bytes.into(),
        }
    }

    /// An uncompressed archive with one file of random bytes, which depend on both arguments.
    pub fn file(name: &str, length: usize) -> Self {
        let name = format!("{name}-{length}");
        let mut content = vec![0; length];
        blake3::Hasher::new()
            .update(name.as_bytes())
            .finalize_xof()
            .fill(&mut content);
        Self::of([&tar_entry(&name, &content)[..], &TAR_END].concat())
    }

    /// An archive of `size` bytes of files that depend on `number`, compressed to two fifths. They
    /// follow one more file, unless `added` is empty.
    pub(super) fn files(number: u64, size: u64, added: &str) -> Result<Self> {
        let name = format!("layer-{VERSION}-{number}-{size}-{added}");
        let (directory, _lock) = machine::cache_directory(&name)?;
        let id_file = directory.join("id");
        if !id_file.exists() {
            let archive = archive(number, usize::try_from(size)?, added);
            fs::write(directory.join("tar"), &archive)?;
            // An unoptimised library would take minutes.
            let mut gzip = Command::new("gzip");
            gzip.args(["-1nf", "tar"]).current_dir(&directory);
            ensure!(gzip.status().context("gzip")?.success(), "gzip failed");
            fs::write(&id_file, Digest::sha256(&archive).to_string())?;
        }
        Ok(Self {
            id: fs::read_to_string(id_file)?.parse()?,
            bytes: fs::read(directory.join("tar.gz"))?.into(),
        })
    }
}

fn archive(number: u64, size: usize, added: &str) -> Vec<u8> {
    let mut entries = Vec::new();
    if !added.is_empty() {
        entries.push(tar_entry("added", added.as_bytes()));
    }
    for (file, start) in (0..).zip((0..size).step_by(FILE)) {
        let mut content = noise(number << 32 | file, FILE.min(size - start));
        for block in content.chunks_mut(BLOCK) {
            block.get_mut(NOISE..).unwrap_or_default().fill(0);
        }
        entries.push(tar_entry(
            &format!("layer-{number}/file-{file:04}"),
            &content,
        ));
    }
    entries.push(TAR_END.to_vec());
    entries.concat()
}

/// A file in the ustar format, without owner and time.
fn tar_entry(name: &str, content: &[u8]) -> Vec<u8> {
    let mut head = [0; TAR_BLOCK];
    let mut put =
        |at: usize, text: &str| head[at..at + text.len()].copy_from_slice(text.as_bytes());
    put(0, name);
    put(100, "0000644");
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{:011o}", content.len()));
    put(136, "00000000000");
    // The checksum is computed with spaces in its own field.
    put(148, "        ");
    put(156, "0");
    put(257, "ustar\x0000");
    let sum: u32 = head.iter().map(|byte| u32::from(*byte)).sum();
    head[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    let padding = content.len().next_multiple_of(TAR_BLOCK) - content.len();
    [&head, content, &TAR_END[..padding]].concat()
}
