//! Random schedules of requests, uploads, disconnects and passing time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use darner_proto::piece_set::PieceSet;
use proptest::prelude::*;

use super::tests::{at, holding};
use super::*;

const PIECES: u32 = 17;
const SLOTS: u32 = 3;

#[derive(Debug, Clone)]
enum UploadScheduleStep {
    Ask {
        child: u64,
        priority: Priority,
        want: Range<u32>,
    },
    Gain(u32),
    Watch(u64),
    End {
        which: usize,
        sent: bool,
    },
    Pass(u64),
}

fn priority() -> impl Strategy<Value = Priority> {
    prop_oneof![
        Just(Priority::Background),
        Just(Priority::Awaited),
        Just(Priority::Urgent),
    ]
}

fn step() -> impl Strategy<Value = UploadScheduleStep> {
    prop_oneof![
        4 => (0..5u64, priority(), 0..PIECES, 1..6u32).prop_map(|(child, priority, first, count)| UploadScheduleStep::Ask {
            child,
            priority,
            want: first..(first + count).min(PIECES),
        }),
        2 => (0..PIECES).prop_map(UploadScheduleStep::Gain),
        1 => (0..5u64).prop_map(UploadScheduleStep::Watch),
        3 => (0..8usize, any::<bool>()).prop_map(|(which, sent)| UploadScheduleStep::End { which, sent }),
        2 => (0..400u64).prop_map(UploadScheduleStep::Pass),
    ]
}

/// A model of the driver that checks the invariants.
struct UploadModel {
    uploads: Uploads,
    source: bool,
    held: PieceSet,
    now: u64,
    last: u64,
    open: BTreeMap<u64, Range<u32>>,
    sending: BTreeSet<u64>,
    /// All requests that were ever served.
    served: BTreeSet<u64>,
}

impl UploadModel {
    fn new(source: bool) -> Self {
        Self {
            uploads: Uploads::new(SLOTS),
            source,
            held: PieceSet::empty(PIECES),
            now: 0,
            last: 0,
            open: BTreeMap::new(),
            sending: BTreeSet::new(),
            served: BTreeSet::new(),
        }
    }

    fn apply(&mut self, event: UploadEvent<'_>) {
        for action in self.uploads.apply(at(self.now), event) {
            match action {
                UploadAction::Send { request, pieces } => {
                    let want = self.open.remove(&request).expect("it waited");
                    assert!(!pieces.is_empty());
                    for piece in pieces {
                        assert!(want.contains(&piece), "not wanted");
                        assert!(self.held.contains(piece), "not held");
                    }
                    self.sending.insert(request);
                    self.served.insert(request);
                }
                UploadAction::Busy { request, .. } | UploadAction::NotHeld { request } => {
                    self.open.remove(&request).expect("it waited");
                }
            }
        }
        assert!(self.sending.len() <= SLOTS as usize, "beyond its slots");
        assert_eq!(self.sending.len(), self.uploads.sending());
        assert_eq!(self.open.len(), self.uploads.waiting());
        let queue_capacity = SLOTS as usize + EXTRA_QUEUE_LENGTH;
        assert!(self.open.len() <= queue_capacity, "the queue is too long");
    }

    fn take(&mut self, step: UploadScheduleStep) {
        if let UploadScheduleStep::Gain(piece) = step {
            self.held.insert(piece);
        }
        let held = self.held.clone();
        match step {
            UploadScheduleStep::Ask {
                child,
                priority,
                want,
            } => {
                self.last += 1;
                self.open.insert(self.last, want.clone());
                self.apply(UploadEvent::Asked {
                    is_window: false,
                    request: self.last,
                    child: UploadChildId(child),
                    priority,
                    holding: holding(&held, self.source),
                    want: &[want],
                });
            }
            UploadScheduleStep::Gain(_) => {
                self.apply(UploadEvent::Has(holding(&held, self.source)))
            }
            UploadScheduleStep::Watch(child) => self.apply(UploadEvent::Watched {
                is_window: false,
                child: UploadChildId(child),
                holding: holding(&held, self.source),
            }),
            UploadScheduleStep::End { which, sent } => {
                let live: Vec<_> = self
                    .sending
                    .iter()
                    .chain(self.open.keys())
                    .copied()
                    .collect();
                let Some(request) = live.get(which).copied() else {
                    return;
                };
                self.open.remove(&request);
                let sent = self.sending.remove(&request) && sent;
                self.apply(if sent {
                    UploadEvent::Sent { request }
                } else {
                    UploadEvent::Gone { request }
                });
            }
            UploadScheduleStep::Pass(ms) => {
                self.now += ms;
                self.apply(UploadEvent::Tick);
            }
        }
    }

    /// Finishes uploads and advances the time; every request must then have an answer.
    fn settle(&mut self) {
        for _ in 0..100 {
            if let Some(request) = self.sending.pop_first() {
                self.apply(UploadEvent::Sent { request });
            } else if let Some(due) = self.uploads.next() {
                self.now = self.now.max(due.as_millis() as u64 + 1);
                self.apply(UploadEvent::Tick);
            } else {
                break;
            }
        }
        assert!(self.open.is_empty(), "a request was never answered");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6000))]

    #[test]
    fn slots_hold_and_every_request_is_answered(
        source in any::<bool>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut world = UploadModel::new(source);
        for step in steps {
            world.take(step);
        }
        world.settle();
        // A held piece can always be fetched, after one retry at most.
        let held: Vec<_> = world.held.iter().collect();
        for piece in held {
            let before = world.last;
            for _ in 0..2 {
                world.take(UploadScheduleStep::Ask { child: 9, priority: Priority::Background, want: piece..piece + 1 });
                world.settle();
                if world.served.contains(&world.last) {
                    break;
                }
            }
            prop_assert!(world.served.contains(&world.last), "{} from {before}", piece);
        }
    }
}
