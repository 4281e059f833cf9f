//! Decides how far a refusal reaches. Pure.
//!
//! A 401 withdraws the whole repository. So does a 403 for a name that was served.

use darner_mirror_upstream::UpstreamRefusal;
use http::StatusCode;

use super::answer::RefusalKind;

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
    use super::*;

    fn refused(status: u16) -> Option<UpstreamRefusal> {
        Some(UpstreamRefusal::of_status(status.try_into().unwrap()))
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
