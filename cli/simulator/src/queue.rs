//! The event queue, ordered by time, and the seeded generator that is the only source of
//! randomness.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::time::Duration;

/// Nanoseconds since the model's clock began.
pub(crate) type Time = u64;

/// A duration as the model counts it.
pub(crate) fn nanos(duration: Duration) -> Time {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A time slice is `2^SLICE` nanoseconds. In a busy model a few dozen events fall into one.
const SLICE: u32 = 13;
/// Slices in the wheel, a power of two. Few events lie beyond their 0.27 s.
const SLICES: u64 = 1 << 15;

/// Events ordered by time, then by insertion.
///
/// This is a timing wheel: only the current slice is sorted, so the cost per event is independent
/// of their number. Buffers of past slices are reused, so that the working set stays in the CPU
/// cache.
#[derive(Debug)]
pub(crate) struct Queue<E> {
    /// Events of the current slice, the next one last.
    present: Vec<SimQueueEntry<E>>,
    /// Events added to the current slice after it was sorted.
    inserted: BinaryHeap<SimQueueEntry<E>>,
    slice: u64,
    /// Memory that no slice uses.
    spare: Vec<Vec<SimQueueEntry<E>>>,
    /// Events of the following slices, indexed by slice.
    wheel: Vec<Vec<SimQueueEntry<E>>>,
    /// The slices of the wheel that have events. In a small cluster nearly all others are empty.
    occupied: BinaryHeap<Reverse<u64>>,
    /// Events beyond the wheel.
    later: BinaryHeap<SimQueueEntry<E>>,
    next: u64,
    /// When the event taken last happened.
    pub(crate) now: Time,
    /// The number of events taken.
    pub(crate) taken: u64,
}

#[derive(Debug)]
struct SimQueueEntry<E> {
    at: Time,
    number: u64,
    event: E,
}

impl<E> Queue<E> {
    pub(crate) fn new() -> Self {
        Self {
            present: Vec::new(),
            inserted: BinaryHeap::new(),
            slice: 0,
            spare: Vec::new(),
            wheel: (0..SLICES).map(|_| Vec::new()).collect(),
            occupied: BinaryHeap::new(),
            later: BinaryHeap::new(),
            next: 0,
            now: 0,
            taken: 0,
        }
    }

    /// Schedules `event` after a delay.
    pub(crate) fn after(&mut self, after: Time, event: E) {
        self.at(self.now.saturating_add(after), event);
    }

    /// Schedules `event` at `at`, or now if that has passed.
    pub(crate) fn at(&mut self, at: Time, event: E) {
        let number = self.next;
        self.next += 1;
        let at = at.max(self.now);
        let entry = SimQueueEntry { at, number, event };
        let slice = at >> SLICE;
        if slice <= self.slice {
            self.inserted.push(entry);
        } else if slice - self.slice < SLICES {
            let entries = &mut self.wheel[wheel_index(slice)];
            if entries.is_empty() {
                *entries = self.spare.pop().unwrap_or_default();
                self.occupied.push(Reverse(slice));
            }
            entries.push(entry);
        } else {
            self.later.push(entry);
        }
    }

    /// Pops the next event and advances the clock to it.
    pub(crate) fn take(&mut self) -> Option<E> {
        loop {
            if let Some(entry) = self.first() {
                self.now = entry.at;
                self.taken += 1;
                return Some(entry.event);
            }
            self.advance()?;
        }
    }

    /// Pops the next event of the current slice.
    fn first(&mut self) -> Option<SimQueueEntry<E>> {
        match (self.present.last(), self.inserted.peek()) {
            (Some(present), Some(inserted)) if present < inserted => self.inserted.pop(),
            (None, _) => self.inserted.pop(),
            (Some(_), _) => self.present.pop(),
        }
    }

    /// Goes on to the first slice in which anything happens.
    fn advance(&mut self) -> Option<()> {
        let next_in_wheel = self.occupied.peek().map(|Reverse(slice)| *slice);
        let next_later = self.later.peek().map(|entry| entry.at >> SLICE);
        self.slice = next_in_wheel.into_iter().chain(next_later).min()?;
        if next_in_wheel == Some(self.slice) {
            self.occupied.pop();
        }
        let slice = std::mem::take(&mut self.wheel[wheel_index(self.slice)]);
        let spare = std::mem::replace(&mut self.present, slice);
        if spare.capacity() > 0 {
            self.spare.push(spare);
        }
        while let Some(entry) = self.later.peek()
            && entry.at >> SLICE <= self.slice
        {
            self.present.extend(self.later.pop());
        }
        self.present.sort_unstable();
        Some(())
    }
}

/// The position of a slice in the wheel.
fn wheel_index(slice: u64) -> usize {
    usize::try_from(slice % SLICES).unwrap_or(0)
}

impl<E> PartialEq for SimQueueEntry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for SimQueueEntry<E> {}

impl<E> PartialOrd for SimQueueEntry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for SimQueueEntry<E> {
    /// Reversed, because both the heap and the sorted list pop the greatest entry.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

/// Splitmix64: small, fast, and the same everywhere.
#[derive(Debug, Clone)]
pub(crate) struct SimRng(u64);

impl SimRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// One of `0..end`, each as likely; 0 when there is none.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        let wide = u128::from(self.next()) * u128::from(end);
        u64::try_from(wide >> 64).unwrap_or(0)
    }

    /// `count` of `0..of`, in no order.
    pub(crate) fn some(&mut self, count: usize, of: usize) -> Vec<usize> {
        let mut all: Vec<_> = (0..of).collect();
        for at in 0..count.min(of) {
            let other = at + usize::try_from(self.below((of - at) as u64)).unwrap_or(0);
            all.swap(at, other);
        }
        all.truncate(count);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_order() {
        let mut queue = Queue::new();
        for (at, name) in [(5, 'c'), (1, 'a'), (5, 'd'), (3, 'b')] {
            queue.at(at, name);
        }
        let order: String = std::iter::from_fn(|| queue.take()).collect();
        assert_eq!((order.as_str(), queue.now), ("abcd", 5));
    }

    #[test]
    fn events_added_during_a_run_stay_ordered() {
        // Against a sorted list, over distances within a slice, around the wheel and beyond it.
        let mut rng = SimRng::new(3);
        let mut queue = Queue::new();
        let mut expected = Vec::new();
        let mut number = 0u64;
        for _ in 0..20_000 {
            let digits = rng.below(34);
            let after = rng.below(1 << digits);
            if rng.below(3) > 0 || expected.is_empty() {
                expected.push((queue.now + after, number));
                queue.after(after, number);
                number += 1;
                continue;
            }
            let earliest = expected.iter().copied().min().expect("not empty");
            expected.retain(|one| *one != earliest);
            assert_eq!(queue.take(), Some(earliest.1));
            assert_eq!(queue.now, earliest.0);
        }
        expected.sort_unstable();
        let order: Vec<_> = std::iter::from_fn(|| Some((queue.take()?, queue.now))).collect();
        let expected: Vec<_> = expected.into_iter().map(|(at, one)| (one, at)).collect();
        assert_eq!(order, expected);
    }

    #[test]
    fn the_rng_is_uniform_and_deterministic() {
        let draw = || {
            let mut rng = SimRng::new(7);
            (0..8000).map(move |_| rng.below(8)).collect::<Vec<_>>()
        };
        assert_eq!(draw(), draw());
        for value in 0..8 {
            let count = draw().iter().filter(|one| **one == value).count();
            assert!((850..1150).contains(&count), "{value}: {count}");
        }
        let mut some = SimRng::new(1).some(30, 100);
        some.sort_unstable();
        some.dedup();
        assert_eq!(some.len(), 30);
    }
}
