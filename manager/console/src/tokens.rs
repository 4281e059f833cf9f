//! Personal access tokens, and join tokens.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::members::{JoinTokenInfo, MadeJoinToken, NewJoinToken};
use darner_api::users::{MadeToken, NewToken, TokenInfo, UserRole};
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use maud::html;

use super::confirm::confirm_button;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{ConsolePage, PageResult, PageVisit, action, see_other};
use super::search::ListQuery;
use super::table::ConsoleTable;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// The lifetimes of personal access tokens to choose from, in seconds and in words.
const LIFETIMES: &[(u64, &str)] = &[
    (DAY, "a day"),
    (30 * DAY, "30 days"),
    (90 * DAY, "90 days"),
    (366 * DAY, "a year"),
];
/// The lifetimes offered for join tokens.
const JOIN_LIFETIMES: &[(u64, &str)] = &[(HOUR, "an hour"), (DAY, "a day"), (30 * DAY, "30 days")];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    let read = |query| async { operations::tokens::list(&api, visit.authorized()?, query).await };
    let table = ConsoleTable::<TokenInfo>::new("Tokens for programs")
        .column(
            "Token",
            |it| html! { span { (it.label) } " " code { (it.id) } },
        )
        .sorted(|it| it.label.clone())
        .text("Account", |it| &it.user)
        .text("Role", |it| it.role.as_str())
        .time("Created", |it| it.created_ms.unsigned_abs())
        .time("Expires", |it| it.expires_ms.unsigned_abs())
        .column("Revoke", |it| {
            confirm_button(
                &visit,
                &format!("/tokens/{}/revoke", it.id),
                "Revoke",
                &it.label,
            )
        });
    let tokens = listing.load(&table, read).await?;
    let empty = html! { "With a token, programs such as CI jobs use the API and the command line as you. " a href="/new/token" { "Create one" } "." };
    Ok(visit.page(&ConsolePage {
        title: "Tokens".to_owned(),
        actions: action("/new/token", "Create a token"),
        main: listing.draw(&table, &tokens, &empty),
        ..ConsolePage::default()
    }))
}

fn create_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let roles = UserRole::ALL
        .into_iter()
        .filter(|role| visit.has_role(*role));
    let form = ConsoleForm::new("/tokens", "Create the token").with([
        FormField::text("label", "What it is for")
            .required()
            .max_length(128),
        FormField::choice(
            "role",
            "Role",
            roles.map(|role| (role.as_str(), role.as_str())),
        ),
        FormField::choice("life", "Lifetime", LIFETIMES.iter().copied()),
    ]);
    ConsolePage {
        title: "Create a token".to_owned(),
        main: form.show(visit, submitted),
        ..ConsolePage::default()
    }
}

pub(super) async fn new(visit: PageVisit) -> Response {
    visit.page(&create_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    match make(api, &visit, &submitted).await {
        Ok(created) => visit.form_result(&once("/tokens", "Token created", &created.token)),
        Err(problem) => visit.rejected(&problem, create_page(&visit, &submitted)),
    }
}

async fn make(
    api: Api,
    visit: &PageVisit,
    submitted: &SubmittedForm,
) -> Result<MadeToken, Problem> {
    let new = NewToken {
        label: submitted.get("label").to_owned(),
        role: submitted.parse("role")?,
        expires_in_seconds: submitted.number("life")?,
    };
    operations::tokens::create(&api, visit.authorized()?, new).await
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
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    operations::tokens::revoke(&api, visit.authorized()?, id).await?;
    Ok(see_other("/tokens"))
}

pub(super) async fn list_join(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    let read = |query| async { operations::join::list(&api, visit.authorized()?, query).await };
    let table = ConsoleTable::<JoinTokenInfo>::new("Join tokens")
        .text("Token", |it| &it.id)
        .text("Role", |it| it.role.as_str())
        .number(
            "Used",
            |it| html! { (it.used) " of " @if let Some(uses) = it.uses { (uses) } @else { "any" } },
        )
        .sorted(|it| it.used)
        .time("Expires", |it| it.expires_ms)
        .column("Revoke", |it| {
            confirm_button(
                &visit,
                &format!("/join-tokens/{}/revoke", it.id),
                "Revoke",
                &it.id,
            )
        });
    let tokens = listing.load(&table, read).await?;
    let empty = html! { "Mirrors, seeds and schedulers join the cluster with a join token. " a href="/new/join-token" { "Create one" } "." };
    Ok(visit.page(&ConsolePage {
        title: "Join tokens".to_owned(),
        actions: action("/new/join-token", "Create a join token"),
        main: listing.draw(&table, &tokens, &empty),
        ..ConsolePage::default()
    }))
}

fn create_join_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let roles = ["mirror", "seed", "scheduler"];
    let form = ConsoleForm::new("/join-tokens", "Create the join token").with([
        FormField::choice("role", "Role", roles.map(|role| (role, role))),
        FormField::number("uses", "Processes that may join with it", "1", "10000")
            .value(1)
            .required(),
        FormField::choice("life", "Lifetime", JOIN_LIFETIMES.iter().copied()),
    ]);
    ConsolePage {
        title: "Create a join token".to_owned(),
        main: html! {
            p { "A process joins the cluster with it once; then it has a certificate of its own." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new_join(visit: PageVisit) -> Response {
    visit.page(&create_join_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create_join(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    match make_join(api, &visit, &submitted).await {
        Ok(created) => {
            let mut page = once("/join-tokens", "Join token created", &created.token);
            page.main = html! {
                @if let Some(warning) = &created.warning { p role="alert" { "Warning: " (warning) } }
                p { label for="command" { "Run this on the new host" } textarea #command .secret readonly rows="2" { (created.command) } }
                (page.main)
            };
            visit.form_result(&page)
        }
        Err(problem) => visit.rejected(&problem, create_join_page(&visit, &submitted)),
    }
}

async fn make_join(
    api: Api,
    visit: &PageVisit,
    submitted: &SubmittedForm,
) -> Result<MadeJoinToken, Problem> {
    let new = NewJoinToken {
        role: submitted.parse("role")?,
        uses: submitted.number("uses")?,
        expires_in_seconds: submitted.number("life")?,
    };
    operations::join::create(&api, visit.authorized()?, new).await
}

pub(super) async fn revoke_join(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    operations::join::revoke(&api, visit.authorized()?, id).await?;
    Ok(see_other("/join-tokens"))
}
