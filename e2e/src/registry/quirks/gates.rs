//! How a private registry tells its account from strangers, and what it answers them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_mock::MockResponse;
use http::HeaderValue;
use http::header::AUTHORIZATION;

use super::Quirk;
use super::list::quirk;
use super::request::QuirkRequest;

/// The user name and the password that give access.
pub const ACCOUNT: (&str, &str) = ("operator", "canary-of-the-operator");
/// What the token service issues for [`ACCOUNT`].
pub const ACCOUNT_TOKEN: &str = "canary-of-the-account";
/// The query with which the storage serves any client.
pub(super) const SIGNATURE: &str = "signed";

/// Registries that differ only once they are private.
pub const GATES: &[Quirk] = &[
    gate("forbids", |request, normal| {
        after_token(request, normal, 403)
    }),
    gate("hides", |request, normal| after_token(request, normal, 404)),
    // A gateway for single sign-on.
    gate("login-page", |request, _| match &*request.path {
        "/login" => MockResponse::typed(200, "text/html", "<form></form>"),
        _ => MockResponse::typed(302, "text/html", "").with("location", "/login"),
    }),
    // A proxy with a rule for `GET` only.
    gate("open-head", |request, normal| {
        if request.is_head() {
            normal
        } else {
            challenge(request, normal)
        }
    }),
    // A manifest can list the layers of a private image.
    gate("open-manifests", |request, normal| {
        if request.is_manifest() {
            normal
        } else {
            challenge(request, normal)
        }
    }),
    // The rate limit is checked before access.
    gate("limits-first", |request, normal| {
        if request.is_blob() && !request.is_head() && request.authorization().is_some() {
            MockResponse::refusal(429)
        } else {
            challenge(request, normal)
        }
    }),
];

const fn gate(name: &'static str, gate: fn(&QuirkRequest, MockResponse) -> MockResponse) -> Quirk {
    Quirk {
        gate,
        ..quirk(name, |_, normal| normal)
    }
}

/// The usual refusal.
pub(super) fn challenge(request: &QuirkRequest, _: MockResponse) -> MockResponse {
    let challenge = format!(r#"Bearer realm="{}/token",service="r""#, request.host());
    MockResponse::refusal(401).with("www-authenticate", challenge)
}

fn after_token(request: &QuirkRequest, normal: MockResponse, status: u16) -> MockResponse {
    match request.authorization() {
        Some(_) => MockResponse::refusal(status),
        None => challenge(request, normal),
    }
}

/// The token service's answer to the account.
pub(super) fn account_token(request: &QuirkRequest) -> Option<MockResponse> {
    let password = STANDARD.encode(format!("{}:{}", ACCOUNT.0, ACCOUNT.1));
    let is_account = request.authorization() == Some(&format!("Basic {password}"));
    let token = format!(r#"{{"token":"{ACCOUNT_TOKEN}"}}"#);
    (is_account && request.path == "/token")
        .then(|| MockResponse::typed(200, "application/json", token))
}

/// The normal answer of a private registry. The quirk sees the account's token as one that it
/// accepts.
pub(super) fn guard(
    quirk: &Quirk,
    request: &mut QuirkRequest,
    normal: MockResponse,
) -> MockResponse {
    if request.authorization() == Some(&format!("Bearer {ACCOUNT_TOKEN}")) {
        let accepted = HeaderValue::from_static("Bearer t");
        request.received.headers.insert(AUTHORIZATION, accepted);
        return normal;
    }
    match &*request.path {
        "/token" => MockResponse::typed(200, "application/json", r#"{"token":"t"}"#),
        _ => (quirk.gate)(request, normal),
    }
}
