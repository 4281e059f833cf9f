//! The piece maps of stored content: how they are computed, and kept in the index.

use darner_proto::digest::Digest;
use darner_proto::hash_states::{DigestChain, StateRun};
use darner_proto::piece_map::{self, PieceHash, PieceMap, PieceSigner};

use crate::index::{IndexChange, IndexTable};
use crate::inner::StoreInner;
use crate::{ContentStore, StoreError, encoding};

/// The hashes and states of pieces that come in order.
#[derive(Debug)]
pub struct HashedPieces {
    key: Digest,
    chain: DigestChain,
    hashes: Vec<PieceHash>,
}

impl HashedPieces {
    pub(super) fn new(key: Digest, size: u64) -> Self {
        Self {
            key,
            chain: DigestChain::new(&key, size),
            hashes: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, piece: &[u8]) {
        self.chain.update(piece);
        self.hashes.push(piece_map::hash(piece));
    }

    pub(super) fn has_digest(&self, expected: Digest) -> bool {
        self.chain.digest() == Some(expected)
    }

    pub fn hashes(&self) -> &[PieceHash] {
        &self.hashes
    }

    pub fn into_map(self, signer: &PieceSigner) -> PieceMap {
        PieceMap {
            runs: signer.sign_all(&self.key, self.chain.position(), 0, &self.hashes),
            states: self.chain.into_states(),
        }
    }
}

impl ContentStore {
    pub fn piece_map(&self, digest: &Digest) -> Option<PieceMap> {
        self.inner.piece_map(digest)
    }

    /// Fails with [`StoreError::Gone`] unless the content is stored.
    pub fn set_piece_map(&self, digest: &Digest, map: &PieceMap) -> Result<(), StoreError> {
        if self.size_of(digest).is_none() {
            return Err(StoreError::Gone(*digest));
        }
        self.inner.set_piece_map(digest, map)
    }
}

impl StoreInner {
    fn piece_map(&self, digest: &Digest) -> Option<PieceMap> {
        let size = self.ledger.lock().size_of(digest)?;
        let value = self.index.get(IndexTable::PieceMaps, &digest.to_wire())?;
        encoding::decode_piece_map(&value, size)
    }

    pub(super) fn set_piece_map(&self, digest: &Digest, map: &PieceMap) -> Result<(), StoreError> {
        let value = encoding::encode_piece_map(map);
        self.submit(vec![IndexChange::set(
            IndexTable::PieceMaps,
            digest.to_wire(),
            value,
        )])
    }

    /// Completes a map that lacks states, as those of piece hashes 2 do. The digest must have
    /// confirmed them.
    pub(super) fn add_states(&self, digest: &Digest, states: Vec<StateRun>) {
        if let Some(map) = self.piece_map(digest)
            && map.states.len() < states.len()
            && let Err(error) = self.set_piece_map(digest, &PieceMap { states, ..map })
        {
            tracing::debug!(%digest, %error, "cannot store a piece map");
        }
    }
}
