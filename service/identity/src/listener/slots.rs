//! The connection slots of a listener. When all are taken, a new connection replaces the least
//! useful one, so that clients which keep thousands of idle connections open do not lock others
//! out. A connection is idle since something was last sent to it; that holds for any protocol,
//! because a client that makes no complete request or reads nothing is sent nothing. A connection
//! that is [in use](SlotInUse) is not replaced.
//!
//! The limit of open files may be below the listeners' limits. So all listeners also share a
//! [`FileBudget`].
//!
//! That budget gives idle connections half of the open files. The connection that is replaced is
//! the longest idle one of the network with the most connections, so a proxy with many clients
//! meets no limit per address. A mirror's response in progress and a member's gRPC connection are
//! in use. In plain text every gRPC client counts as a member.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::PeerCaller;

/// A connection that was sent nothing for this long is closed. Event streams send keep-alives, and
/// gRPC servers ping their clients, several times within it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of checks for such connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CLOSING_TIME: Duration = Duration::from_millis(100);
/// Files for a new connection, and for what its request opens.
const FREED_AT_ONCE: usize = 8;
/// The length of the text with which an HTTP/2 connection begins (RFC 9113, section 3.4). After it
/// the server pings the client; after any other text it closes the connection.
const PREFACE_BYTES: usize = 24;

/// The open files that the idle connections of several listeners may take together.
#[derive(Debug)]
pub(super) struct FileBudget {
    limit: usize,
    /// The files of all connections, idle or not.
    open: AtomicUsize,
    /// Connections that have lost their slot and are not closed yet.
    closing: AtomicUsize,
    listeners: Mutex<Vec<Weak<ConnectionSlots>>>,
}

#[derive(Debug)]
pub(super) struct ConnectionSlots {
    limit: usize,
    budget: Arc<FileBudget>,
    started_at: Instant,
    taken: Mutex<SlotTable>,
}

#[derive(Debug)]
struct SlotTable {
    next: u64,
    by: HashMap<u64, SlotHolder>,
    checked: Instant,
}

#[derive(Debug)]
struct SlotHolder {
    from: IpAddr,
    files: usize,
    budget: Arc<FileBudget>,
    usage: SlotUsage,
    replaced: CancellationToken,
}

/// Records how one connection is used. Clones share the state.
#[derive(Debug, Clone)]
pub struct SlotUsage(Arc<UsageState>);

#[derive(Debug)]
struct UsageState {
    number: u64,
    slots: Weak<ConnectionSlots>,
    listener_started_at: Instant,
    /// When the connection was last sent something, in milliseconds since the listener began.
    sent: AtomicU64,
    /// The number of [`SlotInUse`].
    uses: AtomicUsize,
}

/// While this exists, its connection is not replaced.
#[derive(Debug)]
pub struct SlotInUse(SlotUsage);

/// The slot of one connection; dropping it frees the slot.
#[derive(Debug)]
pub struct ConnectionSlot {
    usage: SlotUsage,
    /// Whether sending counts as use.
    counts_use: bool,
    /// Set if the peer is a member of the cluster.
    member: Option<SlotInUse>,
    /// In plain text: the bytes that the peer has yet to send to count as a member.
    missing_preface: usize,
    token: CancellationToken,
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl FileBudget {
    fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            open: AtomicUsize::new(0),
            closing: AtomicUsize::new(0),
            listeners: Mutex::default(),
        })
    }

    /// Half of the process's limit. The rest is for connections in use, for the stores and for
    /// outgoing connections.
    pub(super) fn of_process() -> Arc<Self> {
        static BUDGET: LazyLock<Arc<FileBudget>> = LazyLock::new(|| {
            let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            FileBudget::new(usize::try_from(files / 2).unwrap_or(usize::MAX))
        });
        BUDGET.clone()
    }

    /// While idle connections have `limit` files or more, closes one of the listener where they
    /// have the most.
    fn close_idle_from(&self, limit: usize, at_most: usize) {
        for _ in 0..at_most {
            if self.open.load(Ordering::Relaxed) < limit {
                return;
            }
            let listeners: Vec<_> = self
                .listeners
                .lock()
                .iter()
                .filter_map(Weak::upgrade)
                .collect();
            let idle: Vec<_> = listeners
                .iter()
                .map(|one| one.taken().idle_files())
                .collect();
            let fullest = listeners.iter().zip(&idle).max_by_key(|(_, files)| **files);
            match fullest {
                Some((slots, _)) if idle.iter().sum::<usize>() >= limit => {
                    slots.taken().replace(None)
                }
                _ => return,
            };
        }
    }
}

impl ConnectionSlots {
    pub(super) fn new(limit: usize, budget: Arc<FileBudget>) -> Arc<Self> {
        let started_at = Instant::now();
        let slots = Arc::new(Self {
            limit,
            budget,
            started_at,
            taken: Mutex::new(SlotTable {
                next: 0,
                by: HashMap::new(),
                checked: started_at,
            }),
        });
        slots.budget.listeners.lock().push(Arc::downgrade(&slots));
        slots
    }

    /// Takes a slot for a connection from `from`; `None` if all are in use.
    pub(super) fn take(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionSlot> {
        // The new connection may become a tunnel, with two files.
        self.budget.close_idle_from(self.budget.limit, 2);
        let from = client_network(from);
        let mut taken = self.taken();
        if taken.by.len() >= self.limit {
            taken.replace(Some(from))?;
        }
        let number = taken.next;
        taken.next += 1;
        let usage = SlotUsage(Arc::new(UsageState {
            number,
            slots: Arc::downgrade(self),
            listener_started_at: self.started_at,
            sent: AtomicU64::new(self.now()),
            uses: AtomicUsize::new(0),
        }));
        let token = CancellationToken::new();
        let mut holder = SlotHolder {
            from,
            files: 0,
            budget: self.budget.clone(),
            usage: usage.clone(),
            replaced: token.clone(),
        };
        holder.set_files(1);
        taken.by.insert(number, holder);
        Some(ConnectionSlot {
            usage,
            counts_use: true,
            member: None,
            missing_preface: 0,
            replaced: Box::pin(token.clone().cancelled_owned()),
            token,
        })
    }

    /// Waits a moment while many replaced connections are still open, so that a burst of new ones
    /// does not outrun them.
    pub(super) async fn until_closed(&self) {
        let is_behind = || self.budget.closing.load(Ordering::Relaxed) > self.budget.limit / 8;
        let deadline = Instant::now() + MAX_CLOSING_TIME;
        while is_behind() && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Closes some idle connections of any listener, because the process has no files left.
    pub(super) fn free_files(&self) {
        self.budget.close_idle_from(1, FREED_AT_ONCE);
    }

    /// Completes when [`ConnectionSlots::close_idle`] is due; never without connections.
    pub(super) async fn until_check(&self) {
        let next = {
            let taken = self.taken();
            (!taken.by.is_empty()).then(|| taken.checked + CHECK_INTERVAL)
        };
        match next {
            Some(next) => sleep_until(next).await,
            None => std::future::pending().await,
        }
    }

    /// Closes the connections that were sent nothing for [`IDLE_TIMEOUT`].
    pub(super) fn close_idle(&self) {
        let now = self.now();
        let mut taken = self.taken();
        taken.checked = Instant::now();
        let silent = taken.by.iter().filter(|(_, holder)| {
            let sent = Duration::from_millis(holder.usage.last_sent());
            sent + IDLE_TIMEOUT <= Duration::from_millis(now)
        });
        let silent: Vec<_> = silent.map(|(number, _)| *number).collect();
        for number in silent {
            taken.end(number);
        }
    }

    fn now(&self) -> u64 {
        milliseconds_since(self.started_at)
    }

    fn taken(&self) -> MutexGuard<'_, SlotTable> {
        self.taken.lock()
    }
}

impl SlotTable {
    /// Closes the longest idle connection of the network with the most connections, counting one
    /// from `newcomer`. `None` if all are in use.
    fn replace(&mut self, newcomer: Option<IpAddr>) -> Option<()> {
        let mut from = HashMap::new();
        for network in self.by.values().map(|holder| holder.from).chain(newcomer) {
            *from.entry(network).or_insert(0) += 1;
        }
        let idle = self.by.iter().filter(|(_, holder)| holder.usage.is_idle());
        let (&number, _) = idle.min_by_key(|(number, holder)| {
            let same_network = from.get(&holder.from).copied().unwrap_or(0);
            (
                std::cmp::Reverse(same_network),
                holder.usage.last_sent(),
                **number,
            )
        })?;
        self.end(number);
        Some(())
    }

    fn idle_files(&self) -> usize {
        let idle = self.by.values().filter(|holder| holder.usage.is_idle());
        idle.map(|holder| holder.files).sum()
    }

    fn end(&mut self, number: u64) {
        if let Some(holder) = self.by.remove(&number) {
            holder.budget.closing.fetch_add(1, Ordering::Relaxed);
            holder.replaced.cancel();
        }
    }
}

impl SlotHolder {
    fn set_files(&mut self, files: usize) {
        self.budget.open.fetch_add(files, Ordering::Relaxed);
        self.budget.open.fetch_sub(self.files, Ordering::Relaxed);
        self.files = files;
    }
}

impl Drop for SlotHolder {
    fn drop(&mut self) {
        self.set_files(0);
    }
}

impl SlotUsage {
    /// Keeps the connection from being replaced, as while a request is answered.
    pub fn begin(&self) -> SlotInUse {
        self.0.uses.fetch_add(1, Ordering::Relaxed);
        SlotInUse(self.clone())
    }

    /// Notes that the connection holds a second one open.
    pub fn becomes_tunnel(&self) {
        if let Some(slots) = self.0.slots.upgrade()
            && let Some(holder) = slots.taken().by.get_mut(&self.0.number)
        {
            holder.set_files(2);
        }
    }

    fn sent(&self) {
        let now = milliseconds_since(self.0.listener_started_at);
        self.0.sent.store(now, Ordering::Relaxed);
    }

    fn last_sent(&self) -> u64 {
        self.0.sent.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> bool {
        self.0.uses.load(Ordering::Relaxed) == 0
    }
}

impl Drop for SlotInUse {
    fn drop(&mut self) {
        self.0.sent();
        self.0.0.uses.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ConnectionSlot {
    pub fn usage(&self) -> &SlotUsage {
        &self.usage
    }

    /// Records the peer's identity. Connections of members are always in use. One without a
    /// certificate is closed after [`IDLE_TIMEOUT`] even if it is used: joining takes only a
    /// moment.
    pub(super) fn set_caller(&mut self, caller: &PeerCaller) {
        match caller {
            PeerCaller::Anonymous => self.counts_use = false,
            PeerCaller::Known(_) => self.member = Some(self.usage.begin()),
            PeerCaller::PlainText => self.missing_preface = PREFACE_BYTES,
        }
    }

    /// Notes that the peer has sent bytes.
    pub(super) fn received(&mut self, bytes: usize) {
        if (1..=bytes).contains(&self.missing_preface) {
            self.member = Some(self.usage.begin());
        }
        self.missing_preface = self.missing_preface.saturating_sub(bytes);
    }

    /// Notes that something was sent to the peer.
    pub fn sent(&self) {
        if self.counts_use {
            self.usage.sent();
        }
    }

    #[cfg(test)]
    pub(super) fn silent_for(&self) -> Duration {
        let now = milliseconds_since(self.usage.0.listener_started_at);
        Duration::from_millis(now - self.usage.last_sent())
    }

    /// Ready once the slot was given to another connection.
    pub fn poll_replaced(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.replaced.as_mut().poll(context)
    }

    /// Completes when the slot was given to another connection.
    pub fn replaced(&self) -> WaitForCancellationFutureOwned {
        self.token.clone().cancelled_owned()
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if let Some(slots) = self.usage.0.slots.upgrade() {
            let held = slots.taken().by.remove(&self.usage.0.number);
            if held.is_none() {
                slots.budget.closing.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

fn milliseconds_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// The network that one client can choose its addresses from: the /64 of an IPv6 address, and an
/// IPv4 address itself.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = address.to_bits() & !u128::from(u64::MAX);
            Ipv6Addr::from_bits(network).into()
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn was_replaced(slot: &mut ConnectionSlot) -> bool {
        let mut context = Context::from_waker(std::task::Waker::noop());
        slot.poll_replaced(&mut context).is_ready()
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_of_the_busiest_client_is_replaced() {
        let slots = ConnectionSlots::new(4, FileBudget::new(100));
        let mut other = slots.take(from(2)).unwrap();
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(slots.take(from(1)).unwrap());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        held[0].sent();
        let newcomer = slots.take(from(3)).unwrap();
        let replaced: Vec<_> = held.iter_mut().map(was_replaced).collect();
        assert_eq!(replaced, [false, true, false]);
        // More connections from there replace each other.
        held.extend((0..100).map(|_| slots.take(from(1)).unwrap()));
        assert!(!was_replaced(&mut other));
        drop((newcomer, held));
        assert_eq!(slots.taken().by.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_of_members_are_not_replaced() {
        let slots = ConnectionSlots::new(2, FileBudget::new(100));
        let mut members = [slots.take(from(1)).unwrap(), slots.take(from(1)).unwrap()];
        for (member, bytes) in members.iter_mut().zip([PREFACE_BYTES, PREFACE_BYTES - 1]) {
            member.set_caller(&PeerCaller::PlainText);
            member.received(bytes);
        }
        let mut newcomer = slots.take(from(2)).unwrap();
        assert!(!was_replaced(&mut members[0]) && was_replaced(&mut members[1]));
        let in_use = newcomer.usage().begin();
        assert!(slots.take(from(3)).is_none());
        drop(in_use);
        assert!(slots.take(from(3)).is_some() && was_replaced(&mut newcomer));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_of_all_listeners_share_a_budget_of_files() {
        let budget = FileBudget::new(4);
        let [one, other] = [(); 2].map(|()| ConnectionSlots::new(100, budget.clone()));
        let in_use = [(); 9].map(|()| {
            let slot = other.take(from(1)).unwrap();
            (slot.usage().begin(), slot)
        });
        let mut idle = [(); 3].map(|()| one.take(from(1)).unwrap());
        idle[2].usage().becomes_tunnel();
        let mut newcomer = other.take(from(1)).unwrap();
        assert_eq!(idle.each_mut().map(was_replaced), [true, false, false]);
        other.free_files();
        assert!(idle.iter_mut().all(was_replaced) && was_replaced(&mut newcomer));
        assert_eq!(budget.open.load(Ordering::Relaxed), in_use.len());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed_and_unauthenticated_ones_in_any_case() {
        let slots = ConnectionSlots::new(9, FileBudget::new(100));
        let [mut silent, mut used, mut stranger] =
            [1, 2, 3].map(|last| slots.take(from(last)).unwrap());
        stranger.set_caller(&PeerCaller::Anonymous);
        for _ in 0..IDLE_TIMEOUT.as_secs() / CHECK_INTERVAL.as_secs() {
            assert!(!was_replaced(&mut silent) && !was_replaced(&mut stranger));
            slots.until_check().await;
            used.sent();
            stranger.sent();
            slots.close_idle();
        }
        assert!(was_replaced(&mut silent) && was_replaced(&mut stranger));
        assert!(!was_replaced(&mut used));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_client() {
        let same = |one: &str, other: &str| {
            client_network(one.parse().unwrap()) == client_network(other.parse().unwrap())
        };
        assert!(same("2001:db8::1", "2001:db8::ffff:1"));
        assert!(!same("2001:db8::1", "2001:db8:0:1::1"));
        assert!(same("::ffff:10.0.0.1", "10.0.0.1"));
        assert!(!same("10.0.0.1", "10.0.0.2"));
    }
}
