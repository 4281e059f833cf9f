//! A simulated network that delivers packets after a millisecond or two, and measures traffic.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use darner_proto::gossip::MemberDetails;
use darner_proto::id::Role;

use super::*;

/// The generation of the first members.
pub(super) const EPOCH: u64 = 1_764_000_000_000;
/// The idle timeout of connections.
const IDLE: Duration = Duration::from_secs(50);
/// Request line, headers and TLS record of an exchange, each way.
const HEADS: (u64, u64) = (100, 100);
/// A handshake that resumes a session, each way; measured in `identity::cluster_key`.
const HANDSHAKE: (u64, u64) = (960, 920);
/// How long a refused connection takes.
const REFUSAL: Duration = Duration::from_millis(2);
/// How long a connection attempt without any response takes.
const SILENCE: Duration = Duration::from_millis(1300);

/// How a member fails or leaves.
#[derive(Debug, Clone, Copy)]
pub(super) enum MemberExit {
    /// It announces its departure.
    Leaves,
    /// Its ports are closed.
    Killed,
    /// Its host does not respond any more.
    Silent,
}

enum SimulatedDelivery {
    /// A packet in a request.
    Request(u32, u32, Bytes),
    /// A packet in a response.
    Response(u32, u32, Bytes),
    Refused(u32, Arc<Member>),
    Timer(u32, u32),
}

pub(super) struct Network {
    now: Duration,
    random: SmallRng,
    members: BTreeMap<u32, SwimMembers>,
    lives: BTreeMap<u32, u32>,
    /// The time of the queued timer of each member and generation.
    armed: HashMap<(u32, u32), Option<Duration>>,
    silent: BTreeSet<u32>,
    cut_off: BTreeSet<u32>,
    /// Clock errors in milliseconds.
    clocks: HashMap<u32, i64>,
    /// Until when members are overloaded.
    stalled: HashMap<u32, Duration>,
    queue: BTreeMap<(Duration, u64), SimulatedDelivery>,
    queued: u64,
    loss: f64,
    /// Added to the time that each packet takes.
    delay: Duration,
    contacts: HashMap<(u32, u32), Duration>,
    sent: u64,
    since: Duration,
}

/// The record of a member of the given generation.
pub(super) fn member(name: u32, life: u64) -> Member {
    Member {
        id: format!("node-{name:04}.pool-a").parse().expect("valid"),
        generation: EPOCH + life,
        details: Some(MemberDetails {
            address: format!(
                "10.{}.{}.{}:7421",
                name >> 16,
                (name >> 8) & 255,
                name & 255
            ),
            scheduler_port: 7422,
            role: Role::Mirror,
            labels: [
                (
                    "zone".to_owned(),
                    format!("central-1{}", ["a", "b", "c"][name as usize % 3]),
                ),
                ("rack".to_owned(), format!("r{}", name / 40)),
            ]
            .into(),
        }),
    }
}

fn name_of(id: &HostId) -> u32 {
    let digits = id.as_str()[5..].split('.').next().expect("a name");
    digits.parse().expect("digits")
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
            members: BTreeMap::new(),
            lives: BTreeMap::new(),
            armed: HashMap::new(),
            silent: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            clocks: HashMap::new(),
            stalled: HashMap::new(),
            queue: BTreeMap::new(),
            queued: 0,
            loss: 0.0,
            delay: Duration::ZERO,
            contacts: HashMap::new(),
            sent: 0,
            since: Duration::ZERO,
        }
    }

    /// A network of `members` that know each other.
    pub(super) fn settled(seed: u64, members: u32) -> Self {
        let mut network = Self::new(seed);
        let all: Vec<_> = (0..members).map(|name| Arc::new(member(name, 1))).collect();
        for name in 0..members {
            let members = network.begin(name, 1);
            network.members.insert(name, members);
            // Members start at different times.
            let begins = Duration::from_micros(network.random.random_range(0..1_000_000));
            network.now = begins;
            network.apply(name, GossipEvent::Introduced(all.clone()));
        }
        network.now = Duration::from_secs(1);
        network.run(Duration::from_secs(7));
        network
    }

    fn begin(&mut self, name: u32, generation: u64) -> SwimMembers {
        *self.lives.entry(name).or_default() += 1;
        let wrong = self.clocks.get(&name).copied().unwrap_or(0);
        let mut me = member(name, generation);
        me.generation = me.generation.saturating_add_signed(wrong);
        let epoch = EPOCH.saturating_add_signed(wrong);
        let seed = self.random.random_range(0..u64::MAX);
        SwimMembers::new(self.now, me, epoch, seed)
    }

    /// Starts a member, which requests the member list of another.
    pub(super) fn join(&mut self, name: u32) {
        let passed = u64::try_from(self.now.as_millis()).expect("short");
        let members = self.begin(name, 1 + passed);
        self.members.insert(name, members);
        self.silent.remove(&name);
        self.ask(name);
    }

    /// Lets `name` request the member list of another.
    pub(super) fn ask(&mut self, name: u32) {
        let known: Vec<_> = self
            .live()
            .into_iter()
            .filter(|other| *other != name && !self.silent.contains(other))
            .collect();
        if known.is_empty() {
            return;
        }
        let host = known[self.random.random_range(0..known.len())];
        let list: Vec<_> = self.members[&host].live().cloned().collect();
        let bytes: usize = list
            .iter()
            .map(|one| {
                prost::Message::encoded_len(&darner_proto::wire::GossipMember::from(one.as_ref()))
                    + 3
            })
            .sum();
        self.sent += bytes as u64;
        self.apply(name, GossipEvent::Introduced(list));
    }

    pub(super) fn end(&mut self, name: u32, exit: MemberExit) {
        match exit {
            MemberExit::Leaves => {
                self.apply(name, GossipEvent::Leave);
                self.members.remove(&name);
            }
            MemberExit::Killed => drop(self.members.remove(&name)),
            MemberExit::Silent => {
                self.members.remove(&name);
                self.silent.insert(name);
            }
        }
    }

    pub(super) fn cut_off(&mut self, name: u32, is: bool) {
        if is {
            self.cut_off.insert(name)
        } else {
            self.cut_off.remove(&name)
        };
    }

    /// Sets the clock error of `name`, in milliseconds.
    pub(super) fn set_clock(&mut self, name: u32, wrong: i64) {
        self.clocks.insert(name, wrong);
    }

    pub(super) fn lose(&mut self, share: f64) {
        self.loss = share;
    }

    pub(super) fn delay(&mut self, time: Duration) {
        self.delay = time;
    }

    /// Delivers a packet to `to` as if `from` had sent it.
    pub(super) fn inject(&mut self, from: u32, to: u32, packet: Bytes) {
        self.queue(Duration::ZERO, SimulatedDelivery::Request(from, to, packet));
    }

    pub(super) fn live(&self) -> Vec<u32> {
        self.members.keys().copied().collect()
    }

    pub(super) fn random_member(&mut self) -> u32 {
        let live = self.live();
        live[self.random.random_range(0..live.len())]
    }

    /// The members that `name` considers alive.
    pub(super) fn sees(&self, name: u32) -> Vec<u32> {
        let mut seen: Vec<_> = self.members[&name]
            .live()
            .map(|one| name_of(&one.id))
            .collect();
        seen.sort_unstable();
        seen
    }

    /// How many entries are wrong in all views together.
    pub(super) fn differences(&self) -> usize {
        let live: HashSet<_> = self.members.values().map(|one| &one.me().id).collect();
        let of = |members: &SwimMembers| {
            let right = members.live().filter(|one| live.contains(&one.id)).count();
            members.count() + live.len() - 2 * right
        };
        self.members.values().map(of).sum()
    }

    pub(super) fn keepers(&self, name: u32) -> Vec<HostId> {
        self.members[&name]
            .keepers()
            .iter()
            .map(|one| one.id.clone())
            .collect()
    }

    pub(super) fn record(&self, name: u32) -> Member {
        self.members[&name].me().as_ref().clone()
    }

    pub(super) fn knows(&self, name: u32, record: &Member) -> bool {
        self.members[&name].live().any(|one| one.as_ref() == record)
    }

    /// The number of generations of this member, including those that superseded a false one.
    pub(super) fn generations_of(&self, name: u32) -> u64 {
        self.record(name).generation - EPOCH
    }

    pub(super) fn reset_traffic(&mut self) {
        self.sent = 0;
        self.since = self.now;
    }

    pub(super) fn bytes_per_second(&self) -> f64 {
        let seconds = (self.now - self.since).as_secs_f64();
        self.sent as f64 / seconds / self.members.len() as f64
    }

    /// Runs until `condition`, and returns how long that took, at most `limit`.
    pub(super) fn until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Duration {
        let started = self.now;
        while self.now - started < limit && !condition(self) {
            self.run(Duration::from_millis(100));
        }
        self.now - started
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(first) = self.queue.first_entry() {
            if first.key().0 > end {
                break;
            }
            let ((at, _), arriving) = first.remove_entry();
            self.now = self.now.max(at);
            self.arrive(arriving);
        }
        self.now = end;
    }

    fn arrive(&mut self, arriving: SimulatedDelivery) {
        let (SimulatedDelivery::Request(_, to, _)
        | SimulatedDelivery::Response(_, to, _)
        | SimulatedDelivery::Refused(to, _)
        | SimulatedDelivery::Timer(to, _)) = &arriving;
        if let Some(rest) = self.stalls(*to) {
            return self.queue(rest, arriving);
        }
        match arriving {
            SimulatedDelivery::Request(from, to, packet) => self.request(from, to, packet),
            SimulatedDelivery::Response(from, to, packet) => {
                if !self.random.random_bool(self.loss) {
                    self.packet(from, to, packet, None);
                }
            }
            SimulatedDelivery::Refused(name, target) => {
                self.apply(name, GossipEvent::Unreachable(target))
            }
            SimulatedDelivery::Timer(name, life) => {
                if self.lives.get(&name) == Some(&life) {
                    let passed = u64::try_from(self.now.as_millis()).expect("short");
                    let wrong = self.clocks.get(&name).copied().unwrap_or(0);
                    let unix_ms = (EPOCH + passed).saturating_add_signed(wrong);
                    self.apply(name, GossipEvent::Tick { unix_ms });
                }
            }
        }
    }

    fn request(&mut self, from: u32, to: u32, packet: Bytes) {
        let is_apart = self.cut_off.contains(&from) != self.cut_off.contains(&to);
        if is_apart || self.silent.contains(&to) {
            let target = self.as_known_to(from, to);
            return self.queue(SILENCE, SimulatedDelivery::Refused(from, target));
        }
        if self.random.random_bool(self.loss) {
            return;
        }
        if !self.members.contains_key(&to) {
            let target = self.as_known_to(from, to);
            return self.queue(REFUSAL, SimulatedDelivery::Refused(from, target));
        }
        self.sent += HEADS.1;
        self.packet(from, to, packet, Some(from));
        let target = Arc::new(member(to, 1));
        self.apply(from, GossipEvent::Answered(target));
    }

    fn as_known_to(&self, name: u32, target: u32) -> Arc<Member> {
        let target = Arc::new(member(target, 1));
        let members = self.members.get(&name);
        let known = members.and_then(|members| members.live().find(|one| one.id == target.id));
        known.cloned().unwrap_or(target)
    }

    fn packet(&mut self, from: u32, to: u32, packet: Bytes, asker: Option<u32>) {
        let from = Some(member(from, 1).id);
        self.carry_out(to, GossipEvent::Packet { from, packet }, asker);
    }

    pub(super) fn apply(&mut self, name: u32, event: GossipEvent) {
        self.carry_out(name, event, None);
    }

    fn carry_out(&mut self, name: u32, event: GossipEvent, asker: Option<u32>) {
        let Some(members) = self.members.get_mut(&name) else {
            return;
        };
        let actions = members.apply(self.now, event);
        let (due, life) = (members.next_due(), self.lives[&name]);
        let armed = self.armed.insert((name, life), due);
        if let Some(due) = due.filter(|_| armed != Some(due)) {
            let wait = due.saturating_sub(self.now);
            self.queue(wait, SimulatedDelivery::Timer(name, life));
        }
        for action in actions {
            if let GossipAction::Send { to, packet } = action {
                self.send(name, name_of(&to.id), packet, asker);
            }
        }
    }

    fn send(&mut self, from: u32, to: u32, packet: Bytes, asker: Option<u32>) {
        let takes = self.delay + Duration::from_micros(self.random.random_range(500..2000));
        self.sent += packet.len() as u64;
        if asker == Some(to) {
            return self.queue(takes, SimulatedDelivery::Response(from, to, packet));
        }
        self.sent += HEADS.0;
        let last = self.contacts.insert((from, to), self.now);
        if last.is_none_or(|last| self.now - last > IDLE) {
            self.sent += HANDSHAKE.0 + HANDSHAKE.1;
        }
        self.queue(takes, SimulatedDelivery::Request(from, to, packet));
    }

    /// Makes `name` do nothing for `time`. Its host still accepts connections.
    pub(super) fn stall(&mut self, name: u32, time: Duration) {
        self.stalled.insert(name, self.now + time);
    }

    fn stalls(&self, name: u32) -> Option<Duration> {
        let rest = self.stalled.get(&name)?.saturating_sub(self.now);
        Some(rest).filter(|rest| !rest.is_zero())
    }

    fn queue(&mut self, wait: Duration, arriving: SimulatedDelivery) {
        self.queued += 1;
        self.queue.insert((self.now + wait, self.queued), arriving);
    }
}
