//! Finds closed ports and wrong addresses before a pull meets them.
//!
//! In each *round*, a scheduler has two other nodes ping this one, and this node pings one of the
//! owners. [`rounds`] (pure) draws the conclusions; this file sends the pings. The findings are
//! degraded parts of the process, which is how `darner doctor`, `darner status` and the console get
//! them.

mod rounds;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId};
use darner_proto::scheduler::{NodeMessage, SchedulerMessage};
use darner_proto::timeouts;
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep_until};

use super::sessions::SessionInput;
use super::{Peers, SwarmHandle};
use rounds::PingRounds;

/// The limit on pings in progress for other nodes, and on such nodes that are remembered as
/// unreachable.
const MAX_ORDERED: usize = 16;
/// How long a node counts as a member after it asked for a ping. One that is unreachable asks more
/// often.
const MEMBER_FOR: Duration = Duration::from_secs(60);
/// Unreachable nodes that are named; the others are counted.
const MAX_NAMED: usize = 3;

/// Clones share the findings.
#[derive(Debug, Clone)]
pub struct PortCheck {
    swarm: SwarmHandle,
    peers: Peers,
    rounds: Arc<Mutex<PingRounds>>,
    /// The nodes that asked for a ping when they were already unreachable, and when. So these have
    /// not just left.
    unreachable_members: Arc<Mutex<BTreeMap<HostId, (Host, Instant)>>>,
}

impl PortCheck {
    /// Runs until the process drains, and reports to `health`.
    pub fn start(
        swarm: &SwarmHandle,
        peers: &Peers,
        health: &ProcessHealth,
        shutdown: &ProcessShutdown,
    ) {
        let check = Self {
            swarm: swarm.clone(),
            peers: peers.clone(),
            rounds: Arc::default(),
            unreachable_members: Arc::default(),
        };
        let (rounds, me) = (check.rounds.clone(), swarm.me.clone());
        health.add_check("pieces_port", move || {
            rounds.lock().problem(&me.current(None).address)
        });
        let outgoing = check.clone();
        health.add_check("peers", move || outgoing.unreachable_nodes());
        let ending = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                () = check.run() => {}
                () = ending.draining() => {}
            }
        });
    }

    async fn run(&self) {
        let mut messages = self.swarm.ping_messages.subscribe();
        let (mut ordered, mut own) = (FuturesUnordered::new(), FuturesUnordered::new());
        let started = Instant::now();
        // Nodes begin at different owners.
        let mut next_owner: usize = self.swarm.me().id.as_str().bytes().map(usize::from).sum();
        loop {
            let wake_at = started + self.rounds.lock().wake_at();
            tokio::select! {
                () = sleep_until(wake_at) => {
                    let round = self.rounds.lock().tick(started.elapsed());
                    if let Some(round) = round {
                        self.swarm.send_input(SessionInput::PingMe { round }).await;
                        next_owner += 1;
                        own.push(self.ping_owner(next_owner));
                    }
                }
                message = messages.recv() => match message {
                    Ok((scheduler, SchedulerMessage::Ping(host))) if ordered.len() < MAX_ORDERED => {
                        ordered.push(self.ping_for(scheduler, host));
                    }
                    Ok((_, message)) => self.rounds.lock().received(message),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
                Some(()) = ordered.next() => {}
                Some(()) = own.next() => {}
            }
        }
    }

    fn other_owners(&self) -> Vec<Host> {
        let mut owners = self.swarm.owners();
        owners.retain(|owner| owner.id != self.swarm.me().id);
        owners
    }

    async fn ping_owner(&self, number: usize) {
        let owners = self.other_owners();
        if let Some(index) = number.checked_rem(owners.len()) {
            self.peers.reachability().ping(&owners[index]).await;
            // If one owner is unreachable, this has the others pinged.
            self.swarm.is_cut_off(&self.peers);
        }
    }

    async fn ping_for(&self, scheduler: HostId, host: Host) {
        let reachability = self.peers.reachability();
        if reachability.is_cut_off_from(&host) {
            let mut members = self.unreachable_members.lock();
            members.retain(|id, (_, at)| at.elapsed() < MEMBER_FOR && *id != host.id);
            if members.len() < MAX_ORDERED {
                members.insert(host.id.clone(), (host.clone(), Instant::now()));
            }
        }
        let Some(result) = reachability.ping(&host).await else {
            return;
        };
        if result.is_ok() {
            self.unreachable_members.lock().remove(&host.id);
        }
        let (host, failure) = (host.id, result.err());
        let pinged = SessionInput::Reply(scheduler, NodeMessage::Pinged { host, failure });
        self.swarm.send_input(pinged).await;
    }

    /// Describes the members that this node cannot reach.
    fn unreachable_nodes(&self) -> Option<String> {
        let reachability = self.peers.reachability();
        let mut hosts = self.other_owners();
        // A scheduler takes this long to drop an owner that has died.
        hosts.retain(|owner| {
            let unreachable = reachability.unreachable(owner);
            unreachable.is_some_and(|it| it.since.elapsed() > timeouts::KEEP_ALIVE)
        });
        let members = self.unreachable_members.lock().clone().into_values();
        hosts.extend(members.filter_map(|(host, at)| (at.elapsed() < MEMBER_FOR).then_some(host)));
        let described = hosts.iter().filter_map(|host| {
            let failure = reachability.unreachable(host)?.failure;
            let text = format!("{} at {} ({failure})", host.id, host.address);
            Some((&host.id, text))
        });
        let mut described: Vec<_> = described
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect();
        if described.len() > MAX_NAMED {
            let more = described.split_off(MAX_NAMED).len();
            described.push(format!("and {more} more"));
        }
        (!described.is_empty()).then(|| format!("cannot reach {}", described.join(", ")))
    }
}
