//! Logging in and out, and creating the first administrator.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use darner_api::users::{LogIn, NewPassword, SetupRequest};
use darner_manager::api::access::{self, with_session};
use darner_manager::api::client_address::ApiClientAddress;
use darner_manager::api::extract::{Query, SessionCookie};
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use maud::{Html, html};
use serde::Deserialize;

use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{self, ConsolePage, PageVisit, see_other};

/// Parameters of the login page: the page to open afterwards, and whether a session was just
/// started.
#[derive(Debug, Default, Deserialize)]
pub(super) struct LoginParams {
    #[serde(default)]
    to: String,
    #[serde(default)]
    begun: bool,
}

/// The login page's address; it leads back to `wanted`.
pub(super) fn login_path(wanted: &str) -> String {
    path(wanted, false)
}

fn path(wanted: &str, begun: bool) -> String {
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    if is_local_path(wanted) && wanted != "/" {
        query.append_pair("to", wanted);
    }
    if begun {
        query.append_pair("begun", "true");
    }
    match query.finish() {
        query if query.is_empty() => "/login".to_owned(),
        query => format!("/login?{query}"),
    }
}

/// `path` if it is a page of this site, else an empty text.
pub(super) fn local_path_or_empty(path: &str) -> &str {
    if is_local_path(path) { path } else { "" }
}

/// The address after a successful login. It checks that the browser has kept the cookie, and leads
/// on to `wanted`.
pub(super) fn login_after(wanted: &str) -> String {
    path(wanted, true)
}

/// Whether `path` is a page of this site, and no browser can take it for another site's.
fn is_local_path(path: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_graphic() && byte != b'\\';
    path.starts_with('/') && !path.starts_with("//") && path.bytes().all(fits)
}

pub(super) async fn log_in_page(
    State(api): State<Api>,
    headers: HeaderMap,
    params: Result<Query<LoginParams>, Problem>,
) -> Response {
    let Query(params) = params.unwrap_or(Query(LoginParams::default()));
    if params.begun && access::identify(&api, &headers).await.is_ok() {
        return see_other(if is_local_path(&params.to) {
            &params.to
        } else {
            "/"
        });
    }
    let why = params.begun.then_some(
        "The browser did not keep the session. It keeps it over https, and over http only from the manager's own host: http://127.0.0.1 or a tunnel (ssh -L) that ends there.",
    );
    layout::anonymous_page(&login_form(&api, why, "", &params.to))
}

fn login_form(api: &Api, why: Option<&str>, name: &str, to: &str) -> ConsolePage {
    let main = html! {
        @if let Some(why) = why { p role="alert" { (why) } }
        form.fields method="post" action="/login" {
            input type="hidden" name="to" value=(to);
            label for="name" { "Name" }
            input #name name="name" value=(name) required autocomplete="username" autofocus;
            label for="password" { "Password" }
            input #password name="password" type="password" required autocomplete="current-password";
            button { "Log in" }
        }
        @if api.oidc.is_some() { p { a.button href=(oidc_login_path(to)) { "Log in with OpenID Connect" } } }
    };
    page("Log in", main)
}

/// Where a login with the identity provider starts.
fn oidc_login_path(to: &str) -> String {
    login_path(to).replacen("/login", "/oidc/login", 1)
}

fn page(title: &str, main: Html) -> ConsolePage {
    ConsolePage {
        title: title.to_owned(),
        main,
        ..ConsolePage::default()
    }
}

pub(super) async fn log_in(
    State(api): State<Api>,
    ApiClientAddress(from): ApiClientAddress,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let to = submitted.get("to").to_owned();
    let login = async {
        // An invalid name is treated like a wrong one.
        let wrong = |_| {
            Problem::new(
                StatusCode::UNAUTHORIZED,
                "the name or the password is wrong",
            )
        };
        let log_in = LogIn {
            name: submitted.parse("name").map_err(wrong)?,
            password: submitted.raw("password"),
        };
        operations::session::log_in(&api, from, log_in).await
    };
    match login.await {
        Ok(login) => with_session(see_other(&path(&to, true)), Some(&login.session)),
        Err(problem) => refused(
            &problem,
            &login_form(&api, Some(problem.detail()), submitted.get("name"), &to),
        ),
    }
}

pub(super) async fn setup_page() -> Response {
    layout::anonymous_page(&setup_form(None, &SubmittedForm::default()))
}

fn setup_form(why: Option<&str>, submitted: &SubmittedForm) -> ConsolePage {
    let name = submitted.sent("name").map_or("admin", String::as_str);
    let main = html! {
        @if let Some(why) = why { p role="alert" { (why) } }
        p { "The manager printed a link when it started. The text after " code { "#" } " in it is the secret." }
        form.fields method="post" action="/setup" {
            label for="token" { "Secret" }
            input #token name="token" required autocomplete="off" value=(submitted.get("token")) data-fragment;
            label for="name" { "User name" }
            input #name name="name" required maxlength="64" autocomplete="username" value=(name);
            label for="password" { "Password, at least 12 characters" }
            input #password name="password" type="password" required minlength="12" maxlength="256" autocomplete="new-password";
            button { "Create the first administrator" }
        }
    };
    page("First administrator", main)
}

pub(super) async fn setup(
    State(api): State<Api>,
    ApiClientAddress(from): ApiClientAddress,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let login = async {
        let setup = SetupRequest {
            token: submitted.get("token").to_owned(),
            name: submitted.parse("name")?,
            password: submitted.raw("password"),
        };
        operations::session::setup(&api, from, setup).await
    };
    match login.await {
        Ok(login) => with_session(see_other(&path("", true)), Some(&login.session)),
        Err(problem) => refused(&problem, &setup_form(Some(problem.detail()), &submitted)),
    }
}

fn own_account(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/account", "Change the password").with([
        FormField::password("current", "Current password").required(),
        FormField::new_password("new", "New password")
            .required()
            .max_length(256)
            .hint("at least 12 characters"),
    ]);
    ConsolePage {
        title: "Your account".to_owned(),
        actions: layout::secondary_action("/tokens", "Your tokens"),
        main: html! {
            dl.facts {
                div { dt { "Name" } dd { (visit.caller.account) } }
                div { dt { "Role" } dd { (visit.caller.role.as_str()) } }
            }
            h2 { "Password" }
            p { "A change ends your sessions in other browsers. Tokens stay." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn account_page(visit: PageVisit) -> Response {
    visit.page(&own_account(&visit, &SubmittedForm::default()))
}

pub(super) async fn change_password(
    State(api): State<Api>,
    ApiClientAddress(from): ApiClientAddress,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let wanted = NewPassword {
        current: submitted.raw("current"),
        new: submitted.raw("new"),
    };
    let changed =
        async { operations::session::set_password(&api, visit.authorized()?, from, wanted).await };
    match changed.await {
        Ok(login) => with_session(see_other("/account"), Some(&login.session)),
        Err(problem) => visit.rejected(&problem, own_account(&visit, &submitted)),
    }
}

pub(super) async fn log_out(
    State(api): State<Api>,
    visit: PageVisit,
    SessionCookie(secret): SessionCookie,
) -> Response {
    let ended = async { operations::session::log_out(&api, visit.authorized()?, secret).await };
    match ended.await {
        Ok(()) => with_session(see_other("/login"), None),
        Err(problem) => layout::problem(None, &problem),
    }
}

/// Shows the form again, with the status and the `Retry-After` of the error.
fn refused(problem: &Problem, again: &ConsolePage) -> Response {
    let mut response = layout::anonymous_page(again);
    *response.status_mut() = problem.status();
    if let Some(wait) = problem
        .retry_after_seconds()
        .and_then(|wait| wait.parse().ok())
    {
        response.headers_mut().insert(header::RETRY_AFTER, wait);
    }
    response.into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_never_redirects_to_another_site() {
        assert_eq!(login_path("/jobs?after=1"), "/login?to=%2Fjobs%3Fafter%3D1");
        for elsewhere in [
            "",
            "/",
            "//evil.example",
            "https://evil.example",
            "/\\evil.example",
            "/a\nb",
        ] {
            assert_eq!(login_path(elsewhere), "/login", "{elsewhere:?}");
        }
    }
}
