//! The states that one download knows, and what it may do with them.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{CheckedPiece, DigestChain, PieceEvidence, StateLayout, StateRun};
use crate::digest::Digest;
use crate::piece_map::{self, PieceRun, PieceSigner};

/// Shared by a download's transfers and children. No piece is hashed under its lock.
#[derive(Debug)]
pub struct StateTable {
    digest: Digest,
    size: u64,
    layout: Option<StateLayout>,
    known: Mutex<KnownRuns>,
}

#[derive(Debug)]
struct KnownRuns {
    by_number: Vec<Option<(StateRun, RunOrigin)>>,
    /// The numbers of the runs for children, in order of arrival. Each is listed at most once for
    /// each origin.
    announced: Vec<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunOrigin {
    Untrusted,
    Trusted,
    /// Computed from pieces of other nodes. This node must not sign it before the digest has
    /// matched.
    Computed,
    /// Computed from pieces that this node has read upstream.
    Vouched,
}

impl KnownRuns {
    fn get(&self, number: u32) -> Option<&(StateRun, RunOrigin)> {
        self.by_number.get(number as usize)?.as_ref()
    }

    fn is_improved_by(&self, run: &StateRun, origin: RunOrigin) -> bool {
        match self.get(run.number) {
            None => (run.number as usize) < self.by_number.len(),
            Some((_, RunOrigin::Untrusted)) => origin == RunOrigin::Trusted,
            Some((own, RunOrigin::Computed)) => {
                origin == RunOrigin::Trusted && own.states == run.states
            }
            Some((_, RunOrigin::Trusted | RunOrigin::Vouched)) => false,
        }
    }

    fn set(&mut self, run: StateRun, origin: RunOrigin) {
        let number = run.number;
        self.by_number[number as usize] = Some((run, origin));
        self.announced
            .extend((origin != RunOrigin::Computed).then_some(number));
    }
}

impl StateTable {
    pub fn new(digest: Digest, size: u64) -> Self {
        let layout = StateLayout::of(&digest, size);
        let by_number = vec![None; layout.map_or(0, |layout| layout.runs())];
        Self {
            digest,
            size,
            layout,
            known: Mutex::new(KnownRuns {
                by_number,
                announced: Vec::new(),
            }),
        }
    }

    /// Takes a parent's run. `is_trusted` is called only if the answer matters.
    pub fn learn(&self, run: StateRun, is_trusted: impl FnOnce(&StateRun) -> bool) {
        if !self.known.lock().is_improved_by(&run, RunOrigin::Trusted) {
            return;
        }
        let origin = if is_trusted(&run) {
            RunOrigin::Trusted
        } else {
            RunOrigin::Untrusted
        };
        let mut known = self.known.lock();
        if known.is_improved_by(&run, origin) {
            known.set(run, origin);
        }
    }

    /// Checks a piece from a parent; `None` if it is wrong. It must match trusted states, or else
    /// its hash in `run`. With `needs_hash` only the hash counts.
    pub fn check(
        &self,
        index: u32,
        piece: &[u8],
        run: &Arc<PieceRun>,
        needs_hash: bool,
    ) -> Option<CheckedPiece> {
        let hash = run.hashes.get(index.checked_sub(run.first)? as usize)?;
        let (evidence, is_trusted) = self
            .examine(index, piece)
            .unwrap_or((PieceEvidence::Hash, false));
        let is_right = is_trusted && !needs_hash || piece_map::hash(piece) == *hash;
        is_right.then(|| CheckedPiece {
            run: run.clone(),
            evidence,
        })
    }

    /// Continues `chain` with a piece that it could not skip. States may have arrived since the
    /// piece did.
    pub fn hash_piece(&self, chain: &mut DigestChain, index: u32, piece: &[u8]) {
        if !self
            .examine(index, piece)
            .is_some_and(|(evidence, _)| chain.skip(&evidence))
        {
            chain.update(piece);
        }
    }

    pub fn covers(&self, index: u32) -> bool {
        self.run_of(index).is_some()
    }

    /// Whether the blob has states, and those of this piece are not known yet.
    pub fn will_cover(&self, index: u32) -> bool {
        self.layout.is_some() && !self.covers(index)
    }

    /// The evidence of a piece that matches its states, and whether those are trusted.
    fn examine(&self, index: u32, piece: &[u8]) -> Option<(PieceEvidence, bool)> {
        let (run, origin) = self.run_of(index)?;
        let link = run.link(&self.layout?, index, piece)?;
        Some((PieceEvidence::States(link), origin == RunOrigin::Trusted))
    }

    fn run_of(&self, index: u32) -> Option<(StateRun, RunOrigin)> {
        let layout = self.layout?;
        self.known
            .lock()
            .get(layout.run_at(layout.geometry.bytes_of(index).start))
            .cloned()
    }

    /// Takes the runs that the download's chain has completed. They replace all but equal ones with
    /// a trusted signature. Returns whether children can now be sent states that this node vouches
    /// for.
    pub fn record(&self, chain: &mut DigestChain) -> bool {
        let mut has_vouched = false;
        for (run, is_vouched) in chain.take_runs() {
            let mut known = self.known.lock();
            match known.get(run.number) {
                Some((signed, RunOrigin::Trusted)) if signed.states == run.states => {}
                _ if is_vouched => known.set(run, RunOrigin::Vouched),
                _ => known.set(run, RunOrigin::Computed),
            }
            has_vouched |= is_vouched;
        }
        has_vouched
    }

    /// Whether each run is known. True for content without states.
    pub fn is_full(&self) -> bool {
        self.known.lock().by_number.iter().all(Option::is_some)
    }

    /// How many announcements there have been for children.
    pub fn announcements(&self) -> usize {
        self.known.lock().announced.len()
    }

    /// Up to `limit` announcements for a child that has had `sent` of them.
    pub fn announce(&self, sent: usize, limit: usize, signer: &PieceSigner) -> Vec<StateRun> {
        let KnownRuns {
            by_number,
            announced,
        } = &mut *self.known.lock();
        let signed = |number: &u32| {
            let (run, origin) = by_number[*number as usize].as_mut()?;
            if *origin == RunOrigin::Vouched {
                run.sign(signer, &self.digest, self.size);
            }
            Some(run.clone())
        };
        announced
            .iter()
            .skip(sent)
            .take(limit)
            .filter_map(signed)
            .collect()
    }

    /// All runs. They are the blob's true states once the whole chain is recorded, and its digest
    /// has matched.
    pub fn runs(&self) -> Vec<StateRun> {
        self.known
            .lock()
            .by_number
            .iter()
            .flatten()
            .map(|(run, _)| run.clone())
            .collect()
    }
}
