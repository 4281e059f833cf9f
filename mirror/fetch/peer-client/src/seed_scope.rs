//! The registries that seeds do not contact. For those, the rules of a cluster without seeds apply.
//!
//! A seed *declines* a registry that its settings or its policy on addresses rule out. Only the
//! seed's own reply tells this node so: the node's settings and name servers may differ, and no
//! failure or mirror must be able to change which hosts it trusts.
//!
//! If the seeds that own a repository decline, mirrors own it, sign its pieces, and vouch for its
//! tags in an outage. The node asks the seeds again after a minute, and in an outage. A seed that
//! declines returns a lease at once.

use std::collections::VecDeque;
use std::time::Duration;

use darner_proto::id::{Host, HostId, Role, repository_key};
use darner_proto::name::{RegistryName, Repository};
use darner_proto::rendezvous;
use tokio::time::Instant;

use super::SwarmHandle;

/// Owners that are tried before this node asks upstream itself. The second covers the time in which
/// the first has failed and is still listed.
pub const MAX_OWNERS: usize = 2;
/// After this time a seed is asked again, since its settings may have changed.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// The reply counts for longer, so that it lasts through the pull that it was for.
const VALID_FOR: Duration = Duration::from_secs(300);
const MAX_RECORDS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct SeedScope {
    /// The owners of repositories that the seeds decline.
    pub(super) mirrors: Vec<Host>,
    /// The oldest first.
    declined: VecDeque<(HostId, RegistryName, Instant)>,
}

impl SwarmHandle {
    /// Records whether an owner's reply to a look-up has declined the registry.
    pub fn owner_replied(&self, owner: &Host, registry: &RegistryName, has_declined: bool) {
        let declined = &mut self.seed_scope.lock().declined;
        declined.retain(|(seed, other, _)| *seed != owner.id || other != registry);
        if has_declined && owner.role == Role::Seed {
            if declined.len() == MAX_RECORDS {
                declined.pop_front();
            }
            declined.push_back((owner.id.clone(), registry.clone(), Instant::now()));
        }
    }

    /// Whether the cluster has seeds, and those that would own the repository decline its registry.
    pub fn seeds_decline(&self, repository: &Repository) -> bool {
        self.declined_at(repository)
            .is_some_and(|at| at.elapsed() < VALID_FOR)
    }

    /// Whether they have said so too recently to be asked again.
    pub fn seeds_have_just_declined(&self, repository: &Repository) -> bool {
        self.declined_at(repository)
            .is_some_and(|at| at.elapsed() < ASK_AGAIN_AFTER)
    }

    /// As [`SwarmHandle::owners`], with mirrors in place of seeds that decline.
    pub fn owners_for(&self, repository: &Repository) -> Vec<Host> {
        if self.seeds_decline(repository) {
            self.mirror_owners()
        } else {
            self.owners()
        }
    }

    /// The candidates for owners among the mirrors, also in a cluster with seeds.
    pub fn mirror_owners(&self) -> Vec<Host> {
        self.seed_scope.lock().mirrors.clone()
    }

    /// The time of the oldest reply; `None` unless each owner has declined.
    fn declined_at(&self, repository: &Repository) -> Option<Instant> {
        let scope = self.seed_scope.lock();
        if scope.declined.is_empty() || self.me().role == Role::Seed {
            return None;
        }
        let seeds = self.owners();
        let owners = rendezvous::order_by_weight(&repository_key(repository), &seeds, |host| host);
        let replies = owners.into_iter().take(MAX_OWNERS).map(|owner| {
            let mut declined = scope.declined.iter();
            let found = declined
                .find(|(seed, registry, _)| *seed == owner.id && *registry == repository.registry);
            found.map(|(.., at)| *at)
        });
        replies.collect::<Option<Vec<_>>>()?.into_iter().min()
    }
}
