//! Look-ups over random schedules of owners, registry and records.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use darner_mirror_upstream::UpstreamRefusal;
use darner_mock::host;
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use http::StatusCode;
use proptest::prelude::*;

use super::*;
use crate::names::LookupRefusal;
use crate::names::tests::{budget, with_paused_time};
use crate::served_from::ServedFrom;

const SECOND: Duration = Duration::from_secs(1);
/// An owner that reports a slow registry does so at most this often.
const MAX_PENDING: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Found,
    Stale,
    Refused(RefusalKind),
    Failed,
    Pending,
    Silent,
}

/// What each party answers, and after how many milliseconds.
#[derive(Debug, Clone)]
struct World {
    owners: Vec<(Verdict, u64)>,
    head: (Verdict, u64),
    get: (Verdict, u64),
    last_known: (bool, u64),
}

#[derive(Debug)]
struct Run {
    sources: String,
    /// Whether the registry has refused this node before the end.
    has_seen_refusal: bool,
    answer: LookupAnswer,
    took: Duration,
}

fn content(from: ServedFrom, stale: bool) -> PublicContent {
    PublicContent {
        stale,
        ..PublicContent::new(Digest::sha256(b""), 0, from, 0)
    }
}

fn answer(verdict: Verdict, from: ServedFrom) -> Option<LookupAnswer> {
    Some(match verdict {
        Verdict::Found | Verdict::Stale => {
            LookupAnswer::Found(content(from, verdict == Verdict::Stale))
        }
        Verdict::Refused(kind) => {
            let is_own = from == ServedFrom::Upstream && kind != RefusalKind::Repository;
            let response = is_own.then(|| UpstreamRefusal::of_status(StatusCode::FORBIDDEN));
            LookupAnswer::Refused(LookupRefusal { kind, response })
        }
        Verdict::Failed => FailureCause::Unreachable.into(),
        Verdict::Pending => FailureCause::Pending.into(),
        Verdict::Silent => return None,
    })
}

struct WorldSources {
    world: World,
    asked: parking_lot::Mutex<Vec<String>>,
    has_refused: AtomicBool,
    has_failed: AtomicBool,
}

impl WorldSources {
    async fn ask(
        &self,
        source: &str,
        (verdict, delay): (Verdict, u64),
        budget: &RequestBudget,
    ) -> Verdict {
        self.asked.lock().push(source.to_owned());
        let delay = Duration::from_millis(delay);
        sleep(delay.min(timeouts::SLOW_REGISTRY)).await;
        if delay > timeouts::SLOW_REGISTRY && source.parse::<usize>().is_err() {
            self.has_failed.store(true, Relaxed);
            budget.report_overdue();
        }
        sleep(delay.saturating_sub(timeouts::SLOW_REGISTRY)).await;
        self.has_failed
            .fetch_or(matches!(verdict, Verdict::Failed | Verdict::Stale), Relaxed);
        verdict
    }
}

impl LookupSources for WorldSources {
    async fn ask_owner(&self, owner: &Host) -> Option<LookupAnswer> {
        let id = owner.id.as_str();
        let asked = self.asked.lock().iter().filter(|it| *it == id).count();
        let reply = match self.world.owners[id.parse::<usize>().unwrap()] {
            (Verdict::Pending, delay) if asked >= MAX_PENDING => (Verdict::Failed, delay),
            other => other,
        };
        answer(self.ask(id, reply, &budget()).await, ServedFrom::Seed)
    }

    async fn probe(&self, budget: RequestBudget) -> Result<(), FailureCause> {
        match self.ask("probe", self.world.head, &budget).await {
            Verdict::Failed => Err(FailureCause::Unreachable),
            _ => Ok(()),
        }
    }

    async fn check(&self, method: CheckMethod, budget: RequestBudget) -> LookupAnswer {
        let reply = match method {
            CheckMethod::Head | CheckMethod::HeadInRefusal => self.world.head,
            CheckMethod::Get => self.world.get,
        };
        let verdict = self.ask(&format!("{method:?}"), reply, &budget).await;
        self.has_refused
            .fetch_or(matches!(verdict, Verdict::Refused(_)), Relaxed);
        answer(verdict, ServedFrom::Upstream).unwrap()
    }

    async fn is_registry_silent(&self) -> bool {
        false
    }

    async fn last_known(&self, lookup: FailedLookup) -> Option<PublicContent> {
        if lookup.of_owner.is_some() {
            return lookup.of_owner;
        }
        assert!(
            self.has_failed.load(Relaxed),
            "no request has failed: {:?}",
            self.asked
        );
        self.ask(
            "records",
            (Verdict::Found, self.world.last_known.1),
            &budget(),
        )
        .await;
        self.world
            .last_known
            .0
            .then(|| content(ServedFrom::Store, true))
    }

    async fn removed(&self) -> Option<PublicContent> {
        None
    }

    fn reach(&self) -> RegistryReach {
        RegistryReach::Open
    }

    fn record_owners(&self, _: bool) {}
}

impl World {
    fn run(&self, change: impl FnOnce(&mut Lookup<WorldSources>)) -> Run {
        with_paused_time(async {
            let began_at = Instant::now();
            let mut lookup = Lookup {
                sources: WorldSources {
                    world: self.clone(),
                    asked: Default::default(),
                    has_refused: false.into(),
                    has_failed: false.into(),
                },
                budget: budget(),
                asker: Asker::Client,
                is_tag: true,
                reads_manifest: false,
                owners: (0..self.owners.len())
                    .map(|n| host(&format!("{n}"), Role::Seed))
                    .collect(),
                head_start: 3 * SECOND,
                starting_until: began_at,
            };
            change(&mut lookup);
            let answer = tokio::time::timeout(300 * SECOND, lookup.run())
                .await
                .unwrap();
            Run {
                answer,
                took: began_at.elapsed(),
                sources: lookup.sources.asked.into_inner().join(", "),
                has_seen_refusal: lookup.sources.has_refused.into_inner(),
            }
        })
    }
}

#[test]
fn sources_are_tried_in_order() {
    use Verdict::{Failed, Found, Pending, Refused, Silent, Stale};
    let (quick, missing) = ((Found, 10), (Refused(RefusalKind::NotFound), 10));
    for (owners, head, expected) in [
        (&[][..], quick, "Head"),
        (&[quick, quick], quick, "0"),
        (&[(Silent, 10), quick], quick, "0, 1"),
        (
            &[(Silent, 10), (Silent, 10)],
            (Failed, 10),
            "0, 1, Head, records",
        ),
        // Bad news of an owner is checked, and the other owner would have the same.
        (&[(Failed, 10), quick], quick, "0, Head"),
        (&[(Stale, 10), quick], quick, "0, Head"),
        (&[missing, quick], quick, "0, Head"),
        (&[(Refused(RefusalKind::Repository), 10)], quick, "0"),
        // A silent owner is overtaken, but not at a registry that is slow for all nodes.
        (&[(Silent, 6000)], quick, "0, probe, Head"),
        (&[(Found, 5000)], (Found, 2500), "0, probe"),
        (
            &[(Pending, 5500)],
            (Found, 20_000),
            "0, probe, 0, records, 0, 0, Head, records",
        ),
        (&[], (Found, 7000), "Head, records"),
    ] {
        let world = World {
            owners: owners.to_vec(),
            head,
            get: quick,
            last_known: (false, 1),
        };
        assert_eq!(world.run(|_| {}).sources.as_str(), expected, "{world:?}");
    }
}

#[test]
fn an_owner_that_fails_late_does_not_restart_the_wait_for_the_registry() {
    for (head_ms, is_stale, took_ms) in [(20_000, true, 8001), (4000, false, 10_000)] {
        let world = World {
            owners: vec![(Verdict::Silent, 6000)],
            head: (Verdict::Found, head_ms),
            get: (Verdict::Found, 10),
            last_known: (true, 1),
        };
        let run = world.run(|_| {});
        assert!(
            matches!(&run.answer, LookupAnswer::Found(found) if found.stale == is_stale),
            "{run:?}"
        );
        assert_eq!(run.took.as_millis(), took_ms, "{run:?}");
    }
}

#[test]
fn a_second_late_owner_does_not_delay_the_last_known_answer() {
    let world = World {
        owners: vec![(Verdict::Silent, 6000); 2],
        head: (Verdict::Found, 20_000),
        get: (Verdict::Found, 10),
        last_known: (true, 1),
    };
    let run = world.run(|_| {});
    assert!(
        matches!(&run.answer, LookupAnswer::Found(found) if found.stale),
        "{run:?}"
    );
    assert_eq!(run.took.as_millis(), 8001, "{run:?}");
}

#[test]
fn a_tag_that_has_not_left_the_queue_is_not_served_from_a_record() {
    let world = World {
        owners: Vec::new(),
        head: (Verdict::Pending, 4000),
        get: (Verdict::Found, 10),
        last_known: (true, 1),
    };
    assert!(matches!(
        world.run(|_| {}).answer,
        LookupAnswer::Unavailable(_)
    ));
}

#[test]
fn only_a_client_that_has_sent_get_causes_one_after_a_refusal() {
    let missing = (Verdict::Refused(RefusalKind::NotFound), 10);
    for (owners, reads_manifest, expected) in [
        (vec![], false, "Head"),
        (vec![], true, "Head, Get"),
        (vec![missing], false, "0, Head"),
        (vec![missing], true, "0, Get"),
    ] {
        let world = World {
            owners,
            head: missing,
            get: missing,
            last_known: (true, 1),
        };
        let run = world.run(|lookup| lookup.reads_manifest = reads_manifest);
        assert_eq!(run.sources.as_str(), expected);
    }
}

fn worlds() -> impl Strategy<Value = World> {
    let refusals = [
        RefusalKind::NotFound,
        RefusalKind::Target,
        RefusalKind::Repository,
    ]
    .map(Verdict::Refused);
    let of_registry = [&[Verdict::Found, Verdict::Failed][..], &refusals].concat();
    let of_owner = [
        &[Verdict::Stale, Verdict::Pending, Verdict::Silent][..],
        &of_registry,
    ]
    .concat();
    let registry = || {
        (
            prop::sample::select(of_registry.clone()),
            prop_oneof![0..200u64, 0..30_000u64],
        )
    };
    let owners = prop::collection::vec(
        (
            prop::sample::select(of_owner),
            prop_oneof![0..200u64, 0..6000u64],
        ),
        0..3,
    );
    let last_known = (any::<bool>(), 0..1000u64);
    (owners, registry(), registry(), last_known).prop_map(|(owners, head, get, last_known)| World {
        owners,
        head,
        get,
        last_known,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn a_look_up_ends_with_few_requests_and_never_serves_a_record_after_a_refusal(
        world in worlds(),
        is_tag: bool,
        reads_manifest: bool,
        checks_refusals: bool,
        starting_ms in 0..2000u64,
    ) {
        let starting_until = Duration::from_millis(starting_ms);
        let run = world.run(|lookup| {
            (lookup.is_tag, lookup.reads_manifest) = (is_tag, reads_manifest);
            lookup.starting_until += starting_until;
            if !checks_refusals {
                lookup.asker = Asker::ClientWithOwnRequest;
            }
        });
        let sources = run.sources.as_str();
        // A check that was to overtake an owner is joined again when that owner answers.
        let heads = 1 + sources.matches("probe").count();
        for (request, most) in [("probe", 1), ("Head", heads), ("Get", usize::from(reads_manifest))] {
            prop_assert!(sources.matches(request).count() <= most, "{sources}");
        }
        let is_stale = matches!(&run.answer, LookupAnswer::Found(found) if found.stale);
        prop_assert!(!(is_stale && run.has_seen_refusal), "{run:?}");
        // An error comes only after the registry itself has failed this node.
        if let LookupAnswer::Unavailable(_) = run.answer {
            prop_assert!(world.head.0 == Verdict::Failed && !world.last_known.0, "{run:?}");
        }
    }

    #[test]
    fn a_quick_registry_answers_in_time_whatever_the_owners_do(world in worlds(), delay in 0..200u64) {
        let world = World { head: (Verdict::Found, delay),  ..world };
        let run = world.run(|_| {});
        prop_assert!(run.took < timeouts::SLOW_REGISTRY, "{run:?}");
    }
}
