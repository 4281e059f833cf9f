//! A swarm without schedulers for downloads of private content, which schedulers must not learn of.
//!
//! The first seed in the repository's rendezvous order reads upstream, once for the cluster. Other nodes fetch from
//! that seed, and fall back to the next seeds and finally to upstream.

use std::sync::Arc;

use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, HostId, Role, TaskId, repository_key};
use darner_proto::name::Repository;
use darner_proto::rendezvous;
use darner_proto::scheduler::{Join, Lease, Parent};
use darner_service::shutdown::ProcessShutdown;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::peers::Credential;
use super::sessions::{SessionInput, TaskEvent};
use super::{INPUTS, SwarmHandle};

/// Leases here last as long as their task does.
const NEVER_EXPIRES: u32 = u32::MAX;

/// Selects the seeds from which private content is fetched. Clones share it.
#[derive(Clone)]
pub struct Seeds {
    me: HostId,
    owners: watch::Receiver<Vec<Host>>,
    /// Returns a repository's credential, if it may be sent to a seed.
    credential: Credential,
}

impl std::fmt::Debug for Seeds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seeds")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

impl Seeds {
    /// Uses the seeds that `swarm` knows, for repositories for which `credential` returns a value.
    pub fn of(swarm: &SwarmHandle, credential: Credential) -> Self {
        Self {
            me: swarm.me.id.clone(),
            owners: swarm.owners.clone(),
            credential,
        }
    }

    /// The seeds to fetch content of `repository` from, in order. Empty if this node must read upstream itself.
    pub fn preceding_seeds(&self, repository: &Repository) -> Vec<Host> {
        if (self.credential)(repository).is_none() {
            return Vec::new();
        }
        let owners = self.owners.borrow();
        let seeds = owners.iter().filter(|host| host.role == Role::Seed);
        let key = repository_key(repository);
        rendezvous::order_by_weight(&key, seeds, |host| host)
            .into_iter()
            .take_while(|host| host.id != self.me)
            .cloned()
            .collect()
    }

    /// The first events for a new task.
    fn begin(&self, join: &Join) -> Vec<TaskEvent> {
        let repository = join.repositories.first();
        let mut seeds =
            repository.map_or_else(Vec::new, |repository| self.preceding_seeds(repository));
        if seeds.is_empty() {
            let pieces = Geometry::of(join.size).pieces();
            return vec![TaskEvent::Lease(Lease {
                task: join.task,
                size: join.size,
                lease: 1,
                ranges: std::iter::once(0..pieces).collect(),
                expires_ms: NEVER_EXPIRES,
                repositories: join.repositories.clone(),
            })];
        }
        let keys = seeds
            .iter()
            .filter_map(|seed| Some((seed.id.clone(), seed.signing_key?)));
        let signers = keys.collect();
        let first = seeds.remove(0);
        vec![
            TaskEvent::Parents {
                parents: vec![Parent {
                    host: first,
                    complete: false,
                }],
                signers,
            },
            TaskEvent::NoScheduler {
                owners: seeds,
                expected: true,
            },
        ]
    }
}

impl SwarmHandle {
    /// The same node in a swarm of its own, with these seeds and no scheduler.
    pub fn without_schedulers(&self, seeds: Seeds, shutdown: &ProcessShutdown) -> Self {
        let (inputs, incoming) = mpsc::channel(INPUTS);
        let swarm = Self {
            inputs,
            tasks: Arc::default(),
            finds: Arc::default(),
            next_find: Arc::default(),
            stopped: CancellationToken::new(),
            ..self.clone()
        };
        shutdown.spawn(run(swarm.clone(), seeds, incoming, shutdown.clone()));
        swarm
    }
}

async fn run(
    swarm: SwarmHandle,
    seeds: Seeds,
    mut inputs: mpsc::Receiver<SessionInput>,
    shutdown: ProcessShutdown,
) {
    loop {
        let input = tokio::select! {
            Some(input) = inputs.recv() => input,
            () = swarm.stopped.cancelled() => return,
            () = shutdown.cancelled() => return,
        };
        let (task, events) = match input {
            SessionInput::Join(join) => (join.task, seeds.begin(&join)),
            // There is no other node to pass the lease to.
            SessionInput::LeaseReturn(task, _, reason) => (task, vec![TaskEvent::NoSource(reason)]),
            _ => continue,
        };
        notify(&swarm, &task, events);
    }
}

fn notify(swarm: &SwarmHandle, task: &TaskId, events: Vec<TaskEvent>) {
    let tasks = swarm.tasks.lock();
    let Some(notified) = tasks.get(task) else {
        return;
    };
    for event in events {
        if notified.try_send(event).is_err() {
            tracing::warn!(%task, "dropping an event: the private download's queue is full");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::host;
    use super::*;
    use darner_proto::digest::Digest;
    use darner_proto::geometry::MIN_PIECE_LENGTH;
    use darner_proto::piece_set::PieceSet;
    use http::HeaderValue;

    fn repository() -> Repository {
        Repository {
            registry: "reg.test".parse().unwrap(),
            name: "alice/app".parse().unwrap(),
        }
    }

    fn seeds(me: &str, owners: Vec<Host>, may_forward_credential: bool) -> Seeds {
        Seeds {
            me: me.parse().unwrap(),
            owners: watch::channel(owners).1,
            credential: Arc::new(move |_| {
                may_forward_credential.then(|| HeaderValue::from_static("Bearer t"))
            }),
        }
    }

    fn join() -> Join {
        let size = 3 * MIN_PIECE_LENGTH;
        Join {
            task: Digest::sha256(b"x"),
            size,
            repositories: vec![repository()],
            held: PieceSet::empty(Geometry::of(size).pieces()),
            lease: None,
        }
    }

    fn reads(events: &[TaskEvent]) -> bool {
        matches!(events, [TaskEvent::Lease(lease)] if lease.ranges == [0..3])
    }

    #[test]
    fn the_first_seed_reads_and_the_others_have_it_from_there() {
        let all: Vec<_> = (0..4)
            .map(|number| host(&format!("seed-{number}"), Role::Seed))
            .collect();
        let order = seeds("mirror", all.clone(), true).preceding_seeds(&repository());
        assert_eq!(order.len(), 4);
        for (index, seed) in order.iter().enumerate() {
            let its = seeds(seed.id.as_str(), all.clone(), true);
            assert_eq!(its.preceding_seeds(&repository()), order[..index]);
            assert_eq!(reads(&its.begin(&join())), index == 0);
        }
        let notified = seeds("mirror", all, true).begin(&join());
        let [
            TaskEvent::Parents { parents, signers },
            TaskEvent::NoScheduler { owners, expected },
        ] = &notified[..]
        else {
            panic!("{notified:?}")
        };
        assert_eq!((&parents[0].host, parents.len()), (&order[0], 1));
        assert_eq!((owners, *expected), (&order[1..].to_vec(), true));
        assert_eq!(signers.len(), 4);
    }

    #[test]
    fn nodes_read_upstream_without_seeds_or_a_forwardable_credential() {
        let mirrors = vec![host("a", Role::Mirror), host("b", Role::Mirror)];
        assert!(reads(&seeds("c", mirrors, true).begin(&join())));
        let seed = vec![host("seed", Role::Seed)];
        assert!(reads(&seeds("c", seed.clone(), false).begin(&join())));
        assert!(!reads(&seeds("c", seed, true).begin(&join())));
    }
}
