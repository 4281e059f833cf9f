//! The connection slots of a listener. When all are taken, a new connection replaces the least useful
//! one, so that clients which keep thousands of idle connections open do not lock others out. A
//! connection is idle if nothing was sent to it; that holds for any protocol, because a client that
//! makes no complete request or reads nothing is sent nothing.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::identity::PeerCaller;

/// A connection that was sent nothing for this long is closed. Event streams send keep-alives, and gRPC
/// servers ping their clients, several times within it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of checks for such connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct ConnectionSlots {
    limit: usize,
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
    /// The peer is a member of the cluster; its connection is not replaced.
    is_member: bool,
    sent: Arc<AtomicU64>,
    replaced: CancellationToken,
}

/// The slot of one connection; dropping it frees the slot.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    number: u64,
    /// When the connection was last sent something, in milliseconds since the listener began.
    sent: Arc<AtomicU64>,
    /// Whether sending counts as use.
    counts_use: bool,
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
    slots: Arc<ConnectionSlots>,
}

impl ConnectionSlots {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        let started_at = Instant::now();
        Arc::new(Self {
            limit,
            started_at,
            taken: Mutex::new(SlotTable {
                next: 0,
                by: HashMap::new(),
                checked: started_at,
            }),
        })
    }

    /// Takes a slot for a connection from `from`; `None` if all belong to members of the cluster.
    pub(super) fn take(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionSlot> {
        let from = client_network(from);
        let mut taken = self.taken();
        if taken.by.len() >= self.limit {
            let evicted = taken.least_useful(from)?;
            taken.end(evicted);
        }
        let number = taken.next;
        taken.next += 1;
        let sent = Arc::new(AtomicU64::new(self.now()));
        let replaced = CancellationToken::new();
        let holder = SlotHolder {
            from,
            is_member: false,
            sent: sent.clone(),
            replaced: replaced.clone(),
        };
        taken.by.insert(number, holder);
        Some(ConnectionSlot {
            number,
            sent,
            counts_use: true,
            replaced: Box::pin(replaced.cancelled_owned()),
            slots: self.clone(),
        })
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
            let sent = Duration::from_millis(holder.sent.load(Ordering::Relaxed));
            sent + IDLE_TIMEOUT <= Duration::from_millis(now)
        });
        let silent: Vec<_> = silent.map(|(number, _)| *number).collect();
        for number in silent {
            taken.end(number);
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn taken(&self) -> MutexGuard<'_, SlotTable> {
        self.taken.lock()
    }
}

impl SlotTable {
    /// Chooses the connection to close for one from `newcomer`: the longest idle one of the network
    /// with the most connections.
    fn least_useful(&self, newcomer: IpAddr) -> Option<u64> {
        let mut from = HashMap::from([(newcomer, 1)]);
        for holder in self.by.values() {
            *from.entry(holder.from).or_insert(0) += 1;
        }
        let non_members = self.by.iter().filter(|(_, holder)| !holder.is_member);
        let least = non_members.min_by_key(|(number, holder)| {
            let same_network = from.get(&holder.from).copied().unwrap_or(0);
            let sent = holder.sent.load(Ordering::Relaxed);
            (std::cmp::Reverse(same_network), sent, **number)
        });
        least.map(|(number, _)| *number)
    }

    fn end(&mut self, number: u64) {
        if let Some(holder) = self.by.remove(&number) {
            holder.replaced.cancel();
        }
    }
}

impl ConnectionSlot {
    /// Records the peer's identity. Connections of members are not replaced. One without a certificate is closed after
    /// [`IDLE_TIMEOUT`] even if it is used: joining takes only a moment.
    pub(super) fn set_caller(&mut self, caller: &PeerCaller) {
        match caller {
            PeerCaller::Anonymous => self.counts_use = false,
            PeerCaller::Known(_) | PeerCaller::PlainText => {
                if let Some(holder) = self.slots.taken().by.get_mut(&self.number) {
                    holder.is_member = true;
                }
            }
        }
    }

    /// Notes that something was sent to the peer.
    pub(super) fn sent(&self) {
        if self.counts_use {
            self.sent.store(self.slots.now(), Ordering::Relaxed);
        }
    }

    #[cfg(test)]
    pub(super) fn silent_for(&self) -> Duration {
        let sent = self.sent.load(Ordering::Relaxed);
        Duration::from_millis(self.slots.now() - sent)
    }

    /// Ready once the slot was given to another connection.
    pub(super) fn poll_replaced(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.replaced.as_mut().poll(context)
    }

    /// Completes when the slot was given to another connection.
    pub(super) async fn replaced(&mut self) {
        self.replaced.as_mut().await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.taken().by.remove(&self.number);
    }
}

/// The network that one client can choose its addresses from: the /64 of an IPv6 address, and an IPv4
/// address itself.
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
        let slots = ConnectionSlots::new(4);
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
        let slots = ConnectionSlots::new(2);
        let mut members = [slots.take(from(1)).unwrap(), slots.take(from(1)).unwrap()];
        members[0].set_caller(&PeerCaller::PlainText);
        let mut newcomer = slots.take(from(2)).unwrap();
        assert!(!was_replaced(&mut members[0]) && was_replaced(&mut members[1]));
        newcomer.set_caller(&PeerCaller::PlainText);
        assert!(slots.take(from(3)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed_and_unauthenticated_ones_in_any_case() {
        let slots = ConnectionSlots::new(9);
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
