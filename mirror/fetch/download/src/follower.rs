//! A client's reader behind a download: bytes in order, as soon as they may be sent.
//!
//! Invariants: a byte is sent only after its piece was verified, unless this node reads it from
//! upstream itself and the client waits for its first byte. A response that could complete the
//! content gets its last 64 KiB only after the whole digest matched (see [`HELD_BACK`]). A trusting
//! client gets nothing between the last piece and that check, so that its ranges never add up to a
//! whole unverified content. A stream that ends early yields an error, which cuts the client's
//! connection. Dropping a follower does not cancel the download.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_piece_planner::download::DownloadEvent;
use darner_mirror_store::{FileSpan, MAX_SPAN, ReadablePiece};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::shared::{DownloadFailure, DownloadProgress, SharedDownload, SharedDownloadPhase};
use crate::{ClientKind, DownloadError};

/// Bytes withheld until the whole digest has matched, so that a client may see a broken connection
/// but never a complete wrong blob. Readers of archives and lazily pulled layers need not wait: a
/// range that starts within these bytes is exempt, and so are all ranges of a verifying client
/// while other pieces are missing. Any other range of a trusting client may resume a download.
/// Files have no digest to wait for.
pub const HELD_BACK: u64 = 64 << 10;

/// A reader of content that is still being downloaded.
#[derive(Debug)]
pub struct DownloadFollower {
    shared: Arc<SharedDownload>,
    changes: watch::Receiver<u64>,
    cursor: Cursor,
    client: ClientKind,
    /// Whether the response has only a part of the content.
    is_partial: bool,
}

/// Tells the download which pieces a reader needs, and when it is gone.
#[derive(Debug)]
struct Cursor {
    reader: u64,
    told: ToldPosition,
    events: mpsc::Sender<DownloadEvent>,
    progress: Arc<DownloadProgress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ToldPosition {
    Nothing,
    Ranges,
    /// The reader needs all of the content, and this piece next.
    Piece(u32),
}

impl Cursor {
    /// Sending fails only when the download has ended.
    async fn need_ranges(&mut self, pieces: Vec<Range<u32>>) {
        let reader = self.reader;
        let _ = self
            .events
            .send(DownloadEvent::Ranges { reader, pieces })
            .await;
        self.told = ToldPosition::Ranges;
    }

    async fn need_all(&mut self, piece: u32) {
        let moved = DownloadEvent::Cursor {
            reader: self.reader,
            piece: Some(piece),
        };
        match self.told {
            ToldPosition::Piece(told) if told == piece => {}
            // A later position only affects the order of requests, so a lost one is harmless.
            ToldPosition::Piece(_) => drop(self.events.try_send(moved)),
            ToldPosition::Nothing | ToldPosition::Ranges => drop(self.events.send(moved).await),
        }
        self.told = ToldPosition::Piece(piece);
    }

    async fn move_to(&mut self, piece: u32) {
        if self.told != ToldPosition::Ranges {
            self.need_all(piece).await;
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        self.progress.interest.lock().followers -= 1;
        let _ = self.events.try_send(DownloadEvent::Cursor {
            reader: self.reader,
            piece: None,
        });
    }
}

/// What is available at an offset.
enum NextReadable {
    Written(Range<u64>, ServedFrom),
    Stored(darner_mirror_store::StoredContent),
    NotYet {
        moving: bool,
        /// The bytes are sent only after the whole digest has matched.
        needs_all: bool,
    },
    Failed(DownloadFailure),
}

impl DownloadFollower {
    pub(crate) fn new(
        shared: Arc<SharedDownload>,
        events: mpsc::Sender<DownloadEvent>,
        reader: u64,
    ) -> Self {
        let progress = shared.progress.clone();
        progress.interest.lock().followers += 1;
        Self {
            changes: shared.watch(),
            shared,
            cursor: Cursor {
                reader,
                told: ToldPosition::Nothing,
                events,
                progress,
            },
            client: ClientKind::Verifying,
            is_partial: false,
        }
    }

    pub fn for_client(self, client: ClientKind) -> Self {
        Self { client, ..self }
    }

    /// Names the ranges that the client will read, none of them empty. Without this call it counts
    /// as reading everything.
    pub async fn will_read(&mut self, ranges: &[Range<u64>]) {
        let geometry = self.shared.geometry;
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        self.is_partial = bytes < geometry.size();
        if self.is_partial {
            let pieces =
                |one: &Range<u64>| geometry.piece_at(one.start)..geometry.piece_at(one.end - 1) + 1;
            self.cursor
                .need_ranges(ranges.iter().map(pieces).collect())
                .await;
        }
    }

    /// See [`SharedDownload::senders`].
    pub fn senders(&self) -> Option<darner_mirror_store::Senders> {
        self.shared.senders()
    }

    /// The content's total size in bytes.
    pub fn size(&self) -> u64 {
        self.shared.geometry.size()
    }

    /// Waits until the store holds all of it.
    ///
    /// # Errors
    /// The download has ended without the content.
    pub async fn stored(mut self) -> Result<(), DownloadError> {
        loop {
            self.changes.mark_unchanged();
            match &self.shared.view().phase {
                SharedDownloadPhase::Stored(_) => return Ok(()),
                SharedDownloadPhase::Failed(ended) => return Err(DownloadError::Ended(*ended)),
                SharedDownloadPhase::Arriving | SharedDownloadPhase::Verified => {}
            }
            let _ = self.changes.changed().await;
        }
    }

    /// Waits until the first byte of `range` is available, and returns its source. From
    /// `headers_at` on, a slow source that is alive is enough. The caller sets the timeout.
    pub async fn first_source(
        &mut self,
        range: Range<u64>,
        headers_at: Instant,
    ) -> Result<ServedFrom, DownloadError> {
        let piece = self.shared.geometry.piece_at(range.start);
        self.shared.view().awaited.insert(piece);
        self.cursor.move_to(piece).await;
        let timer = sleep_until(headers_at);
        tokio::pin!(timer);
        let mut timer_pending = true;
        loop {
            self.changes.mark_unchanged();
            match self.next(range.clone()) {
                NextReadable::Written(_, from) => return Ok(from),
                // A small blob can be stored before its client's task wakes up, which is no cache
                // hit.
                NextReadable::Stored(_) => return Ok(self.shared.view().from[piece as usize]),
                NextReadable::NotYet { moving: true, .. } if !timer_pending => {
                    return Ok(ServedFrom::Upstream);
                }
                NextReadable::NotYet {
                    needs_all: true, ..
                } => self.cursor.need_all(piece).await,
                NextReadable::NotYet { .. } => {}
                NextReadable::Failed(ended) => return Err(DownloadError::Ended(ended)),
            }
            tokio::select! {
                _ = self.changes.changed() => {}
                () = &mut timer, if timer_pending => timer_pending = false,
            }
        }
    }

    /// Waits for the first bytes of `range`, which is not empty.
    pub async fn span(&mut self, range: Range<u64>) -> io::Result<FileSpan> {
        let piece = self.shared.geometry.piece_at(range.start);
        self.cursor.move_to(piece).await;
        loop {
            self.changes.mark_unchanged();
            let span = match self.next(range.clone()) {
                NextReadable::Written(bytes, _) => self.shared.partial.span(bytes),
                NextReadable::Stored(content) => content.span(first_span(range.clone())),
                NextReadable::NotYet { needs_all, .. } => {
                    if needs_all {
                        self.cursor.need_all(piece).await;
                    }
                    let _ = self.changes.changed().await;
                    continue;
                }
                NextReadable::Failed(ended) => {
                    return Err(io::Error::other(DownloadError::Ended(ended)));
                }
            };
            let span = span.map_err(io::Error::other)?;
            span.warm().await.map_err(io::Error::other)?;
            return Ok(span);
        }
    }

    fn next(&self, range: Range<u64>) -> NextReadable {
        let mut view = self.shared.view();
        let size = self.shared.geometry.size();
        let piece = self.shared.geometry.piece_at(range.start);
        // Before `has_untrusted_hashes`, which is set before any untrusted piece is written.
        let readable = self.shared.partial.readable(piece);
        let is_at_risk = self.client == ClientKind::Trusting
            && self.shared.digest.is_of_content()
            && matches!(view.phase, SharedDownloadPhase::Arriving);
        let limit = match &view.phase {
            SharedDownloadPhase::Stored(content) => return NextReadable::Stored(content.clone()),
            SharedDownloadPhase::Failed(ended) => return NextReadable::Failed(*ended),
            SharedDownloadPhase::Verified => size,
            SharedDownloadPhase::Arriving if self.shared.partial.has_untrusted_hashes() => 0,
            SharedDownloadPhase::Arriving if is_at_risk && self.shared.partial.holds_all() => 0,
            SharedDownloadPhase::Arriving => {
                let held_back = size.saturating_sub(HELD_BACK);
                let may_complete = !self.is_partial
                    || is_at_risk
                    || view.follows_mismatch
                    || self.shared.partial.holds_all();
                if self.shared.digest.is_of_content() && may_complete && range.start <= held_back {
                    held_back
                } else {
                    size
                }
            }
        };
        let bytes = self.shared.geometry.bytes_of(piece);
        let (end, from) = match readable {
            ReadablePiece::Whole => (bytes.end, view.from[piece as usize]),
            ReadablePiece::Start(length) => (bytes.start + length, ServedFrom::Upstream),
        };
        let end = end.min(limit).min(range.end);
        if range.start >= end {
            return NextReadable::NotYet {
                moving: view.is_worth_waiting_for(),
                needs_all: range.start >= limit,
            };
        }
        view.has_sent_unverified |= is_at_risk;
        NextReadable::Written(first_span(range.start..end), from)
    }
}

fn first_span(range: Range<u64>) -> Range<u64> {
    range.start..range.end.min(range.start + MAX_SPAN)
}
