//! Periodic packets: heartbeats to the next member on the ring, which detect its failure, and requests for the member
//! list of another.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use foca::{Codec as _, Header, Message};
use rand::RngExt as _;

use super::SwimMembers;
use super::effects::{Effects, TimerKind};
use super::timing::SMALL_CLUSTER;
use crate::gossip::node::{GossipNode, PacketCodec};

/// Interval of heartbeats to the next member on the ring.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(500);
/// The same in large clusters, where updates reach it most of the time anyway.
const HEARTBEAT_LARGE: Duration = Duration::from_secs(1);
/// Interval of requests for a member list, which bring updates that were missed: doubling from the
/// first to the last.
pub(super) const SYNC: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

impl SwimMembers {
    pub(super) fn heartbeat(&mut self, now: Duration, effects: &mut Effects) {
        let every = if self.count() > SMALL_CLUSTER {
            HEARTBEAT_LARGE
        } else {
            HEARTBEAT
        };
        effects.timers.push((every, TimerKind::Heartbeat));
        // An update was sent there, which serves as a heartbeat.
        if now < self.last_heartbeat + every {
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

    pub(super) fn sync(&mut self, effects: &mut Effects) {
        effects.timers.push((self.sync_interval, TimerKind::Sync));
        self.sync_interval = SYNC.1.min(self.sync_interval * 2);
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
    pub(super) fn packet_with(
        &self,
        to: &GossipNode,
        updates: &[foca::Member<GossipNode>],
    ) -> Option<Bytes> {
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

    pub(super) fn encoded(&self, header: &Header<GossipNode>) -> Option<Bytes> {
        let mut wire = PacketCodec {
            live: self.live.clone(),
        };
        let mut packet = BytesMut::new();
        wire.encode_header(header, &mut packet).ok()?;
        Some(packet.freeze())
    }
}
