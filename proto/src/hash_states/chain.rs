//! The digest of a content, from its bytes and from pieces that were hashed already.

use std::ops::Range;

use darner_sha256::{BLOCK_LENGTH, HashState};

use super::{ChainLink, PieceEvidence, StateLayout, StateRun};
use crate::digest::{Digest, Hasher};

/// Goes through a content in order, and records its states if it has any. It trusts no node.
#[derive(Debug)]
pub struct DigestChain {
    size: u64,
    position: u64,
    hash: ChainHash,
}

#[derive(Debug)]
enum ChainHash {
    Plain(Hasher),
    Recording(StateRecorder),
}

#[derive(Debug)]
struct StateRecorder {
    layout: StateLayout,
    state: HashState,
    /// The bytes after the last whole block.
    tail: Vec<u8>,
    /// The states of the incomplete run.
    states: Vec<HashState>,
    /// The latest consecutive pieces that this node has read upstream.
    vouched: Range<u64>,
    /// Complete runs, and whether this node has read all their pieces upstream.
    runs: Vec<(StateRun, bool)>,
}

impl DigestChain {
    pub fn new(digest: &Digest, size: u64) -> Self {
        let hash = match StateLayout::of(digest, size) {
            Some(layout) => ChainHash::Recording(StateRecorder {
                layout,
                state: HashState::INITIAL,
                tail: Vec::new(),
                states: vec![HashState::INITIAL],
                vouched: 0..0,
                runs: Vec::new(),
            }),
            None => ChainHash::Plain(digest.hasher()),
        };
        Self {
            size,
            position: 0,
            hash,
        }
    }

    /// The offset of the next byte.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Passes over the next piece if its evidence continues the chain. Otherwise the caller must
    /// hash its bytes.
    pub fn skip(&mut self, evidence: &PieceEvidence) -> bool {
        let ChainHash::Recording(recorder) = &mut self.hash else {
            return false;
        };
        match evidence {
            PieceEvidence::States(link)
                if link.bytes.start == self.position && recorder.follow(link) =>
            {
                self.position = link.bytes.end;
                return true;
            }
            PieceEvidence::Upstream => recorder.vouch_for_piece_at(self.position),
            PieceEvidence::States(_) | PieceEvidence::Hash => {}
        }
        false
    }

    /// Hashes the next bytes serially.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.hash {
            ChainHash::Plain(hasher) => hasher.update(bytes),
            ChainHash::Recording(recorder) => recorder.update(self.position, bytes),
        }
        self.position += bytes.len() as u64;
    }

    /// `None` unless the chain is exactly at the content's end.
    pub fn digest(&self) -> Option<Digest> {
        (self.position == self.size).then(|| match &self.hash {
            ChainHash::Plain(hasher) => hasher.clone().finish(),
            ChainHash::Recording(recorder) => Digest::Sha256(recorder.state.to_bytes()),
        })
    }

    /// The recorded states, unsigned.
    pub fn into_states(mut self) -> Vec<StateRun> {
        self.take_runs().into_iter().map(|(run, _)| run).collect()
    }

    pub(super) fn take_runs(&mut self) -> Vec<(StateRun, bool)> {
        match &mut self.hash {
            ChainHash::Plain(_) => Vec::new(),
            ChainHash::Recording(recorder) => std::mem::take(&mut recorder.runs),
        }
    }
}

impl StateRecorder {
    fn follow(&mut self, link: &ChainLink) -> bool {
        let states = &link.run[self.layout.states_of(&link.bytes)];
        if states[0] != self.state {
            return false;
        }
        self.state = states[states.len() - 1];
        self.record(&states[1..], link.bytes.end);
        true
    }

    fn vouch_for_piece_at(&mut self, offset: u64) {
        let geometry = self.layout.geometry;
        let bytes = geometry.bytes_of(geometry.piece_at(offset));
        if self.vouched.end < bytes.start {
            self.vouched.start = bytes.start;
        }
        self.vouched.end = bytes.end;
    }

    fn update(&mut self, mut position: u64, mut bytes: &[u8]) {
        let size = self.layout.geometry.size();
        while !bytes.is_empty() && position < size {
            let segment_end = size.min((position + 1).next_multiple_of(self.layout.segment_length));
            let part;
            (part, bytes) = bytes.split_at(bytes.len().min((segment_end - position) as usize));
            self.hash(part);
            position += part.len() as u64;
            if position == size {
                self.state.finish(&self.tail, size);
            }
            if position == segment_end {
                self.record(&[self.state], position);
            }
        }
    }

    fn hash(&mut self, bytes: &[u8]) {
        let missing = self.tail.len().next_multiple_of(BLOCK_LENGTH) - self.tail.len();
        let (head, bytes) = bytes.split_at(missing.min(bytes.len()));
        self.tail.extend_from_slice(head);
        if self.tail.len() == BLOCK_LENGTH {
            self.state.advance(self.tail.as_chunks().0);
            self.tail.clear();
        }
        let (blocks, tail) = bytes.as_chunks();
        self.state.advance(blocks);
        self.tail.extend_from_slice(tail);
    }

    /// Adds the states of the segments up to `end`.
    fn record(&mut self, states: &[HashState], end: u64) {
        self.states.extend_from_slice(states);
        let number = self.layout.run_at(end - 1);
        let bytes = self.layout.bytes_of_run(number);
        if end == bytes.end {
            let states = std::mem::replace(&mut self.states, vec![self.state]).into();
            let is_vouched = self.vouched.start <= bytes.start && bytes.end <= self.vouched.end;
            self.runs.push((
                StateRun {
                    number,
                    states,
                    signed: None,
                },
                is_vouched,
            ));
        }
    }
}
