//! The members' configuration, and facts about the manager.

use axum::extract::State;
use darner_manager::operations::{self, Api};
use maud::html;

use super::layout::{ConsolePage, PageResult, PageVisit};

pub(super) async fn show(State(api): State<Api>, visit: PageVisit) -> PageResult {
    let database = api.database.name();
    let published = operations::members::configuration(&api, visit.authorized()?).await?;
    let between = if published.insecure {
        "plain text: [identity] insecure = true"
    } else {
        "mutual TLS 1.3"
    };
    Ok(visit.page(&ConsolePage {
        title: "About".to_owned(),
        main: html! {
            dl.facts {
                div { dt { "Schedulers" } dd { (published.schedulers) } }
                div { dt { "Seeds" } dd { (published.seeds) } }
                div { dt { "Transport security" } dd { (between) } }
                div { dt { "Database" } dd { (database) } }
                div { dt { "Version" } dd { (darner_service::version::full()) } }
                div { dt { "API" } dd { a href="/api/openapi.json" { "OpenAPI document" } } }
            }
            p {
                "Registries, limits and blocks are rules of " a href="/clusters" { "a cluster" } ". All other settings are in the files and the environment of each process; "
                code { "darner config check" } " checks them."
            }
        },
        ..ConsolePage::default()
    }))
}
