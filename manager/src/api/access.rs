//! Authentication and authorisation: the middleware that enforces what a route requires.
//!
//! Clients authenticate with a token (`Authorization: Bearer`) or a session's cookie. In a session,
//! requests that change something also need the session's `X-CSRF-Token`, which pages of other
//! sites cannot know. Credentials in URLs are ignored. Requests at [the local
//! socket](super::local_socket) need none.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use darner_api::users::UserRole;
use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::operations::problem::Problem;
use crate::operations::roles::check_role;
use crate::operations::{Api, RESPONSE_TIMEOUT};
use crate::users::SESSION;
use crate::users::credentials::{self, ApiCaller, ApiCredential, NewSession};

/// With the prefix `__Host-`, browsers accept the cookie only over TLS (or from this host itself)
/// and only from this host.
pub const COOKIE: &str = "__Host-darner";
const CSRF: &str = "x-csrf-token";

/// What a route requires of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessRequirement {
    Public,
    /// At least this role.
    Role(UserRole),
    /// A secret that the handler checks itself.
    Secret,
}

/// The middleware before every route. Handlers find the [`ApiCaller`] in the request's extensions.
pub(crate) async fn authorize(
    State((api, needs)): State<(Api, AccessRequirement)>,
    mut request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let allowed = match needs {
        AccessRequirement::Public | AccessRequirement::Secret => Ok(None),
        AccessRequirement::Role(_)
            if request.extensions().get() == Some(&ApiCredential::LocalSocket) =>
        {
            ApiCaller::of_local_socket()
                .ok_or_else(Problem::unauthorized)
                .map(Some)
        }
        AccessRequirement::Role(role) => {
            // Cloned, as a reference would have to include the body, which is not `Sync`.
            let headers = request.headers().clone();
            let found = timeout(RESPONSE_TIMEOUT, caller(&api, &method, &headers, role)).await;
            found.unwrap_or_else(|_| Err(timeout_problem())).map(Some)
        }
    };
    match allowed {
        Err(problem) => problem.into_response(),
        Ok(caller) => {
            let entitlement = caller.and_then(|caller| {
                let entitlement = (caller.by != ApiCredential::LocalSocket)
                    .then(|| Entitlement::new(&api, request.headers(), &caller));
                request.extensions_mut().insert(caller);
                entitlement
            });
            let response = timeout(RESPONSE_TIMEOUT, next.run(request)).await;
            Entitlement::guard(
                entitlement,
                response.unwrap_or_else(|_| timeout_problem().into_response()),
            )
        }
    }
}

/// The credential and the role with which a request was admitted.
#[derive(Clone)]
pub struct Entitlement {
    api: Api,
    headers: HeaderMap,
    role: UserRole,
}

impl Entitlement {
    pub fn new(api: &Api, headers: &HeaderMap, caller: &ApiCaller) -> Self {
        Self {
            api: api.clone(),
            headers: headers.clone(),
            role: caller.role,
        }
    }

    /// An account may be lowered or removed while its event stream is open. The stream then ends
    /// before its next event.
    pub fn guard(entitlement: Option<Self>, response: Response) -> Response {
        let kind = response.headers().get(header::CONTENT_TYPE);
        let Some(entitlement) =
            entitlement.filter(|_| kind.is_some_and(|it| it == "text/event-stream"))
        else {
            return response;
        };
        response.map(|events| {
            Body::from_stream(
                events
                    .into_data_stream()
                    .take_while(move |_| entitlement.clone().holds()),
            )
        })
    }

    async fn holds(self) -> bool {
        let caller = timeout(RESPONSE_TIMEOUT, identify(&self.api, &self.headers)).await;
        matches!(caller, Ok(Ok(caller)) if caller.role == self.role)
    }
}

pub fn timeout_problem() -> Problem {
    tracing::warn!("a request has timed out, probably because the database does not answer");
    Problem::unavailable("the manager's database does not answer; pulls go on")
}

async fn caller(
    api: &Api,
    method: &Method,
    headers: &HeaderMap,
    needs: UserRole,
) -> Result<ApiCaller, Problem> {
    let caller = identify(api, headers).await?;
    if !method.is_safe() {
        check_csrf(headers, &caller)?;
    }
    check_role(&caller, needs)?;
    Ok(caller)
}

/// Authenticates a request by its token or session.
pub async fn identify(api: &Api, headers: &HeaderMap) -> Result<ApiCaller, Problem> {
    let found = if let Some(token) = bearer(headers)? {
        credentials::by_token(&api.database, token).await?
    } else if let Some(secret) = cookie(headers, COOKIE) {
        credentials::by_session(&api.database, secret).await?
    } else {
        None
    };
    found.ok_or_else(Problem::unauthorized)
}

/// Checks the CSRF token of a session: browsers add the cookie to requests from any site's pages.
fn check_csrf(headers: &HeaderMap, caller: &ApiCaller) -> Result<(), Problem> {
    let ApiCredential::Session { csrf } = &caller.by else {
        return Ok(());
    };
    let given = headers.get(CSRF).map(|value| value.as_bytes());
    if is_same_site(headers) && is_same_token(given, csrf) {
        Ok(())
    } else {
        Err(Problem::forbidden(
            "a change in a session needs the session's X-CSRF-Token, from a page of this site",
        ))
    }
}

/// Whether a request may come from a page of this site. Browsers send `Sec-Fetch-Site`; programs do
/// not.
pub fn is_same_site(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site").map(|site| site.as_bytes());
    matches!(site, None | Some(b"same-origin" | b"none"))
}

/// Compares CSRF tokens in constant time.
pub fn is_same_token(given: Option<&[u8]>, csrf: &str) -> bool {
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

pub fn cookie<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    let cookies = headers.get_all(header::COOKIE).iter();
    let pairs = cookies
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'));
    pairs
        .filter_map(|pair| pair.trim().split_once('='))
        .find(|(name, _)| *name == wanted)
        .map(|(_, value)| value)
}

/// Sets the cookie of a session; `None` expires it.
pub fn with_session(response: Response, session: Option<&NewSession>) -> Response {
    let (secret, life) = session.map_or(("", 0), |it| (it.secret.reveal(), SESSION.as_secs()));
    let cookie =
        format!("{COOKIE}={secret}; Path=/; Secure; HttpOnly; SameSite=Strict; Max-Age={life}");
    with_cookie(response, &cookie)
}

pub fn with_cookie(mut response: Response, cookie: &str) -> Response {
    if let Ok(mut cookie) = HeaderValue::try_from(cookie) {
        cookie.set_sensitive(true);
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
    response
}
