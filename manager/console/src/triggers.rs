//! Schedules, and webhooks of registries: what creates jobs automatically.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::triggers::{Hook, NewHook, NewSchedule, Schedule, WebhookSettings};
use darner_manager::operations::named::ResourceChange;
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::roles::Operation;
use darner_manager::operations::{self, Api};
use maud::{Html, html};

use super::confirm::confirm_button;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::jobs::{content, plan, rate, target_fields};
use super::layout::{ConsolePage, PageResult, PageVisit, action, secondary_action, see_other};
use super::search::ListQuery;
use super::table::ConsoleTable;
use super::text;

const KINDS: &[(&str, &str)] = &[
    ("harbor", "Harbor"),
    ("distribution", "distribution (notifications)"),
    ("github", "GitHub packages"),
];

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    let all = PageQuery::default;
    let schedules = operations::schedules::list(&api, visit.authorized()?, all()).await?;
    let hooks = operations::webhooks::list(&api, visit.authorized()?, all()).await?;
    Ok(visit.page(&ConsolePage {
        title: "Schedules and webhooks".to_owned(),
        actions: html! {
            @if visit.may(operations::webhooks::create) { (secondary_action("/new/webhook", "Create a webhook")) }
            @if visit.may(operations::schedules::create) { (action("/new/schedule", "Create a schedule")) }
        },
        main: html! {
            (schedule_table(&visit, schedules.items, &listing))
            (webhook_table(&api, &visit, hooks.items, &listing))
        },
        ..ConsolePage::default()
    }))
}

fn schedule_table(
    visit: &PageVisit,
    schedules: Vec<Schedule>,
    listing: &ListQuery<PageQuery>,
) -> Html {
    let last_job = |it: &Schedule| {
        html! {
            @if let Some(job) = &it.last_job { a href={ "/jobs/" (job) } { (job) } }
            @if let Some(trouble) = &it.trouble { p.reason { (trouble) } }
        }
    };
    let table = ConsoleTable::<Schedule>::new("Schedules")
        .text("Name", |it| it.name.as_str())
        .column("When (UTC)", |it| html! { code { (it.cron) } })
        .column("Next", |it| text::time(it.next_ms.unsigned_abs()))
        .sorted(|it| it.next_ms.unsigned_abs())
        .column("Last job", last_job)
        .sorted(|it| it.last_ms.map(i64::unsigned_abs))
        .column(
            "To",
            |it| html! { (it.job.to) @if it.job.unpack { ", unpacked" } },
        )
        .sorted(|it| it.job.to.clone())
        .column("Images and files", |it| text::names(it.job.names()))
        .text("By", |it| &it.by)
        .column("Remove", |it| {
            remove_button(visit, operations::schedules::remove, "/schedules", &it.name)
        });
    let empty = html! { "A schedule loads images onto nodes at times of the day, such as each night before work begins. " a href="/new/schedule" { "Create one" } "." };
    listing.whole(&table, schedules, &empty)
}

fn webhook_table(
    api: &Api,
    visit: &PageVisit,
    hooks: Vec<Hook>,
    listing: &ListQuery<PageQuery>,
) -> Html {
    let table = ConsoleTable::<Hook>::new("Webhooks")
        .text("Name", |it| it.name.as_str())
        .text("Kind", |it| it.settings.kind.as_str())
        .text("Registry", |it| &it.settings.registry)
        .column("Repositories", |it| text::names(&it.settings.repositories))
        .column(
            "To",
            |it| html! {
                (it.settings.to) @if it.settings.unpack { ", unpacked" }
                @if let Some(warning) = api.jobs.unlabelled(&it.settings.to) { p.reason { (warning) } }
            },
        )
        .sorted(|it| it.settings.to.clone())
        .text("By", |it| &it.by)
        .column("Remove", |it| {
            remove_button(visit, operations::webhooks::remove, "/webhooks", &it.name)
        });
    let empty = html! { "With a webhook, a registry reports each push, and nodes load the new image at once. " a href="/new/webhook" { "Create one" } "." };
    listing.whole(&table, hooks, &empty)
}

pub(super) fn remove_button<A>(
    visit: &PageVisit,
    remove: impl Operation<A>,
    path: &str,
    name: &str,
) -> Html {
    html! {
        @if visit.may(remove) { (confirm_button(visit, &format!("{path}/{name}/remove"), "Remove", name)) }
    }
}

fn new_schedule_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/schedules", "Create the schedule")
        .with([
            FormField::text("name", "Name").required().max_length(64),
            FormField::text("cron", "When").required().hint(
                "minute, hour, day of the month, month and day of the week, in UTC, such as 30 3 * * MON-FRI",
            ),
            content(),
        ])
        .with(target_fields());
    ConsolePage {
        title: "Create a schedule".to_owned(),
        main: form.show(visit, submitted),
        ..ConsolePage::default()
    }
}

pub(super) async fn new_schedule(visit: PageVisit) -> Response {
    visit.page(&new_schedule_page(&visit, &SubmittedForm::default()))
}

fn new_webhook_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/webhooks", "Create the webhook")
        .with([
            FormField::text("name", "Name").required().max_length(64),
            FormField::choice("kind", "Kind of registry", KINDS.iter().copied()),
            FormField::text("registry", "Registry")
                .required()
                .hint("the name that nodes use"),
            FormField::lines("repositories", "Repositories, one per line")
                .required()
                .hint("by name, team/* for all below, or * for all"),
        ])
        .with(target_fields());
    ConsolePage {
        title: "Create a webhook".to_owned(),
        main: html! {
            p { "The registry notifies the manager of every push, and the image is loaded onto nodes before any client pulls it." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new_hook(visit: PageVisit) -> Response {
    visit.page(&new_webhook_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create_schedule(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let created = async {
        let new = NewSchedule {
            name: submitted.parse("name")?,
            cron: submitted.get("cron").to_owned(),
            job: plan(&submitted)?,
        };
        operations::schedules::create(&api, visit.authorized()?, new).await
    };
    match created.await {
        Ok(_) => see_other("/schedules"),
        Err(problem) => visit.rejected(&problem, new_schedule_page(&visit, &submitted)),
    }
}

pub(super) async fn create_hook(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let created = async {
        let job = plan(&submitted)?;
        let repositories = submitted.get("repositories").split_whitespace();
        let new = NewHook {
            name: submitted.parse("name")?,
            hook: WebhookSettings {
                kind: submitted.parse("kind")?,
                registry: submitted.get("registry").to_owned(),
                repositories: repositories.map(str::to_owned).collect(),
                platform: job.platform,
                to: job.to,
                at_once: job.at_once,
                bytes_per_second: rate(&submitted)?,
                unpack: job.unpack,
                pod: job.pod,
            },
        };
        operations::webhooks::create(&api, visit.authorized()?, new).await
    };
    match created.await {
        Ok(created) => visit.form_result(&ConsolePage {
            title: "Webhook created".to_owned(),
            main: html! {
                p { "The secret is shown this once: copy it now." }
                p { label for="path" { "Path on this manager" } " " input #path readonly value=(created.path); }
                p { label for="secret" { "Secret" } " " input #secret .secret readonly value=(created.secret); }
                p { a href="/schedules" { "Back to the list" } }
            },
            ..ConsolePage::default()
        }),
        Err(problem) => visit.rejected(&problem, new_webhook_page(&visit, &submitted)),
    }
}

pub(super) async fn remove_schedule(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    let change = ResourceChange::in_path(&visit.caller, &name, None)?;
    operations::schedules::remove(&api, visit.authorized()?, change).await?;
    Ok(see_other("/schedules"))
}

pub(super) async fn remove_hook(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    let change = ResourceChange::in_path(&visit.caller, &name, None)?;
    operations::webhooks::remove(&api, visit.authorized()?, change).await?;
    Ok(see_other("/schedules"))
}
