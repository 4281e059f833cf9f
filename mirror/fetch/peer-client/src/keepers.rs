//! Decides which hosts this node uses as schedulers: the *named* ones, or, if none of them is
//! reachable, the *keepers*: gossip members that stand in for them. Pure.
//!
//! ```text
//! named --(none connected for a while)--> kept among members --(one connected)--> named
//! ```
//! The node keeps dialling the named schedulers. The first that returns takes over the tasks before
//! the keepers are disconnected, so no download is without a scheduler in between. If no scheduler
//! is named, the keepers are used from the start.
//!
//! Gossip sometimes declares a slow member dead, on some nodes sooner than on others. So that nodes
//! still agree, a keeper with an open session stays a keeper for a grace period; the session with a
//! dead one ends by itself.
//!
//! When the keepers take over, all nodes connect to all of them at once. A node treats none as
//! connected until all are, or a timeout has passed. Otherwise a download would move from keeper to
//! keeper as they connect, and two nodes would register it with different ones.
//!
//! The keepers take over after 0.3 s. A node that alone loses the schedulers uses keepers that the
//! other nodes do not use, and so reads upstream for itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use darner_proto::gossip::Member;
use darner_proto::id::HostId;
use darner_service_gossip::members::{KEEPERS, rank};

use super::sessions::SessionInput;

/// Ticks (tenths of a second) without any scheduler before failing over to the keepers. Shorter
/// than the time for which a download waits for a scheduler.
const FAILOVER_TICKS: u32 = 3;
/// The same at startup, when the named schedulers get longer to connect.
const STARTUP_FAILOVER_TICKS: u32 = 20;
/// Ticks to wait for all keepers to connect when they take over.
const CONNECT_TICKS: u32 = 8;
/// Ticks for which a keeper with an open session stays one after gossip has dropped it. A member
/// that was wrongly declared dead rejoins sooner.
const GRACE_TICKS: u32 = 150;
/// Appended to a keeper's id, so that it differs from that of a scheduler on the same node.
const SUFFIX: &str = ".mirror";

/// Selects the schedulers that this node uses.
#[derive(Debug)]
pub struct SchedulerSelector {
    scheme: &'static str,
    named: BTreeMap<HostId, String>,
    /// The keepers according to gossip.
    members: BTreeMap<HostId, Keeper>,
    /// The chosen keepers, including some that gossip has just dropped.
    keepers: BTreeMap<HostId, Keeper>,
    /// Keepers with which a session is open.
    with_session: BTreeSet<HostId>,
    /// The named schedulers that are connected.
    connected: BTreeSet<HostId>,
    /// Ticks left before failing over to the keepers.
    failover_in: u32,
    /// Whether the keepers are in use.
    uses_keepers: bool,
    /// The set of schedulers has changed, and the sessions have not been told yet.
    stale: bool,
    /// Connected keepers that are not reported to the sessions yet; `None` once they are.
    unreported: Option<BTreeSet<HostId>>,
    /// Ticks left to wait for more of them.
    connect_ticks_left: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Keeper {
    member: HostId,
    url: String,
    /// Ticks of the grace period that are left once gossip has dropped it.
    grace_left: u32,
}

impl SchedulerSelector {
    /// Starts without schedulers. Keepers are dialled with `scheme`.
    pub fn new(scheme: &'static str) -> Self {
        Self {
            scheme,
            named: BTreeMap::new(),
            members: BTreeMap::new(),
            keepers: BTreeMap::new(),
            with_session: BTreeSet::new(),
            connected: BTreeSet::new(),
            failover_in: STARTUP_FAILOVER_TICKS,
            uses_keepers: false,
            stale: true,
            unreported: Some(BTreeSet::new()),
            connect_ticks_left: CONNECT_TICKS,
        }
    }

    /// Sets the named schedulers: id and URL.
    pub fn name(&mut self, schedulers: Vec<(HostId, String)>) {
        self.named = schedulers.into_iter().collect();
        let named = &self.named;
        self.connected.retain(|id| named.contains_key(id));
        self.stale = true;
    }

    /// Sets the keepers according to gossip.
    pub fn keep(&mut self, members: &[Arc<Member>]) {
        let keeper = |member: &Arc<Member>| {
            let scheduler = member.details.as_ref()?.scheduler();
            let keeper = Keeper {
                member: member.id.clone(),
                url: format!("{}://{scheduler}", self.scheme),
                grace_left: GRACE_TICKS,
            };
            let id = format!("{}{SUFFIX}", member.id).parse();
            Some((id.unwrap_or_else(|_| member.id.clone()), keeper))
        };
        self.members = members.iter().filter_map(keeper).collect();
        self.choose();
    }

    /// Chooses the highest ranked of the members and of the dropped keepers that are in their grace
    /// period.
    fn choose(&mut self) {
        let Self {
            members,
            with_session,
            ..
        } = self;
        let dropped = self.keepers.iter().filter(|(id, keeper)| {
            !members.contains_key(*id) && with_session.contains(*id) && keeper.grace_left > 0
        });
        let mut chosen: Vec<_> = members.iter().chain(dropped).collect();
        chosen.sort_by_key(|(_, keeper)| Reverse(rank(&keeper.member)));
        let chosen = chosen.into_iter().take(KEEPERS);
        let chosen: BTreeMap<_, _> = chosen
            .map(|(id, keeper)| (id.clone(), keeper.clone()))
            .collect();
        let url = |(id, keeper): (&HostId, &Keeper)| (id.clone(), keeper.url.clone());
        let is_new = !chosen.iter().map(url).eq(self.keepers.iter().map(url));
        self.stale |= self.uses_keepers && is_new;
        self.keepers = chosen;
    }

    /// The member whose certificate a keeper must present; `None` for a named scheduler.
    pub fn member(&self, scheduler: &HostId) -> Option<&HostId> {
        if self.named.contains_key(scheduler) {
            return None;
        }
        self.keepers.get(scheduler).map(|keeper| &keeper.member)
    }

    /// Processes an input, and returns the inputs to pass on to the sessions.
    pub fn apply(&mut self, input: SessionInput) -> Vec<SessionInput> {
        match &input {
            SessionInput::Up { scheduler, .. } if self.named.contains_key(scheduler) => {
                self.connected.insert(scheduler.clone());
            }
            SessionInput::Up { scheduler, .. } => {
                self.with_session.insert(scheduler.clone());
                if let Some(unreported) = &mut self.unreported {
                    unreported.insert(scheduler.clone());
                    return self.report_connected();
                }
            }
            SessionInput::Down(scheduler) => {
                if self.connected.remove(scheduler) {
                    self.failover_in = FAILOVER_TICKS;
                }
                if let Some(unreported) = &mut self.unreported {
                    unreported.remove(scheduler);
                }
                if self.with_session.remove(scheduler) {
                    self.choose();
                }
            }
            SessionInput::Tick => self.tick(),
            _ => {}
        }
        let mut out = vec![input];
        out.extend(self.decide());
        out.extend(self.report_connected());
        out
    }

    /// Whether anything waits for a tick; if not, ticks can be skipped.
    pub fn waits(&self) -> bool {
        let awaits_failover = self.connected.is_empty() && self.failover_in > 0;
        let is_connecting = self.uses_keepers && self.connect_ticks_left > 0;
        let has_keeper_in_grace = self
            .keepers
            .iter()
            .any(|(id, keeper)| !self.members.contains_key(id) && keeper.grace_left > 0);
        let has_timer = awaits_failover || is_connecting || has_keeper_in_grace;
        self.stale || self.is_ready_to_report() || has_timer
    }

    fn tick(&mut self) {
        if self.connected.is_empty() {
            self.failover_in = self.failover_in.saturating_sub(1);
        }
        if self.uses_keepers {
            self.connect_ticks_left = self.connect_ticks_left.saturating_sub(1);
        }
        let mut is_over = false;
        for (id, keeper) in &mut self.keepers {
            if !self.members.contains_key(id) {
                keeper.grace_left = keeper.grace_left.saturating_sub(1);
                is_over |= keeper.grace_left == 0;
            }
        }
        if is_over {
            self.choose();
        }
    }

    fn decide(&mut self) -> Option<SessionInput> {
        let alone = self.connected.is_empty();
        let uses_keepers =
            alone && (self.named.is_empty() || self.uses_keepers || self.failover_in == 0);
        if uses_keepers != self.uses_keepers {
            self.stale = true;
            self.unreported = Some(BTreeSet::new());
            self.connect_ticks_left = CONNECT_TICKS;
        }
        self.uses_keepers = uses_keepers;
        std::mem::take(&mut self.stale).then(|| SessionInput::Schedulers(self.schedulers()))
    }

    /// Reports the connected keepers once the wait for them is over. The caller fills in the keys.
    fn report_connected(&mut self) -> Vec<SessionInput> {
        if !self.is_ready_to_report() {
            return Vec::new();
        }
        let up = |scheduler| SessionInput::Up {
            scheduler,
            keys: Vec::new(),
        };
        let unreported = self.unreported.take().unwrap_or_default();
        unreported.into_iter().map(up).collect()
    }

    fn is_ready_to_report(&self) -> bool {
        self.unreported.as_ref().is_some_and(|unreported| {
            let all = self
                .keepers
                .keys()
                .all(|keeper| unreported.contains(keeper));
            !unreported.is_empty() && (all || self.connect_ticks_left == 0)
        })
    }

    fn schedulers(&self) -> Vec<(HostId, String)> {
        let named = self.named.iter().map(|(id, url)| (id.clone(), url.clone()));
        let keepers = self.keepers.iter().filter(|_| self.uses_keepers);
        let keepers = keepers.map(|(id, keeper)| (id.clone(), keeper.url.clone()));
        named.chain(keepers).collect()
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::gossip::MemberDetails;
    use darner_proto::id::Role;
    use proptest::prelude::*;

    use super::*;

    fn id(name: &str) -> HostId {
        name.parse().expect("valid")
    }

    fn keepers(names: &[&str]) -> Vec<Arc<Member>> {
        let member = |name: &&str| {
            Arc::new(Member {
                id: id(name),
                generation: 1,
                details: Some(MemberDetails {
                    address: format!("{name}:7421"),
                    scheduler_port: 7422,
                    role: Role::Mirror,
                    labels: BTreeMap::new(),
                }),
            })
        };
        names.iter().map(member).collect()
    }

    fn up(name: &str) -> SessionInput {
        SessionInput::Up {
            scheduler: id(name),
            keys: Vec::new(),
        }
    }

    /// The schedulers that the sessions are told of, if any.
    fn announced_schedulers(inputs: Vec<SessionInput>) -> Option<Vec<String>> {
        inputs.into_iter().find_map(|input| match input {
            SessionInput::Schedulers(schedulers) => {
                Some(schedulers.iter().map(|(id, _)| id.to_string()).collect())
            }
            _ => None,
        })
    }

    /// The schedulers that are reported as connected.
    fn reported_up(inputs: Vec<SessionInput>) -> Vec<String> {
        let up = |input| match input {
            SessionInput::Up { scheduler, .. } => Some(scheduler.to_string()),
            _ => None,
        };
        inputs.into_iter().filter_map(up).collect()
    }

    fn strings(names: &[&str]) -> Option<Vec<String>> {
        Some(names.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn keepers_are_used_from_the_start_without_named_schedulers() {
        let mut table = SchedulerSelector::new("https");
        table.name(Vec::new());
        table.keep(&keepers(&["a", "b"]));
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            strings(&["a.mirror", "b.mirror"])
        );
        assert_eq!(table.member(&id("a.mirror")), Some(&id("a")));
        assert_eq!(announced_schedulers(table.apply(SessionInput::Tick)), None);
        table.keep(&keepers(&["b", "c"]));
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            strings(&["b.mirror", "c.mirror"])
        );
    }

    #[test]
    fn fails_over_to_keepers_and_back_when_a_scheduler_returns() {
        let mut table = SchedulerSelector::new("https");
        table.name(vec![(id("s"), "u".to_owned()), (id("t"), "u".to_owned())]);
        table.keep(&keepers(&["s", "b"]));
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            strings(&["s", "t"])
        );
        assert_eq!(reported_up(table.apply(up("s"))), ["s"]);
        assert_eq!(reported_up(table.apply(up("t"))), ["t"]);
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Down(id("s")))),
            None
        );
        for _ in 0..100 {
            assert_eq!(
                announced_schedulers(table.apply(SessionInput::Tick)),
                None,
                "one is left"
            );
        }
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Down(id("t")))),
            None
        );
        assert_eq!(announced_schedulers(table.apply(SessionInput::Tick)), None);
        assert_eq!(announced_schedulers(table.apply(SessionInput::Tick)), None);
        let all = announced_schedulers(table.apply(SessionInput::Tick));
        assert_eq!(all, strings(&["s", "t", "b.mirror", "s.mirror"]));
        assert_eq!(table.member(&id("s")), None);
        assert_eq!(table.member(&id("s.mirror")), Some(&id("s")));
        assert_eq!(
            announced_schedulers(table.apply(up("s.mirror"))),
            None,
            "a keeper is no scheduler"
        );
        assert_eq!(
            announced_schedulers(table.apply(up("t"))),
            strings(&["s", "t"])
        );
    }

    #[test]
    fn keepers_are_reported_together_when_all_connect_or_time_out() {
        for all in [true, false] {
            let mut table = SchedulerSelector::new("https");
            table.keep(&keepers(&["a", "b", "c"]));
            assert!(announced_schedulers(table.apply(SessionInput::Tick)).is_some());
            assert!(table.apply(up("a.mirror")).is_empty());
            assert!(table.apply(up("c.mirror")).is_empty());
            if all {
                let reported_up = reported_up(table.apply(up("b.mirror")));
                assert_eq!(reported_up, ["a.mirror", "b.mirror", "c.mirror"]);
            } else {
                table.apply(SessionInput::Down(id("a.mirror")));
                let late = (0..CONNECT_TICKS).map(|_| reported_up(table.apply(SessionInput::Tick)));
                let late: Vec<_> = late.flatten().collect();
                assert_eq!(late, ["c.mirror"]);
            }
            assert_eq!(reported_up(table.apply(up("a.mirror"))), ["a.mirror"]);
        }
    }

    #[test]
    fn a_keeper_that_membership_drops_stays_one_while_its_session_is_open() {
        let names = ["a", "b", "c", "d", "e", "f"];
        let mut order = names;
        order.sort_by_key(|name| Reverse(rank(&id(name))));
        let slow = order[0];
        let mut first: Vec<_> = order[..5].to_vec();
        first.sort_unstable();
        let mut without: Vec<_> = order[1..].to_vec();
        without.sort_unstable();
        let with_suffix = |names: &[&str]| -> Option<Vec<String>> {
            Some(names.iter().map(|name| format!("{name}.mirror")).collect())
        };
        for ends in [true, false] {
            let mut table = SchedulerSelector::new("https");
            table.keep(&keepers(&first));
            assert_eq!(
                announced_schedulers(table.apply(SessionInput::Tick)),
                with_suffix(&first)
            );
            for name in &first {
                table.apply(up(&format!("{name}.mirror")));
            }
            table.keep(&keepers(&without));
            assert_eq!(
                announced_schedulers(table.apply(SessionInput::Tick)),
                None,
                "it is only slow"
            );
            table.keep(&keepers(&first));
            assert_eq!(announced_schedulers(table.apply(SessionInput::Tick)), None);
            // It is really dead, or its grace period ends.
            table.keep(&keepers(&without));
            let after = if ends {
                announced_schedulers(table.apply(SessionInput::Down(id(&format!("{slow}.mirror")))))
            } else {
                (0..GRACE_TICKS).find_map(|_| announced_schedulers(table.apply(SessionInput::Tick)))
            };
            assert_eq!(after, with_suffix(&without));
        }
        // A higher ranked member replaces the lowest ranked keeper immediately.
        let mut table = SchedulerSelector::new("https");
        table.keep(&keepers(&without));
        table.apply(SessionInput::Tick);
        for name in &without {
            table.apply(up(&format!("{name}.mirror")));
        }
        table.keep(&keepers(&first));
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            with_suffix(&first)
        );
    }

    #[test]
    fn failover_waits_longer_at_startup() {
        let mut table = SchedulerSelector::new("https");
        table.name(vec![(id("s"), "u".to_owned())]);
        table.keep(&keepers(&["a"]));
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            strings(&["s"])
        );
        for _ in 2..STARTUP_FAILOVER_TICKS {
            assert_eq!(announced_schedulers(table.apply(SessionInput::Tick)), None);
        }
        assert_eq!(
            announced_schedulers(table.apply(SessionInput::Tick)),
            strings(&["s", "a.mirror"])
        );
    }

    proptest! {
        /// The driver skips ticks while nothing waits, so such a tick must change nothing.
        #[test]
        fn a_tick_changes_nothing_while_nothing_is_pending(steps in prop::collection::vec((0u8..10, 0usize..4), 0..100)) {
            const NAMES: [&str; 4] = ["a", "b", "c", "d"];
            let mut table = SchedulerSelector::new("http");
            for (action, which) in steps {
                let scheduler = |suffix: &str| id(&format!("{}{suffix}", NAMES[which]));
                match action {
                    0 => table.keep(&keepers(&NAMES[..which])),
                    1 => table.name(vec![(scheduler(""), "http://named".to_owned())]),
                    2 => table.name(Vec::new()),
                    3 => drop(table.apply(up(NAMES[which]))),
                    4 => drop(table.apply(SessionInput::Up { scheduler: scheduler(SUFFIX), keys: Vec::new() })),
                    5 => drop(table.apply(SessionInput::Down(scheduler(SUFFIX)))),
                    6 => drop(table.apply(SessionInput::Down(scheduler("")))),
                    _ => drop(table.apply(SessionInput::Tick)),
                }
                if !table.waits() {
                    let before = format!("{table:?}");
                    prop_assert_eq!(table.apply(SessionInput::Tick), [SessionInput::Tick]);
                    prop_assert_eq!(format!("{table:?}"), before);
                }
            }
        }
    }
}
