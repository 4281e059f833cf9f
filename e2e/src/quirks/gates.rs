//! How a private registry tells its account from strangers, and what it answers them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http::header::AUTHORIZATION;

use super::Quirk;
use super::answer::{QuirkAnswer, QuirkRequest};
use super::list::quirk;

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
        "/login" => QuirkAnswer::new(200, "text/html", "<form></form>"),
        _ => QuirkAnswer::new(302, "text/html", "").with("location", "/login"),
    }),
    // A proxy with a rule for `GET` only.
    gate("open-head", |request, normal| match request.is_head() {
        true => normal,
        false => challenge(request, normal),
    }),
    // A manifest can list the layers of a private image.
    gate("open-manifests", |request, normal| {
        match request.is_manifest() {
            true => normal,
            false => challenge(request, normal),
        }
    }),
    // The rate limit is checked before access.
    gate("limits-first", |request, normal| {
        match request.is_blob() && !request.is_head() && request.authorization().is_some() {
            true => QuirkAnswer::refusal(429),
            false => challenge(request, normal),
        }
    }),
];

const fn gate(name: &'static str, gate: fn(&QuirkRequest, QuirkAnswer) -> QuirkAnswer) -> Quirk {
    Quirk {
        gate,
        ..quirk(name, |_, normal| normal)
    }
}

/// The usual refusal.
pub(super) fn challenge(request: &QuirkRequest, _: QuirkAnswer) -> QuirkAnswer {
    let challenge = format!(r#"Bearer realm="{}/token",service="r""#, request.host());
    QuirkAnswer::refusal(401).with("www-authenticate", challenge)
}

fn after_token(request: &QuirkRequest, normal: QuirkAnswer, status: u16) -> QuirkAnswer {
    match request.authorization() {
        Some(_) => QuirkAnswer::refusal(status),
        None => challenge(request, normal),
    }
}

/// The token service's answer to the account.
pub(super) fn account_token(request: &QuirkRequest) -> Option<QuirkAnswer> {
    let password = STANDARD.encode(format!("{}:{}", ACCOUNT.0, ACCOUNT.1));
    let is_account = request.authorization() == Some(&format!("Basic {password}"));
    let token = format!(r#"{{"token":"{ACCOUNT_TOKEN}"}}"#);
    (is_account && request.path == "/token")
        .then(|| QuirkAnswer::new(200, "application/json", token))
}

/// The normal answer of a private registry. The quirk sees the account's token as one that it accepts.
pub(super) fn guard(quirk: &Quirk, request: &mut QuirkRequest, normal: QuirkAnswer) -> QuirkAnswer {
    if request.authorization() == Some(&format!("Bearer {ACCOUNT_TOKEN}")) {
        let accepted = HeaderValue::from_static("Bearer t");
        request.headers.insert(AUTHORIZATION, accepted);
        return normal;
    }
    match &*request.path {
        "/token" => QuirkAnswer::new(200, "application/json", r#"{"token":"t"}"#),
        _ => (quirk.gate)(request, normal),
    }
}
