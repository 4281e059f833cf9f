//! The journal of a download: the pieces that were written, and their expected hashes.
//!
//! Records are only appended. Each is `length u32, kind u8, payload, checksum`. Reading stops at
//! the first incomplete or damaged record, and writing continues there. The journal is not trusted:
//! after a restart, the pieces themselves are hashed. With a journal of another version, the
//! download starts again.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::{Buf as _, BufMut as _};
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::piece_map::PieceRun;

use super::disk;
use super::encoding::{decode_runs, encode_runs};

/// Since 2, content of up to 256 MiB has smaller pieces.
const VERSION: u8 = 2;
const BEGIN: u8 = 0;
const RUN: u8 = 1;
const HELD: u8 = 2;
const CHECKSUM: usize = 8;
/// Longer than any regular journal: 65,536 pieces that are signed separately take 12 MiB. Pieces
/// beyond this are not recorded, and are downloaded again after a restart.
const MAX_LENGTH: u64 = 32 << 20;

#[derive(Debug)]
pub(super) struct PieceJournal {
    file: File,
    end: u64,
    /// The number of each run in the order of the file.
    numbers: HashMap<(u32, Vec<u8>), u32>,
    /// The number of runs in the file.
    runs: u32,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct JournaledPieces {
    pub(super) runs: Vec<PieceRun>,
    /// Pieces with the number of the run that has their hash.
    pub(super) held: Vec<(u32, u32)>,
}

impl PieceJournal {
    /// Starts a journal in an empty file.
    pub(super) fn begin(file: File, digest: &Digest, size: u64) -> io::Result<Self> {
        let mut journal = Self {
            file,
            end: 0,
            numbers: HashMap::new(),
            runs: 0,
        };
        let mut payload = vec![VERSION];
        payload.put_u64(size);
        payload.extend_from_slice(&digest.to_wire());
        journal.add(&record(BEGIN, &payload))?;
        Ok(journal)
    }

    /// Continues a journal; `None` if it is for another content or version.
    pub(super) fn resume(
        file: File,
        digest: &Digest,
        size: u64,
    ) -> io::Result<Option<(Self, JournaledPieces)>> {
        let length = file.metadata()?.len().min(MAX_LENGTH);
        let bytes = disk::read(&file, 0..length)?;
        let Some((journaled, end)) = parse(&bytes, digest, size) else {
            return Ok(None);
        };
        file.set_len(end)?;
        let numbers = journaled
            .runs
            .iter()
            .zip(0..)
            .map(|(run, number)| (key(run), number));
        let journal = Self {
            file,
            end,
            numbers: numbers.collect(),
            runs: u32::try_from(journaled.runs.len()).unwrap_or(u32::MAX),
        };
        Ok(Some((journal, journaled)))
    }

    /// Records a written piece and its signed hash.
    pub(super) fn note(&mut self, index: u32, run: &PieceRun) -> io::Result<()> {
        let known = self.numbers.get(&key(run)).copied();
        let number = known.unwrap_or(self.runs);
        let mut records = Vec::new();
        if known.is_none() {
            records = record(RUN, &encode_runs(std::slice::from_ref(run)));
        }
        let mut held = Vec::with_capacity(8);
        held.put_u32(index);
        held.put_u32(number);
        records.extend(record(HELD, &held));
        if self.end + records.len() as u64 > MAX_LENGTH {
            return Ok(());
        }
        self.add(&records)?;
        if known.is_none() {
            self.numbers.insert(key(run), number);
            self.runs += 1;
        }
        Ok(())
    }

    /// Empties the journal and stops recording.
    pub(super) fn forget(&mut self) -> io::Result<()> {
        self.end = MAX_LENGTH;
        self.file.set_len(0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn add(&mut self, records: &[u8]) -> io::Result<()> {
        // The remains of a failed write are overwritten by the next one.
        self.file.write_all_at(records, self.end)?;
        self.end += records.len() as u64;
        Ok(())
    }
}

/// Runs with the same signature are equal, since it covers the whole run.
fn key(run: &PieceRun) -> (u32, Vec<u8>) {
    (run.first, run.signature.clone())
}

fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(payload.len() + 5 + CHECKSUM);
    record.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    record.put_u8(kind);
    record.extend_from_slice(payload);
    let checksum = checksum(&record);
    record.extend_from_slice(&checksum);
    record
}

fn checksum(record: &[u8]) -> [u8; CHECKSUM] {
    let mut sum = [0; CHECKSUM];
    sum.copy_from_slice(&blake3::hash(record).as_bytes()[..CHECKSUM]);
    sum
}

/// Splits off the first record: its kind, its payload, and the rest.
fn first(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let mut rest = bytes;
    let length = usize::try_from(rest.try_get_u32().ok()?).ok()?;
    let kind = rest.try_get_u8().ok()?;
    let (payload, rest) = rest.split_at_checked(length)?;
    let (sum, rest) = rest.split_at_checked(CHECKSUM)?;
    (checksum(&bytes[..5 + length]) == sum).then_some((kind, payload, rest))
}

/// The valid records, and the position after them.
fn parse(bytes: &[u8], digest: &Digest, size: u64) -> Option<(JournaledPieces, u64)> {
    let (kind, mut payload, mut rest) = first(bytes)?;
    let header_matches = kind == BEGIN
        && payload.try_get_u8().ok()? == VERSION
        && payload.try_get_u64().ok()? == size
        && payload == digest.to_wire();
    if !header_matches {
        return None;
    }
    let pieces = Geometry::of(size).pieces();
    let mut journaled = JournaledPieces::default();
    while let Some((kind, payload, after)) = first(rest) {
        if take(&mut journaled, kind, payload, pieces).is_none() {
            break;
        }
        rest = after;
    }
    Some((journaled, (bytes.len() - rest.len()) as u64))
}

fn take(journaled: &mut JournaledPieces, kind: u8, mut payload: &[u8], pieces: u32) -> Option<()> {
    match kind {
        RUN => {
            let [run] = <[PieceRun; 1]>::try_from(decode_runs(payload, pieces)?).ok()?;
            journaled.runs.push(run);
        }
        HELD => {
            let index = payload.try_get_u32().ok()?;
            let number = payload.try_get_u32().ok()?;
            let run = journaled.runs.get(usize::try_from(number).ok()?)?;
            if !run.indexes().contains(&index) {
                return None;
            }
            journaled.held.push((index, number));
        }
        // Records of unknown kinds can be skipped.
        _ => {}
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: u64 = 40 << 20;

    fn run(first: u32, length: u32, signature: u8) -> PieceRun {
        PieceRun {
            first,
            hashes: (0..length)
                .map(|n| [u8::try_from(n).unwrap(); 32])
                .collect(),
            signer: "seed".parse().unwrap(),
            signature: vec![signature; 64],
        }
    }

    fn written(notes: &[(u32, PieceRun)]) -> (Vec<u8>, Digest) {
        let digest = Digest::sha256(b"content");
        let file = tempfile::tempfile().unwrap();
        let mut journal = PieceJournal::begin(file.try_clone().unwrap(), &digest, SIZE).unwrap();
        for (index, run) in notes {
            journal.note(*index, run).unwrap();
        }
        let length = file.metadata().unwrap().len();
        (disk::read(&file, 0..length).unwrap(), digest)
    }

    #[test]
    fn signed_run_of_many_pieces_is_written_once() {
        let long = run(0, 40, 1);
        let notes: Vec<_> = (0..40).map(|index| (index, long.clone())).collect();
        let (bytes, digest) = written(&notes);
        let (journaled, end) = parse(&bytes, &digest, SIZE).unwrap();
        assert_eq!(journaled.runs, [long]);
        assert_eq!(journaled.held.len(), 40);
        assert_eq!(end, bytes.len() as u64);
        assert!(bytes.len() < 4096, "{}", bytes.len());
    }

    #[test]
    fn journal_of_another_content_or_version_is_ignored() {
        let (mut bytes, digest) = written(&[(3, run(3, 1, 1))]);
        assert_eq!(parse(&bytes, &digest, SIZE + 1), None);
        assert_eq!(parse(&bytes, &Digest::sha256(b"other"), SIZE), None);
        let mut payload = vec![VERSION + 1];
        payload.put_u64(SIZE);
        payload.extend_from_slice(&digest.to_wire());
        bytes = record(BEGIN, &payload);
        assert_eq!(parse(&bytes, &digest, SIZE), None);
    }

    proptest! {
        #[test]
        fn torn_tail_loses_only_the_last_record(
            notes in prop::collection::vec((0u32..40, any::<u8>()), 1..30),
            cut in any::<prop::sample::Index>(),
            garbage in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let notes: Vec<_> = notes
                .into_iter()
                .map(|(index, signature)| (index, run(index, 1, signature)))
                .collect();
            let (bytes, digest) = written(&notes);
            let mut torn = bytes[..cut.index(bytes.len())].to_vec();
            torn.extend(&garbage);
            let Some((journaled, end)) = parse(&torn, &digest, SIZE) else {
                return Ok(());
            };
            prop_assert!(journaled.held.len() <= notes.len());
            for ((index, number), (wrote, run)) in journaled.held.iter().zip(&notes) {
                prop_assert_eq!(index, wrote);
                prop_assert_eq!(&journaled.runs[*number as usize], run);
            }
            // New records follow the last intact one.
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&torn, 0).unwrap();
            let (mut journal, _) = PieceJournal::resume(file.try_clone().unwrap(), &digest, SIZE)
                .unwrap()
                .unwrap();
            journal.note(39, &run(39, 1, 7)).unwrap();
            let whole = disk::read(&file, 0..file.metadata().unwrap().len()).unwrap();
            prop_assert!(end as usize <= torn.len());
            let (after, _) = parse(&whole, &digest, SIZE).unwrap();
            prop_assert_eq!(after.held.len(), journaled.held.len() + 1);
        }
    }

    #[test]
    fn mutated_journals_end_at_the_corruption() {
        let digest = Digest::sha256(b"x");
        let mut begin = vec![VERSION];
        begin.extend(SIZE.to_be_bytes());
        begin.extend(digest.to_wire());
        let begin = record(BEGIN, &begin);
        let journaled = [&begin[..], &record(BEGIN + 1, b"payload")[..]].concat();
        darner_mutate::each("download-journals", &[&begin, &journaled], |bytes| {
            if let Some((_, end)) = parse(bytes, &digest, SIZE) {
                assert!(end <= bytes.len() as u64 && end >= begin.len() as u64);
            }
        });
    }
}
