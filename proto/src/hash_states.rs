//! The internal states of SHA-256 at regular offsets of a blob, which let nodes check its digest in
//! parallel.
//!
//! The first node that hashes a blob records the state after each *segment*, and signs the states
//! in runs. Another node hashes each segment of a piece from the state before it, and compares the
//! result with the state after it. It can do that for any piece, on any core, and for several
//! segments at once.
//!
//! Any node can make consistent states for false bytes. So states prove two separate things:
//!
//! - **One piece**, if a trusted node has signed them. They then take the place of its BLAKE3 hash:
//!   see [`StateTable`].
//! - **The digest**, whichever node made them, if they form a chain from the initial state of
//!   SHA-256 to the digest. A piece that does not continue the chain is hashed serially: see
//!   [`DigestChain`].
//!
//! Wrong or missing states therefore cost only time. The last segment includes the padding, which
//! each node computes from the blob's size. States travel only in availability frames, so those of
//! a private blob need its key.

mod chain;
mod table;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use darner_sha256::{HashState, Kernel};

pub use chain::DigestChain;
pub use table::StateTable;

use crate::digest::Digest;
use crate::geometry::Geometry;
use crate::id::HostId;
use crate::invalid::Invalid;
use crate::piece_map::{PieceRun, PieceSigner, TrustedSigners};
use crate::wire;

/// Keeps these signatures apart from other uses of the same key.
const CONTEXT: &[u8] = b"darner sha256 states v1\0";
/// One for each lane of AVX-512.
const SEGMENTS_PER_PIECE: u64 = 16;
/// Each parent sends all states, so they must stay small: at most a thousandth of the blob.
const MIN_SEGMENT_LENGTH: u64 = 32 << 10;
/// Checking a signature costs a twentieth of hashing this much.
const MIN_RUN_LENGTH: u64 = 2 << 20;
/// A larger blob has no states. They would take over 4 MiB of each download and each availability
/// stream.
const MAX_SIZE_WITH_STATES: u64 = 128 << 30;

/// How a blob is cut into segments and runs. Like its pieces, they depend only on its size.
#[derive(Debug, Clone, Copy)]
struct StateLayout {
    geometry: Geometry,
    segment_length: u64,
    run_length: u64,
}

impl StateLayout {
    fn of(digest: &Digest, size: u64) -> Option<Self> {
        Self::of_size(size).filter(|_| matches!(digest, Digest::Sha256(_)))
    }

    fn of_size(size: u64) -> Option<Self> {
        let geometry = Geometry::of(size);
        (geometry.pieces() > 1 && size <= MAX_SIZE_WITH_STATES).then(|| Self {
            geometry,
            segment_length: MIN_SEGMENT_LENGTH.max(geometry.piece_length() / SEGMENTS_PER_PIECE),
            run_length: MIN_RUN_LENGTH.max(geometry.piece_length()),
        })
    }

    fn runs(&self) -> usize {
        self.geometry.size().div_ceil(self.run_length) as usize
    }

    fn run_at(&self, offset: u64) -> u32 {
        (offset / self.run_length) as u32
    }

    /// Empty past the end.
    fn bytes_of_run(&self, number: u32) -> Range<u64> {
        let start = |number: u64| self.geometry.size().min(number * self.run_length);
        start(number.into())..start(u64::from(number) + 1)
    }

    /// The positions in a run of the states before, within and after `bytes`, which are whole
    /// segments of it.
    fn states_of(&self, bytes: &Range<u64>) -> Range<usize> {
        let first = bytes.start % self.run_length / self.segment_length;
        let segments = (bytes.end - bytes.start).div_ceil(self.segment_length);
        first as usize..(first + segments) as usize + 1
    }
}

/// The pieces whose states are signed together; `None` if a blob of this size has no states.
pub fn pieces_per_run(size: u64) -> Option<u32> {
    StateLayout::of_size(size).map(|it| it.geometry.pieces_in(it.run_length))
}

/// The states of some consecutive pieces. Clones share them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateRun {
    number: u32,
    /// The state before the first segment, and the one after each.
    states: Arc<[HashState]>,
    signed: Option<Arc<(HostId, [u8; 64])>>,
}

impl StateRun {
    /// Parses a run of a blob of `size` bytes.
    pub fn from_wire(run: wire::StateRun, size: u64) -> Result<Self, Invalid> {
        let bad = |why: &str| Invalid::new("run of states", why);
        let layout = StateLayout::of_size(size).ok_or_else(|| bad("is of a blob that has none"))?;
        let bytes = layout.bytes_of_run(run.number);
        if bytes.is_empty() || run.states.len() != 32 * layout.states_of(&bytes).len() {
            return Err(bad("does not fit the blob"));
        }
        let signed = match run.signature[..].try_into() {
            Ok(signature) => Some(Arc::new((run.signer.parse()?, signature))),
            Err(_) if run.signature.is_empty() => None,
            Err(_) => return Err(bad("has a signature that is not 64 bytes")),
        };
        let states = run
            .states
            .as_chunks()
            .0
            .iter()
            .map(HashState::from_bytes)
            .collect();
        Ok(Self {
            number: run.number,
            states,
            signed,
        })
    }

    pub fn is_signed(&self) -> bool {
        self.signed.is_some()
    }

    /// Signs the run, unless it has a signature. The signer thereby vouches for the bytes that
    /// match it.
    pub fn sign(&mut self, signer: &PieceSigner, digest: &Digest, size: u64) {
        if self.signed.is_none() {
            let signature = signer.signature(&self.signed_message(digest, size));
            self.signed = Some(Arc::new((signer.host().clone(), signature)));
        }
    }

    pub fn is_signed_by(&self, signers: &TrustedSigners, digest: &Digest, size: u64) -> bool {
        self.signed.as_deref().is_some_and(|(signer, signature)| {
            signers.has_signed(signer, signature, || self.signed_message(digest, size))
        })
    }

    fn signed_message(&self, digest: &Digest, size: u64) -> Vec<u8> {
        [
            CONTEXT,
            &digest.to_wire(),
            &size.to_be_bytes(),
            &self.number.to_be_bytes(),
            &self.state_bytes(),
        ]
        .concat()
    }

    fn state_bytes(&self) -> Vec<u8> {
        let states: Vec<_> = self.states.iter().map(|state| state.to_bytes()).collect();
        states.into_flattened()
    }

    /// Hashes the segments of a piece of this run; `None` unless each leads from its state to the
    /// next.
    fn link(&self, layout: &StateLayout, index: u32, piece: &[u8]) -> Option<ChainLink> {
        let (bytes, size) = (layout.geometry.bytes_of(index), layout.geometry.size());
        if piece.is_empty() || piece.len() as u64 != bytes.end - bytes.start {
            return None;
        }
        let expected = self.states.get(layout.states_of(&bytes))?;
        let mut found = expected[..expected.len() - 1].to_vec();
        let unpadded = found.len() - usize::from(bytes.end == size);
        let (segments, rest) = piece.split_at(unpadded * layout.segment_length as usize);
        Kernel::best().advance_each(&mut found[..unpadded], segments.as_chunks().0);
        if let Some(last) = found.get_mut(unpadded) {
            last.finish(rest, size);
        }
        (found == expected[1..]).then(|| ChainLink {
            bytes,
            run: self.states.clone(),
        })
    }
}

impl From<&StateRun> for wire::StateRun {
    fn from(run: &StateRun) -> Self {
        let signed = run.signed.as_deref();
        let (signer, signature) = signed
            .map(|(signer, signature)| (signer.as_str().to_owned(), signature.to_vec()))
            .unwrap_or_default();
        Self {
            number: run.number,
            states: run.state_bytes().into(),
            signer,
            signature: signature.into(),
        }
    }
}

/// Shows that this node has hashed a piece from one state to another.
#[derive(Debug, Clone)]
pub struct ChainLink {
    bytes: Range<u64>,
    run: Arc<[HashState]>,
}

/// What is known of the bytes of a piece. It must stay with exactly those bytes: another copy of
/// the piece may differ.
#[derive(Debug, Clone)]
pub enum PieceEvidence {
    /// This node has read them upstream, and vouches for them.
    Upstream,
    /// They match a BLAKE3 hash.
    Hash,
    States(ChainLink),
}

/// The result of a piece's check.
#[derive(Debug, Clone)]
pub struct CheckedPiece {
    /// Has its signed hash, which children need also if this node did not.
    pub run: Arc<PieceRun>,
    pub evidence: PieceEvidence,
}

impl From<Arc<PieceRun>> for CheckedPiece {
    fn from(run: Arc<PieceRun>) -> Self {
        Self {
            run,
            evidence: PieceEvidence::Hash,
        }
    }
}
