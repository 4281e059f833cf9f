//! Requests under way: for pieces of a parent, or for a range of upstream.

use std::ops::Range;
use std::sync::Arc;

use darner_proto::id::TaskId;
use darner_proto::piece_map::PieceRun;

use crate::network::TransferId;
use crate::node::ContentId;
use crate::queue::Time;

/// A request's slot, and a generation that tells reuses of the slot apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ExchangeId {
    slot: u32,
    generation: u32,
}

impl ExchangeId {
    /// Encodes the id as a unique number.
    pub(crate) fn number(self) -> u64 {
        (u64::from(self.generation) << 32) | u64::from(self.slot)
    }

    /// The request of this number.
    pub(crate) fn numbered(number: u64) -> Self {
        Self {
            slot: (number & u64::from(u32::MAX)) as u32,
            generation: (number >> 32) as u32,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) child: u32,
    pub(crate) content: ContentId,
    /// The number the child's task gave it.
    pub(crate) number: u64,
    /// `None` is upstream.
    pub(crate) parent: Option<u32>,
    /// The task of a read upstream, if it can use several connections.
    pub(crate) parallel: Option<TaskId>,
    /// The parent is a seed.
    pub(crate) from_seed: bool,
    /// The parent is in another zone.
    pub(crate) crosses_zones: bool,
    pub(crate) want: Vec<(u32, Arc<PieceRun>)>,
    /// What is sent.
    pub(crate) pieces: Range<u32>,
    /// When the answer began.
    pub(crate) answered: Option<Time>,
    /// The piece being received, and its bytes so far.
    pub(crate) piece: u32,
    pub(crate) got: u64,
    /// Upstream sends the pieces before this one. Later ones wait for room in a window.
    pub(crate) sent_until: u32,
    pub(crate) transfer: Option<TransferId>,
    /// It has one of the parent's upload slots.
    pub(crate) holds_slot: bool,
    /// The time of its last activity.
    pub(crate) active_at: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    slots: Vec<(u32, Option<Exchange>)>,
    free: Vec<u32>,
    /// The exchange of each transfer, indexed by the transfer's slot.
    owners: Vec<Option<(TransferId, ExchangeId)>>,
}

impl Exchanges {
    pub(crate) fn add(&mut self, exchange: Exchange) -> ExchangeId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push((0, None));
            u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
        });
        let (generation, held) = &mut self.slots[slot as usize];
        *held = Some(exchange);
        ExchangeId {
            slot,
            generation: *generation,
        }
    }

    pub(crate) fn get(&self, id: ExchangeId) -> Option<&Exchange> {
        let (generation, exchange) = self.slots.get(id.slot as usize)?;
        exchange.as_ref().filter(|_| *generation == id.generation)
    }

    pub(crate) fn get_mut(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        let (generation, exchange) = self.slots.get_mut(id.slot as usize)?;
        exchange.as_mut().filter(|_| *generation == id.generation)
    }

    pub(crate) fn remove(&mut self, id: ExchangeId) -> Option<Exchange> {
        let (generation, exchange) = self.slots.get_mut(id.slot as usize)?;
        if *generation != id.generation {
            return None;
        }
        let exchange = exchange.take()?;
        *generation += 1;
        self.free.push(id.slot);
        Some(exchange)
    }

    /// Those that `host` is the parent of.
    pub(crate) fn from(&self, host: u32) -> Vec<ExchangeId> {
        let slots = (0u32..).zip(&self.slots);
        let theirs = slots.filter(|(_, (_, exchange))| {
            exchange
                .as_ref()
                .is_some_and(|one| one.parent == Some(host))
        });
        theirs
            .map(|(slot, (generation, _))| ExchangeId {
                slot,
                generation: *generation,
            })
            .collect()
    }

    /// Reads of upstream.
    pub(crate) fn reads(&self) -> Vec<ExchangeId> {
        let slots = (0u32..).zip(&self.slots);
        let reads = slots
            .filter(|(_, (_, exchange))| exchange.as_ref().is_some_and(|one| one.parent.is_none()));
        reads
            .map(|(slot, (generation, _))| ExchangeId {
                slot,
                generation: *generation,
            })
            .collect()
    }

    /// The transfer carries the exchange's bytes.
    pub(crate) fn carry(&mut self, id: ExchangeId, transfer: TransferId) {
        if self.owners.len() <= transfer.slot() {
            self.owners.resize(transfer.slot() + 1, None);
        }
        self.owners[transfer.slot()] = Some((transfer, id));
        if let Some(exchange) = self.get_mut(id) {
            exchange.transfer = Some(transfer);
        }
    }

    pub(crate) fn of(&self, transfer: TransferId) -> Option<ExchangeId> {
        let (carries, id) = (*self.owners.get(transfer.slot())?)?;
        (carries == transfer).then_some(id)
    }
}
