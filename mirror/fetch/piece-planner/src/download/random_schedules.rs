//! Random schedules: parents that serve, are busy, fail, stall and go, until one honest one is
//! left.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::tests::{at, download, geometry_of, offer, parents};
use super::*;
use darner_proto::id::Role;
use darner_proto::scheduler::FailureKind;

const PIECES: u32 = 10;
const NAMES: [(&str, Role); 4] = [
    ("a", Role::Mirror),
    ("b", Role::Mirror),
    ("c", Role::Mirror),
    ("seed", Role::Seed),
];

#[derive(Debug, Clone)]
enum RandomDownloadStep {
    Offer {
        parent: usize,
        first: u32,
        count: u32,
    },
    Answer {
        which: usize,
        choice: usize,
    },
    Deliver(usize),
    End {
        which: usize,
        end: RequestEnd,
    },
    Close(usize),
    Pass(u64),
}

fn step() -> impl Strategy<Value = RandomDownloadStep> {
    let end = prop_oneof![
        Just(RequestEnd::Busy { again: None }),
        Just(RequestEnd::Failed(FailureKind::Unreachable)),
        Just(RequestEnd::Failed(FailureKind::NotHeld)),
        Just(RequestEnd::Failed(FailureKind::WrongBytes)),
    ];
    prop_oneof![
        3 => (0..4usize, 0..PIECES, 1..6u32)
            .prop_map(|(parent, first, count)| RandomDownloadStep::Offer { parent, first, count }),
        3 => (0..9usize, 0..9usize).prop_map(|(which, choice)| RandomDownloadStep::Answer { which, choice }),
        3 => (0..9usize).prop_map(RandomDownloadStep::Deliver),
        1 => (0..9usize, end).prop_map(|(which, end)| RandomDownloadStep::End { which, end }),
        1 => (0..3usize).prop_map(RandomDownloadStep::Close),
        2 => (0..900u64).prop_map(RandomDownloadStep::Pass),
    ]
}

struct OpenTestFetch {
    parent: String,
    want: Vec<u32>,
    chosen: Option<u32>,
}

struct RandomDownloadRun {
    download: DownloadState,
    now: u64,
    trusted: PieceSet,
    open: BTreeMap<u64, OpenTestFetch>,
    ended: bool,
}

impl RandomDownloadRun {
    fn new() -> Self {
        let mut world = Self {
            download: download(u64::from(PIECES)),
            now: 0,
            trusted: PieceSet::empty(geometry_of(PIECES).pieces()),
            open: BTreeMap::new(),
            ended: false,
        };
        world.apply(parents(&NAMES));
        world
    }

    fn apply(&mut self, event: DownloadEvent) {
        for action in self.download.apply(at(self.now), event) {
            match action {
                DownloadAction::Fetch {
                    request,
                    parent,
                    want,
                    ..
                } => {
                    for (index, _) in &want {
                        assert!(self.trusted.contains(*index), "its hash is not trusted");
                    }
                    let fetch = OpenTestFetch {
                        parent: parent.id.to_string(),
                        want: want.iter().map(|(index, _)| *index).collect(),
                        chosen: None,
                    };
                    assert!(!fetch.want.is_empty());
                    self.open.insert(request, fetch);
                }
                DownloadAction::CancelFetch(request) => {
                    self.open.remove(&request);
                }
                DownloadAction::Complete | DownloadAction::Fail(_) => self.ended = true,
                _ => {}
            }
        }
        for (name, _) in NAMES {
            let of = self.open.values().filter(|fetch| fetch.parent == name);
            assert!(of.count() <= 2, "too many requests to {name}");
        }
    }

    fn nth(&self, which: usize) -> Option<u64> {
        self.open.keys().nth(which).copied()
    }

    fn take(&mut self, step: RandomDownloadStep) {
        match step {
            RandomDownloadStep::Offer {
                parent,
                first,
                count,
            } => {
                let pieces = first..(first + count).min(PIECES);
                self.trusted.insert_range(pieces.clone());
                self.apply(offer(NAMES[parent].0, pieces, true));
            }
            RandomDownloadStep::Answer { which, choice } => {
                let Some(request) = self.nth(which) else {
                    return;
                };
                let fetch = self.open.get_mut(&request).expect("open");
                if fetch.chosen.is_none() {
                    let piece = fetch.want[choice % fetch.want.len()];
                    fetch.chosen = Some(piece);
                    let pieces = piece..piece + 1;
                    self.apply(DownloadEvent::Chosen { request, pieces });
                }
            }
            RandomDownloadStep::Deliver(which) => {
                let Some(request) = self.nth(which) else {
                    return;
                };
                if let Some(index) = self.open[&request].chosen {
                    self.open.remove(&request);
                    self.apply(DownloadEvent::Arrived { index });
                    let end = RequestEnd::Done;
                    self.apply(DownloadEvent::RequestEnded { request, end });
                }
            }
            RandomDownloadStep::End { which, end } => {
                let Some(request) = self.nth(which) else {
                    return;
                };
                // The honest one does not fail.
                let wrong = matches!(end, RequestEnd::Failed(_));
                if !(wrong && self.open[&request].parent == "seed") {
                    self.open.remove(&request);
                    self.apply(DownloadEvent::RequestEnded { request, end });
                }
            }
            RandomDownloadStep::Close(parent) => self.apply(DownloadEvent::LinkClosed {
                parent: NAMES[parent].0.parse().expect("valid"),
                failure: Some(FailureKind::Unreachable),
            }),
            RandomDownloadStep::Pass(ms) => {
                self.now += ms;
                self.apply(DownloadEvent::Tick);
            }
        }
    }

    /// From now on the seed has everything and serves it, and no other parent answers.
    fn finish(&mut self) {
        self.trusted.insert_range(0..PIECES);
        self.apply(offer("seed", 0..PIECES, true));
        for _ in 0..400 {
            if self.ended {
                return;
            }
            let seed = |(_, fetch): &(&u64, &OpenTestFetch)| fetch.parent == "seed";
            let at = self.open.iter().position(|one| seed(&one));
            match at {
                Some(which) => {
                    self.take(RandomDownloadStep::Answer { which, choice: 0 });
                    if let Some(request) = self.nth(which)
                        && self.open[&request].parent == "seed"
                    {
                        self.take(RandomDownloadStep::Deliver(which));
                    }
                }
                None => self.take(RandomDownloadStep::Pass(100)),
            }
            // Requests to silent parents time out, as in the driver.
            if self.now % 3000 < 100 {
                let silent = self
                    .open
                    .iter()
                    .position(|(_, fetch)| fetch.parent != "seed");
                let end = RequestEnd::Failed(FailureKind::Slow);
                if let Some(which) = silent {
                    self.take(RandomDownloadStep::End { which, end });
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6000))]

    #[test]
    fn while_a_holder_lives_the_task_completes(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = RandomDownloadRun::new();
        for step in steps {
            if !world.ended {
                world.take(step);
            }
        }
        world.finish();
        prop_assert!(world.ended, "it never ended: {:?}", world.download);
        let failed = world.now >= 30_000;
        prop_assert!(failed || world.download.held().is_full(), "it failed with a holder alive");
    }
}
