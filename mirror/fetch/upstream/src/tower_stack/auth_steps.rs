//! Decides which credentials to send to a registry next. Pure.
//!
//! First the cached token, then what the challenge requires: the operator's credentials, then an
//! anonymous token. Registries reject an expired token in many ways, and the challenge may then
//! differ from that for a request without a token.

use http::StatusCode;

use crate::Access;

/// What a request was sent with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SentCredential {
    Nothing,
    /// A cached header from an earlier challenge.
    Cached,
    /// A header fetched for this request.
    Fresh(Access),
}

/// The parts of a response that matter for authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AuthResponseSummary {
    pub(super) status: StatusCode,
    pub(super) has_challenge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RegistryAuthStep {
    Accept,
    RetryWithoutCredentials,
    /// Get the challenge from `/v2/`.
    Ping,
    /// Retry with credentials that answer the challenge.
    RetryWith(Access),
}

/// The next step for a request that may use `access`.
pub(super) fn next(
    access: Access,
    credential: SentCredential,
    response: AuthResponseSummary,
) -> RegistryAuthStep {
    let is_denied = matches!(
        response.status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    );
    match credential {
        SentCredential::Cached if is_denied || response.status == StatusCode::BAD_REQUEST => {
            RegistryAuthStep::RetryWithoutCredentials
        }
        SentCredential::Nothing if is_denied && response.has_challenge => {
            RegistryAuthStep::RetryWith(access)
        }
        SentCredential::Nothing if response.status == StatusCode::UNAUTHORIZED => {
            RegistryAuthStep::Ping
        }
        SentCredential::Fresh(Access::Configured) if is_denied => {
            RegistryAuthStep::RetryWith(Access::Anonymous)
        }
        _ => RegistryAuthStep::Accept,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Access::{Anonymous, Configured};

    #[test]
    fn credentials_are_renewed_then_left_out() {
        let (nothing, cached) = (SentCredential::Nothing, SentCredential::Cached);
        let (own, anonymous) = (
            SentCredential::Fresh(Configured),
            SentCredential::Fresh(Anonymous),
        );
        for (access, credential, status, has_challenge, step) in [
            (Anonymous, nothing, 200, false, RegistryAuthStep::Accept),
            (
                Anonymous,
                nothing,
                401,
                true,
                RegistryAuthStep::RetryWith(Anonymous),
            ),
            (
                Configured,
                nothing,
                401,
                true,
                RegistryAuthStep::RetryWith(Configured),
            ),
            (
                Configured,
                nothing,
                403,
                true,
                RegistryAuthStep::RetryWith(Configured),
            ),
            (Anonymous, nothing, 401, false, RegistryAuthStep::Ping),
            (Anonymous, nothing, 403, false, RegistryAuthStep::Accept),
            (Anonymous, nothing, 404, false, RegistryAuthStep::Accept),
            // Expired: ECR Public says 400, others 401 or 403, with or without a challenge.
            (
                Anonymous,
                cached,
                400,
                false,
                RegistryAuthStep::RetryWithoutCredentials,
            ),
            (
                Anonymous,
                cached,
                401,
                false,
                RegistryAuthStep::RetryWithoutCredentials,
            ),
            (
                Configured,
                cached,
                401,
                true,
                RegistryAuthStep::RetryWithoutCredentials,
            ),
            (
                Configured,
                cached,
                403,
                false,
                RegistryAuthStep::RetryWithoutCredentials,
            ),
            (Anonymous, cached, 404, false, RegistryAuthStep::Accept),
            (
                Configured,
                own,
                401,
                true,
                RegistryAuthStep::RetryWith(Anonymous),
            ),
            (
                Configured,
                own,
                403,
                false,
                RegistryAuthStep::RetryWith(Anonymous),
            ),
            // The request itself is refused.
            (Configured, own, 400, false, RegistryAuthStep::Accept),
            (Configured, anonymous, 401, true, RegistryAuthStep::Accept),
            (Anonymous, anonymous, 403, false, RegistryAuthStep::Accept),
            (Anonymous, cached, 500, false, RegistryAuthStep::Accept),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let response = AuthResponseSummary {
                status,
                has_challenge,
            };
            assert_eq!(
                next(access, credential, response),
                step,
                "{access:?} {credential:?} {response:?}"
            );
        }
    }

    #[test]
    fn authentication_terminates() {
        for access in [Anonymous, Configured] {
            for status in [400, 401, 403] {
                let response = AuthResponseSummary {
                    status: StatusCode::from_u16(status).unwrap(),
                    has_challenge: true,
                };
                let mut credential = SentCredential::Cached;
                let steps = std::iter::from_fn(|| {
                    credential = match next(access, credential, response) {
                        RegistryAuthStep::Accept | RegistryAuthStep::Ping => return None,
                        RegistryAuthStep::RetryWithoutCredentials => SentCredential::Nothing,
                        RegistryAuthStep::RetryWith(access) => SentCredential::Fresh(access),
                    };
                    Some(credential)
                });
                assert!(steps.take(10).count() <= 3);
            }
        }
    }
}
