//! The responses in which Harbor differs from other registries with tokens, for
//! [`AuthScheme::Harbor`]. Pure.
//!
//! The rules come from Harbor's source, below `src`: `core/service/token`,
//! `server/registry/manifest.go`, and `security` and `v2auth` in `server/middleware`.
//!
//! Two things differ from Harbor. Access belongs to a repository instead of its project. A token
//! loses its access when its account does, whereas Harbor accepts the token until it expires.
//!
//! [`AuthScheme::Harbor`]: super::state::AuthScheme::Harbor

use darner_mock::MockResponse;
use http::Method;

use super::registry::RegistryLogEntry;
use super::state::{RegistryRefusal, RegistryState, Requester, owner};

/// Harbor treats a client whose credentials it cannot verify as anonymous, both in its token
/// service and below `/v2/`.
pub(super) const UNVERIFIED: Requester = Requester::AnonymousToken;

pub(super) fn is_authenticated(requester: Requester) -> bool {
    matches!(requester, Requester::Account(_))
}

/// None if the token service issues a token.
pub(super) fn token_refusal(method: &Method, entry: &RegistryLogEntry) -> Option<MockResponse> {
    if method != Method::GET {
        return Some(MockResponse::new(405, "Method Not Allowed\n"));
    }
    // `docker login` sends no scope, and must fail for a wrong password.
    let is_failed_login = entry.repository.is_empty() && !is_authenticated(entry.requester);
    is_failed_login.then(|| MockResponse::new(401, ""))
}

/// The challenge for a request with an `Authorization` header. Only a request without one is sent
/// to the token service.
pub(super) fn challenge(state: &RegistryState, repository: &str) -> &'static str {
    let mut projects = state.repositories.keys().map(|name| owner(name));
    if repository.is_empty() || projects.any(|project| project == owner(repository)) {
        "Basic realm=\"harbor\""
    } else {
        ""
    }
}

/// Harbor looks manifests up in its own database, and has its own code for a missing one.
pub(super) fn error_code(refusal: RegistryRefusal) -> &'static str {
    match refusal.code {
        "MANIFEST_UNKNOWN" => "NOT_FOUND",
        code => code,
    }
}
