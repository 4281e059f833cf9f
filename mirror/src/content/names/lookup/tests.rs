//! Look-ups over random schedules of owners, registry and records.

use darner_mirror_upstream::UpstreamRefusal;
use darner_mock::host;
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use http::StatusCode;
use proptest::prelude::*;

use super::*;
use crate::content::downloads::ServedFrom;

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
    is_down: bool,
}

#[derive(Debug)]
struct Run {
    actions: Vec<LookupAction>,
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

fn plan(world: &World) -> LookupPlan {
    LookupPlan {
        is_tag: true,
        reads_manifest: false,
        checks_refusals: true,
        accepts_removed: false,
        owners: (0..world.owners.len())
            .map(|n| host(&format!("{n}"), Role::Seed))
            .collect(),
        has_seeds: true,
        is_for_peer: false,
        head_start: 3 * SECOND,
        check_time: 3 * SECOND,
        starting_until: Duration::ZERO,
    }
}

impl World {
    /// The event that follows an action, and its delay. `asked` is the number of earlier requests to owners.
    fn reaction(&self, action: &LookupAction, asked: usize) -> Option<(LookupEvent, u64)> {
        Some(match action {
            LookupAction::AskOwner(owner) => {
                let (verdict, delay) = match self.owners
                    [owner.id.as_str().parse::<usize>().unwrap()]
                {
                    (Verdict::Pending, delay) if asked >= MAX_PENDING => (Verdict::Failed, delay),
                    other => other,
                };
                (LookupEvent::Owner(answer(verdict, ServedFrom::Seed)), delay)
            }
            LookupAction::Probe => (
                LookupEvent::Probe(self.head.0 != Verdict::Failed),
                self.head.1,
            ),
            LookupAction::AskRegistry(method) => {
                let (verdict, delay) = if *method == CheckMethod::Get {
                    self.get
                } else {
                    self.head
                };
                (
                    LookupEvent::Registry(answer(verdict, ServedFrom::Upstream)?),
                    delay,
                )
            }
            LookupAction::FindLastKnown => {
                let found = self.last_known.0.then(|| content(ServedFrom::Store, true));
                (LookupEvent::LastKnown(found), self.last_known.1)
            }
            LookupAction::FindRemoved => (LookupEvent::Removed(None), self.last_known.1),
            _ => return None,
        })
    }

    fn run(&self, plan: LookupPlan) -> Run {
        let (mut lookup, mut actions) = (Lookup::new(plan), Vec::new());
        let (mut due, mut has_seen_refusal) = (vec![(Duration::ZERO, LookupEvent::Time)], false);
        for _ in 0..100 {
            due.sort_by_key(|(at, _)| *at);
            let (now, event) = match (lookup.wake_at(), due.first()) {
                (Some(wake), next) if next.is_none_or(|(at, _)| wake < *at) => {
                    (wake, LookupEvent::Time)
                }
                (_, Some(_)) => due.remove(0),
                (_, None) => panic!("the look-up waits for nothing: {actions:?}"),
            };
            has_seen_refusal |= matches!(event, LookupEvent::Registry(LookupAnswer::Refused(_)));
            for action in lookup.apply(now, self.is_down, event) {
                if let LookupAction::Finish(answer) = action {
                    return Run {
                        actions,
                        has_seen_refusal,
                        answer,
                        took: now,
                    };
                }
                let asked = actions
                    .iter()
                    .filter(|one| matches!(one, LookupAction::AskOwner(_)));
                let reaction = self.reaction(&action, asked.count());
                due.extend(
                    reaction.map(|(event, delay)| (now + Duration::from_millis(delay), event)),
                );
                actions.push(action);
            }
        }
        panic!("the look-up does not end: {actions:?}");
    }
}

impl Run {
    fn sources(&self) -> String {
        let sources = self.actions.iter().filter_map(|action| match action {
            LookupAction::AskOwner(owner) => Some(owner.id.to_string()),
            LookupAction::Probe => Some("probe".to_owned()),
            LookupAction::AskRegistry(method) => Some(format!("{method:?}")),
            LookupAction::FindLastKnown => Some("records".to_owned()),
            _ => None,
        });
        sources.collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn sources_are_tried_in_order() {
    use Verdict::{Failed, Found, Pending, Refused, Silent, Stale};
    let (quick, missing) = ((Found, 10), (Refused(RefusalKind::NotFound), 10));
    for (owners, head, is_down, expected) in [
        (&[][..], quick, false, "Head"),
        (&[quick, quick], quick, false, "0"),
        (&[(Silent, 10), quick], quick, false, "0, 1"),
        (
            &[(Silent, 10), (Silent, 10)],
            (Failed, 10),
            false,
            "0, 1, Head, records",
        ),
        // Bad news of an owner is checked, and the other owner would have the same.
        (&[(Failed, 10), quick], quick, false, "0, Head"),
        (&[(Stale, 10), quick], quick, false, "0, Head"),
        (&[missing, quick], quick, false, "0, Head"),
        (&[(Refused(RefusalKind::Repository), 10)], quick, false, "0"),
        // A silent owner is overtaken, but not at a registry that is slow for all nodes.
        (&[(Silent, 6000)], quick, false, "0, probe, Head"),
        (&[(Found, 5000)], (Found, 2500), false, "0, probe"),
        (
            &[(Pending, 5500)],
            (Found, 20_000),
            false,
            "0, probe, records, 0, 0, 0, Head",
        ),
        (&[], (Found, 7000), false, "Head, records"),
        // A registry that was out of reach a moment ago.
        (&[], quick, true, "records, Head"),
        (&[(Silent, 10)], quick, true, "0, records, Head"),
    ] {
        let world = World {
            owners: owners.to_vec(),
            head,
            get: quick,
            last_known: (false, 1),
            is_down,
        };
        assert_eq!(world.run(plan(&world)).sources(), expected, "{world:?}");
    }
}

#[test]
fn a_node_does_not_wait_for_another_mirror_to_find_the_registry_silent_too() {
    for (has_record, is_down, expected) in [
        (true, true, "records"),
        (false, true, "records, 0"),
        (true, false, "0"),
    ] {
        let world = World {
            owners: vec![(Verdict::Found, 10)],
            head: (Verdict::Found, 10),
            get: (Verdict::Found, 10),
            last_known: (has_record, 1),
            is_down,
        };
        let run = world.run(LookupPlan {
            is_tag: false,
            has_seeds: false,
            ..plan(&world)
        });
        assert_eq!(run.sources(), expected, "{world:?}");
    }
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
            is_down: false,
        };
        let run = world.run(LookupPlan {
            reads_manifest,
            ..plan(&world)
        });
        assert_eq!(run.sources(), expected);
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
    (owners, registry(), registry(), last_known, any::<bool>()).prop_map(
        |(owners, head, get, last_known, is_down)| World {
            owners,
            head,
            get,
            last_known,
            is_down,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn a_look_up_ends_with_few_requests_and_never_serves_a_record_after_a_refusal(
        world in worlds(),
        is_tag: bool,
        reads_manifest: bool,
        checks_refusals: bool,
        accepts_removed: bool,
        has_seeds: bool,
        starting_ms in 0..2000u64,
    ) {
        let starting_until = Duration::from_millis(starting_ms);
        let run = world.run(LookupPlan { is_tag, reads_manifest, checks_refusals, accepts_removed, has_seeds, starting_until, ..plan(&world) });
        let sources = run.sources();
        for (request, most) in [("probe", 1), ("Head", 1), ("Get", usize::from(reads_manifest))] {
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
        let world = World { head: (Verdict::Found, delay), is_down: false, ..world };
        let run = world.run(plan(&world));
        prop_assert!(run.took < timeouts::SLOW_REGISTRY, "{run:?}");
    }
}
