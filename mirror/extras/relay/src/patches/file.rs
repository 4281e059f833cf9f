//! A patch that sites read while it grows. Its file has no name, so a restart leaves none behind.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use darner_proto::digest::Digest;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::request::ANSWER_WITHIN;

const CHUNK: u64 = 64 << 10;

#[derive(Debug, Default)]
pub struct PatchFile {
    /// With the layers that the segments refer to.
    file: OnceLock<(File, Vec<Digest>)>,
    progress: watch::Sender<PatchProgress>,
}

#[derive(Debug, Default)]
struct PatchProgress {
    /// The bytes of each segment in the file, and its end in the target.
    segments: Vec<(Range<u64>, u64)>,
    has_ended: bool,
}

impl PatchProgress {
    fn segment_at(&self, offset: u64) -> Option<(Range<u64>, u64)> {
        self.segments
            .get(self.segments.partition_point(|it| it.1 <= offset))
            .cloned()
    }
}

impl PatchFile {
    pub(super) fn begin(&self, directory: &Path, base: Vec<Digest>) -> io::Result<()> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = directory.join(format!("patch-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        self.file.get_or_init(|| (file, base));
        std::fs::remove_file(&path)
    }

    /// Blocks.
    pub(super) fn append(&self, segment: &[u8], end_in_target: u64) -> io::Result<()> {
        let start = self.size();
        self.file()?.write_all_at(segment, start)?;
        let added = (start..start + segment.len() as u64, end_in_target);
        self.progress.send_modify(|it| it.segments.push(added));
        Ok(())
    }

    pub(super) fn end(&self) {
        self.progress.send_modify(|it| it.has_ended = true);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress.borrow().has_ended
    }

    pub(crate) fn size(&self) -> u64 {
        self.progress
            .borrow()
            .segments
            .last()
            .map_or(0, |it| it.0.end)
    }

    pub(crate) fn base(&self) -> &[Digest] {
        self.file.get().map_or(&[], |it| &it.1)
    }

    /// Waits for the segment that has this byte of the target; `None` if the patch ends before it.
    pub(crate) async fn segment_at(&self, offset: u64) -> Option<(Range<u64>, u64)> {
        let mut progress = self.progress.subscribe();
        let decided = progress.wait_for(|it| it.has_ended || it.segment_at(offset).is_some());
        decided.await.ok()?.segment_at(offset)
    }

    /// The segments that rebuild this range, as long as each comes in time. The last chunk of a
    /// segment comes with the number of the range's bytes that it rebuilds.
    pub(crate) fn segments(
        self: Arc<Self>,
        range: Range<u64>,
    ) -> BoxStream<'static, io::Result<(Bytes, u64)>> {
        let segments = stream::unfold((self.clone(), range), |(patch, left)| async move {
            if left.is_empty() {
                return None;
            }
            let (bytes, end) = timeout(ANSWER_WITHIN, patch.segment_at(left.start))
                .await
                .ok()??;
            let rebuilt = end.min(left.end) - left.start;
            let chunks = bytes.clone().step_by(CHUNK as usize).map(move |start| {
                let end = bytes.end.min(start + CHUNK);
                (start..end, if end == bytes.end { rebuilt } else { 0 })
            });
            Some((stream::iter(chunks), (patch, end..left.end)))
        });
        let chunks = segments.flatten().then(move |(chunk, rebuilt)| {
            let patch = self.clone();
            let read = tokio::task::spawn_blocking(move || {
                let mut bytes = vec![0; (chunk.end - chunk.start) as usize];
                patch.file()?.read_exact_at(&mut bytes, chunk.start)?;
                Ok((Bytes::from(bytes), rebuilt))
            });
            async move { read.await? }
        });
        chunks.boxed()
    }

    fn file(&self) -> io::Result<&File> {
        Ok(&self.file.get().ok_or(io::ErrorKind::NotFound)?.0)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn segments_are_sent_as_they_are_made_and_a_late_one_ends_the_response() {
        let (directory, patch) = (tempfile::tempdir().unwrap(), Arc::new(PatchFile::default()));
        patch.begin(directory.path(), Vec::new()).unwrap();
        patch.append(b"a", 10).unwrap();
        let mut sent = patch.clone().segments(12..99);
        for (segment, end, rebuilt) in [("bb", 20, 8), ("c", 30, 10)] {
            assert!(sent.next().now_or_never().is_none());
            patch.append(segment.as_bytes(), end).unwrap();
            assert_eq!(
                sent.next().await.unwrap().unwrap(),
                (Bytes::from(segment), rebuilt)
            );
        }
        assert!(sent.next().await.is_none());
        assert_eq!(patch.clone().segments(9..20).count().await, 2);
        patch.end();
        assert_eq!(patch.segment_at(30).await, None);
    }
}
