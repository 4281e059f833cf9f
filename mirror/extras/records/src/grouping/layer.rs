//! The responses with one layer of a pull.
//!
//! containerd reads a layer in parallel with ranges that have no end, and closes each connection
//! when it has its part. What was sent beyond that part is sent again in the next range, and counts
//! once. That holds for `darner_served_bytes_total` too.

use std::ops::Range;

use darner_mirror_content::observer::PullTarget;
use darner_proto::amounts::{SourceBytes, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto_reports::pulls::{PulledLayer, bounded_text};

use super::RequestSummary;
use crate::peer_bytes::PeerBytes;

/// Separate ranges that are remembered; containerd leaves one gap for each connection.
const MAX_RANGES: usize = 128;

/// The part of a layer in one response.
#[derive(Debug, Clone)]
pub(crate) struct LayerRead {
    pub(crate) digest: Digest,
    size: u64,
    /// Where it starts, if it is one range up to the layer's end.
    rest_from: Option<u64>,
    pub(crate) may_overlap: bool,
    pub(crate) wanted: u64,
    pub(crate) sent: u64,
    /// The proportions of the layer's sources.
    pub(crate) sources: SourceBytes,
    pub(crate) peers: PeerBytes,
}

#[derive(Debug, Clone)]
pub(super) struct TrackedLayer {
    pub(super) digest: Digest,
    pub(super) path: String,
    pub(super) size: u64,
    time: Range<u64>,
    sent: u64,
    sources: SourceBytes,
    pub(super) peers: PeerBytes,
    waits: WaitTimes,
    /// What responses up to the layer's end have sent. The ranges do not touch.
    covered: Vec<Range<u64>>,
    may_overlap: bool,
    /// Whether the client lacks bytes that it has requested.
    pub(super) is_cut: bool,
}

impl LayerRead {
    pub(crate) fn new(digest: Digest, size: u64, ranges: &[Range<u64>]) -> Self {
        Self {
            digest,
            size,
            rest_from: match ranges {
                [range] if range.end == size => Some(range.start),
                _ => None,
            },
            may_overlap: false,
            wanted: ranges.iter().map(|range| range.end - range.start).sum(),
            sent: 0,
            sources: SourceBytes::default(),
            peers: PeerBytes::default(),
        }
    }
}

impl TrackedLayer {
    pub(super) fn new(request: &RequestSummary, read: &LayerRead) -> Self {
        Self {
            digest: read.digest,
            path: match &request.target {
                PullTarget::ModelFile(path) => bounded_text(path),
                _ => String::new(),
            },
            size: read.size,
            time: request.began_at..request.began_at,
            sent: 0,
            sources: read.sources,
            peers: PeerBytes::default(),
            waits: WaitTimes::default(),
            covered: Vec::new(),
            may_overlap: read.may_overlap,
            is_cut: false,
        }
    }

    /// Returns the bytes that the response adds. With `counts_once`, the record does not grow
    /// beyond the layer's size.
    pub(super) fn add(
        &mut self,
        now: u64,
        request: &RequestSummary,
        read: &LayerRead,
        counts_once: bool,
    ) -> u64 {
        let mut added = read.sent;
        self.is_cut = read.sent < read.wanted;
        if let Some(start) = read.rest_from {
            // The client reads the layer once more.
            if start == 0 && request.began_at >= self.time.end {
                self.covered.clear();
            }
            let new = self.cover(start..start + read.sent);
            self.is_cut = !matches!(&self.covered[..], [all] if all.end == self.size);
            if read.may_overlap {
                added = new;
            }
        }
        self.time = self.time.start.min(request.began_at)..now;
        let missing = self.size.saturating_sub(self.sent);
        self.sent += if counts_once {
            added.min(missing)
        } else {
            added
        };
        self.sources = read.sources;
        self.peers.clone_from(&read.peers);
        self.waits += request.waits.times;
        added
    }

    /// Returns how many of the bytes are new.
    fn cover(&mut self, range: Range<u64>) -> u64 {
        let (mut joined, mut known) = (range.clone(), 0);
        let touches = |other: &mut Range<u64>| other.start <= range.end && range.start <= other.end;
        for other in self.covered.extract_if(.., touches) {
            known += other.end - other.start;
            joined = joined.start.min(other.start)..joined.end.max(other.end);
        }
        let new = joined.end - joined.start - known;
        if self.covered.len() < MAX_RANGES {
            self.covered.push(joined);
        }
        new
    }

    /// Whether the client needs no further request. Of overlapping ranges it may have discarded any
    /// part.
    pub(super) fn is_whole(&self) -> bool {
        !self.is_cut && !self.may_overlap && self.sent >= self.size
    }

    pub(super) fn duration(&self) -> u64 {
        self.time.end - self.time.start
    }

    pub(super) fn bytes(&self) -> SourceBytes {
        self.sources.scaled_to(self.sent)
    }

    pub(super) fn record(&self, pull_began_at: u64) -> PulledLayer {
        let duration_ms = self.duration().div_ceil(1000);
        PulledLayer {
            digest: self.digest,
            path: self.path.clone(),
            size_bytes: self.size,
            start_ms: (self.time.start - pull_began_at) / 1000,
            duration_ms,
            bytes: self.bytes(),
            waits_ms: self.waits.scaled_to(duration_ms),
        }
    }
}
