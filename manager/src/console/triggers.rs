//! Schedules, and webhooks of registries: what creates jobs automatically.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use maud::{Markup, html};

use super::confirm::danger;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::jobs::{content, plan, rate, where_to};
use super::layout::{ConsoleColumn, ConsolePage, PageVisit, action, second_action, see, table};
use super::text;
use crate::api::Api;
use crate::api::body::{Json, Query};
use crate::api::named::ResourceChange;
use crate::api::page::Page as Which;
use crate::api::problem::Problem;
use crate::api::schedules::{self as api_schedules, NewSchedule};
use crate::api::webhooks::{self as api_webhooks, NewHook};
use crate::hooks::{Hook, WebhookSettings};
use crate::jobs::schedules::Schedule;
use crate::users::Role;
use crate::users::credentials::ApiCaller;

const KINDS: &[(&str, &str)] = &[
    ("harbor", "Harbor"),
    ("distribution", "distribution (notifications)"),
    ("github", "GitHub packages"),
];

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    let listed = async {
        let all = || Query(Which::default());
        let schedules = api_schedules::list(State(api.clone()), all()).await?.0;
        let hooks = api_webhooks::list(State(api.clone()), all()).await?.0;
        Ok::<_, Problem>((schedules.items, hooks.items))
    };
    match listed.await {
        Ok((schedules, hooks)) => visit.page(&ConsolePage {
            title: "Schedules and webhooks".to_owned(),
            actions: html! {
                @if visit.may(Role::Admin) { (second_action("/new/webhook", "Create a webhook")) }
                @if visit.may(Role::Operator) { (action("/new/schedule", "Create a schedule")) }
            },
            main: html! { (scheduled(&visit, &schedules)) (hooked(&visit, &hooks)) },
            ..ConsolePage::default()
        }),
        Err(problem) => visit.problem(&problem),
    }
}

fn scheduled(visit: &PageVisit, schedules: &[Schedule]) -> Markup {
    let columns = [
        ConsoleColumn::Text("Name"),
        ConsoleColumn::Text("When (UTC)"),
        ConsoleColumn::Text("Next"),
        ConsoleColumn::Text("Last job"),
        ConsoleColumn::Text("To"),
        ConsoleColumn::Text("Images and files"),
        ConsoleColumn::Text("By"),
        ConsoleColumn::Text("Remove"),
    ];
    let rows = schedules.iter().map(|schedule| {
        [
            html! { (schedule.name) },
            html! { code { (schedule.cron) } },
            text::time(schedule.next_ms.unsigned_abs()),
            html! {
                @if let Some(job) = &schedule.last_job { a href={ "/jobs/" (job) } { (job) } }
                @if let Some(trouble) = &schedule.trouble { p.reason { (trouble) } }
            },
            html! { (schedule.job.to) },
            html! { @for name in schedule.job.names() { (name) br; } },
            html! { (schedule.by) },
            removing(visit, Role::Operator, "/schedules", &schedule.name),
        ]
    });
    let empty = html! { "A schedule loads images onto nodes at times of the day, such as each night before work begins. " a href="/new/schedule" { "Create one" } "." };
    table("Schedules", columns, rows, &empty)
}

fn hooked(visit: &PageVisit, hooks: &[Hook]) -> Markup {
    let columns = [
        ConsoleColumn::Text("Name"),
        ConsoleColumn::Text("Kind"),
        ConsoleColumn::Text("Registry"),
        ConsoleColumn::Text("Repositories"),
        ConsoleColumn::Text("To"),
        ConsoleColumn::Text("By"),
        ConsoleColumn::Text("Remove"),
    ];
    let rows = hooks.iter().map(|hook| {
        [
            html! { (hook.name) },
            html! { (hook.wiring.kind.as_str()) },
            html! { (hook.wiring.registry) },
            html! { @for repository in &hook.wiring.repositories { (repository) br; } },
            html! { (hook.wiring.to) },
            html! { (hook.by) },
            removing(visit, Role::Admin, "/webhooks", &hook.name),
        ]
    });
    let empty = html! { "With a webhook, a registry reports each push, and nodes load the new image at once. " a href="/new/webhook" { "Create one" } "." };
    table("Webhooks", columns, rows, &empty)
}

fn removing(visit: &PageVisit, needs: Role, path: &str, name: &str) -> Markup {
    html! {
        @if visit.may(needs) { (danger(visit, &format!("{path}/{name}/remove"), "Remove", name)) }
    }
}

fn scheduling(visit: &PageVisit, filled: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/schedules", "Create the schedule")
        .with([
            FormField::text("name", "Name").required().longest(64),
            FormField::text("cron", "When").required().hint(
                "minute, hour, day of the month, month and day of the week, in UTC, such as 30 3 * * MON-FRI",
            ),
            content(),
        ])
        .with(where_to());
    ConsolePage {
        title: "Create a schedule".to_owned(),
        main: form.show(visit, filled),
        ..ConsolePage::default()
    }
}

pub(super) async fn new_schedule(Extension(caller): Extension<ApiCaller>) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    visit.page(&scheduling(&visit, &SubmittedForm::default()))
}

fn hooking(visit: &PageVisit, filled: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/webhooks", "Create the webhook")
        .with([
            FormField::text("name", "Name").required().longest(64),
            FormField::choice("kind", "Kind of registry", KINDS.iter().copied()),
            FormField::text("registry", "Registry")
                .required()
                .hint("the name that nodes use"),
            FormField::lines("repositories", "Repositories, one per line")
                .required()
                .hint("by name, team/* for all below, or * for all"),
        ])
        .with(where_to());
    ConsolePage {
        title: "Create a webhook".to_owned(),
        main: html! {
            p { "The registry notifies the manager of every push, and the image is loaded onto nodes before any client pulls it." }
            (form.show(visit, filled))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new_hook(Extension(caller): Extension<ApiCaller>) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    visit.page(&hooking(&visit, &SubmittedForm::default()))
}

pub(super) async fn create_schedule(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Extension(filled): Extension<SubmittedForm>,
) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    let made = async {
        let new = NewSchedule {
            name: filled.parse("name")?,
            cron: filled.get("cron").to_owned(),
            job: plan(&filled)?,
        };
        api_schedules::create(State(api), visit.extension(), Json(new)).await
    };
    match made.await {
        Ok(_) => see("/schedules"),
        Err(problem) => visit.rejected(&problem, scheduling(&visit, &filled)),
    }
}

pub(super) async fn create_hook(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Extension(filled): Extension<SubmittedForm>,
) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    let made = async {
        let job = plan(&filled)?;
        let repositories = filled.get("repositories").split_whitespace();
        let new = NewHook {
            name: filled.parse("name")?,
            hook: WebhookSettings {
                kind: filled.parse("kind")?,
                registry: filled.get("registry").to_owned(),
                repositories: repositories.map(str::to_owned).collect(),
                platform: job.platform,
                to: job.to,
                at_once: job.at_once,
                bytes_per_second: rate(&filled)?,
            },
        };
        api_webhooks::make(&api, &visit.caller, new).await
    };
    match made.await {
        Ok(made) => visit.form_result(&ConsolePage {
            title: "Webhook created".to_owned(),
            main: html! {
                p { "The secret is shown this once: copy it now." }
                p { label for="path" { "Path on this manager" } " " input #path readonly value=(made.path); }
                p { label for="secret" { "Secret" } " " input #secret .secret readonly value=(made.secret); }
                p { a href="/schedules" { "Back to the list" } }
            },
            ..ConsolePage::default()
        }),
        Err(problem) => visit.rejected(&problem, hooking(&visit, &filled)),
    }
}

pub(super) async fn remove_schedule(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(name): Path<String>,
) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    let removed = async {
        let change = ResourceChange::in_path(&visit.caller, &name, None)?;
        api_schedules::remove(State(api), change).await
    };
    visit.redirect(removed.await, "/schedules")
}

pub(super) async fn remove_hook(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(name): Path<String>,
) -> Response {
    let visit = PageVisit::new(caller, "/schedules", &HeaderMap::new());
    let removed = async {
        let change = ResourceChange::in_path(&visit.caller, &name, None)?;
        api_webhooks::remove(State(api), change).await
    };
    visit.redirect(removed.await, "/schedules")
}
