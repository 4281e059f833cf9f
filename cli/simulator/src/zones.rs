//! Holders in each zone at the start of a run, and faults of a whole zone.

use std::time::Duration;

use darner_proto::piece_set::PieceSet;

use crate::fault::{SimFault, SimFaultEvent};
use crate::node::{SimDeparture, SimOffer};
use crate::plan::SimPlan;
use crate::queue::Time;
use crate::world::World;

/// A fault of all nodes and seeds of the first zone.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum SimZoneFault {
    /// They have this part of the others' upload rate.
    Slow(f64),
    Die(Duration),
}

impl SimPlan {
    /// How long one host of a slow zone needs to send all copies. The ideal time leaves that out.
    pub(crate) fn time_of_slow_zone(&self) -> Duration {
        let at_full_rate = self.image_bytes() as f64 * self.peers as f64 / self.up as f64;
        let seconds = self.faults.iter().map(|fault| match fault {
            SimFault::Zone(SimZoneFault::Slow(part)) => at_full_rate / part,
            _ => 0.0,
        });
        Duration::from_secs_f64(seconds.fold(0.0, f64::max))
    }
}

impl World {
    /// Gives the first mirrors their image, with hashes that the first host has signed.
    pub(crate) fn add_holders(&mut self) {
        for host in (0u32..).skip(self.plan.seeds).take(self.plan.holders) {
            for content in std::mem::take(&mut self.nodes[host as usize].wanted) {
                let pieces = self.contents[usize::from(content)].geometry.pieces();
                (0..pieces).for_each(|piece| self.record_signed_hash(0, content, piece));
                let node = &mut self.nodes[host as usize];
                node.stored.push(content);
                node.offers
                    .insert(content, SimOffer::new(PieceSet::full(pieces), false));
            }
        }
    }

    pub(crate) fn plan_zone_fault(&mut self, pulls_start: Time, fault: SimZoneFault) {
        let hosts = (0u32..).zip(&self.nodes).filter(|(_, node)| node.zone == 0);
        for host in hosts.map(|(host, _)| host).collect::<Vec<_>>() {
            match fault {
                SimZoneFault::Slow(part) => {
                    self.network
                        .set_up(host, (self.plan.up as f64 * part) as u64);
                }
                SimZoneFault::Die(at) => {
                    self.fault_at(
                        pulls_start,
                        at,
                        SimFaultEvent::Host(host, SimDeparture::Died),
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
