//! Decides which pieces a reader announces only together with their
//! [states](darner_proto::hash_states). Pure.
//!
//! A child that gets a piece before its states hashes it twice: with BLAKE3 to check it, and
//! serially for the digest. The states of a run exist once all of its pieces, and all before them,
//! have been read and hashed. So a piece waits for them if it has arrived in order, and the rest of
//! its run is expected within [`MAX_WAIT`].
//!
//! The last run never waits, since every child would end that much later.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::hash_states::pieces_per_run;
use darner_proto::piece_set::PieceSet;

/// A reader that is slower than one run in this time gains only for the last pieces of each run.
const MAX_WAIT: Duration = Duration::from_millis(1500);
/// The reader's hash is less than this many runs behind, and older pieces have their states.
const RECENT_RUNS: u32 = 5;
/// In a shorter window, the reader would wait for children that wait for the states.
const MIN_RUNS_AHEAD: u32 = 2;

#[derive(Debug)]
pub(super) struct StateWait {
    /// The pieces in a run.
    run: u32,
    /// The pieces that may wait, with those that are still to arrive.
    waiting: Range<u32>,
    /// The last pieces that were read in order, and when.
    recent: VecDeque<(u32, Duration)>,
}

impl StateWait {
    pub(super) fn new(geometry: Geometry) -> Self {
        let run = pieces_per_run(geometry.size());
        Self {
            run: run.unwrap_or(1),
            waiting: 0..run.map_or(0, |run| (geometry.pieces() - 1) / run * run),
            recent: VecDeque::new(),
        }
    }

    /// `ahead` is the room of a window.
    pub(super) fn pieces(&self, ahead: Option<u32>) -> Range<u32> {
        match ahead {
            Some(ahead) if ahead < MIN_RUNS_AHEAD * self.run => 0..0,
            _ => self.waiting.clone(),
        }
    }

    /// A piece has come from upstream, and is in `held`.
    pub(super) fn read(&mut self, now: Duration, index: u32, held: &PieceSet) {
        if held.end_of_run(0) != index + 1 {
            return self.release(index);
        }
        self.recent.push_back((index, now));
        if self.recent.len() > (RECENT_RUNS * self.run) as usize
            && let Some((oldest, _)) = self.recent.pop_front()
        {
            self.release(oldest);
        }
        self.tick(now);
    }

    /// Ends the wait of this piece and of all before it.
    pub(super) fn release(&mut self, index: u32) {
        self.waiting.start = self.waiting.start.max(index + 1).min(self.waiting.end);
    }

    /// A child's client reads short ranges, and each of them is urgent.
    pub(super) fn release_all(&mut self) {
        self.waiting.start = self.waiting.end;
    }

    pub(super) fn tick(&mut self, now: Duration) {
        let (Some(&(_, since)), Some(&(newest, _))) = (self.recent.front(), self.recent.back())
        else {
            return;
        };
        // The rate is unknown after one piece.
        let interval = now
            .saturating_sub(since)
            .checked_div(self.recent.len() as u32 - 1);
        let is_late = |(index, read_at): &&(u32, Duration)| {
            let missing = (index + 1)
                .next_multiple_of(self.run)
                .saturating_sub(newest + 1);
            interval.is_none_or(|interval| now + interval * missing >= *read_at + MAX_WAIT)
        };
        if let Some(&(index, _)) = self.recent.iter().rfind(is_late) {
            self.release(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// 64 pieces in runs of eight.
    const SIZE: u64 = 16 << 20;

    /// The pieces that wait from their arrival until their run is complete, if one arrives every
    /// `interval`.
    fn announced_with_states(interval: Duration) -> Vec<u32> {
        let geometry = Geometry::of(SIZE);
        let (mut wait, mut held) = (StateWait::new(geometry), PieceSet::empty(geometry.pieces()));
        let mut waited = Vec::new();
        for index in 0..geometry.pieces() {
            held.insert(index);
            wait.read(interval * index, index, &held);
            if (index + 1) % wait.run == 0 {
                let run = index + 1 - wait.run..=index;
                waited.extend(run.filter(|it| wait.pieces(None).contains(it)));
            }
        }
        waited
    }

    #[test]
    fn all_pieces_of_a_fast_read_wait_except_the_first_and_the_last_run() {
        assert_eq!(
            announced_with_states(Duration::from_millis(20)),
            Vec::from_iter(1..56)
        );
    }

    #[test]
    fn only_the_last_pieces_in_each_run_of_a_slow_read_wait() {
        let expected = (0..56).filter(|index| index % 8 >= 5);
        assert_eq!(
            announced_with_states(Duration::from_millis(600)),
            Vec::from_iter(expected)
        );
    }

    #[test]
    fn nothing_waits_in_a_small_blob_a_cramped_window_or_for_an_urgent_child() {
        assert!(
            StateWait::new(Geometry::of(2 << 20))
                .pieces(None)
                .is_empty()
        );
        assert!(StateWait::new(Geometry::of(0)).pieces(None).is_empty());
        let mut wait = StateWait::new(Geometry::of(SIZE));
        assert!(wait.pieces(Some(15)).is_empty() && !wait.pieces(Some(16)).is_empty());
        wait.release_all();
        assert!(wait.pieces(None).is_empty());
    }

    proptest! {
        #[test]
        fn no_piece_waits_too_long_or_behind_a_gap(
            steps in prop::collection::vec((0u64..900, prop::option::weighted(0.1, 0u32..64)), 1..100),
        ) {
            let geometry = Geometry::of(SIZE);
            let (mut wait, mut held) = (StateWait::new(geometry), PieceSet::empty(geometry.pieces()));
            let (mut now, mut read) = (Duration::ZERO, Vec::new());
            for (pause, jump) in steps {
                let index = jump.unwrap_or(held.end_of_run(0).min(63));
                now += Duration::from_millis(pause);
                if held.insert(index) {
                    wait.read(now, index, &held);
                    read.push((index, now));
                }
                wait.tick(now);
                for (index, at) in read.iter().filter(|it| wait.pieces(None).contains(&it.0)) {
                    prop_assert!(now < *at + MAX_WAIT && *index < held.end_of_run(0));
                }
            }
        }
    }
}
