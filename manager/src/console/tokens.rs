//! Personal access tokens, and join tokens.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use maud::{Markup, html};

use super::confirm::danger;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{self, ConsoleColumn, ConsolePage, PageVisit, action, rows, see, table};
use super::text;
use crate::api::Api;
use crate::api::body::{Json, Query};
use crate::api::join::{self, JoinTokenInfo, MadeJoinToken, NewJoinToken};
use crate::api::page::{List, Page as Which};
use crate::api::problem::Problem;
use crate::api::tokens::{self as api_tokens, MadeToken, NewToken};
use crate::users::Role;
use crate::users::credentials::{ApiCaller, TokenInfo};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// The lifetimes of personal access tokens to choose from, in seconds and in words.
const LIVES: &[(u64, &str)] = &[
    (DAY, "a day"),
    (30 * DAY, "30 days"),
    (90 * DAY, "90 days"),
    (366 * DAY, "a year"),
];
/// The same for join tokens.
const JOIN_LIVES: &[(u64, &str)] = &[(HOUR, "an hour"), (DAY, "a day"), (30 * DAY, "30 days")];

pub(super) async fn list(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    which: Result<Query<Which>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/tokens", &HeaderMap::new());
    let listed = async { api_tokens::list(State(api), visit.extension(), rows(which)?).await };
    match listed.await {
        Ok(tokens) => visit.page(&ConsolePage {
            title: "Tokens".to_owned(),
            actions: action("/new/token", "Create a token"),
            main: token_table(&visit, &tokens.0),
            ..ConsolePage::default()
        }),
        Err(problem) => visit.problem(&problem),
    }
}

fn token_table(visit: &PageVisit, tokens: &List<TokenInfo>) -> Markup {
    let columns = [
        ConsoleColumn::Text("Token"),
        ConsoleColumn::Text("Account"),
        ConsoleColumn::Text("Role"),
        ConsoleColumn::Number("Created"),
        ConsoleColumn::Number("Expires"),
        ConsoleColumn::Text("Revoke"),
    ];
    let rows = tokens.items.iter().map(|token| {
        let revoke = format!("/tokens/{}/revoke", token.id);
        [
            html! { (token.label) },
            html! { (token.user) },
            html! { (token.role.as_str()) },
            text::time(token.created_ms.unsigned_abs()),
            text::time(token.expires_ms.unsigned_abs()),
            danger(visit, &revoke, "Revoke", &token.label),
        ]
    });
    let empty = html! { "With a token, programs such as CI jobs use the API and the command line as you. " a href="/new/token" { "Create one" } "." };
    html! {
        (table("Tokens for programs", columns, rows, &empty))
        (layout::further("/tokens", tokens.next.as_deref()))
    }
}

fn making(visit: &PageVisit, filled: &SubmittedForm) -> ConsolePage {
    let roles = Role::ALL.into_iter().filter(|role| visit.may(*role));
    let form = ConsoleForm::new("/tokens", "Create the token").with([
        FormField::text("label", "What it is for")
            .required()
            .longest(128),
        FormField::choice(
            "role",
            "Role",
            roles.map(|role| (role.as_str(), role.as_str())),
        ),
        FormField::choice("life", "Lifetime", LIVES.iter().copied()),
    ]);
    ConsolePage {
        title: "Create a token".to_owned(),
        main: form.show(visit, filled),
        ..ConsolePage::default()
    }
}

pub(super) async fn new(Extension(caller): Extension<ApiCaller>) -> Response {
    let visit = PageVisit::new(caller, "/tokens", &HeaderMap::new());
    visit.page(&making(&visit, &SubmittedForm::default()))
}

pub(super) async fn create(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Extension(filled): Extension<SubmittedForm>,
) -> Response {
    let visit = PageVisit::new(caller, "/tokens", &HeaderMap::new());
    match make(api, &visit, &filled).await {
        Ok(made) => visit.form_result(&once("/tokens", "Token created", &made.token)),
        Err(problem) => visit.rejected(&problem, making(&visit, &filled)),
    }
}

async fn make(api: Api, visit: &PageVisit, filled: &SubmittedForm) -> Result<MadeToken, Problem> {
    let new = NewToken {
        label: filled.get("label").to_owned(),
        role: filled.parse("role")?,
        expires_in_seconds: filled.number("life")?,
    };
    let (_, made) = api_tokens::create(State(api), visit.extension(), Json(new)).await?;
    Ok(made.0)
}

/// Shows a new secret, once.
fn once(back: &str, title: &str, secret: &str) -> ConsolePage {
    ConsolePage {
        title: title.to_owned(),
        main: html! {
            p { "It is shown this once: copy it now." }
            p { label for="secret" { "Token" } " " input #secret .secret readonly value=(secret); }
            p { a href=(back) { "Back to the list" } }
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn revoke(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(id): Path<String>,
) -> Response {
    let visit = PageVisit::new(caller, "/tokens", &HeaderMap::new());
    match api_tokens::revoke(State(api), visit.extension(), Path(id)).await {
        Ok(_) => see("/tokens"),
        Err(problem) => visit.problem(&problem),
    }
}

pub(super) async fn list_join(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    which: Result<Query<Which>, Problem>,
) -> Response {
    let visit = PageVisit::new(caller, "/join-tokens", &HeaderMap::new());
    let listed = async { join::list(State(api), rows(which)?).await };
    match listed.await {
        Ok(tokens) => visit.page(&ConsolePage {
            title: "Join tokens".to_owned(),
            actions: action("/new/join-token", "Create a join token"),
            main: shown_join(&visit, &tokens.0),
            ..ConsolePage::default()
        }),
        Err(problem) => visit.problem(&problem),
    }
}

fn shown_join(visit: &PageVisit, tokens: &List<JoinTokenInfo>) -> Markup {
    let columns = [
        ConsoleColumn::Text("Token"),
        ConsoleColumn::Text("Role"),
        ConsoleColumn::Number("Used"),
        ConsoleColumn::Number("Expires"),
        ConsoleColumn::Text("Revoke"),
    ];
    let rows = tokens.items.iter().map(|token| {
        let uses = token.uses.map_or("any".to_owned(), |uses| uses.to_string());
        let revoke = format!("/join-tokens/{}/revoke", token.id);
        [
            html! { (token.id) },
            html! { (token.role) },
            html! { (token.used) " of " (uses) },
            text::time(token.expires_ms),
            danger(visit, &revoke, "Revoke", &token.id),
        ]
    });
    let empty = html! { "Mirrors, seeds and schedulers join the cluster with a join token. " a href="/new/join-token" { "Create one" } "." };
    html! {
        (table("Join tokens", columns, rows, &empty))
        (layout::further("/join-tokens", tokens.next.as_deref()))
    }
}

fn making_join(visit: &PageVisit, filled: &SubmittedForm) -> ConsolePage {
    let roles = ["mirror", "seed", "scheduler"];
    let form = ConsoleForm::new("/join-tokens", "Create the join token").with([
        FormField::choice("role", "Role", roles.map(|role| (role, role))),
        FormField::number("uses", "Processes that may join with it", "1", "10000")
            .value(1)
            .required(),
        FormField::choice("life", "Lifetime", JOIN_LIVES.iter().copied()),
    ]);
    ConsolePage {
        title: "Create a join token".to_owned(),
        main: html! {
            p { "A process joins the cluster with it once; then it has a certificate of its own." }
            (form.show(visit, filled))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new_join(Extension(caller): Extension<ApiCaller>) -> Response {
    let visit = PageVisit::new(caller, "/join-tokens", &HeaderMap::new());
    visit.page(&making_join(&visit, &SubmittedForm::default()))
}

pub(super) async fn create_join(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Extension(filled): Extension<SubmittedForm>,
) -> Response {
    let visit = PageVisit::new(caller, "/join-tokens", &HeaderMap::new());
    match make_join(api, &visit, &filled).await {
        Ok(made) => visit.form_result(&once("/join-tokens", "Join token created", &made.token)),
        Err(problem) => visit.rejected(&problem, making_join(&visit, &filled)),
    }
}

async fn make_join(
    api: Api,
    visit: &PageVisit,
    filled: &SubmittedForm,
) -> Result<MadeJoinToken, Problem> {
    let new = NewJoinToken {
        role: filled.parse("role")?,
        uses: filled.number("uses")?,
        expires_in_seconds: filled.number("life")?,
    };
    let (_, made) = join::create(State(api), visit.extension(), Json(new)).await?;
    Ok(made.0)
}

pub(super) async fn revoke_join(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(id): Path<String>,
) -> Response {
    let visit = PageVisit::new(caller, "/join-tokens", &HeaderMap::new());
    match join::revoke(State(api), visit.extension(), Path(id)).await {
        Ok(_) => see("/join-tokens"),
        Err(problem) => visit.problem(&problem),
    }
}
