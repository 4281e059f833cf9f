//! [Renews](darner_mirror_resolve::names::Resolver::renew) the names of the public images that this node holds, since no pull
//! does that for an image that simply runs.
//!
//! It is the same for images in containerd, for those from before the install, and for the store of a Docker or Podman host.

mod held_names;
mod schedule;

use std::collections::HashMap;
use std::time::Duration;

use darner_mirror_resolve::names::{HeldName, RenewalOutcome};
use darner_proto::name::Reference;
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use crate::ContentService;
use schedule::{RenewalSchedule, RenewalStep};

/// By then the node has found its seeds, and has scanned the runtime's folder.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(3);
/// Between rounds: the longest pause, unless a registry or a seed has not answered.
const ROUND_PAUSES: Pauses = Pauses::new(Duration::from_secs(60), Duration::from_secs(3600));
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
                sleep(FIRST_ROUND_AFTER).await;
                loop {
                    if Box::pin(self.renew_due_names(&mut schedule)).await {
                        retry_after = Duration::ZERO;
                        sleep(ROUND_PAUSES.longest).await;
                    } else {
                        retry_after = ROUND_PAUSES.after(retry_after);
                        sleep(retry_after).await;
                    }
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
        let mut has_missed_seed = false;
        for (name, step) in schedule.due(self.held_names().await, now_ms()) {
            let (repository, target) = (&name.repository, name.target());
            let failed: &mut usize = failures.entry(repository.registry.clone()).or_default();
            if *failed == MAX_FAILURES {
                continue;
            }
            let outcome = match step {
                RenewalStep::Whole => resolver.renew(&name).await,
                RenewalStep::AtSeed if resolver.has_seed_for(&name) => {
                    resolver.repeat_at_seed(&name).await
                }
                RenewalStep::AtSeed => continue,
            };
            has_missed_seed |= matches!(outcome, RenewalOutcome::ExistsWithoutSeed(_))
                && resolver.has_seed_for(&name);
            tracing::debug!(source = %repository, name = %name.reference, ?outcome, "checked a held name");
            schedule.record(&name, outcome, now_ms());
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
