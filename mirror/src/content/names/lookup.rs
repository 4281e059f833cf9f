//! Decides where one look-up asks, in which order, and when it ends. Pure.
//!
//! The owners come first, then the registry, then the last known answer. A node that can reach the registry gets its answer,
//! whatever the owners do: an owner may have no way to the registry, or be treated differently by it. So this node checks
//! an owner's bad news, and overtakes an owner that takes long if the registry is quick for this node.
//!
//! A look-up sends the registry at most one [probe](LookupAction::Probe) and one [check](super::check) by each method.
//!
//! The probe is sent after three seconds without an owner's answer. After five seconds without the registry's answer,
//! the last known one is used, if there is one.

use std::collections::VecDeque;
use std::time::Duration;

use darner_mirror_swarm::ClusterWait;
use darner_proto::id::Host;
use darner_proto::peer::{FailureCause, LookupFailure};
use darner_proto::timeouts;

use super::answer::{LookupAnswer, LookupRefusal, PublicContent, RefusalKind};
use super::check::CheckMethod;

/// What a look-up is for. Times count from its beginning.
#[derive(Debug, Clone)]
pub(super) struct LookupPlan {
    pub(super) is_tag: bool,
    /// Whether a client has sent `GET` for a manifest. A refused `HEAD` then decides nothing.
    pub(super) reads_manifest: bool,
    /// Whether an owner's refusal of the target would reach a client, so that this node checks it first.
    pub(super) checks_refusals: bool,
    /// Whether content that upstream has removed is an answer.
    pub(super) accepts_removed: bool,
    pub(super) owners: Vec<Host>,
    /// Seeds may have a way to the registry that this node lacks. Without them, the owners are mirrors like this one.
    pub(super) has_seeds: bool,
    pub(super) is_for_peer: bool,
    /// How long the owners have before the registry is probed.
    pub(super) head_start: Duration,
    /// How long the check of an owner's bad news may take. Mirrors may have no way to the registry.
    pub(super) check_time: Duration,
    /// Until then a node that has just started may not have found the other nodes.
    pub(super) starting_until: Duration,
}

#[derive(Debug, Clone)]
pub(super) enum LookupEvent {
    /// The beginning, or a time that [`Lookup::wake_at`] has named.
    Time,
    /// `None` if the owner gave no usable answer.
    Owner(Option<LookupAnswer>),
    /// Whether the registry gave a verdict.
    Probe(bool),
    Registry(LookupAnswer),
    LastKnown(Option<PublicContent>),
    Removed(Option<PublicContent>),
}

#[derive(Debug, Clone)]
pub(super) enum LookupAction {
    AskOwner(Host),
    /// Sends a `HEAD`, which registries do not count as a pull. So a registry that is slow for all sends its manifest once.
    Probe,
    AskRegistry(CheckMethod),
    FindLastKnown,
    FindRemoved,
    /// Records whether the owners have done their work.
    RecordOwners {
        have_failed: bool,
    },
    /// Records that the request of this time had no answer.
    RecordSilence(Duration),
    Finish(LookupAnswer),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RegistryProgress {
    NotAsked,
    Probing(Duration),
    /// The probe was answered; the registry is asked at this time unless an owner answers first.
    Due(Duration),
    ProbeFailed,
    Asked(Duration, CheckMethod),
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordSearch {
    NotBegun,
    Running,
    Fruitless,
}

#[derive(Debug)]
pub(super) struct Lookup {
    plan: LookupPlan,
    /// The first one is being asked if `is_asking_owner`.
    owners: VecDeque<Host>,
    is_asking_owner: bool,
    registry: RegistryProgress,
    last_known: RecordSearch,
    /// When the search for the last known answer began.
    searched_at: Duration,
    /// An owner has no answer from the registry, or none yet.
    has_bad_news: bool,
    /// The answer unless the registry gives this node a better one.
    unchecked: Option<LookupAnswer>,
    /// The end of the time for checking an owner's bad news.
    checking_until: Option<Duration>,
    /// Upstream's "not found", while the last version is searched for.
    missing: Option<LookupRefusal>,
    failure: LookupFailure,
    wake_at: Option<Duration>,
    actions: Vec<LookupAction>,
}

impl Lookup {
    pub(super) fn new(plan: LookupPlan) -> Self {
        Self {
            owners: plan.owners.iter().cloned().collect(),
            plan,
            is_asking_owner: false,
            registry: RegistryProgress::NotAsked,
            last_known: RecordSearch::NotBegun,
            searched_at: Duration::ZERO,
            has_bad_news: false,
            unchecked: None,
            checking_until: None,
            missing: None,
            failure: FailureCause::Other.with_detail("no node answers"),
            wake_at: None,
            actions: Vec::new(),
        }
    }

    /// `is_down` says whether the registry and its caches have failed a moment ago. Nothing follows [`LookupAction::Finish`].
    pub(super) fn apply(
        &mut self,
        now: Duration,
        is_down: bool,
        event: LookupEvent,
    ) -> Vec<LookupAction> {
        self.wake_at = None;
        match (event, &self.missing) {
            (LookupEvent::Removed(last), Some(missing)) => {
                let answer = last.map_or(
                    LookupAnswer::Refused(missing.clone()),
                    LookupAnswer::Removed,
                );
                self.actions.push(LookupAction::Finish(answer));
            }
            (_, Some(_)) | (LookupEvent::Time | LookupEvent::Removed(_), None) => {}
            (LookupEvent::Owner(answer), None) => self.owner_answered(now, answer),
            (LookupEvent::Probe(has_verdict), None) => self.probe_ended(now, has_verdict),
            (LookupEvent::Registry(answer), None) => self.registry_answered(now, answer),
            (LookupEvent::LastKnown(Some(found)), None) if self.unchecked.is_none() => {
                // Upstream has not confirmed the tag for this look-up, even if `tag_ttl` has not run out.
                let stale = found.stale || self.plan.is_tag;
                self.conclude(LookupAnswer::Found(PublicContent { stale, ..found }));
            }
            (LookupEvent::LastKnown(_), None) => self.last_known = RecordSearch::Fruitless,
        }
        if !self.has_concluded() {
            self.advance(now, is_down);
        }
        std::mem::take(&mut self.actions)
    }

    /// When [`LookupEvent::Time`] is due.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        self.wake_at
    }

    fn owner_answered(&mut self, now: Duration, answer: Option<LookupAnswer>) {
        if !std::mem::take(&mut self.is_asking_owner) {
            return;
        }
        let is_doubtful = match answer {
            None => {
                self.owners.pop_front();
                return;
            }
            // The registry is slow, and the same owner goes on asking it for all nodes.
            Some(LookupAnswer::Unavailable(failure)) if failure.cause == FailureCause::Pending => {
                self.has_bad_news = true;
                return;
            }
            Some(LookupAnswer::Unavailable(failure)) => {
                (self.failure, self.has_bad_news) = (failure, true);
                self.plan.is_tag
            }
            Some(answer) => {
                // For a repository that is not public, each client's own request follows anyway.
                let is_doubtful = match &answer {
                    LookupAnswer::Found(found) => self.plan.is_tag && found.stale,
                    LookupAnswer::Refused(refusal) => {
                        self.plan.checks_refusals && refusal.kind != RefusalKind::Repository
                    }
                    LookupAnswer::Removed(_) | LookupAnswer::Unavailable(_) => false,
                };
                if !is_doubtful {
                    self.actions
                        .push(LookupAction::RecordOwners { have_failed: false });
                    return self.conclude(answer);
                }
                self.unchecked = Some(answer);
                true
            }
        };
        // The other owners would have the same news.
        self.owners.clear();
        self.checking_until =
            is_doubtful.then(|| (now + self.plan.check_time).min(timeouts::OWNER_DEADLINE));
    }

    fn probe_ended(&mut self, now: Duration, has_verdict: bool) {
        if let RegistryProgress::Probing(sent_at) = self.registry {
            // An owner that is as fast as this node has its `HEAD` answered by now, and its `GET` after as long again.
            let due = RegistryProgress::Due(now + now.saturating_sub(sent_at));
            self.registry = if has_verdict {
                due
            } else {
                RegistryProgress::ProbeFailed
            };
        }
    }

    fn registry_answered(&mut self, now: Duration, answer: LookupAnswer) {
        let RegistryProgress::Asked(_, method) = self.registry else {
            return;
        };
        match answer {
            // The registry may be up, so an old answer would mislead the other node.
            LookupAnswer::Unavailable(LookupFailure {
                cause: FailureCause::NotContacted,
                ..
            }) if self.plan.is_for_peer => self.conclude(answer),
            LookupAnswer::Unavailable(failure) => {
                (self.failure, self.registry) = (failure, RegistryProgress::Failed)
            }
            LookupAnswer::Refused(LookupRefusal {
                response: Some(_), ..
            }) if self.plan.reads_manifest && method == CheckMethod::Head => {
                self.unchecked = Some(answer);
                (self.is_asking_owner, self.checking_until) = (false, None);
                self.owners.clear();
                self.ask_registry(now);
            }
            answer => {
                if self.is_asking_owner && ClusterWait::is_costly(self.plan.head_start) {
                    self.actions
                        .push(LookupAction::RecordOwners { have_failed: true });
                }
                self.conclude(answer);
            }
        }
    }

    fn advance(&mut self, now: Duration, is_down: bool) {
        if let Some(until) = self.checking_until {
            if now < until && !is_down && self.may_ask_registry() {
                self.ask_registry(now);
            }
            if let RegistryProgress::Asked(sent_at, _) = self.registry {
                if now < until {
                    self.wake_at = Some(until);
                    return;
                }
                self.actions.push(LookupAction::RecordSilence(sent_at));
            }
            self.checking_until = None;
            if let Some(answer) = self.unchecked.take() {
                return self.conclude(answer);
            }
        }
        // After a refusal no older answer may be served.
        if let Some(refusal) = &self.unchecked {
            if self.registry == RegistryProgress::Failed {
                self.conclude(refusal.clone());
            }
            return;
        }
        if self.last_known == RecordSearch::NotBegun && self.wants_last_known(now, is_down) {
            self.find_last_known(now);
        }
        match self.owners.front() {
            _ if self.last_known == RecordSearch::Running => {}
            Some(owner) => {
                if !std::mem::replace(&mut self.is_asking_owner, true) {
                    self.actions.push(LookupAction::AskOwner(owner.clone()));
                }
                self.overtake(now);
            }
            None => self.without_owners(now),
        }
    }

    /// The last known answer comes before a registry that was just unreachable: a pull makes half a dozen look-ups, and each
    /// would wait. It also comes before other mirrors, which would wait for the same registry.
    fn wants_last_known(&mut self, now: Duration, is_down: bool) -> bool {
        match self.registry {
            _ if self.has_bad_news => true,
            _ if !self.owners.is_empty() => {
                is_down && !self.plan.has_seeds && !self.is_asking_owner
            }
            RegistryProgress::Asked(sent_at, _) if now >= sent_at + timeouts::SLOW_REGISTRY => {
                self.actions.push(LookupAction::RecordSilence(sent_at));
                true
            }
            RegistryProgress::Asked(..) => false,
            RegistryProgress::Failed => true,
            _ => is_down,
        }
    }

    fn overtake(&mut self, now: Duration) {
        match self.registry {
            RegistryProgress::NotAsked if now >= self.plan.head_start => {
                self.registry = RegistryProgress::Probing(now);
                self.actions.push(LookupAction::Probe);
            }
            RegistryProgress::NotAsked => self.wake_at = Some(self.plan.head_start),
            RegistryProgress::Due(due) if now >= due => self.ask_registry(now),
            RegistryProgress::Due(due) => self.wake_at = Some(due),
            _ => {}
        }
    }

    fn without_owners(&mut self, now: Duration) {
        if self.may_ask_registry() {
            self.ask_registry(now);
        }
        match (self.registry, self.last_known) {
            (RegistryProgress::Asked(sent_at, _), RecordSearch::NotBegun) => {
                self.wake_at = Some(sent_at + timeouts::SLOW_REGISTRY);
            }
            (RegistryProgress::Failed, RecordSearch::Fruitless)
                if self.searched_at < self.plan.starting_until =>
            {
                if now >= self.plan.starting_until {
                    self.find_last_known(now);
                } else {
                    self.wake_at = Some(self.plan.starting_until);
                }
            }
            (RegistryProgress::Failed, _) => {
                self.conclude(LookupAnswer::Unavailable(self.failure.clone()))
            }
            _ => {}
        }
    }

    fn may_ask_registry(&self) -> bool {
        !matches!(
            self.registry,
            RegistryProgress::Asked(..) | RegistryProgress::Failed
        )
    }

    fn ask_registry(&mut self, now: Duration) {
        let is_refused = matches!(self.unchecked, Some(LookupAnswer::Refused(_)));
        let method = if is_refused && self.plan.reads_manifest {
            CheckMethod::Get
        } else {
            CheckMethod::Head
        };
        self.registry = RegistryProgress::Asked(now, method);
        self.actions.push(LookupAction::AskRegistry(method));
    }

    fn find_last_known(&mut self, now: Duration) {
        (self.last_known, self.searched_at) = (RecordSearch::Running, now);
        self.actions.push(LookupAction::FindLastKnown);
    }

    fn conclude(&mut self, answer: LookupAnswer) {
        let action = match answer {
            LookupAnswer::Refused(refusal)
                if refusal.kind == RefusalKind::NotFound && self.plan.accepts_removed =>
            {
                self.missing = Some(refusal);
                LookupAction::FindRemoved
            }
            LookupAnswer::Found(found) if found.stale => {
                let outage = found.outage.or(Some(self.failure.cause));
                LookupAction::Finish(LookupAnswer::Found(PublicContent { outage, ..found }))
            }
            answer => LookupAction::Finish(answer),
        };
        self.actions.push(action);
    }

    fn has_concluded(&self) -> bool {
        self.missing.is_some() || matches!(self.actions.last(), Some(LookupAction::Finish(_)))
    }
}

#[cfg(test)]
mod tests;
