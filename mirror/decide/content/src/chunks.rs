//! Cuts and checks content on its way to a client, when it is not stored.
//!
//! For complete content, the last bytes are held back until the digest is checked, as in a
//! download: a client may see a broken connection, but never a complete corrupt blob. A range from
//! upstream cannot be checked here; only a client that joins the ranges can check them.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use darner_mirror_download::follower::HELD_BACK;
use futures_util::stream::{Stream, StreamExt as _};

/// Extracts `range` from `chunks`, which start at `offset`. Fails if they end early.
pub fn cut<S>(
    chunks: S,
    offset: u64,
    range: Range<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let skip = range.start.saturating_sub(offset);
    let left = range.end - range.start;
    let state = (chunks, skip, left);
    Box::pin(futures_util::stream::try_unfold(
        state,
        |(mut chunks, mut skip, mut left)| async move {
            while left > 0 {
                let Some(chunk) = chunks.next().await else {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                };
                let bytes = clip(chunk?, &mut skip, &mut left);
                if !bytes.is_empty() {
                    return Ok(Some((bytes, (chunks, skip, left))));
                }
            }
            Ok(None)
        },
    ))
}

/// The part of `chunk` after the next `skip` bytes and within the following `left` bytes.
fn clip(mut chunk: Bytes, skip: &mut u64, left: &mut u64) -> Bytes {
    let skipped = (*skip).min(chunk.len() as u64);
    let taken = (*left).min(chunk.len() as u64 - skipped);
    *skip -= skipped;
    *left -= taken;
    // Both are at most the chunk's length, so the casts are lossless.
    let (skipped, taken) = (skipped as usize, taken as usize);
    chunk.split_off(skipped).slice(..taken)
}

/// Passes `chunks` on, but the last bytes only if `is_right` confirms them after the last chunk. It
/// is told whether any bytes have been passed on.
pub(crate) fn checked<S>(
    chunks: S,
    is_right: impl FnOnce(bool) -> bool + Send,
) -> impl Stream<Item = io::Result<Bytes>> + Send
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let state = Some((chunks, HeldBackTail::default(), is_right));
    futures_util::stream::unfold(state, |state| async move {
        let (mut chunks, mut tail, is_right) = state?;
        loop {
            if let Some(bytes) = tail.next_free() {
                return Some((Ok(bytes), Some((chunks, tail, is_right))));
            }
            match chunks.next().await {
                Some(Ok(chunk)) => tail.push(chunk),
                Some(Err(error)) => return Some((Err(error), None)),
                None => return Some((tail.finish(is_right), None)),
            }
        }
    })
}

#[derive(Default)]
struct HeldBackTail {
    held: VecDeque<Bytes>,
    held_bytes: usize,
    has_sent: bool,
}

impl HeldBackTail {
    fn push(&mut self, chunk: Bytes) {
        self.held_bytes += chunk.len();
        self.held
            .extend(Some(chunk).filter(|chunk| !chunk.is_empty()));
    }

    /// The next bytes that need not be held back any more. They are not copied.
    fn next_free(&mut self) -> Option<Bytes> {
        let free = self.held_bytes.saturating_sub(HELD_BACK as usize);
        let first = self.held.front_mut().filter(|_| free > 0)?;
        let bytes = first.split_to(free.min(first.len()));
        if first.is_empty() {
            self.held.pop_front();
        }
        (self.held_bytes, self.has_sent) = (self.held_bytes - bytes.len(), true);
        Some(bytes)
    }

    fn finish(self, is_right: impl FnOnce(bool) -> bool) -> io::Result<Bytes> {
        if is_right(self.has_sent) {
            Ok(Vec::from(self.held).concat().into())
        } else {
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the registry's bytes do not have the digest",
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;
    use proptest::prelude::*;

    fn chunks(
        bytes: &[u8],
        size: usize,
    ) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin + use<> {
        let chunks: Vec<_> = bytes
            .chunks(size)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
            .collect();
        stream::iter(chunks)
    }

    async fn drain(
        stream: impl Stream<Item = io::Result<Bytes>>,
    ) -> (Vec<u8>, Option<io::ErrorKind>) {
        let mut stream = std::pin::pin!(stream);
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.next().await {
            match chunk {
                Ok(chunk) => bytes.extend_from_slice(&chunk),
                Err(error) => return (bytes, Some(error.kind())),
            }
        }
        (bytes, None)
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(future)
    }

    proptest! {
        #[test]
        fn a_range_is_cut_out_of_any_chunks(
            length in 1usize..300,
            size in 1usize..40,
            start in 0usize..300,
            end in 0usize..300,
            offset in 0usize..300,
        ) {
            let bytes: Vec<_> = (0..length).map(|n| n as u8).collect();
            let start = start.min(length);
            let end = end.clamp(start, length);
            let offset = offset.min(start);
            let cut = cut(chunks(&bytes[offset..], size), offset as u64, start as u64..end as u64);
            prop_assert_eq!(run(drain(cut)), (bytes[start..end].to_vec(), None));
        }

        #[test]
        fn right_bytes_come_through_whole(length in 0usize..200_000, size in 1usize..100_000) {
            let bytes = vec![7; length];
            let checked = checked(chunks(&bytes, size), |_| true);
            prop_assert_eq!(run(drain(checked)), (bytes, None));
        }
    }

    #[test]
    fn an_early_end_is_an_error() {
        let cut = cut(chunks(b"abc", 2), 0, 1..5);
        assert_eq!(
            run(drain(cut)),
            (b"bc".to_vec(), Some(io::ErrorKind::UnexpectedEof))
        );
    }

    #[test]
    fn wrong_bytes_never_come_through_whole() {
        let bytes = vec![7; 100_000];
        let mut is_reported = false;
        let checked = checked(chunks(&bytes, 1000), |has_sent| {
            is_reported = has_sent;
            false
        });
        let (sent, error) = run(drain(checked));
        assert_eq!(sent.len(), 100_000 - HELD_BACK as usize);
        assert_eq!(error, Some(io::ErrorKind::InvalidData));
        assert!(is_reported);
    }
}
