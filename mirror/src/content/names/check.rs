//! Decides which anonymous requests one check sends the registry, and how far a refusal reaches. Pure.
//!
//! | target | requests |
//! |---|---|
//! | a tag | `HEAD`; then `GET` by digest if no node has the manifest, and by tag if the registry lacks that digest |
//! | a manifest by digest | `GET`, as runtimes send it; `HEAD` if it is held and the registry counts `GET` against a quota |
//! | a blob | `HEAD`; then `GET` for a byte if that is refused, or a node holds the blob for another repository |
//!
//! A 401 withdraws the whole repository. So does a 403 for a name that was served.

use darner_mirror_upstream::UpstreamRefusal;
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto::peer::{LookupFailure, ResolveTarget};
use http::StatusCode;

use super::answer::{PublicContent, RefusalKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CheckMethod {
    /// The requests of the table.
    Head,
    /// Only the `GET` that a client has sent.
    Get,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckStep {
    Head,
    /// Takes the manifest from this node's store.
    TakeHeld(Digest),
    /// Takes it from the mirror that owns the repository.
    AskOwner(Digest),
    /// Takes it from any node that holds it.
    AskHolders(Digest),
    GetByDigest(Digest),
    GetByTag,
    GetForClient,
    /// Takes the tag from a registry cache that has marked it as stale.
    GetFromStaleCache,
}

#[derive(Debug, Clone)]
pub(super) enum StepOutcome {
    /// The response to a manifest's `HEAD`. Old registries send no digest.
    Named(Option<Digest>),
    Found(PublicContent),
    Nothing,
    /// `None` if the registry demands a login.
    Refused(Option<UpstreamRefusal>),
    Failed(LookupFailure),
}

#[derive(Debug, Clone)]
pub(super) enum CheckResult {
    Found(PublicContent),
    Refused(Option<UpstreamRefusal>),
    /// With the digest that the registry has named for the tag, if it got that far.
    Failed(LookupFailure, Option<Digest>),
}

#[derive(Debug)]
pub(super) struct RegistryCheck {
    is_tag: bool,
    /// Whether this node has neither a record nor a withdrawal of the tag.
    is_new_tag: bool,
    step: CheckStep,
    named: Option<Digest>,
    failure: Option<LookupFailure>,
}

impl RegistryCheck {
    /// `head_confirms` says whether a manifest by digest is held, and a `HEAD` may stand for its `GET`.
    pub(super) fn new(
        target: &ResolveTarget,
        method: CheckMethod,
        head_confirms: bool,
        is_new_tag: bool,
    ) -> Self {
        let step = match (target, method) {
            (ResolveTarget::Manifest(_), CheckMethod::Get) => CheckStep::GetForClient,
            (ResolveTarget::Manifest(Reference::Digest(digest)), _) if !head_confirms => {
                CheckStep::GetByDigest(*digest)
            }
            _ => CheckStep::Head,
        };
        Self {
            is_tag: matches!(target, ResolveTarget::Manifest(Reference::Tag(_))),
            is_new_tag,
            step,
            named: None,
            failure: None,
        }
    }

    pub(super) fn step(&self) -> CheckStep {
        self.step
    }

    /// Takes the outcome of [`RegistryCheck::step`]. `None` if another step follows.
    pub(super) fn apply(&mut self, outcome: StepOutcome) -> Option<CheckResult> {
        self.step = match (self.step, outcome) {
            (_, StepOutcome::Found(found)) => return Some(CheckResult::Found(found)),
            (_, StepOutcome::Named(Some(digest))) => {
                self.named = Some(digest).filter(|_| self.is_tag);
                CheckStep::TakeHeld(digest)
            }
            (CheckStep::TakeHeld(digest), _) if self.is_tag => CheckStep::AskOwner(digest),
            (CheckStep::TakeHeld(digest) | CheckStep::AskOwner(digest), _) => {
                CheckStep::GetByDigest(digest)
            }
            // Some registries name a digest that they do not have.
            (CheckStep::GetByDigest(_), StepOutcome::Refused(Some(refusal)))
                if self.is_tag && refusal.is_not_found() =>
            {
                self.named = None;
                CheckStep::GetByTag
            }
            (_, StepOutcome::Refused(refusal)) => return Some(CheckResult::Refused(refusal)),
            (CheckStep::GetByDigest(digest), StepOutcome::Failed(failure)) if self.is_tag => {
                self.failure = Some(failure);
                CheckStep::AskHolders(digest)
            }
            // A cache does not say how old its answer is, so this node's own records come first.
            (CheckStep::Head, StepOutcome::Failed(failure)) if self.is_tag && self.is_new_tag => {
                self.failure = Some(failure);
                CheckStep::GetFromStaleCache
            }
            (_, StepOutcome::Failed(failure)) => {
                return Some(CheckResult::Failed(failure, self.named));
            }
            (_, StepOutcome::Named(None) | StepOutcome::Nothing) => match self.failure.take() {
                Some(failure) => return Some(CheckResult::Failed(failure, self.named)),
                None => CheckStep::GetByTag,
            },
        };
        None
    }
}

/// What this node knew of a name before the registry refused it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RefusedName {
    /// The node has a record of the name, and no withdrawal that is in force.
    pub(super) was_served: bool,
    /// The name cannot be withdrawn alone: with `keep_removed` that has no effect, and some upstreams refuse only whole repositories.
    pub(super) stands_for_repository: bool,
}

/// How far a refusal reaches; `None` is a demand for a login.
///
/// A 403 may be about one name: some registries send it for a tag that does not exist, such as that of a missing signature.
/// For a name that was served it may also mean that the repository has turned private. The repository is then withdrawn
/// until the registry sends any of its content again.
pub(super) fn refusal_kind(response: Option<&UpstreamRefusal>, name: RefusedName) -> RefusalKind {
    match response {
        Some(response) if response.is_not_found() => RefusalKind::NotFound,
        Some(response) if response.status == StatusCode::FORBIDDEN && name.was_served => {
            RefusalKind::Repository
        }
        Some(_) if !name.stands_for_repository => RefusalKind::Target,
        _ => RefusalKind::Repository,
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::peer::FailureCause;

    use super::*;

    fn refused(status: u16) -> Option<UpstreamRefusal> {
        Some(UpstreamRefusal::of_status(
            StatusCode::from_u16(status).unwrap(),
        ))
    }

    /// All outcomes that a step can have, but for success.
    fn outcomes(step: CheckStep) -> Vec<StepOutcome> {
        let failed = StepOutcome::Failed(FailureCause::RateLimited.into());
        let mut of_request = vec![failed, StepOutcome::Refused(None)];
        of_request.extend([404, 412].map(|status| StepOutcome::Refused(refused(status))));
        match step {
            CheckStep::Head => [
                of_request,
                vec![
                    StepOutcome::Named(None),
                    StepOutcome::Named(Some(Digest::sha256(b""))),
                ],
            ]
            .concat(),
            CheckStep::GetByDigest(_) | CheckStep::GetByTag | CheckStep::GetForClient => of_request,
            _ => vec![StepOutcome::Nothing],
        }
    }

    /// Every course that a check of a tag can take.
    fn courses(so_far: &[StepOutcome]) -> Vec<(Vec<CheckStep>, CheckResult)> {
        let tag = ResolveTarget::Manifest("v1".parse().unwrap());
        let (mut check, mut steps) = (
            RegistryCheck::new(&tag, CheckMethod::Head, false, true),
            Vec::new(),
        );
        for outcome in so_far {
            steps.push(check.step());
            if let Some(result) = check.apply(outcome.clone()) {
                return vec![(steps, result)];
            }
        }
        let next = outcomes(check.step()).into_iter();
        next.flat_map(|outcome| courses(&[so_far, &[outcome]].concat()))
            .collect()
    }

    #[test]
    fn a_check_of_a_tag_takes_each_step_once_at_most() {
        let courses = courses(&[]);
        assert!(courses.len() > 10);
        for (steps, _) in courses {
            assert!(
                steps
                    .iter()
                    .all(|step| steps.iter().filter(|other| *other == step).count() == 1),
                "{steps:?}"
            );
        }
    }

    #[test]
    fn a_refused_head_ends_the_check() {
        for refusal in [None, refused(403), refused(404), refused(412)] {
            let courses = courses(&[StepOutcome::Refused(refusal)]);
            assert!(
                matches!(&courses[..], [(steps, CheckResult::Refused(_))] if *steps == [CheckStep::Head])
            );
        }
    }

    #[test]
    fn a_named_digest_outlasts_the_failure_of_its_get() {
        let (digest, failed) = (
            Digest::sha256(b""),
            StepOutcome::Failed(FailureCause::RateLimited.into()),
        );
        let courses = courses(&[
            StepOutcome::Named(Some(digest)),
            StepOutcome::Nothing,
            StepOutcome::Nothing,
            failed,
        ]);
        assert!(
            matches!(courses[..], [(_, CheckResult::Failed(_, Some(named)))] if named == digest)
        );
    }

    #[test]
    fn a_refusal_reaches_the_repository_only_if_it_may_be_about_access() {
        let served = RefusedName {
            was_served: true,
            stands_for_repository: false,
        };
        let kept = RefusedName {
            was_served: true,
            stands_for_repository: true,
        };
        for (response, name, expected) in [
            (None, RefusedName::default(), RefusalKind::Repository),
            (refused(403), RefusedName::default(), RefusalKind::Target),
            (refused(403), served, RefusalKind::Repository),
            (refused(412), served, RefusalKind::Target),
            (refused(412), kept, RefusalKind::Repository),
            (refused(404), kept, RefusalKind::NotFound),
        ] {
            assert_eq!(
                refusal_kind(response.as_ref(), name),
                expected,
                "{response:?}, {name:?}"
            );
        }
    }
}
