//! The model network: every host has an uplink and a downlink of a certain rate, the transfers on a
//! link take turns chunk by chunk, and no transfer has more than a window of chunks on its way.
//!
//! The core is never full: what is measured is how well the rates are used. Only an uplink with a
//! queue loses packets.

use std::collections::VecDeque;

use crate::queue::{Queue, SimRng, Time};

/// Transfers take turns on a link by chunks of this size.
const CHUNK: u64 = 256 << 10;
/// A slow link uses smaller chunks that take this long, so that receivers see progress.
const CHUNK_TIME: Time = 50_000_000;
/// Chunks of one transfer that are sent and have not been taken in: a TCP window of 1.5 MiB.
const WINDOW: u32 = 6;
/// Behind a full queue, one chunk in this many is lost. Its transfer waits for one, two or four
/// times the queue's delay.
const LOSS: u64 = 40;

/// A transfer's slot, and a generation that tells reuses of the slot apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct TransferId {
    slot: u32,
    generation: u32,
}

#[derive(Debug)]
pub(crate) enum SimLinkEvent {
    /// An uplink has sent a chunk.
    Sent(u32),
    /// A chunk has reached the receiver's downlink.
    Reached(TransferId, u32),
    /// A chunk has passed the receiver's downlink.
    Passed(TransferId, u32),
    /// A transfer goes on after a loss.
    Retransmit(TransferId),
}

#[derive(Debug, PartialEq)]
pub(crate) enum SimTransferProgress {
    /// The sender has sent the last byte.
    Sent(TransferId),
    /// The receiver has got this many more bytes.
    BytesArrived(TransferId, u32),
}

/// Some bytes on their way from one host to another, in order.
#[derive(Debug)]
struct SimTransfer {
    generation: u32,
    from: u32,
    to: u32,
    latency: Time,
    left: u64,
    in_flight: u32,
    /// Chunks delivered without an event: their bytes, and the arrival time of the last.
    batched: (u32, Time),
    /// All of it may be on its way at once.
    short: bool,
    /// It waits for its turn on the uplink.
    queued: bool,
}

#[derive(Debug)]
struct SimLink {
    /// Bytes per second.
    up: u64,
    down: u64,
    send_queue: VecDeque<TransferId>,
    sending: Option<(TransferId, u32)>,
    /// The uplink sends nothing until then.
    up_free: Time,
    down_free: Time,
    /// The delay of the uplink's queue when it is full, and the source of its losses.
    queue: Option<(Time, SimRng)>,
}

impl SimLink {
    fn chunk(&self) -> u64 {
        (self.up * CHUNK_TIME / 1_000_000_000).clamp(1, CHUNK)
    }

    /// How long the transfer that has just sent a chunk waits, if the chunk is lost. A single
    /// transfer loses none.
    fn loss(&mut self) -> Option<Time> {
        let (delay, losses) = self.queue.as_mut().filter(|_| self.send_queue.len() > 1)?;
        (losses.below(LOSS) == 0).then(|| *delay << losses.below(3))
    }
}

/// All links and what is on them.
#[derive(Debug, Default)]
pub(crate) struct Network {
    links: Vec<SimLink>,
    transfers: Vec<SimTransfer>,
    free: Vec<u32>,
    /// The latency between most hosts.
    near: Time,
}

impl Network {
    /// An empty network; `near` is the latency between most hosts.
    pub(crate) fn new(near: Time) -> Self {
        Self {
            near,
            ..Self::default()
        }
    }

    /// Adds a host with these rates in bytes a second.
    pub(crate) fn add(&mut self, up: u64, down: u64) {
        self.links.push(SimLink {
            up: up.max(1),
            down: down.max(1),
            send_queue: VecDeque::new(),
            sending: None,
            up_free: 0,
            down_free: 0,
            queue: None,
        });
    }

    /// The host sends at another rate.
    pub(crate) fn set_up(&mut self, host: u32, up: u64) {
        self.links[host as usize].up = up.max(1);
    }

    /// Puts a queue in front of the host's uplink, which delays by `delay` when it is full.
    pub(crate) fn set_queue(&mut self, host: u32, delay: Time, losses: SimRng) {
        self.links[host as usize].queue = Some((delay, losses));
    }

    /// When a short message that the host sends now has left its uplink.
    pub(crate) fn message_sent_at(&self, host: u32, now: Time) -> Time {
        let link = &self.links[host as usize];
        let full = link.queue.as_ref().filter(|_| link.sending.is_some());
        link.up_free.max(now) + full.map_or(0, |(delay, _)| *delay)
    }

    /// The host sends nothing until then.
    pub(crate) fn hold_uplink(&mut self, host: u32, until: Time) {
        let link = &mut self.links[host as usize];
        link.up_free = link.up_free.max(until);
    }

    /// The host takes in nothing until then, and its senders stop when their windows are full.
    pub(crate) fn hold_downlink(&mut self, host: u32, until: Time) {
        let link = &mut self.links[host as usize];
        link.down_free = link.down_free.max(until);
    }

    pub(crate) fn send<E: From<SimLinkEvent>>(
        &mut self,
        queue: &mut Queue<E>,
        (from, to): (u32, u32),
        bytes: u64,
        latency: Time,
    ) -> TransferId {
        let chunk = self.links[from as usize].chunk();
        let id = self.allocate(SimTransfer {
            generation: 0,
            from,
            to,
            latency,
            left: bytes,
            in_flight: 0,
            batched: (0, 0),
            short: bytes <= u64::from(WINDOW) * chunk,
            queued: true,
        });
        self.links[from as usize].send_queue.push_back(id);
        self.next_chunk(queue, from);
        id
    }

    /// Stops a transfer and discards its chunks in flight.
    pub(crate) fn stop(&mut self, id: TransferId) {
        if self.get(id).is_some() {
            self.transfers[id.slot as usize].generation += 1;
            self.free.push(id.slot);
        }
    }

    /// The host is gone: its links carry nothing any more.
    pub(crate) fn cut(&mut self, host: u32) {
        let link = &mut self.links[host as usize];
        link.send_queue.clear();
        link.sending = None;
    }

    /// Processes a link event, and returns the resulting progress of a transfer.
    pub(crate) fn apply<E: From<SimLinkEvent>>(
        &mut self,
        queue: &mut Queue<E>,
        event: SimLinkEvent,
    ) -> Option<SimTransferProgress> {
        match event {
            SimLinkEvent::Sent(host) => return self.sent(queue, host),
            SimLinkEvent::Reached(id, bytes) => self.reached(queue, id, bytes, queue.now),
            SimLinkEvent::Passed(id, bytes) => {
                self.passed(queue, id)?;
                return Some(SimTransferProgress::BytesArrived(id, bytes));
            }
            SimLinkEvent::Retransmit(id) => {
                let from = self.get(id)?.from;
                self.links[from as usize].send_queue.push_back(id);
                self.next_chunk(queue, from);
            }
        }
        None
    }

    /// A chunk is at the receiver's downlink from `at` on.
    fn reached<E: From<SimLinkEvent>>(
        &mut self,
        queue: &mut Queue<E>,
        id: TransferId,
        bytes: u32,
        at: Time,
    ) {
        let Some(transfer) = self.get_mut(id) else {
            return;
        };
        let (to, batched) = (transfer.to, transfer.batched.0);
        let passed = self.pass(to, bytes, at);
        // Any delay from here on is due to other transfers to the same host, not to the sender.
        if let Some(transfer) = self.get_mut(id) {
            transfer.batched = (0, passed);
        }
        queue.at(passed, SimLinkEvent::Passed(id, batched + bytes).into());
    }

    /// Like `reached`, but without an event, for a chunk that is not the last and does not hold up
    /// the next.
    fn reached_without_event(&mut self, id: TransferId, bytes: u32, at: Time) {
        let Some(to) = self.get(id).map(|transfer| transfer.to) else {
            return;
        };
        let passed = self.pass(to, bytes, at);
        if let Some(transfer) = self.get_mut(id) {
            transfer.batched = (transfer.batched.0 + bytes, passed);
            transfer.in_flight -= 1;
        }
    }

    /// Queues bytes on a downlink at `at`. Returns when they have passed it.
    fn pass(&mut self, to: u32, bytes: u32, at: Time) -> Time {
        let link = &mut self.links[to as usize];
        link.down_free = link.down_free.max(at) + time_for(bytes, link.down);
        link.down_free
    }

    /// The arrival time of the last chunk delivered without an event. It may be in the future.
    pub(crate) fn last_batched_arrival(&self, id: TransferId) -> Time {
        self.get(id).map_or(0, |transfer| transfer.batched.1)
    }

    fn sent<E: From<SimLinkEvent>>(
        &mut self,
        queue: &mut Queue<E>,
        host: u32,
    ) -> Option<SimTransferProgress> {
        let (id, bytes) = self.links[host as usize].sending.take()?;
        let mut moved = None;
        if let Some(transfer) = self.get(id) {
            moved = (transfer.left == 0).then_some(SimTransferProgress::Sent(id));
            let latency = transfer.latency;
            let is_batched = transfer.short && transfer.left > 0;
            // Chunks with equal latency arrive in sending order, so the downlink's work can be
            // computed now.
            if latency == self.near {
                let at = queue.now + latency;
                if is_batched {
                    self.reached_without_event(id, bytes, at);
                } else {
                    self.reached(queue, id, bytes, at);
                }
            } else {
                queue.after(latency, SimLinkEvent::Reached(id, bytes).into());
            }
            if self.enqueue(id)
                && let Some(wait) = self.links[host as usize].loss()
            {
                self.links[host as usize].send_queue.pop_back();
                queue.after(wait, SimLinkEvent::Retransmit(id).into());
            }
        }
        self.next_chunk(queue, host);
        moved
    }

    fn passed<E: From<SimLinkEvent>>(
        &mut self,
        queue: &mut Queue<E>,
        id: TransferId,
    ) -> Option<()> {
        let transfer = self.get_mut(id)?;
        transfer.in_flight -= 1;
        let from = transfer.from;
        if transfer.left == 0 && transfer.in_flight == 0 {
            self.stop(id);
        } else if self.enqueue(id) {
            self.next_chunk(queue, from);
        }
        Some(())
    }

    /// Queues the transfer on its uplink if it has bytes left and room in its window. Returns
    /// whether it was queued.
    fn enqueue(&mut self, id: TransferId) -> bool {
        let Some(transfer) = self.get_mut(id) else {
            return false;
        };
        if transfer.left == 0 || transfer.queued || transfer.in_flight >= WINDOW {
            return false;
        }
        transfer.queued = true;
        let from = transfer.from;
        self.links[from as usize].send_queue.push_back(id);
        true
    }

    /// Sends one chunk of the next transfer in the uplink's queue.
    fn next_chunk<E: From<SimLinkEvent>>(&mut self, queue: &mut Queue<E>, host: u32) {
        if self.links[host as usize].sending.is_some() {
            return;
        }
        let chunk = self.links[host as usize].chunk();
        while let Some(id) = self.links[host as usize].send_queue.pop_front() {
            let Some(transfer) = self.get_mut(id) else {
                continue;
            };
            let bytes = transfer.left.min(chunk);
            transfer.left -= bytes;
            transfer.in_flight += 1;
            transfer.queued = false;
            let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            let link = &mut self.links[host as usize];
            link.sending = Some((id, bytes));
            let sent_at = link.up_free.max(queue.now) + time_for(bytes, link.up);
            queue.at(sent_at, SimLinkEvent::Sent(host).into());
            return;
        }
    }

    fn allocate(&mut self, mut transfer: SimTransfer) -> TransferId {
        if let Some(slot) = self.free.pop() {
            let generation = self.transfers[slot as usize].generation;
            transfer.generation = generation;
            self.transfers[slot as usize] = transfer;
            return TransferId { slot, generation };
        }
        let slot = u32::try_from(self.transfers.len()).unwrap_or(u32::MAX);
        self.transfers.push(transfer);
        TransferId {
            slot,
            generation: 0,
        }
    }

    fn get(&self, id: TransferId) -> Option<&SimTransfer> {
        let transfer = self.transfers.get(id.slot as usize)?;
        (transfer.generation == id.generation).then_some(transfer)
    }

    fn get_mut(&mut self, id: TransferId) -> Option<&mut SimTransfer> {
        let transfer = self.transfers.get_mut(id.slot as usize)?;
        (transfer.generation == id.generation).then_some(transfer)
    }
}

impl TransferId {
    /// The transfer's slot, which is below the peak number of concurrent transfers.
    pub(crate) fn slot(self) -> usize {
        self.slot as usize
    }
}

fn time_for(bytes: u32, rate: u64) -> Time {
    u64::from(bytes) * 1_000_000_000 / rate
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(network: &mut Network, queue: &mut Queue<SimLinkEvent>) -> Vec<(TransferId, Time)> {
        let mut last: Vec<(TransferId, Time)> = Vec::new();
        while let Some(event) = queue.take() {
            if let Some(SimTransferProgress::BytesArrived(id, _)) = network.apply(queue, event) {
                last.retain(|(other, _)| *other != id);
                last.push((id, queue.now));
            }
        }
        last
    }

    #[test]
    fn an_uplink_is_shared_and_fully_used() {
        let (mut network, mut queue) = (Network::default(), Queue::new());
        network.add(1_000_000, 1_000_000);
        network.add(1_000_000, 10_000_000);
        network.add(1_000_000, 10_000_000);
        let long = network.send(&mut queue, (0, 1), 8 << 20, 0);
        let short = network.send(&mut queue, (0, 2), 1 << 20, 0);
        let ends = finish(&mut network, &mut queue);
        assert_eq!(
            ends.iter().map(|(id, _)| *id).collect::<Vec<_>>(),
            [short, long]
        );
        let (short, long) = (ends[0].1 as f64 / 1e9, ends[1].1 as f64 / 1e9);
        assert!((2.0..2.2).contains(&short), "{short}");
        assert!((9.4..9.5).contains(&long), "{long}");
    }

    #[test]
    fn a_slow_downlink_holds_up_its_own_transfer_only() {
        let (mut network, mut queue) = (Network::default(), Queue::new());
        network.add(10_000_000, 1);
        network.add(1, 1_000_000);
        network.add(1, 10_000_000);
        let slow = network.send(&mut queue, (0, 1), 4 << 20, 1000);
        let fast = network.send(&mut queue, (0, 2), 4 << 20, 1000);
        let ends = finish(&mut network, &mut queue);
        assert_eq!(
            ends.iter().map(|(id, _)| *id).collect::<Vec<_>>(),
            [fast, slow]
        );
        assert!(ends[0].1 < 1_000_000_000 && ends[1].1 > 4_000_000_000);
    }

    #[test]
    fn stopped_transfers_and_cut_links_deliver_nothing() {
        let (mut network, mut queue) = (Network::default(), Queue::new());
        network.add(1_000_000, 1_000_000);
        network.add(1_000_000, 1_000_000);
        let stopped = network.send(&mut queue, (0, 1), 1 << 20, 5);
        network.stop(stopped);
        let again = network.send(&mut queue, (0, 1), 1 << 20, 5);
        assert_ne!(stopped, again);
        let ends = finish(&mut network, &mut queue);
        assert_eq!(ends.len(), 1);
        assert_eq!(ends[0].0, again);
        network.send(&mut queue, (0, 1), 1 << 20, 5);
        network.cut(0);
        assert!(finish(&mut network, &mut queue).is_empty());
    }
}
