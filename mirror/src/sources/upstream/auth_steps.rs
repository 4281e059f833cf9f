//! Decides which credentials to send to a registry next. Pure.
//!
//! First the cached token, then what the challenge requires: the operator's credentials, then an anonymous token.
//! Registries reject an expired token in many ways, and the challenge may then differ from that for a request without a
//! token.

use http::StatusCode;

use super::Access;

/// What a request was sent with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SentCredential {
    Nothing,
    /// A cached header from an earlier challenge.
    Kept,
    /// A header fetched for this request.
    Fresh(Access),
}

/// The parts of a response that matter for authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AuthResponseSummary {
    pub(super) status: StatusCode,
    pub(super) has_challenge: bool,
}

/// The next step of authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RegistryAuthStep {
    /// Accept the response.
    Take,
    /// Retry without credentials.
    ShowNothing,
    /// Get the challenge from `/v2/`.
    Ping,
    /// Retry with credentials that answer the challenge.
    Show(Access),
}

/// The next step for a request that may use `access`.
pub(super) fn next(
    access: Access,
    shown: SentCredential,
    said: AuthResponseSummary,
) -> RegistryAuthStep {
    let is_denied = matches!(
        said.status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    );
    match shown {
        SentCredential::Kept if is_denied || said.status == StatusCode::BAD_REQUEST => {
            RegistryAuthStep::ShowNothing
        }
        SentCredential::Nothing if is_denied && said.has_challenge => {
            RegistryAuthStep::Show(access)
        }
        SentCredential::Nothing if said.status == StatusCode::UNAUTHORIZED => {
            RegistryAuthStep::Ping
        }
        SentCredential::Fresh(Access::Configured) if is_denied => {
            RegistryAuthStep::Show(Access::Anonymous)
        }
        _ => RegistryAuthStep::Take,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Access::{Anonymous, Configured};

    #[test]
    fn credentials_are_renewed_then_left_out() {
        let (nothing, kept) = (SentCredential::Nothing, SentCredential::Kept);
        let (own, anonymous) = (
            SentCredential::Fresh(Configured),
            SentCredential::Fresh(Anonymous),
        );
        for (access, shown, status, has_challenge, step) in [
            (Anonymous, nothing, 200, false, RegistryAuthStep::Take),
            (
                Anonymous,
                nothing,
                401,
                true,
                RegistryAuthStep::Show(Anonymous),
            ),
            (
                Configured,
                nothing,
                401,
                true,
                RegistryAuthStep::Show(Configured),
            ),
            (
                Configured,
                nothing,
                403,
                true,
                RegistryAuthStep::Show(Configured),
            ),
            (Anonymous, nothing, 401, false, RegistryAuthStep::Ping),
            (Anonymous, nothing, 403, false, RegistryAuthStep::Take),
            (Anonymous, nothing, 404, false, RegistryAuthStep::Take),
            // Expired: ECR Public says 400, others 401 or 403, with or without a challenge.
            (Anonymous, kept, 400, false, RegistryAuthStep::ShowNothing),
            (Anonymous, kept, 401, false, RegistryAuthStep::ShowNothing),
            (Configured, kept, 401, true, RegistryAuthStep::ShowNothing),
            (Configured, kept, 403, false, RegistryAuthStep::ShowNothing),
            (Anonymous, kept, 404, false, RegistryAuthStep::Take),
            (
                Configured,
                own,
                401,
                true,
                RegistryAuthStep::Show(Anonymous),
            ),
            (
                Configured,
                own,
                403,
                false,
                RegistryAuthStep::Show(Anonymous),
            ),
            // The request itself is refused.
            (Configured, own, 400, false, RegistryAuthStep::Take),
            (Configured, anonymous, 401, true, RegistryAuthStep::Take),
            (Anonymous, anonymous, 403, false, RegistryAuthStep::Take),
            (Anonymous, kept, 500, false, RegistryAuthStep::Take),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let said = AuthResponseSummary {
                status,
                has_challenge,
            };
            assert_eq!(
                next(access, shown, said),
                step,
                "{access:?} {shown:?} {said:?}"
            );
        }
    }

    #[test]
    fn authentication_terminates() {
        for access in [Anonymous, Configured] {
            for status in [400, 401, 403] {
                let said = AuthResponseSummary {
                    status: StatusCode::from_u16(status).unwrap(),
                    has_challenge: true,
                };
                let mut shown = SentCredential::Kept;
                let steps = std::iter::from_fn(|| {
                    shown = match next(access, shown, said) {
                        RegistryAuthStep::Take | RegistryAuthStep::Ping => return None,
                        RegistryAuthStep::ShowNothing => SentCredential::Nothing,
                        RegistryAuthStep::Show(access) => SentCredential::Fresh(access),
                    };
                    Some(shown)
                });
                assert!(steps.take(10).count() <= 3);
            }
        }
    }
}
