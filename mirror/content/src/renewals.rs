//! [Renews](darner_mirror_resolve::names::Resolver::renew) the names of the public images that this node holds, since no pull
//! does that for an image that simply runs.
//!
//! It is the same for images in containerd, for those from before the install, and for the store of a Docker or Podman host.
//!
//! In an outage, the seeds' records of a tag outrank those of its holders. Its first seed may have been away for a pull or a renewal, or may have
//! lost its store. So a holder also names each tag to that seed, as soon as a scheduler lists it or it answers pings again.

mod held_names;
mod schedule;

use std::collections::HashMap;
use std::time::Duration;

use darner_mirror_resolve::names::{HeldName, RenewalOutcome};
use darner_proto::id::{Host, Role};
use darner_proto::name::Reference;
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::ContentService;
use schedule::{RenewalSchedule, RenewalStep};

/// By then the node has found its seeds, and has scanned the runtime's folder.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(3);
/// Between rounds: the longest pause, unless a registry or a seed has not answered.
const ROUND_PAUSES: Pauses = Pauses::new(Duration::from_secs(60), Duration::from_secs(3600));
/// Seeds that come and go start no more rounds than one in this time.
const AFTER_NEW_SEEDS: Duration = Duration::from_secs(1);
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
                let mut returns = parts.peers.reachability().watch_returning_seeds();
                sleep(FIRST_ROUND_AFTER).await;
                // A new seed starts a round on all nodes at once. That round leaves this time alone, so regular rounds stay apart.
                let mut regular_at = Instant::now();
                loop {
                    owners.mark_unchanged();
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
                        () = until_seeds_are_listed(&mut owners) => {}
                        Ok(()) = returns.changed() => {}
                    }
                    sleep(AFTER_NEW_SEEDS).await;
                }
            };
            tokio::select! {
                () = rounds => {}
                () = shutdown.draining() => {}
            }
        })
    }

    /// Returns whether the registries and the seeds have answered for all.
    async fn renew_due_names(&self, schedule: &mut RenewalSchedule) -> bool {
        let (resolver, mut failures) = (&self.0.resolver, HashMap::new());
        let (held, mut has_missed_seed) = (self.held_names().await, false);
        let first_seed = |name: &HeldName| resolver.first_seed(name);
        for (name, step) in schedule.due(held, now_ms(), first_seed) {
            let (repository, target) = (&name.repository, name.target());
            let failed: &mut usize = failures.entry(repository.registry.clone()).or_default();
            if *failed == MAX_FAILURES {
                continue;
            }
            let seed = first_seed(&name);
            let outcome = match step {
                RenewalStep::Whole => resolver.renew(&name).await,
                RenewalStep::AtSeed => resolver.repeat_at_seed(&name).await,
            };
            has_missed_seed |=
                matches!(outcome, RenewalOutcome::ExistsWithoutSeed(_)) && seed.is_some();
            tracing::debug!(source = %repository, name = %name.reference, ?outcome, "checked a held name");
            schedule.record(&name, outcome, seed.as_ref(), now_ms());
            match outcome {
                RenewalOutcome::Exists(_) | RenewalOutcome::ExistsWithoutSeed(_) => {
                    self.protect_in_cluster(repository, &target);
                    self.keep_proofs(repository, &target);
                }
                // The image may be gone with its tag, or still run by digest.
                RenewalOutcome::Refused
                    if matches!(name.reference, Reference::Tag(_))
                        && resolver.withdrawn_at(repository, None).is_none() =>
                {
                    let by_digest = HeldName {
                        reference: Reference::Digest(name.digest),
                        ..name.clone()
                    };
                    resolver.renew(&by_digest).boxed().await;
                }
                RenewalOutcome::Refused => {}
                RenewalOutcome::Unanswered => *failed += 1,
            }
            sleep(PAUSE).await;
        }
        !has_missed_seed && failures.values().all(|failed| *failed == 0)
    }
}

async fn until_seeds_are_listed(owners: &mut watch::Receiver<Vec<Host>>) {
    while owners.changed().await.is_ok() {
        if owners.borrow().iter().any(|it| it.role == Role::Seed) {
            return;
        }
    }
    std::future::pending().await
}
