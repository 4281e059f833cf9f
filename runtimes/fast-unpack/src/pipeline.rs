//! Unpacks one layer on three threads: the first inflates it, and passes each chunk to one that
//! hashes and one that writes.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::sync::mpsc::{self, Sender};
use tokio_util::task::TaskTracker;

use crate::chunks::{ChunkPool, ChunkReader};
use crate::containerd::Snapshotter;
use crate::erofs;
use crate::gzip::GzipReader;
use crate::image::ImageLayer;
use crate::tree::{LayerPosition, LayerTree};
use crate::watchdog::JobProgress;

const CHUNK: usize = 256 << 10;
/// Chunks between two stages. They even out runs of small files, and of data that inflates slowly.
const QUEUE: usize = 16;

/// A layer's files, which are removed when this is dropped, unless they have moved into their
/// snapshot.
#[derive(Debug)]
pub(crate) struct StagedLayer {
    /// `None` if the directory has an EROFS file instead.
    tree: Option<LayerTree>,
    directory: StagingDirectory,
}

/// Blocks.
impl StagedLayer {
    pub(crate) fn directory(&self) -> &Path {
        &self.directory.path
    }

    /// Completes the layer with what it takes from the layers below, the nearest first. An EROFS
    /// file takes nothing.
    pub(crate) fn inherit(&self, lower: &[PathBuf]) -> Result<()> {
        self.tree
            .as_ref()
            .map_or(Ok(()), |tree| tree.inherit(lower))
    }

    /// Moves the layer into the new snapshot whose files belong in `target`. With `syncs`, that
    /// change survives a power cut. The files themselves need a sync of their own.
    pub(crate) fn install(&self, target: &Path, syncs: bool) -> Result<()> {
        match &self.tree {
            Some(tree) => tree.install(target)?,
            None => std::fs::rename(
                self.directory().join(erofs::FILE),
                target.with_file_name(erofs::FILE),
            )?,
        }
        if syncs {
            // The third is the directory of all snapshots, in which containerd has just named this
            // one.
            for directory in target.ancestors().take(3) {
                File::open(directory)?.sync_all()?;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct StagingDirectory {
    path: PathBuf,
    threads: TaskTracker,
}

impl Drop for StagingDirectory {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        // What remains after an error goes with the staging snapshot.
        self.threads
            .spawn_blocking(move || std::fs::remove_dir_all(path));
    }
}

/// Returns only if the whole tar has matched its diffID. The threads end soon after the future is
/// dropped.
pub(crate) async fn unpack(
    layer: &ImageLayer,
    compressed: Box<dyn Read + Send>,
    snapshotter: Snapshotter,
    directory: PathBuf,
    threads: &TaskTracker,
    progress: &Arc<JobProgress>,
) -> Result<StagedLayer> {
    let ((to_hasher, mut for_hasher), (to_writer, for_writer)) =
        (mpsc::channel::<Bytes>(QUEUE), mpsc::channel(QUEUE));
    let (mut hasher, may_be_compressed) = (layer.diff_id.hasher(), layer.may_be_compressed()?);
    let position = layer
        .parent
        .map_or(LayerPosition::Base, |_| LayerPosition::Upper);
    let (progress, is_wanted) = (progress.clone(), Arc::new(()));
    let wanted = Arc::downgrade(&is_wanted);
    let inflating = threads.spawn_blocking(move || {
        let counted = CountedReader(compressed, progress.clone());
        let tar = decoder(counted, may_be_compressed)?;
        distribute(tar, &[to_hasher, to_writer], || {
            progress.advance();
            wanted.strong_count() > 0
        })
    });
    let hashing = threads.spawn_blocking(move || {
        while let Some(chunk) = for_hasher.blocking_recv() {
            hasher.update(&chunk);
        }
        hasher.finish()
    });
    let directory = StagingDirectory {
        path: directory,
        threads: threads.clone(),
    };
    let diff_id = layer.diff_id;
    let writing = threads.spawn_blocking(move || {
        let mut tar = ChunkReader::new(for_writer);
        let path = &directory.path;
        let tree = match snapshotter {
            Snapshotter::Overlayfs => Some(LayerTree::extract(&mut tar, path.clone(), position)?),
            Snapshotter::Erofs => {
                std::fs::create_dir(path)?;
                erofs::convert(
                    &mut tar,
                    &File::create_new(path.join(erofs::FILE))?,
                    &diff_id,
                )?;
                None
            }
        };
        // The diffID also covers what follows the archive's end.
        io::copy(&mut tar, &mut io::sink())?;
        anyhow::Ok(StagedLayer { tree, directory })
    });
    inflating.await?.context("cannot decompress the layer")?;
    let staged = writing.await??;
    ensure!(
        hashing.await? == layer.diff_id,
        "the tar does not match its diffID"
    );
    Ok(staged)
}

/// Like containerd, this goes by the first bytes, since media types often name the wrong
/// compression.
fn decoder(mut source: CountedReader, may_be_compressed: bool) -> io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    source.by_ref().take(4).read_to_end(&mut start)?;
    let mut source = BufReader::with_capacity(CHUNK, io::Cursor::new(start).chain(source));
    Ok(match source.fill_buf()? {
        _ if !may_be_compressed => Box::new(source),
        [0x1f, 0x8b, 0x08, ..] => Box::new(GzipReader::new(source)?),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(source)?)
        }
        _ => Box::new(source),
    })
}

/// Ends without an error if a target has ended, which then reports its own.
fn distribute(
    mut tar: Box<dyn Read>,
    targets: &[Sender<Bytes>],
    goes_on: impl Fn() -> bool,
) -> io::Result<()> {
    let mut pool = ChunkPool::new(CHUNK);
    loop {
        let (mut chunk, mut length) = (pool.take(), 0);
        while length < CHUNK
            && let read @ 1.. = tar.read(&mut chunk[length..])?
        {
            length += read;
        }
        let chunk = pool.share(chunk, length);
        if length == 0
            || !goes_on()
            || targets
                .iter()
                .any(|it| it.blocking_send(chunk.clone()).is_err())
        {
            return Ok(());
        }
    }
}

/// Counts the compressed bytes that the pipeline has taken. The download may be far ahead.
struct CountedReader(Box<dyn Read + Send>, Arc<JobProgress>);

impl Read for CountedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.update(|it| it.received += length as u64);
        Ok(length)
    }
}
