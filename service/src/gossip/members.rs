//! The members that one process believes to be alive, and the keepers among them. Pure: events go in,
//! packets to send come out.
//!
//! The protocol is SWIM, implemented by the library `foca`. Every second each member pings another,
//! first directly, then through three more. A member that answers neither becomes *suspect*, and *down*
//! unless it refutes that in time ([`suspicion`]). Between pings each member sends a heartbeat to the
//! next one on the ring ([`heartbeat`]); if no connection can be made for it, that one becomes suspect
//! at once. Updates are piggybacked on these packets, and sent in packets of their own while there are
//! any.
//!
//! ```text
//! alive --(no answer, or reported)--> suspect --(refuted)--> alive
//!                                        +-----(timeout)--> down --(new generation)--> alive
//! ```
//! A member is trusted only about itself: its packets are authenticated. If it reports that another
//! member is *down*, that one becomes suspect here, so that it can always refute it; only its own leave
//! message counts at once. A member that hears a false generation of itself starts a newer one. Above
//! [`MAX_MEMBERS`], unknown members are ignored.
//!
//! Updates travel along a ring in rendezvous order: every second packet goes to the next member, so
//! that they reach all, and the others to the members 2, 4, 8 and so on places further, so that they
//! are fast. The connections for this stay open, however many members there are. Only pings go to any
//! member.
//!
//! The *keepers* are the first [`KEEPERS`] members in rendezvous order; they act as schedulers. Every
//! member connects to all keepers, so the cost per member does not grow with the cluster. All members
//! choose the same keepers, because the order is the same everywhere.
//!
//! Up to 100 members, a suspect has 1.5 s to refute, and ten seconds more if its machine still accepts connections.
//! Above 100, it has 6 s, and members ping every five seconds. A member that lies about others can force them to rejoin
//! again and again.

mod effects;
mod heartbeat;
mod packet;
mod receive;
mod rejoin;
mod ring;
mod suspicion;
mod timing;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darner_proto::gossip::Member;
use darner_proto::id::HostId;
use foca::{Foca, NoCustomBroadcast, State, Timer};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

pub use super::node::rank;
use super::node::{GossipNode, PacketCodec};
use effects::{Effects, ScheduledTimer, TimerKind};
use heartbeat::{HEARTBEAT, SYNC};
use suspicion::Suspicion;
use timing::{config, foca, scaled_delay, update_interval};

/// How many members act as schedulers. Enough that several can fail at once, few enough that every
/// member can connect to all of them.
pub const KEEPERS: usize = 5;

/// A generation is the time at which its process started. Generations further in the future are
/// refused.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// The input of [`SwimMembers::apply`].
#[derive(Debug, Clone)]
pub enum GossipEvent {
    Packet {
        /// The sender, if it is authenticated.
        from: Option<HostId>,
        packet: Bytes,
    },
    /// The members that another member lists, itself first.
    Introduced(Vec<Arc<Member>>),
    /// Connections to this member are refused or time out.
    Unreachable(Arc<Member>),
    /// The member responded to a packet.
    Answered(Arc<Member>),
    /// A timer is due ([`SwimMembers::next_due`]).
    Tick {
        /// Milliseconds since 1970 by the system clock, which may be set. The monotonic clock stands
        /// still while the machine is suspended.
        unix_ms: u64,
    },
    /// This process is shutting down.
    Leave,
}

/// The output of [`SwimMembers::apply`].
#[derive(Debug, Clone)]
pub enum GossipAction {
    /// Send this packet. It may get lost.
    Send {
        /// The recipient, with its address.
        to: Arc<Member>,
        packet: Bytes,
    },
    /// The keepers have changed to these, sorted by id.
    Keepers(Vec<Arc<Member>>),
}

/// The membership as one process sees it.
pub struct SwimMembers {
    me: GossipNode,
    foca: Foca<GossipNode, PacketCodec, SmallRng, NoCustomBroadcast>,
    /// The system time at which the monotonic clock was zero, in milliseconds since 1970.
    epoch: u64,
    timers: BinaryHeap<Reverse<ScheduledTimer>>,
    scheduled: u64,
    /// `foca`'s timer for updates, parked while there are none.
    parked_update_timer: Option<Timer<GossipNode>>,
    keepers: Vec<Arc<Member>>,
    /// The live members in ring order, and the index of this process.
    ring: Vec<GossipNode>,
    ring_index: usize,
    redirect_count: usize,
    sync_interval: Duration,
    random: SmallRng,
    live: Arc<AtomicU32>,
    /// When the next member on the ring was last sent a packet.
    last_heartbeat: Duration,
    /// Until when this process considers itself overloaded, and gives suspects more time.
    overloaded_until: Duration,
    /// The suspects, by rank.
    suspicions: BTreeMap<u64, Suspicion>,
    /// When members were last suspected for failed connections, by rank and generation.
    recently_suspected: BTreeMap<(u64, u64), Duration>,
    refused: u64,
}

impl SwimMembers {
    /// The membership of `me` at its start. `epoch` is the system time at time zero, in milliseconds
    /// since 1970; `seed` makes processes choose differently.
    pub fn new(now: Duration, me: Member, epoch: u64, seed: u64) -> Self {
        let me = GossipNode::new(me);
        let live = Arc::new(AtomicU32::new(1));
        let ring = vec![me.clone()];
        let begin = |after, timer_kind| {
            Reverse(ScheduledTimer {
                at: now + after,
                number: 0,
                timer_kind,
            })
        };
        Self {
            foca: foca(&me, seed, &live),
            keepers: vec![me.member.clone()],
            live,
            me,
            epoch,
            timers: [
                begin(HEARTBEAT, TimerKind::Heartbeat),
                begin(SYNC.0, TimerKind::Sync),
            ]
            .into(),
            scheduled: 0,
            parked_update_timer: None,
            ring,
            ring_index: 0,
            redirect_count: 0,
            sync_interval: SYNC.0,
            random: SmallRng::seed_from_u64(!seed),
            last_heartbeat: Duration::ZERO,
            overloaded_until: Duration::ZERO,
            suspicions: BTreeMap::new(),
            recently_suspected: BTreeMap::new(),
            refused: 0,
        }
    }

    /// Applies an event, and returns the actions that it causes.
    pub fn apply(&mut self, now: Duration, event: GossipEvent) -> Vec<GossipAction> {
        let mut effects = Effects::default();
        match event {
            GossipEvent::Packet { from, packet } => {
                self.packet(now, from.as_ref(), packet, &mut effects)
            }
            GossipEvent::Introduced(members) => self.add_listed(now, members, &mut effects),
            GossipEvent::Unreachable(member) => self.unreachable(now, &member, &mut effects),
            GossipEvent::Answered(member) => self.answered(&member),
            GossipEvent::Tick { unix_ms } => {
                self.epoch = unix_ms.saturating_sub(millis(now));
                self.tick(now, &mut effects);
            }
            // After an error, other members just see the departure as a crash.
            GossipEvent::Leave => drop(self.foca.leave_cluster(&mut effects)),
        }
        self.finish(now, effects)
    }

    /// When the next [`GossipEvent::Tick`] is due, on the monotonic clock.
    pub fn next_due(&self) -> Option<Duration> {
        self.timers.peek().map(|Reverse(due)| due.at)
    }

    /// This process.
    pub fn me(&self) -> &Arc<Member> {
        &self.me.member
    }

    /// The members that are alive or suspect, this process first.
    pub fn live(&self) -> impl Iterator<Item = &Arc<Member>> {
        let others = self.foca.iter_members().map(|one| &one.id().member);
        std::iter::once(&self.me.member).chain(others)
    }

    /// The number of [`Self::live`] members.
    pub fn count(&self) -> usize {
        self.foca.num_members() + 1
    }

    /// The keepers, sorted by id.
    pub fn keepers(&self) -> &[Arc<Member>] {
        &self.keepers
    }

    /// Packets that were refused: not valid, or with a false sender.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    fn tick(&mut self, now: Duration, effects: &mut Effects) {
        while self.next_due().is_some_and(|due| due <= now) {
            let Some(Reverse(due)) = self.timers.pop() else {
                return;
            };
            let Some(timer_kind) = self.check_verdict(now, due.at, due.timer_kind, effects) else {
                continue;
            };
            match timer_kind {
                // `foca` refuses timers of an earlier generation.
                TimerKind::Protocol(timer) => drop(self.foca.handle_timer(timer, &mut *effects)),
                TimerKind::RefutationOver(node, incarnation) => {
                    self.declare_down(node, incarnation, effects)
                }
                // Handled by `check_verdict`.
                TimerKind::ExtraTimeOver(..) => {}
                TimerKind::Heartbeat => self.heartbeat(now, effects),
                TimerKind::Sync if self.knows_future_generation(now) => self.rejoin(now, effects),
                TimerKind::Sync => self.sync(effects),
            }
        }
    }

    fn finish(&mut self, now: Duration, mut effects: Effects) -> Vec<GossipAction> {
        if effects.rejoined {
            self.rejoin(now, &mut effects);
        }
        self.me = self.foca.identity().clone();
        let changed = !effects.changed.is_empty();
        for change in effects.changed.drain(..) {
            self.update_ring(change);
        }
        for (after, timer_kind) in effects.timers {
            match timer_kind {
                TimerKind::Protocol(timer @ Timer::PeriodicGossip(_)) => {
                    self.parked_update_timer = Some(timer)
                }
                timer_kind => self.schedule(
                    now + scaled_delay(self.count(), &timer_kind, after),
                    timer_kind,
                ),
            }
        }
        let mut out = Vec::new();
        if changed {
            self.adjust();
            self.choose_keepers(&mut out);
        }
        // Without updates the timer stays parked, so that an idle process does not wake up.
        if self.foca.updates_backlog() > 0
            && let Some(timer) = self.parked_update_timer.take()
        {
            self.schedule(
                now + update_interval(self.count()),
                TimerKind::Protocol(timer),
            );
        }
        for (to, packet) in effects.sends {
            let redirected = self.redirect_along_ring(now, &packet);
            effects.direct.push(redirected.unwrap_or((to, packet)));
        }
        for (to, packet) in effects.direct {
            if let Some(to) = self.with_address(to) {
                out.push(GossipAction::Send { to, packet });
            }
        }
        out
    }

    /// The details of a member with its address, if that is known.
    fn with_address(&self, node: GossipNode) -> Option<Arc<Member>> {
        if node.member.details.is_some() {
            return Some(node.member);
        }
        let known = self.foca.iter_membership_state().map(|one| one.id());
        let mut known = known.filter(|known| known.rank == node.rank);
        let known = known.next()?.member.clone();
        known.details.is_some().then_some(known)
    }

    /// The state and incarnation that `foca` holds of a member.
    fn state_of(&self, node: &GossipNode) -> Option<(State, u16)> {
        let mut known = self.foca.iter_membership_state();
        let known = known.find(|known| known.id() == node)?;
        Some((known.state(), known.incarnation()))
    }

    fn is_live(&self, node: &GossipNode) -> bool {
        matches!(
            self.state_of(node),
            Some((State::Alive | State::Suspect, _))
        )
    }

    fn schedule(&mut self, at: Duration, timer_kind: TimerKind) {
        self.scheduled += 1;
        let number = self.scheduled;
        self.timers.push(Reverse(ScheduledTimer {
            at,
            number,
            timer_kind,
        }));
    }

    /// More members need more transmissions of each update, and more time.
    fn adjust(&mut self) {
        // `foca` refuses only changes that are not made here.
        let _ = self.foca.set_config(config(self.count()));
        let live = u32::try_from(self.count()).unwrap_or(u32::MAX);
        self.live.store(live, Ordering::Relaxed);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl std::fmt::Debug for SwimMembers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SwimMembers")
            .field("me", &self.me)
            .field("live", &self.count())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
