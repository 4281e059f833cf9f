//! Pins: list, create and remove them.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::pins::{ImagePin, NewPin};
use darner_manager::operations::named::ResourceChange;
use darner_manager::operations::page::Page as PageQuery;
use darner_manager::operations::{self, Api};
use maud::{Html, html};

use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::jobs::{plan, target_fields};
use super::layout::{ConsolePage, PageResult, PageVisit, action, see_other, unconfirmed};
use super::search::ListQuery;
use super::table::ConsoleTable;
use super::text;
use super::triggers::remove_button;

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<PageQuery>,
) -> PageResult {
    visit
        .search(&api, listing, |api, visit, listing| async move {
            let pins = api.shown_to(&visit.caller, api.pins.list("").await?);
            Ok(ConsolePage {
                title: "Pins".to_owned(),
                actions: html! { @if visit.may(operations::pins::create) { (action("/new/pin", "Create a pin")) } },
                main: table(&visit, pins, &listing),
                ..ConsolePage::default()
            })
        })
        .await
}

fn table(visit: &PageVisit, pins: Vec<ImagePin>, listing: &ListQuery<PageQuery>) -> Html {
    let table = ConsoleTable::<ImagePin>::new("Pins")
        .text("Name", |it| &it.name)
        .column("Done", |it| html! { (it.done) " of " (it.total) (unconfirmed(it.unconfirmed.as_deref())) @if let Some(why) = &it.why { p.reason { (why) } } })
        .sorted(|it| it.done)
        .column("To", |it| html! { (it.job.to) @if it.job.unpack { ", unpacked on " (it.unpacked) } })
        .sorted(|it| it.job.to.clone())
        .column("Images and models", |it| text::names(it.job.names()))
        .text("By", |it| &it.by)
        .column("Remove", |it| remove_button(visit, operations::pins::remove, "/pins", &it.name));
    let empty = html! { "A pin keeps images on nodes, also on those that join later. " a href="/new/pin" { "Create one" } "." };
    listing.whole(&table, pins, &empty)
}

fn new_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let [to, platform, _at_once, rest @ ..] = target_fields();
    let form = ConsoleForm::new("/pins", "Create the pin")
        .with([
            FormField::text("name", "Name").required().max_length(64),
            FormField::lines("images", "Images and models, one per line")
                .required()
                .hint(
                    "an image such as debian:12 or name@digest, or a model such as hf://team/model",
                ),
            to,
            platform,
        ])
        .with(rest);
    ConsolePage {
        title: "Create a pin".to_owned(),
        main: html! {
            p { "Nodes keep these images, and follow their tags. Nodes that join later load them too." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    }
}

pub(super) async fn new(visit: PageVisit) -> Response {
    visit.page(&new_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let created = async {
        let new = NewPin {
            name: submitted.parse("name")?,
            job: plan(&submitted)?,
            check_every_seconds: None,
        };
        operations::pins::create(&api, visit.authorized()?, new).await
    };
    match created.await {
        Ok(_) => see_other("/pins"),
        Err(problem) => visit.rejected(&problem, new_page(&visit, &submitted)),
    }
}

pub(super) async fn remove(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    operations::pins::remove(
        &api,
        visit.authorized()?,
        ResourceChange::in_path(&visit.caller, &name, None)?,
    )
    .await?;
    Ok(see_other("/pins"))
}
