//! One look-up: the owners come first, then the registry, then the last known answer.
//!
//! A node that can reach the registry gets its answer, whatever the owners do: an owner may have no route to the registry, or be
//! treated differently by it. So this node checks an owner's bad news, and overtakes an owner that takes long if the registry is
//! quick for this node.
//!
//! The last known answer is used only after a request for this very name has failed or is overdue, here or at an owner.

use std::future::pending;
use std::sync::OnceLock;
use std::time::Duration;

use darner_mirror_swarm::ClusterWait;
use darner_mirror_upstream::{RegistryReach, RequestBudget, Watched};
use darner_proto::id::{Host, Role};
use darner_proto::peer::{FailureCause, LookupFailure};
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Asker;
use super::last_known::FailedLookup;
use super::registry::CheckMethod;
use crate::names::{LookupAnswer, PublicContent, RefusalKind};

/// Where a look-up gets answers.
pub(super) trait LookupSources: Sync {
    /// `None` if the owner gives no usable answer.
    fn ask_owner(&self, owner: &Host) -> impl Future<Output = Option<LookupAnswer>> + Send;
    /// Whether the registry gives a verdict on a `HEAD`, which it does not count as a pull.
    fn probe(&self, budget: RequestBudget)
    -> impl Future<Output = Result<(), FailureCause>> + Send;
    fn check(
        &self,
        method: CheckMethod,
        budget: RequestBudget,
    ) -> impl Future<Output = LookupAnswer> + Send;
    fn reach(&self) -> RegistryReach;
    /// Probes the registry if the cluster has an answer that may have to stand in. Returns whether the probe gets no response.
    fn is_registry_silent(&self) -> impl Future<Output = bool> + Send;
    /// From this node or another.
    fn last_known(
        &self,
        lookup: FailedLookup,
    ) -> impl Future<Output = Option<PublicContent>> + Send;
    /// The last version of content that the registry has removed, if it is to be served.
    fn removed(&self) -> impl Future<Output = Option<PublicContent>> + Send;
    fn record_owners(&self, have_failed: bool);
}

pub(super) struct Lookup<S> {
    pub(super) sources: S,
    pub(super) budget: RequestBudget,
    pub(super) asker: Asker,
    pub(super) is_tag: bool,
    /// Whether a client has sent `GET` for a manifest. A refused `HEAD` then decides nothing.
    pub(super) reads_manifest: bool,
    pub(super) owners: Vec<Host>,
    /// How long the owners have before the registry is probed.
    pub(super) head_start: Duration,
    /// Until then a node that has just started may not have found the other nodes.
    pub(super) starting_until: Instant,
}

impl<S: LookupSources> Lookup<S> {
    pub(super) async fn run(&self) -> LookupAnswer {
        // The probe takes as long as the request, and must end within the client's time too.
        let is_silent =
            sleep(timeouts::PROBE_AFTER_WAIT).then(|()| self.sources.is_registry_silent());
        let is_silent = is_silent.boxed().shared();
        let answer = tokio::select! {
            biased;
            answer = self.current_answer(is_silent.clone()) => answer,
            never = is_silent.then(|_| pending()) => never,
        };
        let is_missing = matches!(&answer, LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::NotFound);
        if is_missing
            && self.asker != Asker::Peer
            && let Some(last) = self.sources.removed().await
        {
            return LookupAnswer::Removed(last);
        }
        answer
    }

    async fn current_answer(&self, is_silent: impl Future<Output = bool> + Send) -> LookupAnswer {
        let (began_at, owner_waits) = (Instant::now(), Notify::new());
        let has_probed = OnceLock::new();
        let probe = async {
            let _ = has_probed.set(());
            let mut head = Watched::new(&self.budget, |budget| self.sources.probe(budget));
            tokio::select! {
                biased;
                verdict = head.in_time() => verdict,
                true = sleep(timeouts::HANGING_REGISTRY).then(|()| is_silent) => None,
            }
        };
        let probe = probe.boxed().shared();
        let of_owner = tokio::select! {
            biased;
            answer = self.ask_owners(&owner_waits) => answer,
            Some(answer) = self.overtake(probe.clone(), &owner_waits) => {
                drop(probe);
                return self.confirm_refusal(answer).await;
            }
        };
        // After owners that fail late, a new request would become overdue only after the client's deadline. So the probe goes on.
        let probe = Some(probe).filter(|_| of_owner.is_none() && has_probed.get().is_some());
        let after_overdue_probe = async {
            probe?.await.is_none().then_some(())?;
            self.stale(None, FailureCause::TimedOut).await
        };
        let method = match of_owner.as_ref().and_then(LookupAnswer::failure) {
            Some(FailureCause::RefusesAll) => CheckMethod::HeadInRefusal,
            _ => CheckMethod::Head,
        };
        let answer = match of_owner {
            None => tokio::select! {
                biased;
                answer = self.ask_registry(method, None, None) => answer,
                Some(held) = after_overdue_probe.boxed() => held,
            },
            Some(LookupAnswer::Found(found)) if self.is_tag && found.stale => {
                self.ask_registry(method, Some(began_at), Some(found)).await
            }
            Some(LookupAnswer::Unavailable(_)) if self.is_tag => {
                self.ask_registry(method, Some(began_at), None).await
            }
            Some(LookupAnswer::Unavailable(failure)) => match self.stale(None, failure.cause).await
            {
                Some(held) => held,
                None => self.ask_registry(method, None, None).await,
            },
            // For a repository that is not public, each client's own request follows anyway.
            Some(LookupAnswer::Refused(refusal))
                if refusal.kind != RefusalKind::Repository
                    && self.asker != Asker::ClientWithOwnRequest =>
            {
                let checked_by = began_at + timeouts::OWNER_DEADLINE;
                let until = checked_by.min(Instant::now() + timeouts::OWNER_LOOKUP);
                let checked = timeout_at(until, self.check_refusal()).await;
                return checked
                    .ok()
                    .flatten()
                    .unwrap_or(LookupAnswer::Refused(refusal));
            }
            Some(answer) => {
                self.sources.record_owners(false);
                return answer;
            }
        };
        self.confirm_refusal(answer).await
    }

    /// The answer of the first owner that has one. The others would have the same.
    async fn ask_owners(&self, owner_waits: &Notify) -> Option<LookupAnswer> {
        for owner in &self.owners {
            while let Some(answer) = self.sources.ask_owner(owner).await {
                match answer {
                    // The same owner goes on asking for all nodes.
                    LookupAnswer::Unavailable(failure)
                        if failure.cause == FailureCause::Pending =>
                    {
                        owner_waits.notify_one()
                    }
                    answer => return Some(answer),
                }
            }
        }
        None
    }

    /// An answer without the owners, if they take long. A probe comes first, so that a registry that is slow for all nodes
    /// sends its manifest once. The probe yields `None` when it is overdue.
    async fn overtake(
        &self,
        probe: impl Future<Output = Option<Result<(), FailureCause>>>,
        owner_waits: &Notify,
    ) -> Option<LookupAnswer> {
        // Without seeds each repository has other owners, and each of them would need seconds to see the hang for itself.
        let knows_hang = self.sources.reach() == RegistryReach::Hanging
            && !self.owners.is_empty()
            && self.owners.iter().all(|owner| owner.role != Role::Seed);
        let head_start = if knows_hang {
            timeouts::FAILING_CLUSTER
        } else {
            self.head_start
        };
        let owners_until = Instant::now() + timeouts::OWNER_ANSWER;
        sleep(head_start).await;
        let sent_at = Instant::now();
        let cause = match probe.await {
            Some(Ok(())) => {
                // An owner that is as fast as this node has its `HEAD` answered by now, and its `GET` after as long again.
                sleep(sent_at.elapsed()).await;
                match self.check(CheckMethod::Head).finish().await {
                    LookupAnswer::Unavailable(failure) => failure.cause,
                    answer => {
                        if ClusterWait::is_costly(head_start) {
                            self.sources.record_owners(true);
                        }
                        return Some(answer);
                    }
                }
            }
            Some(Err(cause)) => cause,
            None => FailureCause::TimedOut,
        };
        if !knows_hang {
            // Each further owner may take as long as the first, which is past the client's deadline.
            let _ = timeout_at(owners_until, owner_waits.notified()).await;
        }
        // An owner may still wait for a request from before. It can get no better answer from a registry that is known to be down.
        let failed = (cause == FailureCause::RefusesWhileDown).then(|| cause.into());
        self.stale(None, cause).await.or(failed)
    }

    /// The registry's answer. If it fails or is overdue, an owner's or the last known one. `owner_asked_at` is set if the
    /// registry has failed an owner.
    async fn ask_registry(
        &self,
        method: CheckMethod,
        owner_asked_at: Option<Instant>,
        of_owner: Option<PublicContent>,
    ) -> LookupAnswer {
        let mut check = self.check(method);
        // Mirrors may have no route to the registry, so the check of an owner's bad news ends early.
        let has_had_its_time = async {
            let asked_at = owner_asked_at?;
            sleep_until(asked_at + timeouts::HANGING_REGISTRY).await;
            if self.sources.reach() == RegistryReach::Open {
                sleep_until(asked_at + timeouts::OWNER_DEADLINE).await;
            }
            Some(())
        };
        let in_time = tokio::select! {
            biased;
            answer = check.in_time() => answer,
            Some(()) = has_had_its_time => None,
        };
        let answer = match in_time {
            Some(answer) => answer,
            None => tokio::select! {
                biased;
                answer = check.finish() => answer,
                Some(held) = self.stale(of_owner.clone(), FailureCause::TimedOut) => held,
            },
        };
        let LookupAnswer::Unavailable(LookupFailure { cause, .. }) = answer else {
            return answer;
        };
        // The registry may be up, so an old answer would mislead the other node.
        if matches!(
            cause,
            FailureCause::NotContacted | FailureCause::RefusesNode
        ) && self.asker == Asker::Peer
        {
            return answer;
        }
        let is_starting = Instant::now() < self.starting_until;
        let mut held = self.stale(of_owner, cause).await;
        if held.is_none() && is_starting {
            sleep_until(self.starting_until).await;
            held = self.stale(None, cause).await;
        }
        held.unwrap_or(answer)
    }

    fn check(&self, method: CheckMethod) -> Watched<'_, LookupAnswer> {
        Watched::new(&self.budget, |budget| self.sources.check(method, budget))
    }

    async fn stale(
        &self,
        of_owner: Option<PublicContent>,
        cause: FailureCause,
    ) -> Option<LookupAnswer> {
        // The request has not left this node's queue.
        if of_owner.is_none() && self.is_tag && cause == FailureCause::Pending {
            return None;
        }
        let lookup = FailedLookup {
            cause,
            of_owner,
            is_for_peer: self.asker == Asker::Peer,
        };
        let found = self.sources.last_known(lookup).await?;
        // The registry has not confirmed the tag for this look-up, even if `tag_ttl` has not run out.
        let stale = found.stale || self.is_tag;
        Some(LookupAnswer::Found(PublicContent {
            stale,
            outage: stale.then_some(cause),
            ..found
        }))
    }

    /// Repeats a refused `HEAD` as the `GET` that the client has sent. After a refusal no older answer is served.
    async fn confirm_refusal(&self, answer: LookupAnswer) -> LookupAnswer {
        match &answer {
            LookupAnswer::Refused(refusal) if self.reads_manifest && refusal.response.is_some() => {
                self.check_refusal().await.unwrap_or(answer)
            }
            _ => answer,
        }
    }

    /// `None` if the registry gives no verdict.
    async fn check_refusal(&self) -> Option<LookupAnswer> {
        let method = if self.reads_manifest {
            CheckMethod::Get
        } else {
            CheckMethod::Head
        };
        let answer = self.check(method).finish().await;
        Some(answer).filter(|answer| !matches!(answer, LookupAnswer::Unavailable(_)))
    }
}

#[cfg(test)]
mod tests;
