//! Authentication and authorisation: a table of all routes with the roles they need, and the
//! middleware that enforces it.
//!
//! A route that is missing from [`ROUTES`] is refused. Clients authenticate with a token
//! (`Authorization: Bearer`) or a session's cookie. In a session, requests that change something
//! also need the session's `X-CSRF-Token`, which pages of other sites cannot know. Credentials in
//! URLs are ignored.

use std::time::Duration;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use tokio::time::timeout;
use utoipa::Modify;
use utoipa::openapi::OpenApi;
use utoipa::openapi::security::{
    ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme,
};

use super::Api;
use super::problem::Problem;
use crate::users::Role;
use crate::users::credentials::{self, ApiCaller, ApiCredential};

/// With the prefix `__Host-`, browsers accept the cookie only over TLS (or from this host itself)
/// and only from this host.
pub(crate) const COOKIE: &str = "__Host-darner";
const CSRF: &str = "x-csrf-token";
/// Timeout until the response begins. The database's timeouts are shorter.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a route requires of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRequirement {
    Nothing,
    /// At least this role.
    Role(Role),
    /// A secret that the handler checks itself.
    Secret,
}

/// All routes of the API and what they require. `HEAD` is treated like `GET`.
#[rustfmt::skip]
pub const ROUTES: &RouteAccessTable = &[
    ("GET", "/api/openapi.json", AccessRequirement::Nothing),
    ("POST", "/api/v1/setup", AccessRequirement::Nothing),
    ("POST", "/api/v1/session", AccessRequirement::Nothing),
    ("DELETE", "/api/v1/session", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/me", AccessRequirement::Role(Role::Viewer)),
    ("PUT", "/api/v1/me/password", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/nodes", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/nodes/{id}", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/nodes/{id}/revoke", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/overview", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/overview/events", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/overview/past", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/upstreams", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/images", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/images/{digest}", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/images/{digest}/nodes", AccessRequirement::Role(Role::Viewer)),
    ("DELETE", "/api/v1/images/{digest}", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/removals", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/removals/{number}", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/removals/{number}/events", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/tasks", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/tasks/events", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/tasks/{id}", AccessRequirement::Role(Role::Viewer)),
    ("DELETE", "/api/v1/tasks/{id}", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/tasks/{id}/events", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/swarm", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/join-tokens", AccessRequirement::Role(Role::Admin)),
    ("POST", "/api/v1/join-tokens", AccessRequirement::Role(Role::Admin)),
    ("DELETE", "/api/v1/join-tokens/{id}", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/seeds", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/schedulers", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/configuration", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/clusters", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/clusters", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/clusters/{name}", AccessRequirement::Role(Role::Viewer)),
    ("PUT", "/api/v1/clusters/{name}", AccessRequirement::Role(Role::Admin)),
    ("DELETE", "/api/v1/clusters/{name}", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/jobs", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/jobs", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/jobs/{id}", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/jobs/{id}/events", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/jobs/{id}/cancel", AccessRequirement::Role(Role::Operator)),
    ("POST", "/api/v1/jobs/{id}/retry", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/schedules", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/schedules", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/schedules/{name}", AccessRequirement::Role(Role::Viewer)),
    ("PUT", "/api/v1/schedules/{name}", AccessRequirement::Role(Role::Operator)),
    ("DELETE", "/api/v1/schedules/{name}", AccessRequirement::Role(Role::Operator)),
    ("GET", "/api/v1/webhooks", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/webhooks", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/webhooks/{name}", AccessRequirement::Role(Role::Viewer)),
    ("PUT", "/api/v1/webhooks/{name}", AccessRequirement::Role(Role::Admin)),
    ("DELETE", "/api/v1/webhooks/{name}", AccessRequirement::Role(Role::Admin)),
    ("POST", "/api/v1/webhooks/{name}", AccessRequirement::Secret),
    ("GET", "/api/v1/tokens", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/api/v1/tokens", AccessRequirement::Role(Role::Viewer)),
    ("DELETE", "/api/v1/tokens/{id}", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/api/v1/users", AccessRequirement::Role(Role::Admin)),
    ("POST", "/api/v1/users", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/users/{name}", AccessRequirement::Role(Role::Admin)),
    ("PATCH", "/api/v1/users/{name}", AccessRequirement::Role(Role::Admin)),
    ("DELETE", "/api/v1/users/{name}", AccessRequirement::Role(Role::Admin)),
    ("GET", "/api/v1/audit", AccessRequirement::Role(Role::Admin)),
];

/// Adds the authentication schemes to the OpenAPI description.
pub(crate) struct Security;

impl Modify for Security {
    fn modify(&self, document: &mut OpenApi) {
        let components = document.components.get_or_insert_default();
        let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build();
        components.add_security_scheme("token", SecurityScheme::Http(bearer));
        let cookie = SecurityScheme::ApiKey(ApiKey::Cookie(ApiKeyValue::new(COOKIE)));
        components.add_security_scheme("session", cookie);
        // The secret or signature that a registry sends.
        let secret = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build();
        components.add_security_scheme("webhook", SecurityScheme::Http(secret));
        let none: [String; 0] = [];
        document.security = Some(vec![
            SecurityRequirement::new("token", none.clone()),
            SecurityRequirement::new("session", none),
        ]);
    }
}

/// A table of routes: method, path, and requirement.
pub type RouteAccessTable = [(&'static str, &'static str, AccessRequirement)];

/// Looks a route up in `routes`; `None` if it is missing.
pub fn need(routes: &RouteAccessTable, method: &Method, path: &str) -> Option<AccessRequirement> {
    let method = match *method {
        Method::HEAD => "GET",
        ref other => other.as_str(),
    };
    let mut routes = routes.iter();
    let found = routes.find(|(of, at, _)| *of == method && *at == path);
    found.map(|(_, _, need)| *need)
}

/// The middleware before every route. Handlers find the [`ApiCaller`] in the request's extensions.
pub(crate) async fn authorize(
    State(api): State<Api>,
    path: MatchedPath,
    mut request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let allowed = match need(ROUTES, &method, path.as_str()) {
        None => Err(Problem::forbidden("this route is not open to anyone")),
        Some(AccessRequirement::Nothing | AccessRequirement::Secret) => Ok(None),
        Some(AccessRequirement::Role(role)) => {
            // Cloned, as a reference would have to include the body, which is not `Sync`.
            let headers = request.headers().clone();
            let found = timeout(RESPONSE_TIMEOUT, caller(&api, &method, &headers, role)).await;
            found.unwrap_or_else(|_| Err(late())).map(Some)
        }
    };
    match allowed {
        Err(problem) => problem.into_response(),
        Ok(caller) => {
            if let Some(caller) = caller {
                request.extensions_mut().insert(caller);
            }
            let answered = timeout(RESPONSE_TIMEOUT, next.run(request)).await;
            answered.unwrap_or_else(|_| late().into_response())
        }
    }
}

pub(crate) fn late() -> Problem {
    Problem::unavailable("the manager's database does not answer; pulls go on")
}

async fn caller(
    api: &Api,
    method: &Method,
    headers: &HeaderMap,
    needs: Role,
) -> Result<ApiCaller, Problem> {
    let caller = identify(api, headers).await?;
    if !method.is_safe() {
        check_csrf(headers, &caller)?;
    }
    allowed(&caller, needs)?;
    Ok(caller)
}

/// Authenticates a request by its token or session.
pub(crate) async fn identify(api: &Api, headers: &HeaderMap) -> Result<ApiCaller, Problem> {
    let found = if let Some(token) = bearer(headers)? {
        credentials::by_token(&api.database, token).await?
    } else if let Some(secret) = cookie(headers) {
        credentials::by_session(&api.database, secret).await?
    } else {
        None
    };
    found.ok_or_else(Problem::unauthorized)
}

/// Checks that the caller has the role.
pub(crate) fn allowed(caller: &ApiCaller, needs: Role) -> Result<(), Problem> {
    if caller.role >= needs {
        return Ok(());
    }
    let (has, needs) = (caller.role.as_str(), needs.as_str());
    let why = format!("this needs the role {needs}; yours here is {has}");
    Err(Problem::forbidden(why))
}

/// Checks the CSRF token of a session: browsers add the cookie to requests from any site's pages.
fn check_csrf(headers: &HeaderMap, caller: &ApiCaller) -> Result<(), Problem> {
    let ApiCredential::Session { csrf } = &caller.by else {
        return Ok(());
    };
    let given = headers.get(CSRF).map(|value| value.as_bytes());
    match is_same_site(headers) && is_same_token(given, csrf) {
        true => Ok(()),
        false => Err(Problem::forbidden(
            "a change in a session needs the session's X-CSRF-Token, from a page of this site",
        )),
    }
}

/// Whether a request may come from a page of this site. Browsers send `Sec-Fetch-Site`; programs do
/// not.
pub(crate) fn is_same_site(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site").map(|site| site.as_bytes());
    matches!(site, None | Some(b"same-origin" | b"none"))
}

/// Compares CSRF tokens in constant time.
pub(crate) fn is_same_token(given: Option<&[u8]>, csrf: &str) -> bool {
    given.is_some_and(|given| {
        aws_lc_rs::constant_time::verify_slices_are_equal(given, csrf.as_bytes()).is_ok()
    })
}

fn bearer(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    let token = value.to_str().ok().and_then(|value| {
        let (scheme, token) = value.split_once(' ')?;
        scheme
            .eq_ignore_ascii_case("bearer")
            .then_some(token.trim())
    });
    token.map(Some).ok_or_else(Problem::unauthorized)
}

/// The session's secret from the cookie.
pub(crate) fn cookie(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(header::COOKIE).iter();
    let pairs = cookies
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'));
    pairs
        .filter_map(|pair| pair.trim().split_once('='))
        .find(|(name, _)| *name == COOKIE)
        .map(|(_, secret)| secret)
}
