//! Decides whether the result of a client's own request may give way to what the holders have. Pure.
//!
//! An occasion opens nothing by itself, since a client can cause most of them. The probes decide.

use darner_mirror_upstream::PrivateOpening;
use darner_proto::peer::{FailureCause, RegistryOutage};
use http::StatusCode;

use super::search::OutageFind;
use crate::ResolveError;
use crate::own_request::OwnRequest;
use crate::resolve::AnswerBasis;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OutageClient {
    pub(super) request: OwnRequest,
    pub(super) is_assumed_down: bool,
    pub(super) has_followed_challenge: bool,
    /// Its request has got 404, and so has `/v2/`.
    pub(super) has_no_route: bool,
    /// A demand for a token sends the client to the mirror's own token service.
    pub(super) returns_with_token: bool,
    /// It asks for a tag, and may have an account to which the registry shows another image than to anonymous clients.
    pub(super) may_be_shown_other_image: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The client would get no content.
    Failure,
    /// The client would get this node's own record, or wait for the registry. Other nodes may know more.
    EarlierGrant,
    /// The client would get the last public image of the tag.
    StalePublicTag,
}

impl Occasion {
    pub(super) fn of(
        own: Result<AnswerBasis, &ResolveError>,
        client: OutageClient,
    ) -> Option<Self> {
        let error = match own {
            Ok(AnswerBasis::EarlierGrant) => return Some(Self::EarlierGrant),
            Ok(AnswerBasis::HeldPublic(None | Some(RegistryOutage::Down))) => {
                return client
                    .may_be_shown_other_image
                    .then_some(Self::StalePublicTag);
            }
            Ok(_) => return None,
            Err(error) => error,
        };
        // A client can cause a rate limit, so only the operator can declare one an outage.
        let is_outage = |cause| cause != FailureCause::RateLimited || client.is_assumed_down;
        let is_failure = match error {
            _ if client.has_no_route => true,
            ResolveError::Unavailable(failure) => is_outage(failure.cause),
            ResolveError::AccessUnknown(cause) => cause.is_some_and(is_outage),
            ResolveError::Refused(refusal) if refusal.status == StatusCode::UNAUTHORIZED => {
                let demands_token = refusal.demands_token() || refusal.challenges.is_empty();
                if demands_token && !client.has_followed_challenge {
                    // The token service may be what is down.
                    !client.returns_with_token
                } else {
                    client.is_assumed_down
                }
            }
            // A remembered refusal is not the registry's answer to this request.
            ResolveError::NotPublic => {
                client.is_assumed_down || client.request == OwnRequest::Skipped
            }
            ResolveError::Refused(_)
            | ResolveError::Blocked
            | ResolveError::NotFound
            | ResolveError::Undescribed => false,
        };
        is_failure.then_some(Self::Failure)
    }

    /// Whether `found` takes the place of the client's own result.
    pub(super) fn yields_to(self, found: &OutageFind, request: OwnRequest) -> bool {
        let has_failed =
            found.opening == PrivateOpening::AfterAnyFailure || request.has_failed_at_content();
        match self {
            Self::Failure => has_failed,
            Self::EarlierGrant => found.has_content() || found.is_withdrawn(),
            Self::StalePublicTag => {
                found.is_known_private && found.opening == PrivateOpening::AfterAnyFailure
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_upstream::UpstreamRefusal;
    use http::HeaderValue;

    use super::*;

    const ASSUMED: OutageClient = OutageClient {
        request: OwnRequest::Refused,
        is_assumed_down: true,
        has_followed_challenge: false,
        has_no_route: false,
        returns_with_token: true,
        may_be_shown_other_image: false,
    };
    const PROBED: OutageClient = OutageClient {
        is_assumed_down: false,
        ..ASSUMED
    };

    fn fails(error: ResolveError, client: OutageClient) -> bool {
        Occasion::of(Err(&error), client) == Some(Occasion::Failure)
    }

    fn refusal(status: u16, challenge: &'static str) -> ResolveError {
        ResolveError::Refused(UpstreamRefusal {
            challenges: vec![HeaderValue::from_static(challenge)],
            ..UpstreamRefusal::of_status(StatusCode::from_u16(status).unwrap())
        })
    }

    #[test]
    fn a_limit_counts_only_if_assumed_and_a_verdict_never() {
        for client in [PROBED, ASSUMED] {
            let limited = FailureCause::RateLimited;
            for error in [
                ResolveError::Unavailable(limited.into()),
                ResolveError::AccessUnknown(Some(limited)),
            ] {
                assert_eq!(fails(error, client), client.is_assumed_down);
            }
            for status in [403, 404, 412] {
                assert!(!fails(refusal(status, "Basic"), client));
            }
            assert!(fails(
                ResolveError::Unavailable(FailureCause::Status(503).into()),
                client
            ));
        }
    }

    #[test]
    fn a_401_counts_only_if_assumed_or_if_the_client_would_leave_for_a_token() {
        let followed = |client| OutageClient {
            has_followed_challenge: true,
            ..client
        };
        assert!(fails(refusal(401, "Basic"), ASSUMED));
        assert!(!fails(refusal(401, "Basic"), PROBED));
        assert!(!fails(refusal(401, "Bearer"), ASSUMED));
        assert!(fails(refusal(401, "Bearer"), followed(ASSUMED)));
        assert!(!fails(refusal(401, "Bearer"), followed(PROBED)));
        assert!(fails(
            refusal(401, "Bearer"),
            OutageClient {
                returns_with_token: false,
                ..PROBED
            }
        ));
    }

    #[test]
    fn a_public_image_gives_way_only_if_it_is_stale_and_the_client_may_have_an_account() {
        let with_account = OutageClient {
            may_be_shown_other_image: true,
            ..PROBED
        };
        let down = Ok(AnswerBasis::HeldPublic(Some(RegistryOutage::Down)));
        let limiting = Ok(AnswerBasis::HeldPublic(Some(RegistryOutage::Limiting)));
        assert_eq!(
            Occasion::of(down, with_account),
            Some(Occasion::StalePublicTag)
        );
        assert_eq!(Occasion::of(down, PROBED), None);
        assert_eq!(Occasion::of(limiting, with_account), None);
        assert_eq!(Occasion::of(Ok(AnswerBasis::Current), with_account), None);
    }
}
