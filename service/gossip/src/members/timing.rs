//! The intervals of the protocol, by the number of members.

use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use darner_proto::gossip::MAX_PACKET;
use foca::{Config, Foca, NoCustomBroadcast, PeriodicParams, Timer};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::effects::TimerKind;
use crate::node::{GossipNode, PacketCodec};

/// Each member pings one other this often.
const PROBE_PERIOD: Duration = Duration::from_secs(1);
const BEAT: Duration = Duration::from_millis(500);
/// A timer moves towards the beat before it by this much at a time, so that a ping keeps nearly all
/// of its time.
const MAX_SHORTENING: Duration = Duration::from_millis(25);
/// Slow pings are this much rarer, and have this much more time. The heartbeat along the ring still
/// detects failures.
const SLOW_PINGS: u32 = 5;
/// After this time without an answer, other members are asked to ping. It includes making a new
/// connection.
const PROBE_RTT: Duration = Duration::from_millis(500);
/// How many other members are asked to ping.
const INDIRECT_PROBES: usize = 3;
/// Time for a suspect to refute the suspicion: the report has to reach it, and its answer to come
/// back.
const SUSPICION: Duration = Duration::from_millis(1500);
/// [`SUSPICION`] for large clusters.
const SUSPICION_LARGE: Duration = Duration::from_secs(6);
/// How long a member that is down is remembered, so that old updates do not revive it.
const REMEMBER_DOWN: Duration = Duration::from_secs(120);
/// Interval between packets with updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// The same in large clusters, which always have some updates.
const UPDATE_INTERVAL_LARGE: Duration = Duration::from_millis(500);
/// A cluster with more members than this is large: updates are frequent and have a long way.
pub(super) const SMALL_CLUSTER: usize = 100;
/// Interval between attempts to reach a member that is down: it may only have been cut off.
const RETRY_DOWN: Duration = Duration::from_secs(10);

pub(super) fn foca(
    me: &GossipNode,
    seed: u64,
    live: &Arc<AtomicU32>,
) -> Foca<GossipNode, PacketCodec, SmallRng, NoCustomBroadcast> {
    let wire = PacketCodec { live: live.clone() };
    Foca::new(me.clone(), config(1), SmallRng::seed_from_u64(seed), wire)
}

/// The configuration of `foca` in a cluster of `members`.
pub(super) fn config(members: usize) -> Config {
    let every = |frequency| {
        Some(PeriodicParams {
            frequency,
            num_members: NonZeroUsize::MIN,
        })
    };
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: NonZeroUsize::new(INDIRECT_PROBES).unwrap_or(NonZeroUsize::MIN),
        max_transmissions: transmissions(members),
        suspect_to_down_after: suspicion_time(members),
        remove_down_after: Some(REMEMBER_DOWN),
        max_packet_size: NonZeroUsize::new(MAX_PACKET).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        // `SwimMembers::sync` does this.
        periodic_announce: None,
        periodic_announce_to_down_members: every(RETRY_DOWN),
        periodic_gossip: every(update_interval(members)),
    }
}

/// The delay of a timer with slow pings, where `foca` asks for `after`.
pub(super) fn with_slow_pings(timer_kind: &TimerKind, after: Duration) -> Duration {
    match timer_kind {
        TimerKind::Protocol(Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. }) => {
            after * SLOW_PINGS
        }
        _ => after,
    }
}

/// When a timer fires that is due `at`. Those of an idle member fire on the process's
/// [beats](darner_service::beat), and so together.
pub(super) fn on_beat(timer_kind: &TimerKind, at: Duration) -> Duration {
    match timer_kind {
        TimerKind::Heartbeat
        | TimerKind::Protocol(Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. }) => {
            let past_beat = Duration::from_nanos((at.as_nanos() % BEAT.as_nanos()) as u64);
            at - past_beat.min(MAX_SHORTENING)
        }
        _ => at,
    }
}

/// How long updates wait, so that more of them share a packet.
pub(super) fn update_interval(members: usize) -> Duration {
    if members > SMALL_CLUSTER {
        UPDATE_INTERVAL_LARGE
    } else {
        UPDATE_INTERVAL
    }
}

/// The time that a suspect has to refute the suspicion.
pub(super) fn suspicion_time(members: usize) -> Duration {
    if members > SMALL_CLUSTER {
        SUSPICION_LARGE
    } else {
        SUSPICION
    }
}

/// How often one member passes on an update. The next member on the ring always gets it, and with
/// five transmissions 99 % of the others do.
fn transmissions(members: usize) -> NonZeroU8 {
    let times = if members > SMALL_CLUSTER { 5 } else { 6 };
    NonZeroU8::new(times).unwrap_or(NonZeroU8::MIN)
}
