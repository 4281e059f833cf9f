//! The members' configuration, and facts about the manager.

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use maud::html;

use super::layout::{ConsolePage, PageVisit};
use crate::api::Api;
use crate::api::members;
use crate::users::credentials::ApiCaller;

pub(super) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
) -> Response {
    let visit = PageVisit::new(caller, "/settings", &HeaderMap::new());
    let database = api.database.name();
    let published = members::configuration(State(api)).await.0;
    let between = if published.insecure {
        "plain text: [identity] insecure = true"
    } else {
        "mutual TLS 1.3"
    };
    visit.page(&ConsolePage {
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
    })
}
