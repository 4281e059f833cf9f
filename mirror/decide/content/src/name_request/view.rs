//! Decides which answer of the registry a request gets: the one for anonymous clients, which the
//! cluster shares, or the one to the client's own request. Pure.
//!
//! A runtime first resolves a name with `HEAD`, and sends credentials only after a challenge. A
//! registry may answer each credential and each method differently. So the mirror asks as the
//! client would, and guesses from no other request.
//!
//! | the client sends | the mirror answers with |
//! |---|---|
//! | `GET` without credentials | the anonymous look-up |
//! | the same by digest, within ten seconds after a `HEAD` has named private content | a challenge: containerd fetches with a second token |
//! | `HEAD` of a manifest without credentials | a challenge; where the registry has none, the anonymous look-up |
//! | the mirror's token for a client without a login | the anonymous look-up; if that finds the repository private, the registry's answer to this node |
//! | credentials, for a tag or with `HEAD` | the registry's answer to the same request with those credentials |
//! | credentials, with `GET` by digest | public content if the repository has it; else the registry's answer |
//!
//! The anonymous answer also stands where `tag_ttl` caches the tag, and at the Hub and the
//! registries with `public_registry`, which give all accounts the same. Under a rate limit the
//! client is challenged all the same, since its account may succeed. A repository is remembered as
//! private for a minute after the last anonymous refusal or private pull, which saves the look-up.

use darner_mirror_name_lookup::names::{LookupAnswer, PublicContent, RefusalKind};
use darner_proto::digest::Digest;
use darner_proto::peer::FailureCause;
use http::StatusCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ClientView {
    /// A client without credentials that would not follow a challenge.
    #[default]
    Anonymous,
    /// A runtime that resolves a name with `HEAD`, or goes on with a private image. It sends
    /// credentials only after a challenge.
    BeforeChallenge,
    /// A client that has followed the mirror's challenge without a login. Its own request has an
    /// anonymous token.
    WithoutLogin,
    Credentials,
    /// This node on the operator's order. It takes no held tag.
    Operator,
}

/// What the node knows when a request arrives.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestFacts {
    pub(super) view: ClientView,
    /// The request is for a tag, or a `HEAD` for a manifest: with these a pull begins.
    pub(super) resolves_name: bool,
    /// A challenge sends the client to the mirror's token service.
    pub(super) issues_tokens: bool,
    pub(super) is_same_for_all: bool,
    /// The registry has challenged this node before.
    pub(super) expects_challenge: bool,
    /// The client may be unable to reach the mirror's token service, and has no login for it.
    pub(super) avoids_challenges: bool,
    pub(super) has_public_record: bool,
    pub(super) is_cached_tag: bool,
    /// Anonymous clients were refused the repository a moment ago.
    pub(super) is_known_private: bool,
    /// Clients with credentials were given this name before, as private content.
    pub(super) has_private_record: bool,
    /// What the tag last meant for them.
    pub(super) private_digest: Option<Digest>,
}

/// The anonymous answer, and whether the registry has by then challenged this node for the
/// repository.
#[derive(Debug, Clone)]
pub(super) struct SharedAnswer {
    pub(super) answer: LookupAnswer,
    pub(super) was_challenged: bool,
    /// The node that has just asked the registry needed a token, so the mirror can challenge the
    /// client without a request.
    pub(super) needed_token: bool,
    /// This node can connect to the registry, but not to its token service.
    pub(super) lacks_token_service: bool,
}

impl RequestFacts {
    /// Whether the anonymous answer is likely to stand for this client. Otherwise it would only add
    /// requests.
    pub(super) fn looks_up_first(&self) -> bool {
        let may_stand = !self.resolves_name
            || self.is_same_for_all
            || self.is_cached_tag
            || self.avoids_challenges;
        self.may_be_public()
            && match self.view {
                ClientView::Anonymous | ClientView::WithoutLogin | ClientView::Operator => true,
                // A runtime that resolves no name has just resolved a private one, and now fetches
                // its content.
                ClientView::BeforeChallenge => {
                    self.resolves_name && (may_stand || !self.expects_challenge)
                }
                ClientView::Credentials => may_stand,
            }
    }

    /// False if the client's own request must decide.
    pub(super) fn stands_for_client(&self, shared: &SharedAnswer) -> bool {
        let has_no_login = self.view == ClientView::WithoutLogin;
        let is_runtime = self.view == ClientView::BeforeChallenge || has_no_login;
        match &shared.answer {
            _ if self.view == ClientView::Anonymous => true,
            LookupAnswer::Found(_) if !self.resolves_name => true,
            LookupAnswer::Found(found) if self.avoids_challenges => !self.has_meant_another(found),
            LookupAnswer::Found(found) => {
                let is_unchallenged = found.unchallenged
                    && !shared.was_challenged
                    && self.view != ClientView::Credentials;
                has_no_login
                    || self.is_same_for_all
                    || is_unchallenged
                    || self.is_cached_tag && !self.has_meant_another(found)
            }
            // The registry may let this node read what it refuses the owner.
            LookupAnswer::Refused(refusal) if refusal.kind == RefusalKind::Repository => false,
            _ if has_no_login => true,
            LookupAnswer::Refused(refusal) => {
                // A 403 may hide a private repository.
                let is_for_all = refusal.kind == RefusalKind::NotFound
                    || refusal
                        .response
                        .as_ref()
                        .is_some_and(|it| it.status != StatusCode::FORBIDDEN);
                is_runtime && (!shared.was_challenged || self.is_same_for_all && is_for_all)
            }
            LookupAnswer::Removed(_) => {
                is_runtime && (!shared.was_challenged || self.is_same_for_all)
            }
            // What has failed for anonymous clients may work for the runtime's account, or with its
            // route to the token service.
            LookupAnswer::Unavailable(failure) => {
                let may_spare_account = match failure.cause {
                    FailureCause::RateLimited => true,
                    FailureCause::Status(_) => self.issues_tokens && shared.was_challenged,
                    _ => false,
                };
                is_runtime && !may_spare_account && !shared.lacks_token_service
            }
        }
    }

    pub(super) fn may_be_public(&self) -> bool {
        self.has_public_record || !(self.is_known_private || self.has_private_record)
    }

    pub(super) fn has_account(&self) -> bool {
        matches!(self.view, ClientView::Credentials | ClientView::Operator)
    }

    /// A runtime shows its account only after a challenge.
    pub(super) fn may_have_account(&self) -> bool {
        self.has_account() || self.view == ClientView::BeforeChallenge
    }

    /// Whether the registry has shown credentials another digest under this name.
    pub(super) fn has_meant_another(&self, public: &PublicContent) -> bool {
        self.private_digest
            .is_some_and(|private| private != public.digest)
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_name_lookup::served_from::ServedFrom;

    use super::ClientView::{Anonymous, BeforeChallenge, Credentials, WithoutLogin};
    use super::*;

    fn for_tag(view: ClientView) -> RequestFacts {
        RequestFacts {
            view,
            resolves_name: true,
            issues_tokens: true,
            ..RequestFacts::default()
        }
    }

    fn after_challenge(answer: LookupAnswer) -> SharedAnswer {
        SharedAnswer {
            answer,
            was_challenged: true,
            needed_token: false,
            lacks_token_service: false,
        }
    }

    fn found() -> SharedAnswer {
        after_challenge(LookupAnswer::Found(PublicContent::new(
            Digest::sha256(b"a"),
            1,
            ServedFrom::Upstream,
            0,
        )))
    }

    #[test]
    fn a_public_tag_stands_only_for_clients_without_an_account() {
        for (view, stands) in [
            (Anonymous, true),
            (WithoutLogin, true),
            (BeforeChallenge, false),
            (Credentials, false),
        ] {
            assert_eq!(
                for_tag(view).stands_for_client(&found()),
                stands,
                "{view:?}"
            );
            let same_for_all = RequestFacts {
                is_same_for_all: true,
                ..for_tag(view)
            };
            assert!(same_for_all.looks_up_first() && same_for_all.stands_for_client(&found()));
        }
    }

    #[test]
    fn a_cached_tag_does_not_hide_the_image_of_an_account() {
        let mut facts = RequestFacts {
            is_cached_tag: true,
            ..for_tag(Credentials)
        };
        assert!(facts.stands_for_client(&found()));
        facts.private_digest = Some(Digest::sha256(b"b"));
        assert!(!facts.stands_for_client(&found()));
    }

    #[test]
    fn a_runtime_may_log_in_if_only_anonymous_requests_can_have_failed() {
        for (cause, stands) in [
            (FailureCause::RateLimited, false),
            (FailureCause::Status(500), false),
            (FailureCause::Unreachable, true),
        ] {
            assert_eq!(
                for_tag(BeforeChallenge).stands_for_client(&after_challenge(cause.into())),
                stands,
                "{cause:?}"
            );
        }
    }
}
