//! Builds the world from a plan: hosts, links, contents and start times.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, Sessions};
use darner_mirror_piece_planner::parallelism::ReadParallelism;
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, Role, SigningKey};
use darner_proto::name::Repository;
use darner_proto::piece_map;

use crate::control_plane::SimSchedulers;
use crate::count::SimCounters;
use crate::exchange::Exchanges;
use crate::fault::{SimFault, SimFaultEvent};
use crate::network::Network;
use crate::node::{ContentId, SimBehaviour, SimContent, SimDeparture, SimNode, SimPieceHolders};
use crate::plan::SimPlan;
use crate::queue::{Queue, Time, nanos};
use crate::uploader::Uploader;
use crate::world::{SimEvent, World};

/// Hosts connect to the scheduler within this time, seeds first.
const CONNECT_SPREAD: Time = 500_000_000;
/// A host connects to the scheduler at least this long before its clients pull.
const MIN_CONNECT_LEAD: Time = 500_000_000;

impl World {
    /// The world, and when pulls begin.
    pub(crate) fn new(plan: SimPlan) -> Result<(Self, Time), darner_proto::invalid::Invalid> {
        let pulls_start = nanos(plan.settle) + 2 * CONNECT_SPREAD;
        let mut world = Self {
            queue: Queue::new(),
            network: Network::new(plan.latency.0),
            nodes: Vec::new(),
            contents: contents(&plan)?,
            exchanges: Exchanges::default(),
            control_plane: SimSchedulers::new(plan.schedulers)?,
            counts: SimCounters::default(),
            upstream_off: false,
            last_thaw: 0,
            todo: VecDeque::new(),
            plan,
        };
        world.add_hosts()?;
        world.add_holders();
        world.add_routes();
        world.plan_faults(pulls_start);
        world.schedule(pulls_start);
        Ok((world, pulls_start))
    }

    fn add_hosts(&mut self) -> Result<(), darner_proto::invalid::Invalid> {
        let (seeds, peers) = (self.plan.seeds, self.plan.peers);
        let per_image = self.contents.len() / self.plan.images;
        for number in 0..seeds + peers {
            let role = if number < seeds {
                Role::Seed
            } else {
                Role::Mirror
            };
            let zone = u16::try_from(number % usize::from(self.plan.zones)).unwrap_or(0);
            let image = (number.max(seeds) - seeds) % self.plan.images;
            let wanted = (image * per_image..(image + 1) * per_image)
                .filter(|_| role == Role::Mirror)
                .filter_map(|content| ContentId::try_from(content).ok());
            let mut node = SimNode {
                host: host(number, role, zone, self.plan.slots)?,
                zone,
                behaviour: SimBehaviour::Honest,
                gone: None,
                has_room: true,
                owners: Vec::new(),
                window_memory: Default::default(),
                client_rate: None,
                is_restarting: false,
                frozen_until: 0,
                disk_stalled_until: 0,
                partial: BTreeMap::new(),
                sessions: Sessions::default(),
                sessions_with: vec![None; usize::from(self.plan.schedulers)],
                last_heartbeat: 0,
                downloads: BTreeMap::new(),
                offers: BTreeMap::new(),
                stored: Vec::new(),
                uploader: Uploader::new(self.plan.slots),
                upstream: ReadParallelism::default(),
                busy_until: 0,
                wanted: wanted.collect(),
                started: None,
                finished: None,
                failed: false,
            };
            let schedulers = SessionInput::Schedulers(self.control_plane.view());
            node.sessions.apply(schedulers);
            self.nodes.push(node);
            self.network.add(self.plan.up, self.plan.down);
        }
        Ok(())
    }

    /// Picks the faulty hosts and schedules the faults.
    fn plan_faults(&mut self, pulls_start: Time) {
        let (seeds, peers) = (self.plan.seeds, self.plan.peers);
        for fault in self.plan.faults.clone() {
            match fault {
                SimFault::Die(share, from, to) | SimFault::Leave(share, from, to) => {
                    let departure = match fault {
                        SimFault::Die(..) => SimDeparture::Died,
                        _ => SimDeparture::Left,
                    };
                    for host in self.some_hosts(share) {
                        let span = nanos(to.saturating_sub(from)) + 1;
                        let at = pulls_start + nanos(from) + self.plan.rng.below(span);
                        self.queue
                            .at(at, SimEvent::Fault(SimFaultEvent::Host(host, departure)));
                    }
                }
                SimFault::Slow(share, part) => {
                    let up = (self.plan.up as f64 * part) as u64;
                    for host in self.some_hosts(share) {
                        self.network.set_up(host, up);
                    }
                }
                SimFault::Full(share) => {
                    for host in self.some_hosts(share) {
                        self.nodes[host as usize].has_room = false;
                    }
                }
                SimFault::SlowClients(share, rate) => {
                    for host in self.some_hosts(share) {
                        self.nodes[host as usize].client_rate = Some(rate);
                    }
                }
                SimFault::Liars(share) => self.set_behaviour(share, SimBehaviour::Liar),
                SimFault::Boasters(share) => self.set_behaviour(share, SimBehaviour::Boaster),
                SimFault::Scheduler(at) => self.fault_at(pulls_start, at, SimFaultEvent::Scheduler),
                SimFault::Upstream(at) => self.fault_at(pulls_start, at, SimFaultEvent::Upstream),
                SimFault::Pause(from, _) => {
                    self.fault_at(pulls_start, from, SimFaultEvent::Pause(fault.duration()))
                }
                SimFault::Route(_) => {}
                SimFault::Zone(fault) => self.plan_zone_fault(pulls_start, fault),
                SimFault::Node(fault, None, at) => {
                    self.fault_at(pulls_start, at, SimFaultEvent::Node(fault, None))
                }
                SimFault::Node(fault, Some(share), at) => {
                    for host in self.some_hosts(share) {
                        self.fault_at(pulls_start, at, SimFaultEvent::Node(fault, Some(host)));
                    }
                }
                SimFault::Seed(at) => {
                    let seed = self.plan.rng.below(seeds.max(1) as u64);
                    let seed = u32::try_from(seed).unwrap_or(0);
                    if seeds > 0 {
                        self.fault_at(
                            pulls_start,
                            at,
                            SimFaultEvent::Host(seed, SimDeparture::Died),
                        );
                    }
                }
            }
        }
        let all = 0..u32::try_from(seeds + peers).unwrap_or(u32::MAX);
        self.counts.unfinished = all.filter(|host| self.is_measured(*host)).count();
    }

    pub(crate) fn fault_at(&mut self, pulls_start: Time, at: Duration, failing: SimFaultEvent) {
        self.queue
            .at(pulls_start + nanos(at), SimEvent::Fault(failing));
    }

    fn set_behaviour(&mut self, share: f64, behaviour: SimBehaviour) {
        for host in self.some_hosts(share) {
            self.nodes[host as usize].behaviour = behaviour;
        }
    }

    fn some_hosts(&mut self, share: f64) -> Vec<u32> {
        let (seeds, peers) = (self.plan.seeds, self.plan.peers);
        let count = (peers as f64 * share).round() as usize;
        let some = self.plan.rng.some(count, peers).into_iter();
        some.filter_map(|one| u32::try_from(seeds + one).ok())
            .collect()
    }

    /// Schedules each host's connection, pull and ticks.
    fn schedule(&mut self, pulls_start: Time) {
        for number in self.control_plane.numbers() {
            self.scheduler_starts(number);
            self.queue.at(0, SimEvent::SchedulerTick(number));
        }
        let idle = self.plan.seeds + self.plan.holders;
        let join = nanos(self.plan.join);
        for number in 0..self.nodes.len() {
            let host = u32::try_from(number).unwrap_or(u32::MAX);
            let is_idle = number < idle;
            let pull_at = pulls_start
                + if is_idle {
                    0
                } else {
                    self.plan.rng.below(join + 1)
                };
            let connect_at = if is_idle {
                0
            } else {
                let spread = self.plan.rng.below(CONNECT_SPREAD) + 1;
                spread.max(pull_at.saturating_sub(MIN_CONNECT_LEAD + CONNECT_SPREAD))
            };
            for scheduler in self.control_plane.numbers() {
                self.queue
                    .at(connect_at, SimEvent::OpenSession(host, scheduler));
            }
            let phase = self.plan.rng.below(Self::TICK);
            self.queue.at(connect_at + phase, SimEvent::Tick(host));
            if !is_idle {
                self.queue.at(pull_at, SimEvent::Begin(host));
            }
        }
    }
}

fn host(
    number: usize,
    role: Role,
    zone: u16,
    slots: u32,
) -> Result<Host, darner_proto::invalid::Invalid> {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&(number as u64).to_be_bytes());
    Ok(Host {
        id: format!("{role}-{number}").parse()?,
        address: format!("{role}-{number}:7421"),
        role,
        labels: [("zone".to_owned(), format!("z{zone}"))].into(),
        signing_key: Some(SigningKey(key)),
        upload_slots: slots,
    })
}

fn contents(plan: &SimPlan) -> Result<Vec<SimContent>, darner_proto::invalid::Invalid> {
    let per_image = plan.layers.len() / plan.images;
    let sizes = plan.layers.iter().enumerate();
    sizes
        .map(|(number, size)| {
            let geometry = Geometry::of(*size);
            let name = format!("content {number}");
            Ok(SimContent {
                task: if plan.is_private {
                    Digest::private_task(&piece_map::hash(name.as_bytes()))
                } else {
                    Digest::sha256(name.as_bytes())
                },
                geometry,
                source: Repository {
                    registry: "registry.example".parse()?,
                    name: format!("image-{}", number / per_image).parse()?,
                },
                signed_hashes: vec![Vec::new(); geometry.pieces() as usize],
                holders: SimPieceHolders::new(geometry.pieces(), plan.seeds + plan.peers),
                inboxes: Vec::new(),
            })
        })
        .collect()
}
