//! What a registry's response means for the client and for the cluster's records. Pure.

use darner_mirror_name_lookup::names::{LookupAnswer, LookupRefusal, RefusalKind};
use darner_mirror_upstream::UpstreamRefusal;
use http::StatusCode;

use crate::ResolveError;
use crate::name_request::view::{ClientView, RequestFacts};

/// Whether a refusal gets a probe, which tells it from a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusalDoubt {
    Always,
    IfHeldAsPublic,
    Never,
}

/// What follows from the anonymous look-up, after the registry has refused the client's own
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterRefusal {
    PassOn,
    WithdrawPublicRecord,
    ServeAnonymousAnswer,
}

/// How content is served that the registry has granted to the client's own request, and that is not
/// known as public.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WithoutPublicCopy {
    Private {
        hides_public: bool,
    },
    /// The request had no credentials, so the content cannot be kept as private.
    NotServed,
}

impl RequestFacts {
    /// The error for a refused anonymous look-up, and the status that it stands for.
    pub(super) fn error_of_lookup(
        &self,
        refusal: &LookupRefusal,
        in_place: Option<ResolveError>,
    ) -> (ResolveError, StatusCode) {
        let is_operator = self.view == ClientView::Operator;
        match &refusal.response {
            Some(response) if !(is_operator && response.status == StatusCode::FORBIDDEN) => {
                (ResolveError::Refused(response.clone()), response.status)
            }
            _ if refusal.kind == RefusalKind::NotFound => {
                (ResolveError::NotFound, StatusCode::NOT_FOUND)
            }
            _ => (
                in_place.unwrap_or(ResolveError::NotPublic),
                StatusCode::UNAUTHORIZED,
            ),
        }
    }

    /// Whether granted content is worth an anonymous look-up. `was_linked` says that this node knew
    /// it as private.
    pub(super) fn grant_may_be_public(&self, was_linked: bool) -> bool {
        let is_private = self.is_known_private || was_linked;
        self.resolves_name && (self.has_public_record || !self.has_account() || !is_private)
    }

    /// Whether anonymous clients would have been granted the same.
    pub(super) fn grant_is_for_all(&self) -> bool {
        self.view == ClientView::BeforeChallenge || self.is_same_for_all && self.has_public_record
    }

    pub(super) fn without_public_copy(&self, anonymous: &LookupAnswer) -> WithoutPublicCopy {
        if self.view == ClientView::BeforeChallenge {
            return WithoutPublicCopy::NotServed;
        }
        let hides_public = matches!(anonymous, LookupAnswer::Found(_)) && !self.is_same_for_all;
        WithoutPublicCopy::Private { hides_public }
    }

    /// For a repository that `open_in_outage` does not list.
    pub(super) fn doubt_of(&self, refusal: &UpstreamRefusal, is_tag: bool) -> RefusalDoubt {
        match refusal.status {
            // Clients ask for missing digests, and the probe's delay must not show which of them
            // this node knows.
            _ if refusal.is_not_found() && !is_tag => RefusalDoubt::Always,
            // A runtime without credentials meets a demand for a password at each pull.
            StatusCode::UNAUTHORIZED if self.view == ClientView::BeforeChallenge => {
                RefusalDoubt::Never
            }
            // No verdict lets an earlier grant outlast a 403.
            StatusCode::FORBIDDEN => RefusalDoubt::IfHeldAsPublic,
            _ if self.has_private_record => RefusalDoubt::Always,
            _ => RefusalDoubt::IfHeldAsPublic,
        }
    }

    /// `may_be_kept` says that `keep_removed` applies, and `withdraws` that the refusal is about
    /// the name and not the client.
    pub(super) fn after_refusal(
        &self,
        anonymous: &LookupAnswer,
        may_be_kept: bool,
        withdraws: bool,
    ) -> AfterRefusal {
        let is_for_all = !self.has_account() || self.is_same_for_all;
        match anonymous {
            LookupAnswer::Removed(_) if may_be_kept => AfterRefusal::ServeAnonymousAnswer,
            // The operator's account may have expired.
            LookupAnswer::Found(_) if self.view == ClientView::Operator => {
                AfterRefusal::ServeAnonymousAnswer
            }
            LookupAnswer::Found(_) | LookupAnswer::Unavailable(_) if withdraws && is_for_all => {
                AfterRefusal::WithdrawPublicRecord
            }
            _ => AfterRefusal::PassOn,
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_name_lookup::names::PublicContent;
    use darner_mirror_name_lookup::served_from::ServedFrom;
    use darner_proto::digest::Digest;
    use darner_proto::peer::FailureCause;

    use super::ClientView::{BeforeChallenge, Credentials, Operator, WithoutLogin};
    use super::*;

    fn of(view: ClientView) -> RequestFacts {
        RequestFacts {
            view,
            resolves_name: true,
            ..RequestFacts::default()
        }
    }

    fn image() -> PublicContent {
        PublicContent::new(Digest::sha256(b"a"), 1, ServedFrom::Upstream, 0)
    }

    fn refusal(status: u16) -> UpstreamRefusal {
        UpstreamRefusal::of_status(StatusCode::from_u16(status).unwrap())
    }

    #[test]
    fn a_refused_lookup_keeps_the_status_of_the_registry() {
        for (view, kind, response, status) in [
            (WithoutLogin, RefusalKind::Target, Some(451), 451),
            (WithoutLogin, RefusalKind::Repository, Some(403), 403),
            (Operator, RefusalKind::Repository, Some(403), 401),
            (WithoutLogin, RefusalKind::Repository, None, 401),
            (WithoutLogin, RefusalKind::NotFound, None, 404),
        ] {
            let refused = LookupRefusal {
                kind,
                response: response.map(refusal),
            };
            assert_eq!(
                of(view).error_of_lookup(&refused, None).1,
                status,
                "{view:?} {refused:?}"
            );
        }
    }

    #[test]
    fn a_grant_needs_a_lookup_unless_the_content_is_known_as_private() {
        let private = RequestFacts {
            is_known_private: true,
            ..of(Credentials)
        };
        for (facts, was_linked, looks_up) in [
            (of(Credentials), false, true),
            (of(Credentials), true, false),
            (private, false, false),
            (
                RequestFacts {
                    has_public_record: true,
                    ..private
                },
                true,
                true,
            ),
            (
                RequestFacts {
                    view: BeforeChallenge,
                    ..private
                },
                true,
                true,
            ),
            (
                RequestFacts {
                    resolves_name: false,
                    ..of(Credentials)
                },
                false,
                false,
            ),
        ] {
            assert_eq!(
                facts.grant_may_be_public(was_linked),
                looks_up,
                "{facts:?} {was_linked}"
            );
        }
    }

    #[test]
    fn an_account_hides_the_public_image_only_where_accounts_may_see_another() {
        let (found, refused) = (LookupAnswer::Found(image()), RefusalKind::Repository.into());
        let same_for_all = RequestFacts {
            is_same_for_all: true,
            ..of(Credentials)
        };
        for (facts, anonymous, served) in [
            (
                of(Credentials),
                &found,
                WithoutPublicCopy::Private { hides_public: true },
            ),
            (
                of(Credentials),
                &refused,
                WithoutPublicCopy::Private {
                    hides_public: false,
                },
            ),
            (
                same_for_all,
                &found,
                WithoutPublicCopy::Private {
                    hides_public: false,
                },
            ),
            (of(BeforeChallenge), &refused, WithoutPublicCopy::NotServed),
        ] {
            assert_eq!(
                facts.without_public_copy(anonymous),
                served,
                "{facts:?} {anonymous:?}"
            );
        }
    }

    #[test]
    fn a_refusal_is_doubted_only_if_held_content_could_stand_in() {
        let known = |view| RequestFacts {
            has_private_record: true,
            ..of(view)
        };
        for (facts, status, is_tag, doubt) in [
            (of(Credentials), 404, false, RefusalDoubt::Always),
            (of(Credentials), 404, true, RefusalDoubt::IfHeldAsPublic),
            (known(Credentials), 404, true, RefusalDoubt::Always),
            (known(Credentials), 401, true, RefusalDoubt::Always),
            (known(Credentials), 403, true, RefusalDoubt::IfHeldAsPublic),
            (known(BeforeChallenge), 401, true, RefusalDoubt::Never),
        ] {
            assert_eq!(
                facts.doubt_of(&refusal(status), is_tag),
                doubt,
                "{facts:?} {status}"
            );
        }
    }

    #[test]
    fn the_refusal_of_one_account_withdraws_nothing_public() {
        use AfterRefusal::{PassOn, ServeAnonymousAnswer, WithdrawPublicRecord};
        let (found, removed) = (LookupAnswer::Found(image()), LookupAnswer::Removed(image()));
        let failed = FailureCause::RateLimited.into();
        let same_for_all = RequestFacts {
            is_same_for_all: true,
            ..of(Credentials)
        };
        for (facts, anonymous, may_be_kept, withdraws, next) in [
            (of(Credentials), &found, false, true, PassOn),
            (same_for_all, &found, false, true, WithdrawPublicRecord),
            (of(WithoutLogin), &failed, false, true, WithdrawPublicRecord),
            (of(WithoutLogin), &failed, false, false, PassOn),
            (of(Operator), &found, false, true, ServeAnonymousAnswer),
            (of(Credentials), &removed, true, true, ServeAnonymousAnswer),
            (of(Credentials), &removed, false, true, PassOn),
        ] {
            assert_eq!(
                facts.after_refusal(anonymous, may_be_kept, withdraws),
                next,
                "{facts:?} {anonymous:?}"
            );
        }
    }
}
