//! The members that one process believes to be alive, and the keepers among them. Pure: events go
//! in, packets to send come out.
//!
//! The protocol is SWIM, implemented by the library `foca`. Every second each member pings another,
//! first directly, then through three more. A member that answers neither becomes *suspect*, and
//! *down* unless it refutes that in time. Between pings each member sends a heartbeat to the next
//! one on the ring; if no connection can be made for it, that one becomes suspect at once. Updates
//! are piggybacked on these packets, and sent in packets of their own while there are any.
//!
//! ```text
//! alive --(no answer, or reported)--> suspect --(refuted)--> alive
//!                                        +-----(timeout)--> down --(new generation)--> alive
//! ```
//! A member is trusted only about itself: its packets are authenticated. If it reports that another
//! member is *down*, that one becomes suspect here, so that it can always refute it; only its own
//! leave message counts at once. A member that hears a false generation of itself starts a newer
//! one. Above [`MAX_MEMBERS`], unknown members are ignored.
//!
//! Updates travel along a ring in rendezvous order: every second packet goes to the next member, so
//! that they reach all, and the others to the members 2, 4, 8 and so on places further, so that
//! they are fast. The connections for this stay open, however many members there are. Only pings go
//! to any member.
//!
//! The *keepers* are the first [`KEEPERS`] members in rendezvous order; they act as schedulers.
//! Every member connects to all keepers, so the cost per member does not grow with the cluster. All
//! members choose the same keepers, because the order is the same everywhere.
//!
//! Up to 100 members, a suspect has 1.5 s to refute, and ten seconds more if its machine still
//! accepts connections. Above 100, it has 6 s, and members ping every five seconds. So does a
//! member that sees signs of overload. A member that lies about others can force them to rejoin
//! again and again.

mod effects;
mod packet;
mod timing;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use darner_proto::gossip::{MAX_MEMBERS, Member};
use darner_proto::id::HostId;
use darner_service::backoff::Pauses;
use foca::{Codec as _, Foca, Header, Message, NoCustomBroadcast, State, Timer};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

pub use super::node::rank;
use super::node::{GossipNode, PacketCodec};
use effects::{Effects, MemberChange, ScheduledTimer, TimerKind};
use packet::Packet;
use timing::{
    SMALL_CLUSTER, config, foca, on_beat, suspicion_time, update_interval, with_slow_pings,
};

/// How many members act as schedulers. Enough that several can fail at once, few enough that every
/// member can connect to all of them.
pub const KEEPERS: usize = 5;

/// A generation is the time at which its process started. Generations further in the future are
/// refused.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// A process whose own timers are this late is overloaded, and does not time out other members.
const MAX_TIMER_LAG: Duration = Duration::from_millis(250);
/// How long a sign of overload counts: a late timer, or a response from a suspect.
const OVERLOADED: Duration = Duration::from_secs(5);
/// Extra time for a suspect whose host accepts connections; it begins again whenever the suspect
/// responds.
const EXTRA_TIME: Duration = Duration::from_secs(10);
/// A member that refuted a suspicion is not suspected again so soon for failed connections: others
/// may well reach it.
const SUSPECT_AGAIN: Duration = Duration::from_secs(10);

/// The last thing that a suspect or its host did.
#[derive(Debug, Clone, Copy, Default)]
enum SuspectContact {
    #[default]
    None,
    Responded,
    /// A connection was refused or timed out.
    Unreachable,
}

#[derive(Debug, Clone, Copy, Default)]
struct Suspicion {
    incarnation: u16,
    contact: SuspectContact,
    /// Its time to refute the suspicion is over.
    has_timed_out: bool,
}

/// Interval of heartbeats to the next member on the ring.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// The same in large clusters, where updates reach it most of the time anyway.
const HEARTBEAT_LARGE: Duration = Duration::from_secs(1);
/// Between requests for a member list, which bring updates that were missed.
const SYNC: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(30));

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
        /// Milliseconds since 1970 by the system clock, which may be set. The monotonic clock
        /// stands still while the machine is suspended.
        unix_ms: u64,
    },
    /// This process has another address.
    Moved(String),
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
    /// Until when this process assumes overload, and gives pings and suspects more time.
    overloaded_until: Duration,
    /// The suspects, by rank.
    suspicions: BTreeMap<u64, Suspicion>,
    /// When members were last suspected for failed connections, by rank and generation.
    recently_suspected: BTreeMap<(u64, u64), Duration>,
    refused: u64,
}

impl SwimMembers {
    /// The membership of `me` at its start. `epoch` is the system time at time zero, in
    /// milliseconds since 1970; `seed` makes processes choose differently.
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
                begin(SYNC.first, TimerKind::Sync),
            ]
            .into(),
            scheduled: 0,
            parked_update_timer: None,
            ring,
            ring_index: 0,
            redirect_count: 0,
            sync_interval: SYNC.first,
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
            GossipEvent::Answered(member) => self.answered(now, &member),
            GossipEvent::Tick { unix_ms } => {
                self.epoch = unix_ms.saturating_sub(millis(now));
                self.tick(now, &mut effects);
            }
            GossipEvent::Moved(address) => self.move_to(address, &mut effects),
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
                _ if self.pings_slowly(now) => {
                    self.schedule(now + with_slow_pings(&timer_kind, after), timer_kind)
                }
                _ => self.schedule(now + after, timer_kind),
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

    /// In a large cluster, every ping takes a new connection. In a small one, a late ping makes all
    /// members contact the suspect. On busy CPUs that work would make further pings late, and never
    /// end.
    fn pings_slowly(&self, now: Duration) -> bool {
        self.count() > SMALL_CLUSTER || now < self.overloaded_until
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
            at: on_beat(&timer_kind, at),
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

    // Packets and member lists from other members, and how far they are trusted.

    fn packet(
        &mut self,
        now: Duration,
        from: Option<&HostId>,
        packet: Bytes,
        effects: &mut Effects,
    ) {
        let parsed = Packet::parse(packet);
        let parsed = parsed.filter(|packet| {
            let src = &packet.header.src.member;
            let is_its_own = from.is_none_or(|from| *from == src.id);
            is_its_own && self.is_plausible_generation(now, src.generation)
        });
        let Some(mut packet) = parsed else {
            self.refused += 1;
            return;
        };
        self.resolve_mutual_death(now, &mut packet, effects);
        let Packet {
            header,
            head,
            updates,
            ..
        } = packet;
        if header.src.rank == self.me.rank || !self.has_room_for(&header.src) {
            self.refused += 1;
            return;
        }
        if self.foca.handle_data(&head, &mut *effects).is_err() {
            self.refused += 1;
            return;
        }
        // Updates from a member that is down are ignored.
        if !self.is_live(&header.src) {
            return;
        }
        // A member list (feed) brings nothing to pass on except suspicions, which would otherwise
        // not travel further along the ring.
        let is_feed = header.message == Message::Feed;
        for update in updates {
            let pass_on = !is_feed || update.state() == State::Suspect;
            self.apply_update(now, &header.src, update, pass_on, effects);
        }
    }

    /// If two members consider each other down, the one that knows fewer members starts a new
    /// generation. A process without other members believes any that turns up.
    fn resolve_mutual_death(&mut self, now: Duration, packet: &mut Packet, effects: &mut Effects) {
        let src = &packet.header.src;
        if !matches!(self.state_of(src), Some((State::Down, _))) {
            return;
        }
        if self.count() == 1 {
            return self.rejoin(now, effects);
        }
        if packet.header.message != Message::TurnUndead {
            return;
        }
        let live = u32::try_from(self.count()).unwrap_or(u32::MAX);
        let must_rejoin = (live, self.me.rank) < (packet.live, src.rank);
        if !must_rejoin {
            // Handled as a gossip packet, it makes this process tell the sender in turn.
            packet.header.message = Message::Gossip;
            if let Some(head) = self.encoded(&packet.header) {
                packet.head = head;
            }
        }
    }

    /// Applies what `src` reports about a member, as far as it is trusted.
    fn apply_update(
        &mut self,
        now: Duration,
        src: &GossipNode,
        update: foca::Member<GossipNode>,
        pass_on: bool,
        effects: &mut Effects,
    ) {
        let (node, reported_state) = (update.id(), update.state());
        if !self.is_plausible_generation(now, node.member.generation) {
            return;
        }
        if node.rank == self.me.rank {
            return self.apply_update_about_me(update, effects);
        }
        let known = self.state_of(node);
        let is_known = matches!(known, Some((State::Down, _)))
            || known == Some((reported_state, update.incarnation()));
        if is_known {
            return;
        }
        let update = match (reported_state, known) {
            (State::Down, _) if node == src => update,
            (State::Down, Some((State::Alive, incarnation))) => {
                foca::Member::new(node.clone(), incarnation, State::Suspect)
            }
            // A member that was never known here need not be reported as down, and a suspect keeps
            // its time.
            (State::Down, _) => return,
            (State::Alive | State::Suspect, None) if node.member.details.is_none() => return,
            (State::Alive | State::Suspect, _) if !self.has_room_for(node) => return,
            (State::Alive | State::Suspect, _) => update,
        };
        self.feed_update(update, pass_on, effects);
    }

    /// Another member reports this process as suspect, as down, or with another generation.
    fn apply_update_about_me(&mut self, update: foca::Member<GossipNode>, effects: &mut Effects) {
        let generation = update.id().member.generation;
        if generation > self.me.member.generation {
            return self.supersede_generation(generation, effects);
        }
        if *update.id() == self.me && update.state() != State::Alive {
            let me = self.me.clone();
            self.feed_update(
                foca::Member::new(me, update.incarnation(), State::Suspect),
                true,
                effects,
            );
        }
    }

    /// Members accept other details only with a new generation.
    fn move_to(&mut self, address: String, effects: &mut Effects) {
        let mut me = Member::clone(&self.me.member);
        if let Some(details) = &mut me.details {
            details.address = address;
        }
        self.me = GossipNode::new(me);
        self.supersede_generation(self.me.member.generation, effects);
    }

    /// Starts a generation after the one that others believe in.
    fn supersede_generation(&mut self, generation: u64, effects: &mut Effects) {
        let me = self.me.with_generation(generation.saturating_add(1));
        if self.foca.change_identity(me.clone(), &mut *effects).is_ok() {
            effects.changed.push(MemberChange::Up(me));
        }
    }

    fn feed_update(
        &mut self,
        update: foca::Member<GossipNode>,
        pass_on: bool,
        effects: &mut Effects,
    ) {
        let suspect = (update.state() == State::Suspect).then(|| update.id().clone());
        let before = suspect.as_ref().map(|node| self.state_of(node));
        // This fails only if the member cannot be encoded, and then the update does not travel.
        let _ = self
            .foca
            .apply_many(std::iter::once(update), pass_on, &mut *effects);
        let Some(node) = suspect else { return };
        let after = self.state_of(&node);
        if let Some((State::Suspect, incarnation)) = after
            && before != Some(after)
        {
            self.suspected(&node, incarnation, effects);
            let time = suspicion_time(self.count());
            effects
                .timers
                .push((time, TimerKind::RefutationOver(node, incarnation)));
        }
    }

    fn add_listed(&mut self, now: Duration, members: Vec<Arc<Member>>, effects: &mut Effects) {
        let mut nodes = members.into_iter().map(GossipNode::of);
        let Some(host) = nodes.next() else { return };
        // Added before it is asked for updates, so that its response is expected.
        for node in std::iter::once(host.clone()).chain(nodes) {
            if node.rank == self.me.rank {
                let generation = node.member.generation;
                // A generation that this process started while its clock was ahead.
                if generation > self.me.member.generation
                    && self.is_plausible_generation(now, generation)
                {
                    self.supersede_generation(generation, effects);
                }
                continue;
            }
            let fits = node.member.details.is_some()
                && self.is_plausible_generation(now, node.member.generation);
            if fits && self.has_room_for(&node) {
                self.feed_update(foca::Member::alive(node), false, effects);
            }
        }
        if host.rank != self.me.rank && host.member.details.is_some() {
            let _ = self.foca.announce(host, &mut *effects);
        }
    }

    fn has_room_for(&self, node: &GossipNode) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.len() < MAX_MEMBERS || known.any(|known| known.id().rank == node.rank)
    }

    fn is_plausible_generation(&self, now: Duration, generation: u64) -> bool {
        generation <= self.epoch.saturating_add(millis(now + MAX_CLOCK_SKEW))
    }

    // Which members become suspect, and what decides when their time to refute it is over.
    //
    // A member may be slow because its machine is overloaded, and so may the one that suspects it.
    // So in a small cluster time alone does not decide: every member that hears of a suspect
    // connects to it. If the connection is refused or times out, the suspect is down; otherwise it
    // gets much more time. The kernel accepts connections however busy the process is.

    /// A failed connection shows at once what a ping would show later.
    fn unreachable(&mut self, now: Duration, member: &Arc<Member>, effects: &mut Effects) {
        let node = GossipNode::of(member.clone());
        match self.state_of(&node) {
            Some((State::Alive, incarnation)) => self.suspect(now, node, incarnation, effects),
            Some((State::Suspect, incarnation)) => self.disconnected(node, incarnation, effects),
            _ => {}
        }
    }

    fn answered(&mut self, now: Duration, member: &Arc<Member>) {
        if self.suspicions.is_empty() {
            return;
        }
        if let Some(suspicion) = self.suspicions.get_mut(&rank(&member.id))
            && !matches!(suspicion.contact, SuspectContact::Responded)
        {
            self.overloaded_until = now + OVERLOADED;
            suspicion.contact = SuspectContact::Responded;
        }
    }

    fn suspect(
        &mut self,
        now: Duration,
        node: GossipNode,
        incarnation: u16,
        effects: &mut Effects,
    ) {
        let recent = now.saturating_sub(SUSPECT_AGAIN);
        self.recently_suspected
            .retain(|_, at| now < SUSPECT_AGAIN || *at > recent);
        let key = (node.rank, node.member.generation);
        if self.recently_suspected.contains_key(&key) {
            return;
        }
        self.recently_suspected.insert(key, now);
        let suspect = foca::Member::new(node, incarnation, State::Suspect);
        self.feed_update(suspect, true, effects);
    }

    /// Notes a new suspect, and connects to it to see whether it is there.
    fn suspected(&mut self, node: &GossipNode, incarnation: u16, effects: &mut Effects) {
        let suspicions = std::mem::take(&mut self.suspicions);
        let known = self.foca.iter_membership_state();
        let suspects = known.filter(|known| known.state() == State::Suspect);
        self.suspicions = suspects
            .filter_map(|known| {
                let suspicion = suspicions.get(&known.id().rank)?;
                Some((known.id().rank, *suspicion))
            })
            .collect();
        let suspicion = Suspicion {
            incarnation,
            ..Suspicion::default()
        };
        self.suspicions.insert(node.rank, suspicion);
        if self.count() <= SMALL_CLUSTER {
            self.contact_suspect(node, incarnation, effects);
        }
    }

    /// Tells a member that it is suspect. Whether this can be delivered says more than a timeout.
    fn contact_suspect(&self, node: &GossipNode, incarnation: u16, effects: &mut Effects) {
        let suspect = foca::Member::new(node.clone(), incarnation, State::Suspect);
        let packet = self.packet_with(node, &[suspect]);
        let packet = packet.map(|packet| (node.clone(), packet));
        effects.direct.extend(packet);
    }

    fn disconnected(&mut self, node: GossipNode, incarnation: u16, effects: &mut Effects) {
        let Some(suspicion) = self.suspicions.get_mut(&node.rank) else {
            return;
        };
        suspicion.contact = SuspectContact::Unreachable;
        if suspicion.has_timed_out && suspicion.incarnation == incarnation {
            self.declare_down(node, incarnation, effects);
        }
    }

    /// Decides about a timer that is due: returns it, drops it if it is obsolete, or gives the
    /// suspect more time.
    fn check_verdict(
        &mut self,
        now: Duration,
        at: Duration,
        timer_kind: TimerKind,
        effects: &mut Effects,
    ) -> Option<TimerKind> {
        if now.saturating_sub(at) >= MAX_TIMER_LAG {
            self.overloaded_until = now + OVERLOADED;
        }
        let (node, incarnation, extra_time_over) = match &timer_kind {
            TimerKind::RefutationOver(node, incarnation) => (node, *incarnation, false),
            TimerKind::ExtraTimeOver(node, incarnation) => (node, *incarnation, true),
            TimerKind::Protocol(Timer::ChangeSuspectToDown {
                member_id,
                incarnation,
                ..
            }) => (member_id, *incarnation, false),
            _ => return Some(timer_kind),
        };
        if self.state_of(node) != Some((State::Suspect, incarnation)) {
            return None;
        }
        let by_time = self.count() > SMALL_CLUSTER && now >= self.overloaded_until;
        let suspicion = self.suspicions.entry(node.rank).or_default();
        let is_gone = match suspicion.contact {
            SuspectContact::Unreachable => true,
            SuspectContact::None => extra_time_over,
            SuspectContact::Responded => false,
        };
        if by_time || (is_gone && suspicion.incarnation == incarnation) {
            return Some(TimerKind::RefutationOver(node.clone(), incarnation));
        }
        *suspicion = Suspicion {
            incarnation,
            has_timed_out: true,
            ..Suspicion::default()
        };
        self.contact_suspect(node, incarnation, effects);
        let again = TimerKind::ExtraTimeOver(node.clone(), incarnation);
        effects.timers.push((EXTRA_TIME, again));
        None
    }

    /// Marks a suspect as down. This is not passed on: each member that heard of the suspicion
    /// decides for itself.
    fn declare_down(&mut self, node: GossipNode, incarnation: u16, effects: &mut Effects) {
        if self.state_of(&node) == Some((State::Suspect, incarnation)) {
            self.suspicions.remove(&node.rank);
            let down = foca::Member::new(node, incarnation, State::Down);
            self.feed_update(down, false, effects);
        }
    }

    // A new generation of this process, after others considered it down or its clock was ahead.

    /// Whether a generation is known that lies in the future: the clock was ahead when this process
    /// heard of it, and has been set right. Other members refuse that generation, and none that
    /// starts now would replace it here.
    fn knows_future_generation(&self, now: Duration) -> bool {
        let others = self.foca.iter_membership_state().map(|one| one.id());
        let mut all = others.chain([self.foca.identity()]);
        all.any(|one| !self.is_plausible_generation(now, one.member.generation))
    }

    /// Starts a new generation after others considered this process down, mostly because it was cut
    /// off from them. What it believed about them in that time is dropped.
    fn rejoin(&mut self, now: Duration, effects: &mut Effects) {
        let me = self.foca.identity();
        let before = Some(me.member.generation);
        let before = before.filter(|before| self.is_plausible_generation(now, *before));
        // Not just the next generation: others may know a later one, if the clock was behind.
        let now_ms = self.epoch.saturating_add(millis(now));
        let me = me.with_generation(now_ms.max(before.unwrap_or(0)));
        let others = self.foca.iter_membership_state().map(|one| one.id());
        let others = others.filter(|one| {
            one.member.details.is_some() && self.is_plausible_generation(now, one.member.generation)
        });
        let others: Vec<_> = others.cloned().collect();
        self.timers.clear();
        effects.timers.clear();
        self.sync_interval = SYNC.first;
        effects.timers.extend([
            (HEARTBEAT, TimerKind::Heartbeat),
            (SYNC.first, TimerKind::Sync),
        ]);
        self.foca = foca(&me, me.member.generation ^ me.rank, &self.live);
        let others = others.into_iter().map(foca::Member::alive);
        let _ = self.foca.apply_many(others, false, &mut *effects);
        let _ = self.foca.gossip(&mut *effects);
        self.ring.clear();
        let lives = self.foca.iter_members().map(|one| one.id());
        let lives = lives.chain([&me]).cloned();
        effects.changed = lives.map(MemberChange::Up).collect();
    }

    // Periodic packets: heartbeats to the next member on the ring, which detect its failure, and
    // requests for the member list of another.

    fn heartbeat(&mut self, now: Duration, effects: &mut Effects) {
        let every = if self.count() > SMALL_CLUSTER {
            HEARTBEAT_LARGE
        } else {
            HEARTBEAT
        };
        effects.timers.push((every, TimerKind::Heartbeat));
        // An update was sent there, which serves as a heartbeat.
        if now < on_beat(&TimerKind::Heartbeat, self.last_heartbeat + every) {
            return;
        }
        self.last_heartbeat = now;
        // Suspects get heartbeats too: a failed connection shows that they are down.
        if let Some(next) = self.after(1) {
            let packet = self.packet_with(next, &[]);
            effects
                .direct
                .extend(packet.map(|packet| (next.clone(), packet)));
        }
    }

    fn sync(&mut self, effects: &mut Effects) {
        effects.timers.push((self.sync_interval, TimerKind::Sync));
        self.sync_interval = SYNC.after(self.sync_interval);
        let others = self.foca.num_members();
        if others == 0 {
            return;
        }
        let chosen = self.random.random_range(0..others);
        let chosen = self
            .foca
            .iter_members()
            .nth(chosen)
            .map(|one| one.id().clone());
        if let Some(chosen) = chosen {
            let _ = self.foca.announce(chosen, &mut *effects);
        }
    }

    /// A gossip packet for `to` with these updates.
    fn packet_with(&self, to: &GossipNode, updates: &[foca::Member<GossipNode>]) -> Option<Bytes> {
        let header = Header {
            src: self.me.clone(),
            // `foca` ignores an incarnation that is not newer.
            src_incarnation: 0,
            dst: to.clone(),
            message: Message::Gossip,
        };
        let mut packet = BytesMut::from(self.encoded(&header)?.as_ref());
        if let Some(count) = u16::try_from(updates.len()).ok().filter(|count| *count > 0) {
            packet.put_u16(count);
            for member in updates {
                PacketCodec::default()
                    .encode_member(member, &mut packet)
                    .ok()?;
            }
        }
        Some(packet.freeze())
    }

    fn encoded(&self, header: &Header<GossipNode>) -> Option<Bytes> {
        let mut wire = PacketCodec {
            live: self.live.clone(),
        };
        let mut packet = BytesMut::new();
        wire.encode_header(header, &mut packet).ok()?;
        Some(packet.freeze())
    }

    // The live members in rendezvous order: the first are the keepers, and updates travel along the
    // ring of all.

    fn choose_keepers(&mut self, out: &mut Vec<GossipAction>) {
        let me = self.me.rank;
        let index = self.ring.binary_search_by(|other| me.cmp(&other.rank));
        self.ring_index = index.unwrap_or(0);
        let keepers = self.ring.iter().take(KEEPERS);
        let mut keepers: Vec<_> = keepers.map(|node| node.member.clone()).collect();
        keepers.sort_by(|left, right| left.id.cmp(&right.id));
        if keepers != self.keepers {
            self.keepers.clone_from(&keepers);
            out.push(GossipAction::Keepers(keepers));
        }
    }

    fn update_ring(&mut self, change: MemberChange) {
        let (MemberChange::Up(node) | MemberChange::Down(node) | MemberChange::Renewed(node)) =
            &change;
        let found = self
            .ring
            .binary_search_by(|other| node.rank.cmp(&other.rank));
        match (change, found) {
            (MemberChange::Up(node) | MemberChange::Renewed(node), Ok(index)) => {
                self.ring[index] = node
            }
            (MemberChange::Up(node), Err(index)) => self.ring.insert(index, node),
            (MemberChange::Down(_), Ok(index)) => drop(self.ring.remove(index)),
            (MemberChange::Down(_) | MemberChange::Renewed(_), Err(_)) => {}
        }
    }

    /// Redirects a gossip packet, which `foca` addressed to a random member, to one on the ring.
    fn redirect_along_ring(&mut self, now: Duration, packet: &[u8]) -> Option<(GossipNode, Bytes)> {
        let steps = self.ring.len().checked_ilog2()?.max(1);
        let to = match self.redirect_count % 2 {
            0 => self.next_alive()?,
            // Suspects too: they must learn of the suspicion to refute it.
            _ => self.after(1 << (u32::try_from(self.redirect_count / 2).unwrap_or(0) % steps))?,
        };
        let redirected = to.redirected(packet)?;
        let to = to.clone();
        if self.after(1) == Some(&to) {
            self.last_heartbeat = now;
        }
        self.redirect_count = (self.redirect_count + 1) % (1 << 16);
        Some((to, redirected))
    }

    /// The member `steps` places further on the ring.
    fn after(&self, steps: usize) -> Option<&GossipNode> {
        let index = (self.ring_index + steps).checked_rem(self.ring.len())?;
        self.ring.get(index).filter(|node| **node != self.me)
    }

    /// The next member on the ring that is not suspect.
    fn next_alive(&self) -> Option<&GossipNode> {
        let mut after = (1..self.ring.len()).filter_map(|steps| self.after(steps));
        after.find(|node| matches!(self.state_of(node), Some((State::Alive, _))))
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
