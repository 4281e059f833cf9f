//! Piece maps: the BLAKE3 hash of every piece of a content, signed by the node that read it.
//!
//! A node that reads content from upstream signs the hashes of what it read. The signed runs travel
//! with the pieces through any number of peers, so a child can check a piece from any peer against
//! a signer it trusts. Integrity never rests on the map alone: the digest of the whole content is
//! always checked.

use std::collections::HashMap;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use crate::geometry::{Geometry, MAX_PIECES};
use crate::hash_states::StateRun;
use crate::id::{HostId, SigningKey, TaskId};
use crate::invalid::Invalid;
use crate::wire;

pub type PieceHash = [u8; 32];

/// Keeps these signatures apart from other uses of the same key.
const CONTEXT: &[u8] = b"darner piece map v1\0";

/// The most hashes that this node signs together. A whole run travels with each announcement of one
/// of its pieces.
const MAX_RUN_LENGTH: usize = 512;

/// What a node keeps with verified content, so that children can check its pieces.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PieceMap {
    pub runs: Vec<PieceRun>,
    /// The digest has confirmed them, so the node may sign those without a signature.
    pub states: Vec<StateRun>,
}

/// Signed hashes of consecutive pieces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PieceRun {
    pub first: u32,
    /// In order; never empty.
    pub hashes: Vec<PieceHash>,
    pub signer: HostId,
    /// Ed25519 over the content's digest and size, `first` and the hashes.
    pub signature: Vec<u8>,
}

#[derive(Debug)]
pub struct PieceSigner {
    host: HostId,
    pair: Ed25519KeyPair,
}

/// The public keys that are trusted for a task, by host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedSigners(pub HashMap<HostId, SigningKey>);

/// The hosts whose signed hashes are trusted: the seeds, or in a cluster without seeds the
/// `members` that have the content.
///
/// Otherwise a claim to hold the content is not enough. A malicious node can claim that too, and
/// its hashes would let wrong bytes reach a client before the whole digest is checked.
pub fn trusted_hosts<T>(
    seeds: impl Iterator<Item = T>,
    members: impl Iterator<Item = T>,
) -> impl Iterator<Item = T> {
    let mut seeds = seeds.peekable();
    let members = seeds.peek().is_none().then_some(members);
    seeds.chain(members.into_iter().flatten())
}

pub fn hash(piece: &[u8]) -> PieceHash {
    *blake3::hash(piece).as_bytes()
}

impl PieceSigner {
    /// A signer for `host` from the PKCS#8 document that [`PieceSigner::generate`] made.
    pub fn from_pkcs8(host: HostId, document: &[u8]) -> Result<Self, Invalid> {
        let pair = Ed25519KeyPair::from_pkcs8(document)
            .map_err(|refusal| Invalid::new("signing key", refusal.to_string()))?;
        Ok(Self { host, pair })
    }

    /// Generates a key as a PKCS#8 document.
    pub fn generate() -> Result<Vec<u8>, Invalid> {
        let random = aws_lc_rs::rand::SystemRandom::new();
        let document = Ed25519KeyPair::generate_pkcs8(&random)
            .map_err(|_| Invalid::new("signing key", "cannot be generated"))?;
        Ok(document.as_ref().to_vec())
    }

    pub fn host(&self) -> &HostId {
        &self.host
    }

    pub fn public(&self) -> SigningKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair.public_key().as_ref());
        SigningKey(key)
    }

    pub(crate) fn signature(&self, message: &[u8]) -> [u8; 64] {
        let mut signature = [0; 64];
        signature.copy_from_slice(self.pair.sign(message).as_ref());
        signature
    }

    /// Signs the hashes of the pieces of `task` from `first` on.
    pub fn sign(&self, task: &TaskId, size: u64, first: u32, hashes: Vec<PieceHash>) -> PieceRun {
        let signed_message = signed_message(task, size, first, &hashes);
        PieceRun {
            first,
            signature: self.signature(&signed_message).to_vec(),
            hashes,
            signer: self.host.clone(),
        }
    }

    /// Signs any number of hashes, in runs of limited length.
    pub fn sign_all(
        &self,
        task: &TaskId,
        size: u64,
        first: u32,
        hashes: &[PieceHash],
    ) -> Vec<PieceRun> {
        let runs = hashes
            .chunks(MAX_RUN_LENGTH)
            .zip((first..).step_by(MAX_RUN_LENGTH));
        runs.map(|(hashes, first)| self.sign(task, size, first, hashes.to_vec()))
            .collect()
    }

    /// Joins this node's own signed hashes of adjacent single pieces into runs, so that
    /// receivers check one signature instead of one for each piece. Longer runs are left as they
    /// are, since this node may have checked only some of their pieces.
    pub fn join(&self, task: &TaskId, size: u64, runs: Vec<PieceRun>) -> Vec<PieceRun> {
        let own = |run: &PieceRun| run.signer == self.host && run.hashes.len() == 1;
        let adjacent =
            |one: &PieceRun, next: &PieceRun| own(one) && own(next) && one.first + 1 == next.first;
        let join = |group: &[PieceRun]| match group {
            [first, _, ..] => {
                let hashes: Vec<_> = group.iter().flat_map(|run| run.hashes.clone()).collect();
                self.sign_all(task, size, first.first, &hashes)
            }
            _ => group.to_vec(),
        };
        runs.chunk_by(adjacent).flat_map(join).collect()
    }
}

impl TrustedSigners {
    /// Whether the run is signed by a trusted host.
    pub fn verify(&self, task: &TaskId, size: u64, run: &PieceRun) -> bool {
        self.has_signed(&run.signer, &run.signature, || {
            signed_message(task, size, run.first, &run.hashes)
        })
    }

    pub(crate) fn has_signed(
        &self,
        signer: &HostId,
        signature: &[u8],
        message: impl FnOnce() -> Vec<u8>,
    ) -> bool {
        let key = self
            .0
            .get(signer)
            .map(|key| UnparsedPublicKey::new(&ED25519, key.0));
        key.is_some_and(|key| key.verify(&message(), signature).is_ok())
    }
}

impl PieceRun {
    pub fn indexes(&self) -> std::ops::Range<u32> {
        // `hashes` was bounded by MAX_PIECES when the run was parsed or made.
        self.first..self.first + u32::try_from(self.hashes.len()).unwrap_or(u32::MAX)
    }

    /// Parses a run; its pieces must exist in content of this geometry.
    pub fn from_wire(run: wire::PieceRun, geometry: &Geometry) -> Result<Self, Invalid> {
        let bad = |why: &str| Invalid::new("piece run", why);
        let hashes: Vec<PieceHash> = run
            .hashes
            .chunks(32)
            .map(|hash| {
                hash.try_into()
                    .map_err(|_| bad("has a hash that is not 32 bytes"))
            })
            .collect::<Result<_, _>>()?;
        let end = u64::from(run.first) + hashes.len() as u64;
        if hashes.is_empty() || end > u64::from(geometry.pieces()).min(MAX_PIECES) {
            return Err(bad("is empty or ends past the last piece"));
        }
        Ok(Self {
            first: run.first,
            hashes,
            signer: run.signer.parse()?,
            signature: run.signature.to_vec(),
        })
    }
}

impl From<&PieceRun> for wire::PieceRun {
    fn from(run: &PieceRun) -> Self {
        Self {
            first: run.first,
            hashes: run.hashes.concat().into(),
            signer: run.signer.as_str().to_owned(),
            signature: run.signature.clone().into(),
        }
    }
}

fn signed_message(task: &TaskId, size: u64, first: u32, hashes: &[PieceHash]) -> Vec<u8> {
    let mut signed_message = CONTEXT.to_vec();
    signed_message.extend(task.to_wire());
    signed_message.extend(size.to_be_bytes());
    signed_message.extend(first.to_be_bytes());
    for hash in hashes {
        signed_message.extend(hash);
    }
    signed_message
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::Digest;
    use crate::geometry::MIN_PIECE_LENGTH;

    fn signer(name: &str) -> PieceSigner {
        let key = PieceSigner::generate().expect("key");
        PieceSigner::from_pkcs8(name.parse().expect("valid"), &key).expect("signer")
    }

    #[test]
    fn only_unmodified_runs_of_trusted_signers_verify() {
        let (seed, stranger) = (signer("seed"), signer("stranger"));
        let task = Digest::sha256(b"content");
        let trusted = TrustedSigners([(seed.host().clone(), seed.public())].into());
        let run = seed.sign(&task, 100, 3, vec![hash(b"a"), hash(b"b")]);
        assert!(trusted.verify(&task, 100, &run));
        assert!(!trusted.verify(&task, 101, &run));
        assert!(!trusted.verify(&Digest::sha256(b"other"), 100, &run));
        let mut moved = run.clone();
        moved.first = 4;
        assert!(!trusted.verify(&task, 100, &moved));
        let mut forged = stranger.sign(&task, 100, 3, run.hashes.clone());
        assert!(!trusted.verify(&task, 100, &forged));
        forged.signer = seed.host().clone();
        assert!(!trusted.verify(&task, 100, &forged));
    }

    #[test]
    fn only_own_single_piece_runs_are_joined() {
        let (seed, other) = (signer("seed"), signer("other"));
        let task = Digest::sha256(b"content");
        let sign = |signer: &PieceSigner, first, pieces: &[&[u8]]| {
            let hashes = pieces.iter().map(|piece| hash(piece)).collect();
            signer.sign(&task, 100, first, hashes)
        };
        let runs = vec![
            sign(&seed, 0, &[b"a"]),
            sign(&seed, 1, &[b"b"]),
            sign(&other, 2, &[b"c"]),
            sign(&seed, 3, &[b"d", b"e"]),
            sign(&seed, 5, &[b"f"]),
            sign(&seed, 7, &[b"h"]),
            sign(&seed, 8, &[b"i"]),
        ];
        let joined = seed.join(&task, 100, runs.clone());
        let expected = [
            sign(&seed, 0, &[b"a", b"b"]),
            runs[2].clone(),
            runs[3].clone(),
            runs[4].clone(),
            sign(&seed, 7, &[b"h", b"i"]),
        ];
        assert_eq!(joined, expected);
        assert_eq!(other.join(&task, 100, runs.clone()), runs);
        assert!(seed.join(&task, 100, Vec::new()).is_empty());
    }

    #[test]
    fn a_run_past_the_end_is_refused() {
        let seed = signer("seed");
        let geometry = Geometry::of(3 * MIN_PIECE_LENGTH);
        let task = Digest::sha256(b"content");
        let run = seed.sign(&task, 3 * MIN_PIECE_LENGTH, 1, vec![hash(b"a"); 2]);
        assert_eq!(
            PieceRun::from_wire((&run).into(), &geometry),
            Ok(run.clone())
        );
        let past = PieceRun { first: 2, ..run };
        assert!(PieceRun::from_wire((&past).into(), &geometry).is_err());
    }
}
