//! The beginning of a piece that is still arriving from upstream, for readers that wait for their
//! first byte, or because the piece is too long to wait in memory.
//!
//! It cannot be checked yet. Pieces from upstream are checked only by the digest of the
//! complete content in any case, and no reader has everything before that check.
//!
//! Bytes that were sent to readers never change: if the complete piece differs from them, the
//! download fails.

use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use darner_proto::geometry::Geometry;

use super::super::error::StoreError;
use super::super::{blocking, disk};
use super::{PartialContent, PartialShared, PartialState};

impl PartialShared {
    /// Writes the new bytes of `part`, which starts at byte `from` of a piece. Returns how many
    /// bytes of the piece can be read now.
    fn write_part(&self, index: u32, from: u64, part: &[u8]) -> Result<u64, StoreError> {
        let bytes = self.geometry.bytes_of(index);
        let end = from + part.len() as u64;
        if end > bytes.end - bytes.start {
            return Err(self.missing(bytes.start + from..bytes.start + end));
        }
        if !self.claim(index)? {
            return Ok(bytes.end - bytes.start);
        }
        let exposed = self.state().early.get(&index).copied().unwrap_or(0);
        // An earlier read may have got further before it failed.
        let is_next = from <= exposed && exposed < end;
        let new = usize::try_from(exposed.saturating_sub(from)).unwrap_or(usize::MAX);
        let written = match part.get(new..).filter(|_| is_next) {
            Some(new) => self.file.write_all_at(new, bytes.start + exposed),
            None => Ok(()),
        };
        let exposed = if is_next { end } else { exposed };
        let mut state = self.state();
        state.writing.remove(&index);
        if written.is_ok() {
            state.early.insert(index, exposed);
        }
        drop(state);
        self.settled.notify_all();
        written.map_err(|error| self.failed("write to", error))?;
        Ok(exposed)
    }

    /// How many bytes of a piece are in the file already; `None` if they differ from `piece`. The
    /// caller has claimed it.
    pub(super) fn matching_exposed_bytes(&self, index: u32, piece: &[u8]) -> Option<usize> {
        let exposed = self.state().early.get(&index).copied().unwrap_or(0);
        let start = self.geometry.bytes_of(index).start;
        let mut rest = Some(piece);
        let compare = |bytes: &[u8]| rest = rest.and_then(|rest| rest.strip_prefix(bytes));
        disk::feed(
            &self.file,
            start..start + exposed,
            &mut Vec::new(),
            compare,
            || false,
        )
        .ok()?;
        Some(piece.len() - rest?.len())
    }
}

impl PartialState {
    /// Whether `range` is within the readable beginning of a piece that is still arriving.
    pub(super) fn is_early(&self, geometry: &Geometry, range: &Range<u64>) -> bool {
        let index = geometry.piece_at(range.start);
        let start = geometry.bytes_of(index).start;
        let exposed = self.early.get(&index);
        exposed.is_some_and(|exposed| range.end <= start + exposed)
    }
}

impl PartialContent {
    /// Fills `buffer` with the first bytes of a piece, which were written in parts.
    pub async fn read_parts<B>(&self, index: u32, mut buffer: B) -> Result<B, StoreError>
    where
        B: AsMut<[u8]> + Send + 'static,
    {
        let shared = self.shared.clone();
        blocking(move || {
            let start = shared.geometry.bytes_of(index).start;
            shared.check(&(start..start + buffer.as_mut().len() as u64))?;
            let read = shared.file.read_exact_at(buffer.as_mut(), start);
            read.map_err(|error| shared.failed("read from", error))?;
            Ok(buffer)
        })
        .await?
    }

    /// Writes a part of a piece that is still arriving, which starts at byte `from` of it. Returns
    /// how many bytes of the piece can be read now. Fails like [`PartialContent::write`].
    pub async fn write_part(&self, index: u32, from: u64, part: Bytes) -> Result<u64, StoreError> {
        let shared = self.shared.clone();
        blocking(move || shared.write_part(index, from, &part)).await?
    }
}
