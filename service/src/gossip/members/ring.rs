//! The live members in rendezvous order: the first are the keepers, and updates travel along the ring
//! of all.

use std::time::Duration;

use bytes::Bytes;
use foca::State;

use super::effects::MemberChange;
use super::{GossipAction, KEEPERS, SwimMembers};
use crate::gossip::node::GossipNode;

impl SwimMembers {
    pub(super) fn choose_keepers(&mut self, out: &mut Vec<GossipAction>) {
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

    pub(super) fn update_ring(&mut self, change: MemberChange) {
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
    pub(super) fn redirect_along_ring(
        &mut self,
        now: Duration,
        packet: &[u8],
    ) -> Option<(GossipNode, Bytes)> {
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
    pub(super) fn after(&self, steps: usize) -> Option<&GossipNode> {
        let index = (self.ring_index + steps).checked_rem(self.ring.len())?;
        self.ring.get(index).filter(|node| **node != self.me)
    }

    /// The next member on the ring that is not suspect.
    fn next_alive(&self) -> Option<&GossipNode> {
        let mut after = (1..self.ring.len()).filter_map(|steps| self.after(steps));
        after.find(|node| matches!(self.state_of(node), Some((State::Alive, _))))
    }
}
