//! Login with the identity provider, as browsers see it.

use axum::extract::State;
use axum::http::header::{self, HeaderMap, HeaderValue};
use axum::response::Response;
use darner_manager::api::access::{cookie, with_cookie, with_session};
use darner_manager::api::extract::Query;
use darner_manager::oidc::{LoginCallback, OidcLogin};
use darner_manager::operations::Api;
use darner_manager::operations::problem::Problem;
use darner_manager::users::LOGIN_TIMEOUT;
use maud::html;
use serde::Deserialize;

use super::layout::{self, ConsolePage, PageResult, see_other};

/// The cookie of a login in progress. Unlike the session's cookie, it is also sent when another
/// site, the provider, leads here.
const COOKIE: &str = "__Host-darner-login";

/// The page to open after the login.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OidcLoginParams {
    to: String,
}

/// The parameters with which the provider redirects browsers back.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OidcCallbackParams {
    code: String,
    state: String,
    error: String,
}

pub(super) async fn begin(
    State(api): State<Api>,
    params: Result<Query<OidcLoginParams>, Problem>,
) -> PageResult {
    let Query(params) = params.unwrap_or(Query(OidcLoginParams::default()));
    let to = super::account::local_path_or_empty(&params.to);
    let started = oidc_login(&api)?.begin(to).await?;
    let life = LOGIN_TIMEOUT.as_secs();
    let cookie = format!(
        "{COOKIE}={}; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age={life}",
        started.browser
    );
    Ok(with_cookie(see_other(&started.url), &cookie))
}

pub(super) async fn end(
    State(api): State<Api>,
    headers: HeaderMap,
    returned: Result<Query<OidcCallbackParams>, Problem>,
) -> PageResult {
    let Query(returned) = returned.unwrap_or(Query(OidcCallbackParams::default()));
    if !returned.error.is_empty() {
        // The text comes from the URL, which anyone can write into a link.
        tracing::warn!("the provider refused a login");
        return Err(Problem::forbidden(
            "the provider did not log you in: try again",
        ));
    }
    let browser = cookie(&headers, COOKIE).unwrap_or_default();
    let callback = LoginCallback {
        code: &returned.code,
        state: &returned.state,
        browser,
    };
    let (session, to) = oidc_login(&api)?.end(&callback).await?;
    Ok(with_session(continue_page(&to), Some(&session)))
}

/// A page that leads on to `to`. A redirect would count as the provider's, and the browser would
/// not send the session's cookie along.
fn continue_page(to: &str) -> Response {
    let to = super::account::login_after(to);
    let mut page = layout::anonymous_page(&ConsolePage {
        title: "Logged in".to_owned(),
        main: html! { p { a href=(to) { "Continue" } } },
        ..ConsolePage::default()
    });
    if let Ok(refresh) = HeaderValue::try_from(format!("0; url={to}")) {
        page.headers_mut().insert(header::REFRESH, refresh);
    }
    page
}

fn oidc_login(api: &Api) -> Result<&OidcLogin, Problem> {
    let none = || Problem::not_found("OpenID Connect: [oidc] is not set");
    api.oidc.as_ref().ok_or_else(none)
}
