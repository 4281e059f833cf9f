//! Bounds the scheduler's memory per host and content. Only the state machine is measured, without
//! connections, messages and allocator overhead; `e2e/bench scheduler` measures the process.
//!
//! This is a single test, because the allocator counts all threads of the program.

use std::alloc::System;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, Role, SigningKey};
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, NodeMessage};
use darner_scheduler::swarm::{SchedulerEvent, SchedulerOptions, SchedulerState, SessionId};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const HOSTS: u64 = 5000;
/// Contents that every host holds complete.
const HELD: u64 = 300;
/// Hosts of a task, each of which is a parent and a child of others.
const HOSTS_PER_TASK: u64 = 10;
/// Downloads of every host.
const DOWNLOADS: u64 = 3;
const PIECES: u32 = 2000;

/// Memory budgets in bytes: per complete holding; per running download, excluding its piece set;
/// and per content being downloaded, excluding two bytes per piece.
const PER_HOLDING: usize = 16;
const PER_DOWNLOAD: usize = 300;
const PER_CONTENT: usize = 2400;

struct Fleet {
    swarm: SchedulerState,
    now: Duration,
}

impl Fleet {
    /// A scheduler past its settle time, with all hosts connected.
    fn new() -> Self {
        let options = SchedulerOptions {
            scheduler: "scheduler".parse().expect("valid"),
            settle: Duration::from_secs(1),
            first_lease: 1,
        };
        let swarm = SchedulerState::new(Duration::ZERO, options);
        let now = Duration::from_secs(2);
        let mut fleet = Self { swarm, now };
        for host in 0..HOSTS {
            fleet.send(host, NodeMessage::hello(named(host)));
        }
        fleet
    }

    /// Drops the responses, as if they were sent at once.
    fn send(&mut self, host: u64, message: NodeMessage) {
        let event = SchedulerEvent::Message(SessionId(host), message);
        drop(self.swarm.apply(self.now, event));
    }

    fn list_held(&mut self) {
        let keys: Vec<_> = (0..HELD).map(|content| digest("held", content)).collect();
        for host in 0..HOSTS {
            for (keys, listed) in [(&keys[..200], false), (&keys[200..], true)] {
                let keys = keys.to_vec();
                self.send(host, NodeMessage::Inventory { keys, listed });
            }
        }
    }

    /// Starts downloads on the selected hosts, and runs until all have their parents.
    fn join(&mut self, mut selected: impl FnMut(u64) -> bool) {
        for host in (0..HOSTS).filter(|host| selected(*host)) {
            for round in 0..DOWNLOADS {
                let content = round * HOSTS + host / HOSTS_PER_TASK;
                self.send(host, NodeMessage::Join(join(content)));
            }
        }
        while self.swarm.is_behind() {
            self.now += Duration::from_millis(1);
            drop(self.swarm.apply(self.now, SchedulerEvent::CatchUp));
        }
    }
}

fn digest(kind: &str, number: u64) -> Digest {
    Digest::sha256(format!("{kind} {number}").as_bytes())
}

fn named(number: u64) -> Host {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_be_bytes());
    Host {
        id: format!("node-{number}").parse().expect("valid"),
        address: format!("node-{number}:7421"),
        role: Role::Mirror,
        labels: [("zone".to_owned(), format!("z{}", number % 4))].into(),
        signing_key: Some(SigningKey(key)),
        upload_slots: 16,
    }
}

fn join(content: u64) -> Join {
    let geometry = Geometry::of(u64::from(PIECES) << 20);
    Join {
        task: digest("task", content),
        size: geometry.size(),
        repositories: vec![Repository {
            registry: "registry.example".parse().expect("valid"),
            name: "image".parse().expect("valid"),
        }],
        held: PieceSet::empty(geometry.pieces()),
        lease: None,
        window: None,
    }
}

/// Bytes that are held now and were not when the region began.
fn held_since(region: &Region<'_, System>) -> usize {
    let change = region.change();
    change.bytes_allocated - change.bytes_deallocated
}

#[test]
fn holdings_and_downloads_stay_within_their_memory_budget() {
    let mut fleet = Fleet::new();
    let region = Region::new(ALLOCATOR);
    fleet.list_held();
    let per_holding = held_since(&region) / (HOSTS * HELD) as usize;

    let region = Region::new(ALLOCATOR);
    fleet.join(|host| host % HOSTS_PER_TASK == 0);
    let contents = (HOSTS / HOSTS_PER_TASK * DOWNLOADS) as usize;
    let per_content = held_since(&region) / contents;

    let region = Region::new(ALLOCATOR);
    fleet.join(|host| host % HOSTS_PER_TASK != 0);
    let downloads = (HOSTS * DOWNLOADS) as usize - contents;
    let per_download = held_since(&region) / downloads;

    let pieces = Geometry::of(u64::from(PIECES) << 20).pieces() as usize;
    let set = pieces.div_ceil(8);
    assert!(per_download > set, "the downloads are not there");
    assert!(per_content > 2 * pieces, "the contents are not there");
    let overhead = per_download - set;
    let of_content = per_content - 2 * pieces;
    println!(
        "bytes: {per_holding} for a holding, {set} and {overhead} for a download, {} and {of_content} for a content",
        2 * pieces
    );
    assert!((1..=PER_HOLDING).contains(&per_holding), "{per_holding}");
    assert!(overhead <= PER_DOWNLOAD, "{overhead}");
    assert!(of_content <= PER_CONTENT, "{of_content}");
}
