//! Jobs: create, list and follow them.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::HeaderValue;
use axum::response::Response;
use darner_api::jobs::{ItemState, JobItem, JobPhase, JobQuery, JobSummary, ShownJob, UnpackStage};
use darner_api::name_list;
use darner_api::plan::{JobPlan, PullPodSettings};
use darner_manager::api::extract::Query;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_manager::{random, sort};
use maud::{Html, html};

use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{
    self, BadgeTone, ConsolePage, PageResult, PageVisit, action, badge, see_other,
};
use super::picture::{self, Square};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::text;

/// Maximum number of items in a job's table: unfinished ones first, then failed ones.
const ITEMS: usize = 500;
/// Maximum number of squares in its picture.
const SQUARES: usize = 2048;

const FILTERS: &[Filter] = &[
    Filter::one_of(
        "phase",
        "State",
        &["running", "done", "failed", "cancelled"],
    ),
    Filter::text("by", "By", ""),
];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<JobQuery>,
) -> PageResult {
    visit
        .search(&api, listing, move |api, visit, listing| async move {
            let read = |query| async { operations::jobs::list(&api, visit.authorized()?, query).await };
            let table = job_table();
            let jobs = listing.load(&table, read).await?;
            let empty = if listing.is_filtered() {
                html! { "No job matches these filters. " a href="/jobs" { "Show all" } }
            } else {
                html! { "A job loads images and files onto nodes before any client pulls them. " a href="/new/job" { "Create the first one" } "." }
            };
            Ok(ConsolePage {
                title: "Jobs".to_owned(),
                actions: html! { @if visit.may(operations::jobs::create) { (action("/new/job", "Preheat images")) } },
                filters: listing.filters(FILTERS),
                main: listing.draw(&table, &jobs, &empty),
                ..ConsolePage::default()
            })
        })
        .await
}

fn job_table() -> ConsoleTable<'static, JobSummary> {
    let names = |job: &JobSummary| {
        html! {
            a href={ "/jobs/" (job.id) } {
                @for (at, name) in job.images.iter().chain(&job.files).enumerate() { (named(name, job.digests.get(at))) br; }
            }
        }
    };
    ConsoleTable::<JobSummary>::new("Jobs")
        .column("Images and files", names)
        .sorted(|it| it.images.first().or(it.files.first()).cloned())
        .column("State", |it| phase(it.phase))
        .sorted(|it| it.phase.as_str())
        .column("Progress", progress)
        .number("Done", |it| format!("{} of {}", it.done, it.items))
        .text("To", |it| &it.to)
        .text("By", |it| &it.by)
        .time("Created", |it| it.created_ms)
}

/// The name of an image or file, with its digest if that is known and not part of the name.
fn named(name: &str, digest: Option<&Option<String>>) -> Html {
    let digest = digest.and_then(Option::as_ref);
    html! {
        (name)
        @if let Some(digest) = digest.filter(|digest| !name.ends_with(*digest)) {
            " " (text::digest(digest))
        }
    }
}

/// The form to create a job. It has an idempotency key, so that submitting it twice creates one
/// job.
fn create_page(visit: &PageVisit, images: &str, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/jobs", "Create the job")
        .hidden("key", random::hexadecimal::<16>())
        .with([content().value(images)])
        .with(target_fields());
    ConsolePage {
        title: "Preheat images".to_owned(),
        main: html! {
            p { "Nodes load the images and files now, before any client pulls them. Each leaves its registry once." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

#[derive(Debug, serde::Deserialize)]
pub(super) struct NewJobQuery {
    #[serde(default)]
    images: String,
}

pub(super) async fn new(visit: PageVisit, Query(query): Query<NewJobQuery>) -> Response {
    visit.page(&create_page(
        &visit,
        &query.images,
        &SubmittedForm::default(),
    ))
}

/// A link to the form for a job, filled in with `image`.
pub(super) fn preheat_button(visit: &PageVisit, image: &str) -> Html {
    html! {
        @if visit.may(operations::jobs::create) { (action(&super::search::link("/new/job", "images", image), "Preheat")) }
    }
}

/// The field for images and files.
pub(super) fn content() -> FormField {
    FormField::lines("images", "Images and files, one per line")
        .required()
        .hint("an image such as debian:12 or name@digest, a model such as hf://team/model, or the https:// URL of a file")
}

/// The fields for the target nodes, the platform, the limits and the unpacking of a job.
pub(super) fn target_fields() -> [FormField; 8] {
    [
        FormField::text("to", "To")
            .value("nodes")
            .required()
            .hint("seeds, nodes (seeds and mirrors), or a label of mirrors such as zone=a"),
        FormField::text("platform", "Platform").hint("os/architecture; empty for each node's own"),
        FormField::number("at_once", "Mirrors at once", "1", "1000").hint("empty for 64"),
        FormField::rate("rate", "Limit for each node"),
        FormField::checkbox("unpack", "Unpack")
            .hint("container runtimes pull the images too, so containers start at once"),
        FormField::text("namespace", "Namespace")
            .hint("to unpack on Kubernetes: that of the pods that pull"),
        FormField::text("pull_secrets", "Pull secrets").hint("of these pods"),
        FormField::text("service_account", "Service account").hint("of these pods"),
    ]
}

pub(super) async fn create(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    match begin(api, &visit, &submitted).await {
        Ok(place) => see_other(&place),
        Err(problem) => visit.rejected(&problem, create_page(&visit, "", &submitted)),
    }
}

/// Parses the job in a form.
pub(super) fn plan(submitted: &SubmittedForm) -> Result<JobPlan, Problem> {
    let filled = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let secrets = submitted.get("pull_secrets").split([',', ' ']);
    // The form for webhooks has no such field.
    let named = submitted
        .sent("images")
        .map(|_| name_list::parse(submitted.get("images")));
    let named = named
        .transpose()
        .map_err(|why| Problem::bad_request(format!("images: {why}")))?;
    let (files, images) = named
        .into_iter()
        .flatten()
        .partition(|name| darner_proto::oci::is_file_url(name));
    Ok(JobPlan {
        images,
        files,
        platform: filled(submitted.get("platform")),
        to: submitted.get("to").to_owned(),
        at_once: submitted.optional("at_once")?,
        bytes_per_second: rate(submitted)?,
        unpack: submitted.sent("unpack").is_some(),
        pod: PullPodSettings {
            namespace: filled(submitted.get("namespace")),
            pull_secrets: secrets.filter_map(filled).collect(),
            service_account: filled(submitted.get("service_account")),
        },
    })
}

/// The limit of a job in bytes per second.
pub(super) fn rate(submitted: &SubmittedForm) -> Result<Option<u64>, Problem> {
    submitted.typed("rate", darner_service_settings::values::rate)
}

async fn begin(api: Api, visit: &PageVisit, submitted: &SubmittedForm) -> Result<String, Problem> {
    let new = plan(submitted)?;
    let key = HeaderValue::try_from(submitted.get("key"))
        .ok()
        .filter(|key| !key.is_empty());
    let job = operations::jobs::create(&api, visit.authorized()?, key, new)
        .await?
        .job();
    Ok(format!("/jobs/{}", job.id))
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    visit
        .live(&api, id, move |api, visit, id| async move {
            let details = operations::jobs::show(&api, visit.authorized()?, id).await?;
            Ok(ConsolePage {
                title: format!("Job {}", details.job.id),
                main: job_details(&visit, &details),
                ..ConsolePage::default()
            })
        })
        .await
}

fn job_details(visit: &PageVisit, details: &ShownJob) -> Html {
    let job = &details.job;
    let summary = job.summary();
    let platform = job.platform.as_deref().unwrap_or("each node's own");
    html! {
        dl.facts {
            div { dt { "State" } dd { (phase(details.phase)) } }
            div { dt { "Done" } dd { (summary.done) " of " (summary.items) } }
            @if let Some(count) = summary.downloaded { div { dt { "Downloaded" } dd { (count) } } }
            @if let Some(count) = summary.unpacked { div { dt { "Unpacked" } dd { (count) } } }
            div { dt { "Failed" } dd { (summary.failed) } }
            div { dt { "Bytes" } dd { (progress(&summary)) } }
            div { dt { "To" } dd { (job.to) } }
            div { dt { "Platform" } dd { (platform) } }
            @if let Some(at_once) = job.limits.at_once { div { dt { "Mirrors at once" } dd { (at_once) } } }
            @if let Some(rate) = job.limits.bytes_per_second {
                div { dt { "Limit for each node" } dd { (text::bytes(rate)) " per second" } }
            }
            div { dt { "By" } dd { (job.by) } }
            div { dt { "Created" } dd { (text::time(job.created_ms)) } }
        }
        @if let Some(failed) = job.items.iter().find(|it| matches!(it.state, ItemState::Failed { .. })) {
            (layout::answer(BadgeTone::Bad, &format!("{} failed on {}: {}", job.name(failed.image), failed.node, why(failed))))
        }
        (action_buttons(visit, details))
        (picture::grid("Images and files on nodes", &squares(details)))
        (items(details))
    }
}

/// The buttons for what can be done with the job now.
fn action_buttons(visit: &PageVisit, details: &ShownJob) -> Html {
    let (verb, label, is_allowed) = match details.phase {
        JobPhase::Running => (
            "cancel",
            "Cancel unfinished items",
            visit.may(operations::jobs::cancel),
        ),
        JobPhase::Failed | JobPhase::Cancelled => (
            "retry",
            "Retry unfinished items",
            visit.may(operations::jobs::retry),
        ),
        JobPhase::Done => return html! {},
    };
    html! {
        @if is_allowed {
            form method="post" action={ "/jobs/" (details.job.id) "/" (verb) } {
                (visit.csrf())
                button.quiet { (label) }
            }
        }
    }
}

fn squares(details: &ShownJob) -> Vec<(String, Vec<Square>)> {
    let squares = details.job.items.iter().take(SQUARES).map(|item| {
        let square = Square {
            name: format!("{}: {}", item.node, stage_name(item)),
            state: state_name(item),
            filled: match item.state {
                ItemState::Done => 100,
                _ => text::hundredths(item.held.bytes, item.held.total_bytes),
            },
        };
        (item.image, square)
    });
    let named = sort::groups(squares)
        .into_iter()
        .map(|(image, squares)| (image_of(details, image), squares));
    named.collect()
}

fn items(details: &ShownJob) -> Html {
    let mut items: Vec<&JobItem> = details.job.items.iter().collect();
    sort::by_key(&mut items, |item| match item.state {
        ItemState::Running => 0,
        ItemState::Failed { .. } => 1,
        ItemState::Waiting { .. } => 2,
        ItemState::Cancelled | ItemState::Done => 3,
    });
    let left = items.len().saturating_sub(ITEMS);
    items.truncate(ITEMS);
    let table = ConsoleTable::<&JobItem>::new("Every image and file on every node")
        .column(
            "Node",
            |it| html! { a href={ "/nodes/" (it.node) } { (it.node) } @if it.seed { " (seed)" } },
        )
        .column("State", |it| badge(tone(it), stage_name(it)))
        .number("Loaded", |it| loaded(it))
        .number("Blobs", |it| {
            format!("{} of {}", it.held.blobs, it.held.total_blobs)
        })
        .number("Attempt", |it| {
            format!("{} of {}", it.attempt, it.last_attempt)
        })
        .column("Image or file", |it| item_name(details, it.image))
        .text("Error", |it| why(it));
    html! {
        (table.draw(&items, &html! { "No node matches." }))
        @if left > 0 { p { (left) " more are in the API's response." } }
    }
}

fn loaded(item: &JobItem) -> Html {
    html! {
        (text::bytes(item.held.bytes)) " of " (text::bytes(item.held.total_bytes))
        @if !item.coming.is_empty() { (layer_progress(item)) }
    }
}

/// The layers that are being downloaded.
fn layer_progress(item: &JobItem) -> Html {
    html! {
        ul.layers {
            @for layer in &item.coming {
                @let hundredths = text::hundredths(layer.bytes, layer.total_bytes);
                @let short = text::short(&layer.digest);
                li {
                    code title=(layer.digest) { (short) } " "
                    progress max="100" value=(hundredths) aria-label={ "Layer " (short) " on " (item.node) } { (hundredths) " %" }
                    " " (hundredths) " %"
                }
            }
        }
    }
}

fn image_of(details: &ShownJob, image: u32) -> String {
    details.job.name(image).to_owned()
}

fn item_name(details: &ShownJob, image: u32) -> Html {
    let digest = usize::try_from(image).map(|at| details.job.digests.get(at));
    named(details.job.name(image), digest.ok().flatten())
}

/// The state, which tells downloading from unpacking.
fn stage_name(item: &JobItem) -> &'static str {
    match item.state {
        ItemState::Running if item.is_past_download() => "unpacking",
        ItemState::Done if item.unpack == Some(UnpackStage::Unpacked) => "unpacked",
        ItemState::Cancelled if item.left => "left",
        _ => state_name(item),
    }
}

fn state_name(item: &JobItem) -> &'static str {
    match item.state {
        ItemState::Waiting { .. } => "waiting",
        ItemState::Running => "running",
        ItemState::Failed { .. } => "failed",
        ItemState::Cancelled => "cancelled",
        ItemState::Done => "done",
    }
}

fn why(item: &JobItem) -> &str {
    match &item.state {
        ItemState::Failed { why, .. } => why,
        ItemState::Waiting { why, .. } => why.as_deref().unwrap_or_default(),
        _ => "",
    }
}

fn phase(phase: JobPhase) -> Html {
    match phase {
        JobPhase::Running => badge(BadgeTone::Busy, "running"),
        JobPhase::Done => badge(BadgeTone::Good, "done"),
        JobPhase::Failed => badge(BadgeTone::Bad, "failed"),
        JobPhase::Cancelled => badge(BadgeTone::Calm, "cancelled"),
    }
}

fn tone(item: &JobItem) -> BadgeTone {
    match item.state {
        ItemState::Running => BadgeTone::Busy,
        ItemState::Failed { .. } => BadgeTone::Bad,
        ItemState::Done => BadgeTone::Good,
        ItemState::Waiting { .. } | ItemState::Cancelled => BadgeTone::Calm,
    }
}

fn progress(job: &JobSummary) -> Html {
    let hundredths = match job.phase {
        JobPhase::Done => 100,
        // Items that ended early have no size, so the total is not known.
        JobPhase::Failed | JobPhase::Cancelled => {
            return html! { span.progress { "stopped at " (text::bytes(job.bytes)) } };
        }
        JobPhase::Running if job.total_is_partial => {
            return html! { span.progress { (text::bytes(job.bytes)) " so far" } };
        }
        JobPhase::Running => text::hundredths(job.bytes, job.total_bytes),
    };
    html! {
        span.progress {
            progress max="100" value=(hundredths) aria-label={ "Bytes of job " (job.id) } { (hundredths) " %" }
            " " (text::bytes(job.bytes)) " of " (text::bytes(job.total_bytes))
        }
    }
}

pub(super) async fn cancel(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    let changed = operations::jobs::cancel(&api, visit.authorized()?, id).await?;
    Ok(see_other(&format!("/jobs/{}", changed.job.id)))
}

pub(super) async fn retry(
    State(api): State<Api>,
    visit: PageVisit,
    Path(id): Path<String>,
) -> PageResult {
    let changed = operations::jobs::retry(&api, visit.authorized()?, id).await?;
    Ok(see_other(&format!("/jobs/{}", changed.job.id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_shown_with_its_digest() {
        let digest = Some(format!("sha256:{}", "ab".repeat(32)));
        let details = named("r.test/a:b", Some(&digest)).into_string();
        let whole = format!("title=\"{}\"", digest.clone().unwrap());
        assert!(details.starts_with("r.test/a:b ") && details.contains(&whole));
        for known in [None, Some(&None)] {
            assert_eq!(named("r.test/a:b", known).into_string(), "r.test/a:b");
        }
        let name = format!("r.test/a@{}", digest.clone().unwrap());
        assert_eq!(named(&name, Some(&digest)).into_string(), name);
    }
}
