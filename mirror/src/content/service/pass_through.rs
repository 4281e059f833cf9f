//! Streams content to a client without storing it: from other nodes as long as possible, then from
//! upstream.
//!
//! For complete content, the last bytes are held back until the digest is checked, as in a
//! download: a client may see a broken connection, but never a complete corrupt blob. A range from
//! upstream cannot be checked here; only a client that joins the ranges can check them.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use darner_mirror_exchange::download::DownloadActivity;
use darner_mirror_swarm::ClusterWait;
use darner_proto::digest::{Digest, Hasher};
use darner_proto::file::ContentOrigin;
use darner_proto::piece_map::PieceRun;
use darner_proto::pulls::ByteSource;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};

use crate::content::downloads::follower::HELD_BACK;
use crate::content::downloads::pass_through::{
    PassThroughSources, PassThroughWatch, PeerPassThrough,
};
use crate::content::downloads::{DownloadScope, Downloads, ServedFrom, read};
use crate::content::pulls::MeteredDownload;

/// Streams ranges one after another.
pub(super) struct PassThroughStream {
    downloads: Downloads,
    meter: MeteredDownload,
    origin: ContentOrigin,
    sources: PassThroughSources,
    digest: Digest,
    size: u64,
    ranges: std::vec::IntoIter<Range<u64>>,
    /// The rest of the current range.
    left: Range<u64>,
    watch: PassThroughWatch,
    peers: Option<PeerPassThrough>,
    /// Upstream's response for the current range.
    body: Option<BoxStream<'static, io::Result<Bytes>>>,
}

pub(super) enum FirstFromPeers {
    Bytes(Bytes, ServedFrom),
    /// No node has the content or downloads it.
    NoNode,
    /// The nodes are no longer worth waiting for.
    TimedOut,
}

impl PassThroughStream {
    pub(super) fn new(
        downloads: &Downloads,
        origin: &ContentOrigin,
        digest: Digest,
        size: u64,
        ranges: Vec<Range<u64>>,
    ) -> Self {
        Self {
            downloads: downloads.clone(),
            meter: downloads.measure(digest, Some(origin)),
            origin: origin.clone(),
            sources: PassThroughSources::Any,
            digest,
            size,
            ranges: ranges.into_iter(),
            left: 0..0,
            watch: PassThroughWatch::new(downloads, origin, digest, size),
            peers: None,
            body: None,
        }
    }

    /// Asks only nodes that hold the content, and fails if upstream ignores ranges.
    pub(super) fn for_peek(self) -> Self {
        Self {
            sources: PassThroughSources::Holders,
            ..self
        }
    }

    /// Asks only holders that the scheduler can spare.
    pub(super) fn of_spare_holders(self) -> Self {
        Self {
            sources: PassThroughSources::Spare,
            ..self
        }
    }

    /// The signed hashes that other nodes have sent.
    pub(super) fn take_runs(&mut self) -> Vec<PieceRun> {
        self.peers
            .as_mut()
            .map(|peers| std::mem::take(&mut peers.runs))
            .unwrap_or_default()
    }

    /// The next bytes of the current range from other nodes. If they send none, what is left of the range.
    pub(super) async fn next_or_rest(&mut self) -> Result<Bytes, Range<u64>> {
        let next = if self.left.is_empty() {
            None
        } else {
            self.next_from_peers().await
        };
        let bytes = next.ok_or_else(|| self.left.clone())?;
        self.left.start += bytes.len() as u64;
        Ok(bytes)
    }

    /// The first bytes and their source: other nodes if any serves them, otherwise upstream.
    pub(super) async fn first(&mut self, scope: DownloadScope) -> io::Result<(Bytes, ServedFrom)> {
        match self.first_from_peers(scope).await {
            FirstFromPeers::Bytes(first, from) => Ok((first, from)),
            FirstFromPeers::NoNode | FirstFromPeers::TimedOut => self.first_from_upstream().await,
        }
    }

    pub(super) async fn first_from_peers(&mut self, scope: DownloadScope) -> FirstFromPeers {
        let ends = self.ranges.as_slice().iter().map(|range| range.end);
        let starts = self.ranges.as_slice().iter().map(|range| range.start);
        let all = starts.min().unwrap_or(0)..ends.max().unwrap_or(0);
        self.left = self.ranges.next().unwrap_or_default();
        let (content, watch) = ((&self.digest, self.size), self.watch.clone());
        let peers = async {
            let mut peers = self
                .downloads
                .passing(scope, content, (&self.origin, self.sources), all, watch)
                .await;
            let first = peers.next(&self.left).await?;
            Some((first, peers))
        };
        let found = tokio::select! {
            biased;
            found = peers => found,
            () = self.watch.until_last_step() => return FirstFromPeers::TimedOut,
        };
        let Some(((first, from), peers)) = found else {
            return FirstFromPeers::NoNode;
        };
        self.peers = Some(peers);
        self.left.start += first.len() as u64;
        FirstFromPeers::Bytes(first, from)
    }

    /// After [`PassThroughStream::first_from_peers`] has brought no bytes.
    pub(super) async fn first_from_upstream(&mut self) -> io::Result<(Bytes, ServedFrom)> {
        self.watch.fell_back();
        let first = self.next().await?;
        self.watch.note(ClusterWait::upstream_delivered);
        Ok((first.unwrap_or_default(), ServedFrom::Upstream))
    }

    /// All further bytes.
    pub(super) fn bytes(self) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut pass_through| async move {
            let next = pass_through.next().await?;
            Ok(next.map(|bytes| (bytes, pass_through)))
        }))
    }

    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.left.is_empty() {
            let Some(next) = self.ranges.next() else {
                return Ok(None);
            };
            (self.left, self.body) = (next, None);
        }
        let bytes = match self.next_from_peers().await {
            Some(bytes) => bytes,
            None => self.next_from_upstream().await?,
        };
        self.left.start += bytes.len() as u64;
        Ok(Some(bytes))
    }

    async fn next_from_peers(&mut self) -> Option<Bytes> {
        let peers = self.peers.as_mut()?;
        let next = tokio::select! {
            biased;
            next = peers.next(&self.left) => next,
            () = self.watch.until_last_step() => None,
        };
        if next.is_none() {
            tracing::warn!(source = %self.origin, digest = %self.digest, "other nodes stopped sending passed-through content");
            self.peers = None;
        }
        next.map(|(bytes, _)| bytes)
    }

    async fn next_from_upstream(&mut self) -> io::Result<Bytes> {
        let body = match &mut self.body {
            Some(body) => body,
            None => {
                self.meter.set_activity(DownloadActivity::ReadingUpstream);
                let (parts, range) = (self.downloads.parts(), self.left.clone());
                let (credentials, part) =
                    (parts.kind.client_credentials(), (range.clone(), self.size));
                let body = read::open_origin(
                    &parts.upstreams,
                    credentials,
                    &self.origin,
                    &self.digest,
                    part,
                );
                let body = body.await.map_err(io::Error::other)?;
                if self.sources == PassThroughSources::Holders && !body.ranged {
                    return Err(io::Error::other("upstream ignores ranges"));
                }
                let chunks = body.stream.map(|chunk| chunk.map_err(io::Error::other));
                self.body
                    .insert(cut(chunks, body.range.start, range).boxed())
            }
        };
        let bytes = body.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        self.meter
            .received(ByteSource::Registry, bytes.len() as u64);
        Ok(bytes)
    }
}

/// Extracts `range` from `chunks`, which start at `offset`. Fails if they end early.
pub(crate) fn cut<S>(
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

/// Passes `chunks` on, but the last bytes only if the digest of all matches. Otherwise it calls `sent_wrong_bytes`,
/// unless it has held back everything.
pub(super) fn checked<S>(
    chunks: S,
    digest: Digest,
    sent_wrong_bytes: impl FnOnce() + Send,
) -> impl Stream<Item = io::Result<Bytes>> + Send
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let state = Some((chunks, HeldBackTail::new(digest), sent_wrong_bytes));
    futures_util::stream::unfold(state, |state| async move {
        let (mut chunks, mut tail, sent_wrong_bytes) = state?;
        loop {
            if let Some(bytes) = tail.next_free() {
                return Some((Ok(bytes), Some((chunks, tail, sent_wrong_bytes))));
            }
            match chunks.next().await {
                Some(Ok(chunk)) => tail.push(chunk),
                Some(Err(error)) => return Some((Err(error), None)),
                None => {
                    let has_sent = tail.has_sent;
                    let rest = tail.finish();
                    if rest.is_err() && has_sent {
                        sent_wrong_bytes();
                    }
                    return Some((rest, None));
                }
            }
        }
    })
}

struct HeldBackTail {
    digest: Digest,
    hasher: Hasher,
    held: VecDeque<Bytes>,
    held_bytes: usize,
    has_sent: bool,
}

impl HeldBackTail {
    fn new(digest: Digest) -> Self {
        Self {
            hasher: digest.hasher(),
            digest,
            held: VecDeque::new(),
            held_bytes: 0,
            has_sent: false,
        }
    }

    fn push(&mut self, chunk: Bytes) {
        self.hasher.update(&chunk);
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

    fn finish(self) -> io::Result<Bytes> {
        if self.hasher.finish() == self.digest {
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
            let checked = checked(chunks(&bytes, size), Digest::sha256(&bytes), || panic!("they are right"));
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
        let checked = checked(chunks(&bytes, 1000), Digest::sha256(b"other"), || {
            is_reported = true
        });
        let (sent, error) = run(drain(checked));
        assert_eq!(sent.len(), 100_000 - HELD_BACK as usize);
        assert_eq!(error, Some(io::ErrorKind::InvalidData));
        assert!(is_reported);
    }
}
