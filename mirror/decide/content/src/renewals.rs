//! [Renews](darner_mirror_name_lookup::names::Resolver::renew) the names of the public images that
//! this node holds, since no pull does that for an image that simply runs.
//!
//! It is the same for images in containerd, for those from before the install, and for the store of
//! a Docker or Podman host.
//!
//! In an outage, a new node needs the owners' records of a tag. So a holder also tells each tag to
//! a new owner, and to one that answers pings again.

mod held_names;
mod schedule;

use std::collections::HashMap;
use std::time::Duration;

use darner_mirror_name_lookup::names::{HeldName, RenewalOutcome};
use darner_proto::id::Host;
use darner_proto::name::Reference;
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use tokio::time::{Instant, sleep, sleep_until};

use crate::ContentService;
use schedule::{Owners, RenewalSchedule};

/// By then the node has found the owners, and has scanned the runtime's folder.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(3);
/// Between rounds: the longest pause, unless a registry or an owner has not answered.
const ROUND_PAUSES: Pauses = Pauses::new(Duration::from_secs(60), Duration::from_secs(3600));
/// Owners that come and go start no more rounds than one in this time.
const AFTER_NEW_OWNERS: Duration = Duration::from_secs(1);
/// Between names, since all nodes of a cluster may begin at the same time.
const PAUSE: Duration = Duration::from_millis(100);
/// After this many failures in one round, a registry's other names wait for the next.
const MAX_FAILURES: usize = 3;

impl ContentService {
    /// Runs until the process drains.
    pub fn renew_names(self, shutdown: ProcessShutdown) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let rounds = async {
                let (mut schedule, mut retry_after) = (RenewalSchedule::default(), Duration::ZERO);
                let parts = self.0.public.parts();
                let mut owners = parts.swarm.watch_owners();
                let mut returns = parts.peers.reachability().watch_returning_nodes();
                sleep(FIRST_ROUND_AFTER).await;
                // A new owner starts a round on all nodes at once. That round leaves this time
                // alone, so regular rounds stay apart.
                let mut regular_at = Instant::now();
                loop {
                    let listed = identities(&owners.borrow_and_update());
                    returns.mark_unchanged();
                    let is_complete = Box::pin(self.renew_due_names(&mut schedule)).await;
                    if regular_at <= Instant::now() {
                        regular_at = Instant::now() + ROUND_PAUSES.longest;
                    }
                    let next_at = if is_complete {
                        retry_after = Duration::ZERO;
                        regular_at
                    } else {
                        retry_after = ROUND_PAUSES.after(retry_after);
                        Instant::now() + retry_after
                    };
                    tokio::select! {
                        () = sleep_until(next_at) => continue,
                        Ok(()) = owners.wait_for(|it| identities(it) != listed).map(|it| it.map(drop)) => {}
                        Ok(()) = returns.changed() => {}
                    }
                    sleep(AFTER_NEW_OWNERS).await;
                }
            };
            tokio::select! {
                () = rounds => {}
                () = shutdown.draining() => {}
            }
        })
    }

    /// Returns whether the registries and the owners have answered for all.
    async fn renew_due_names(&self, schedule: &mut RenewalSchedule) -> bool {
        let (resolver, mut failures) = (&self.0.resolver, HashMap::new());
        let reachability = self.0.public.parts().peers.reachability();
        let owners_of = |name: &HeldName| {
            let mut owners = resolver.owners_of(&name.repository);
            owners.retain(|it| reachability.unreachable(it).is_none());
            identities(&owners)
        };
        for name in schedule.due(self.held_names().await, now_ms(), owners_of) {
            let (repository, target) = (&name.repository, name.target());
            let failed: &mut usize = failures.entry(repository.registry.clone()).or_default();
            if *failed == MAX_FAILURES {
                continue;
            }
            let (mut owners, outcome) = (owners_of(&name), resolver.renew(&name).await);
            // An owner that has turned out to be silent counts as new when it returns.
            let answering = owners_of(&name);
            owners.retain(|it| answering.contains(it));
            tracing::debug!(source = %repository, name = %name.reference, ?outcome, "checked a held name");
            schedule.record(&name, outcome, owners, now_ms());
            match outcome {
                RenewalOutcome::Exists(_) => {
                    self.protect_in_cluster(repository, &target);
                    self.keep_proofs(repository, &target);
                }
                // The image may be gone with its tag, or still run by digest.
                RenewalOutcome::Refused | RenewalOutcome::Disputed
                    if matches!(name.reference, Reference::Tag(_))
                        && resolver.withdrawn_at(repository, None).is_none() =>
                {
                    let by_digest = HeldName {
                        reference: Reference::Digest(name.digest),
                        ..name.clone()
                    };
                    resolver.renew(&by_digest).boxed().await;
                }
                _ => {}
            }
            if matches!(
                outcome,
                RenewalOutcome::Disputed | RenewalOutcome::Unanswered
            ) {
                *failed += 1;
            }
            sleep(PAUSE).await;
        }
        failures.values().all(|failed| *failed == 0)
    }
}

fn identities(hosts: &[Host]) -> Owners {
    let mut owners = Vec::from_iter(hosts.iter().map(|it| (it.id.clone(), it.signing_key)));
    owners.sort_by(|one, other| one.0.cmp(&other.0));
    owners
}
