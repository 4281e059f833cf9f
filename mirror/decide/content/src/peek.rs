//! A *peek* is a request for a short range at either end of a model's file or a file: a header of
//! safetensors or GGUF, a Parquet footer. It starts no download, and is passed through from a
//! holder or from upstream. Any other request shows that the client wants more.
//!
//! A client may join its peeks with later ranges. So the peeks are compared with the download
//! before that serves a range, and the [rules for wrong bytes](crate::open) cover them too.
//!
//! The file must be above 4 MiB. The range must be within 1/256 of the file from an end (128 KiB to
//! 32 MiB), and no longer than 6 MiB or that distance, nor than an eighth of the file.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::ClientKind;
use darner_mirror_download::pass_through::PassThroughReason;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_piece_planner::SMALL_CONTENT;
use darner_proto::digest::{Digest, Hasher};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{ContentBody, ContentService, Descriptor, OpenError};

/// A peek is at most 1/N of the content away from one of its ends, within these bounds. The header
/// of a GGUF file has a vocabulary of several MiB, which clients read range by range.
const MARGIN_SHARE: u64 = 256;
const MIN_MARGIN: u64 = 128 << 10;
const MAX_MARGIN: u64 = 32 << 20;
/// A peek is no longer than the margin or than this. Python's file systems read 5 MiB ahead.
const READ_AHEAD: u64 = 6 << 20;
/// A peek is at most 1/N of the content.
const MAX_SHARE: u64 = 8;
/// A longer range may be the first of a parallel download, and waits for the others.
const MAX_SHORT_RANGE: u64 = 128 << 10;
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(250);
/// After this many different peeks the content is downloaded.
const MAX_PEEKS: usize = 64;
/// For how many contents peeks are remembered, and for how long.
const MAX_REMEMBERED: u64 = 4096;
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);

/// The peeks that clients have got of contents with a digest, and that no download has confirmed
/// yet.
#[derive(Debug)]
pub(crate) struct SentPeeks(LazyCache<Digest, Arc<PeeksOfContent>>);

#[derive(Debug, Default)]
struct PeeksOfContent {
    /// Each range with the hash of its bytes.
    sent: Mutex<Vec<(Range<u64>, Digest)>>,
    /// Parallel requests wait for one comparison.
    verifying: tokio::sync::Mutex<()>,
}

impl Default for SentPeeks {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_REMEMBERED, REMEMBERED_FOR))
    }
}

fn is_peek(range: &Range<u64>, size: u64) -> bool {
    let margin = (size / MARGIN_SHARE).clamp(MIN_MARGIN, MAX_MARGIN);
    let longest = margin.max(READ_AHEAD).min(size / MAX_SHARE);
    size > SMALL_CONTENT
        && (1..=longest).contains(&(range.end - range.start))
        && range.start.min(size - range.end) < margin
}

fn hasher() -> Hasher {
    Digest::Sha256([0; 32]).hasher()
}

impl PeeksOfContent {
    /// Takes the chunks of `range`, and records it with the last one.
    fn recorder(self: Arc<Self>, range: Range<u64>) -> impl FnMut(&Bytes) + Send {
        let (mut hasher, mut at) = (hasher(), range.start);
        move |chunk| {
            hasher.update(chunk);
            at += chunk.len() as u64;
            if at == range.end {
                let (peek, mut sent) = ((range.clone(), hasher.clone().finish()), self.sent.lock());
                sent.retain(|other| *other != peek);
                sent.push(peek);
            }
        }
    }
}

impl ContentService {
    /// The bytes of a peek; `None` if the store or a download is to serve the ranges.
    pub(crate) async fn peek(
        &self,
        content: &Descriptor,
        ranges: &[Range<u64>],
    ) -> Option<(ContentBody, ServedFrom)> {
        let ([range], Some(origin)) = (ranges, &content.origin) else {
            return None;
        };
        let (digest, size) = (content.digest, content.size);
        let is_here = || self.downloaded_bytes(content).is_some() || self.is_stored(content);
        if !is_peek(range, size) || is_here() {
            return None;
        }
        if range.end - range.start > MAX_SHORT_RANGE {
            sleep(WAIT_FOR_OTHERS).await;
        }
        let peeks = if digest.is_of_content() {
            self.0.peeks.0.get_or_default(digest).await
        } else {
            Arc::default()
        };
        if is_here() || peeks.sent.lock().len() >= MAX_PEEKS {
            return None;
        }
        let mut passing = self
            .pass_through(content, origin, ranges, PassThroughReason::Peek)
            .await;
        let (first, from) = passing.next().await.ok()??;
        let bytes = stream::iter([Ok(first)]).chain(passing.into_stream());
        let bytes = bytes.inspect_ok(peeks.recorder(range.clone()));
        Some((ContentBody::Chunks(bytes.boxed()), from))
    }

    /// Downloads the ranges of earlier peeks, and forbids resuming if their bytes differ.
    pub(crate) async fn verify_peeks(&self, content: &Descriptor) -> Result<(), OpenError> {
        let Some(peeks) = self.0.peeks.0.get(&content.digest).await else {
            return Ok(());
        };
        let _verifying = peeks.verifying.lock().await;
        let sent = peeks.sent.lock().clone();
        for peek in sent {
            match self.hash_of(content, peek.0.clone()).await {
                Ok(hash) if hash != peek.1 => self.forbid_resuming(content),
                Ok(_) | Err(OpenError::NotStorable(_)) => {}
                Err(error) => return Err(error),
            }
            peeks.sent.lock().retain(|other| *other != peek);
        }
        Ok(())
    }

    async fn hash_of(&self, content: &Descriptor, range: Range<u64>) -> Result<Digest, OpenError> {
        let opened = self.open_spans(content, vec![range], ClientKind::Verifying, Instant::now());
        let (mut spans, mut hasher) = (opened.await?.0, hasher());
        while let Some(span) = spans.try_next().await.map_err(|_| OpenError::NoSource)? {
            hasher.update(&span.read().await.map_err(|_| OpenError::NoSource)?);
        }
        Ok(hasher.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn headers_and_footers_are_peeks_and_parts_of_downloads_are_not() {
        for (what, range, size, expected) in [
            ("safetensors", 0..100_001, 12 * MIB, true),
            ("its long header", 8..20 * MIB, 8 * GIB, true),
            ("GGUF's fifth range", 8_000_000..10_000_000, 4 * GIB, true),
            ("read ahead", 0..5 * MIB + 8, 64 * MIB, true),
            ("Parquet's metadata", GIB - MIB..GIB - 8, GIB, true),
            ("a small file", 0..8, MIB, false),
            ("a second part", MIB..2 * MIB, 64 * MIB, false),
            ("hf_transfer", 0..10_000_000, GIB, false),
            ("a resumed download", 100..GIB, GIB, false),
            ("the middle", GIB..GIB + 8, 1024 * GIB, false),
        ] {
            assert_eq!(is_peek(&range, size), expected, "{what}");
        }
    }
}
