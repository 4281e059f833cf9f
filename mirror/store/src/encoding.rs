//! The encoding of values in the index and in the journals of downloads.
//!
//! Each value starts with a version byte. Values of an unknown version count as missing, since
//! everything can be downloaded or requested again. Readers ignore bytes after the fields that they
//! know, so that fields can be added. Integers are big-endian.

use bytes::{Buf as _, BufMut as _};
use darner_proto::digest::Digest;
use darner_proto::geometry::{Geometry, MAX_PIECES};
use darner_proto::hash_states::StateRun;
use darner_proto::piece_map::{PieceHash, PieceMap, PieceRun};
use darner_proto::wire;
use prost::Message as _;

use super::{LinkRecord, TagRecord};

const VERSION: u8 = 1;
/// The version of piece maps. Since 2, content of up to 256 MiB has smaller pieces.
const PIECE_MAP_VERSION: u8 = 2;

/// A blob's entry in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobRecord {
    pub(super) size: u64,
    /// Unix milliseconds, increased where necessary so that a later use always has a greater value.
    pub(super) last_use: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ScrubPass {
    /// Unix milliseconds.
    pub(super) began_ms: u64,
    /// The last content that was read, in the order of digests.
    pub(super) after: Option<Digest>,
    /// Whether everything was read.
    pub(super) done: bool,
}

/// A repository's entry in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RepositoryRecord {
    /// Unix milliseconds at which upstream last allowed anonymous access.
    pub(super) public_ms: Option<u64>,
    /// Unix milliseconds of the last use, accurate to about an hour.
    pub(super) used_ms: u64,
}

pub(super) fn versioned(capacity: usize) -> Vec<u8> {
    let mut value = Vec::with_capacity(capacity + 1);
    value.push(VERSION);
    value
}

pub(super) fn unversioned(value: &[u8]) -> Option<&[u8]> {
    let (version, rest) = value.split_first()?;
    (*version == VERSION).then_some(rest)
}

fn put_digest(value: &mut Vec<u8>, digest: &Digest) {
    let wire = digest.to_wire();
    // At most 65 bytes.
    value.put_u8(u8::try_from(wire.len()).unwrap_or(u8::MAX));
    value.extend_from_slice(&wire);
}

fn take<'a>(value: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = value.split_at_checked(length)?;
    *value = rest;
    Some(taken)
}

fn take_digest(value: &mut &[u8]) -> Option<Digest> {
    let length = value.try_get_u8().ok()?;
    Digest::from_wire(take(value, usize::from(length))?).ok()
}

/// Contents, each with Unix milliseconds.
pub(super) fn encode_times(times: &[(Digest, u64)]) -> Vec<u8> {
    let mut value = versioned(42 * times.len());
    for (digest, at_ms) in times {
        put_digest(&mut value, digest);
        value.put_u64(*at_ms);
    }
    value
}

pub(super) fn decode_times(value: &[u8]) -> Option<Vec<(Digest, u64)>> {
    let mut rest = unversioned(value)?;
    let next = || Some((take_digest(&mut rest)?, rest.try_get_u64().ok()?));
    Some(std::iter::from_fn(next).collect())
}

impl BlobRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = versioned(16);
        value.put_u64(self.size);
        value.put_u64(self.last_use);
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut rest = unversioned(value)?;
        Some(Self {
            size: rest.try_get_u64().ok()?,
            last_use: rest.try_get_u64().ok()?,
        })
    }
}

impl ScrubPass {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = versioned(80);
        value.put_u64(self.began_ms);
        value.put_u8(u8::from(self.done));
        if let Some(after) = &self.after {
            put_digest(&mut value, after);
        }
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut rest = unversioned(value)?;
        Some(Self {
            began_ms: rest.try_get_u64().ok()?,
            done: rest.try_get_u8().ok()? == 1,
            after: take_digest(&mut rest),
        })
    }
}

impl RepositoryRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = versioned(17);
        value.put_u8(u8::from(self.public_ms.is_some()));
        value.put_u64(self.public_ms.unwrap_or(0));
        value.put_u64(self.used_ms);
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut rest = unversioned(value)?;
        let public = rest.try_get_u8().ok()? == 1;
        let since = rest.try_get_u64().ok()?;
        Some(Self {
            public_ms: public.then_some(since),
            used_ms: rest.try_get_u64().ok()?,
        })
    }
}

impl TagRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = versioned(80);
        value.put_u64(self.checked_ms);
        put_digest(&mut value, &self.digest);
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut rest = unversioned(value)?;
        let checked_ms = rest.try_get_u64().ok()?;
        let digest = take_digest(&mut rest)?;
        Some(Self { digest, checked_ms })
    }
}

impl LinkRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = versioned(16 + self.media_type.len());
        value.put_u8(u8::from(self.manifest));
        value.put_u64(self.size);
        value.put_u32(u32::try_from(self.media_type.len()).unwrap_or(u32::MAX));
        value.extend_from_slice(self.media_type.as_bytes());
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut rest = unversioned(value)?;
        let manifest = rest.try_get_u8().ok()? == 1;
        let size = rest.try_get_u64().ok()?;
        let length = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        let media_type = std::str::from_utf8(take(&mut rest, length)?).ok()?;
        Some(Self {
            manifest,
            media_type: media_type.to_owned(),
            size,
        })
    }
}

/// The runs of hashes, and then each run of states as its length and its message of the wire
/// protocol. A stored map may end after the hashes.
pub(super) fn encode_piece_map(map: &PieceMap) -> Vec<u8> {
    let mut value = encode_runs(&map.runs);
    for run in &map.states {
        value.extend(wire::StateRun::from(run).encode_length_delimited_to_vec());
    }
    value
}

/// The states end at the first run that cannot be parsed.
pub(super) fn decode_piece_map(value: &[u8], size: u64) -> Option<PieceMap> {
    let (runs, mut rest) = split_runs(value, Geometry::of(size).pieces())?;
    let next = || {
        StateRun::from_wire(
            wire::StateRun::decode_length_delimited(&mut rest).ok()?,
            size,
        )
        .ok()
    };
    Some(PieceMap {
        runs,
        states: std::iter::from_fn(next).collect(),
    })
}

/// Encodes signed hashes. Signers are listed once, since one node often signed all runs.
pub(super) fn encode_runs(runs: &[PieceRun]) -> Vec<u8> {
    let mut signers: Vec<&str> = Vec::new();
    for run in runs {
        if !signers.contains(&run.signer.as_str()) {
            signers.push(run.signer.as_str());
        }
    }
    let hashes: usize = runs.iter().map(|run| 32 * run.hashes.len()).sum();
    let mut value = Vec::with_capacity(1 + hashes + 80 * runs.len() + 64 * signers.len());
    value.push(PIECE_MAP_VERSION);
    value.put_u32(length(signers.len()));
    for signer in &signers {
        // A host id has at most 253 bytes.
        value.put_u8(u8::try_from(signer.len()).unwrap_or(u8::MAX));
        value.extend_from_slice(signer.as_bytes());
    }
    value.put_u32(length(runs.len()));
    for run in runs {
        let signer = signers
            .iter()
            .position(|signer| *signer == run.signer.as_str());
        value.put_u32(length(signer.unwrap_or(usize::MAX)));
        value.put_u32(run.first);
        value.put_u32(length(run.hashes.len()));
        value.extend(run.hashes.iter().flatten());
        value.put_u32(length(run.signature.len()));
        value.extend_from_slice(&run.signature);
    }
    value
}

/// The inverse of [`encode_runs`] for content with this number of pieces.
pub(super) fn decode_runs(value: &[u8], pieces: u32) -> Option<Vec<PieceRun>> {
    Some(split_runs(value, pieces)?.0)
}

fn split_runs(value: &[u8], pieces: u32) -> Option<(Vec<PieceRun>, &[u8])> {
    let mut rest = value.strip_prefix(&[PIECE_MAP_VERSION])?;
    let count = usize::try_from(rest.try_get_u32().ok()?).ok()?;
    let mut signers = Vec::new();
    for _ in 0..count {
        let length = usize::from(rest.try_get_u8().ok()?);
        let name = std::str::from_utf8(take(&mut rest, length)?).ok()?;
        signers.push(name.parse().ok()?);
    }
    let mut runs = Vec::new();
    for _ in 0..rest.try_get_u32().ok()? {
        let signer = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        let first = rest.try_get_u32().ok()?;
        let count = u64::from(rest.try_get_u32().ok()?);
        if count == 0 || u64::from(first) + count > u64::from(pieces).min(MAX_PIECES) {
            return None;
        }
        let hashes = take(&mut rest, 32 * usize::try_from(count).ok()?)?;
        let hashes: Vec<PieceHash> = hashes.as_chunks().0.to_vec();
        let signature = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        runs.push(PieceRun {
            first,
            hashes,
            signer: signers.get(signer).cloned()?,
            signature: take(&mut rest, signature)?.to_vec(),
        });
    }
    Some((runs, rest))
}

fn length(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn digests() -> impl Strategy<Value = Digest> {
        prop_oneof![
            any::<[u8; 32]>().prop_map(Digest::Sha256),
            any::<[u8; 64]>().prop_map(Digest::Sha512),
        ]
    }

    fn runs() -> impl Strategy<Value = Vec<PieceRun>> {
        let run = (
            0u32..100,
            prop::collection::vec(any::<[u8; 32]>(), 1..20),
            "[a-z]{1,3}",
            prop::collection::vec(any::<u8>(), 0..80),
        );
        let run = run.prop_map(|(first, hashes, signer, signature)| PieceRun {
            first,
            hashes,
            signer: signer.parse().unwrap(),
            signature,
        });
        prop::collection::vec(run, 0..10)
    }

    proptest! {
        #[test]
        fn records_round_trip(
            digest in digests(),
            numbers in any::<(u64, u64, Option<u64>, bool)>(),
            media_type in "\\PC{0,80}",
        ) {
            let (first, second, optional, manifest) = numbers;
            let blob = BlobRecord { size: first, last_use: second };
            prop_assert_eq!(BlobRecord::decode(&blob.encode()), Some(blob));
            let repository = RepositoryRecord { public_ms: optional, used_ms: second };
            prop_assert_eq!(RepositoryRecord::decode(&repository.encode()), Some(repository));
            let tag = TagRecord { digest, checked_ms: first };
            prop_assert_eq!(TagRecord::decode(&tag.encode()), Some(tag));
            let link = LinkRecord { manifest, media_type, size: first };
            prop_assert_eq!(LinkRecord::decode(&link.encode()), Some(link.clone()));
            let mut longer = link.encode();
            longer.extend(b"a field of a later version");
            prop_assert_eq!(LinkRecord::decode(&longer), Some(link));
        }

        #[test]
        fn piece_maps_round_trip(runs in runs()) {
            prop_assert_eq!(decode_runs(&encode_runs(&runs), 120), Some(runs.clone()));
            let end = runs.iter().map(|run| run.indexes().end).max();
            if let Some(end) = end {
                prop_assert_eq!(decode_runs(&encode_runs(&runs), end - 1), None);
            }
        }

        #[test]
        fn other_versions_and_truncated_values_count_as_absent(runs in runs(), at in any::<prop::sample::Index>()) {
            let mut value = encode_runs(&runs);
            let cut = at.index(value.len());
            prop_assert_eq!(decode_runs(&value[..cut], 120), None);
            value[0] = PIECE_MAP_VERSION - 1;
            prop_assert_eq!(decode_runs(&value, 120), None);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(value in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut value = value;
            if let Some(version) = value.first_mut() {
                *version = VERSION;
            }
            let _ = (BlobRecord::decode(&value), RepositoryRecord::decode(&value));
            let _ = (TagRecord::decode(&value), LinkRecord::decode(&value));
            if let Some(version) = value.first_mut() {
                *version = PIECE_MAP_VERSION;
            }
            for run in decode_runs(&value, 50).unwrap_or_default() {
                prop_assert!(run.indexes().end <= 50);
            }
        }
    }

    const THREE_PIECES: u64 = 600_000;

    fn states() -> Vec<StateRun> {
        let mut chain =
            darner_proto::hash_states::DigestChain::new(&Digest::sha256(b"x"), THREE_PIECES);
        chain.update(&vec![0; THREE_PIECES as usize]);
        chain.into_states()
    }

    #[test]
    fn states_only_extend_a_piece_map_of_version_0_3() {
        let head = b"\x02\0\0\0\x01\x04seed\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\x03";
        let old = [&head[..], &[7; 96], &[0, 0, 0, 64], &[9; 64]].concat();
        let mut map = decode_piece_map(&old, THREE_PIECES).unwrap();
        assert_eq!(
            (&map.runs[0].hashes[..], map.states.len()),
            (&[[7; 32]; 3][..], 0)
        );
        map.states = states();
        let new = encode_piece_map(&map);
        assert!(new.starts_with(&old) && new.len() > old.len());
        assert_eq!(decode_piece_map(&new, THREE_PIECES), Some(map));
        assert_eq!(
            decode_piece_map(&new[..new.len() - 1], THREE_PIECES),
            decode_piece_map(&old, THREE_PIECES)
        );
    }

    #[test]
    fn mutated_records_do_not_panic() {
        let digest = Digest::sha256(b"x");
        let link = LinkRecord {
            manifest: true,
            media_type: "a/b".to_owned(),
            size: 5,
        };
        let run = PieceRun {
            first: 0,
            hashes: vec![[7; 32]; 3],
            signer: "seed".parse().unwrap(),
            signature: vec![9; 64],
        };
        let good = [
            BlobRecord {
                size: 1,
                last_use: 2,
            }
            .encode(),
            RepositoryRecord {
                public_ms: Some(1),
                used_ms: 2,
            }
            .encode(),
            TagRecord {
                digest,
                checked_ms: 1,
            }
            .encode(),
            link.encode(),
            encode_piece_map(&PieceMap {
                runs: vec![run],
                states: states(),
            }),
        ];
        let good: Vec<_> = good.iter().map(Vec::as_slice).collect();
        darner_mutate::each("store-records", &good, |bytes| {
            let _ = BlobRecord::decode(bytes);
            let _ = ScrubPass::decode(bytes);
            let _ = decode_piece_map(bytes, THREE_PIECES);
            let _ = RepositoryRecord::decode(bytes);
            let _ = TagRecord::decode(bytes);
            let _ = LinkRecord::decode(bytes);
            for run in decode_runs(bytes, 3).into_iter().flatten() {
                assert!(run.indexes().end <= 3);
            }
        });
    }
}
