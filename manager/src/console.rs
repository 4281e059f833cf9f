//! The web console: shows the API's data as HTML pages that work without scripts.
//!
//! Pages call the API's own handlers, so they can do only what programs can, and permissions are
//! checked in one place. The browser loads everything from this manager. A live page is served in
//! two forms at one address: as a document, and as an event stream of its main part for `Accept:
//! text/event-stream`; the only script puts the latter in place.
//!
//! Sessions are the API's, with its `__Host-` cookie. Browsers accept such a cookie only over TLS
//! or from the host itself. Over plain HTTP the console therefore works only on `127.0.0.1` and
//! `localhost` (or through a tunnel that ends there), and tells other visitors so.

use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Router, middleware};

use crate::api::Api;
use crate::api::access::{AccessRequirement, RouteAccessTable};
use crate::users::Role;

mod account;
mod audit;
mod clusters;
mod confirm;
mod form;
mod gate;
mod images;
mod jobs;
mod layout;
mod nodes;
mod oidc;
mod overview;
mod people;
mod picture;
mod removals;
mod search;
mod settings;
mod tasks;
#[cfg(test)]
mod tests;
mod text;
mod tokens;
mod triggers;
mod upstreams;

/// All pages and what they require.
#[rustfmt::skip]
pub(crate) const ROUTES: &RouteAccessTable = &[
    ("GET", "/console.css", AccessRequirement::Nothing),
    ("GET", "/console.js", AccessRequirement::Nothing),
    ("GET", "/icon.svg", AccessRequirement::Nothing),
    ("GET", "/login", AccessRequirement::Nothing),
    ("POST", "/login", AccessRequirement::Nothing),
    ("GET", "/setup", AccessRequirement::Nothing),
    ("POST", "/setup", AccessRequirement::Nothing),
    ("GET", "/oidc/login", AccessRequirement::Nothing),
    ("GET", "/oidc/callback", AccessRequirement::Nothing),
    ("POST", "/logout", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/account", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/account", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/new/job", AccessRequirement::Role(Role::Operator)),
    ("GET", "/new/schedule", AccessRequirement::Role(Role::Operator)),
    ("GET", "/new/webhook", AccessRequirement::Role(Role::Admin)),
    ("GET", "/new/cluster", AccessRequirement::Role(Role::Admin)),
    ("GET", "/new/token", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/new/join-token", AccessRequirement::Role(Role::Admin)),
    ("GET", "/new/user", AccessRequirement::Role(Role::Admin)),
    ("GET", "/nodes", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/nodes/{id}", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/revocations", AccessRequirement::Role(Role::Admin)),
    ("GET", "/images", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/images/{digest}", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/images/{digest}/remove", AccessRequirement::Role(Role::Operator)),
    ("GET", "/removals", AccessRequirement::Role(Role::Operator)),
    ("GET", "/removals/{number}", AccessRequirement::Role(Role::Operator)),
    ("GET", "/tasks", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/tasks/{id}", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/swarm", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/jobs", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/jobs", AccessRequirement::Role(Role::Operator)),
    ("GET", "/jobs/{id}", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/jobs/{id}/cancel", AccessRequirement::Role(Role::Operator)),
    ("POST", "/jobs/{id}/retry", AccessRequirement::Role(Role::Operator)),
    ("GET", "/schedules", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/schedules", AccessRequirement::Role(Role::Operator)),
    ("POST", "/schedules/{name}/remove", AccessRequirement::Role(Role::Operator)),
    ("POST", "/webhooks", AccessRequirement::Role(Role::Admin)),
    ("POST", "/webhooks/{name}/remove", AccessRequirement::Role(Role::Admin)),
    ("GET", "/clusters", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/clusters", AccessRequirement::Role(Role::Admin)),
    ("GET", "/clusters/{name}", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/clusters/{name}/members", AccessRequirement::Role(Role::Admin)),
    ("POST", "/clusters/{name}/limits", AccessRequirement::Role(Role::Admin)),
    ("POST", "/clusters/{name}/blocked", AccessRequirement::Role(Role::Admin)),
    ("POST", "/clusters/{name}/registries", AccessRequirement::Role(Role::Admin)),
    (
        "POST",
        "/clusters/{name}/registries/remove",
        AccessRequirement::Role(Role::Admin),
    ),
    ("POST", "/clusters/{name}/remove", AccessRequirement::Role(Role::Admin)),
    ("GET", "/upstreams", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/tokens", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/tokens", AccessRequirement::Role(Role::Viewer)),
    ("POST", "/tokens/{id}/revoke", AccessRequirement::Role(Role::Viewer)),
    ("GET", "/join-tokens", AccessRequirement::Role(Role::Admin)),
    ("POST", "/join-tokens", AccessRequirement::Role(Role::Admin)),
    ("POST", "/join-tokens/{id}/revoke", AccessRequirement::Role(Role::Admin)),
    ("GET", "/users", AccessRequirement::Role(Role::Admin)),
    ("POST", "/users", AccessRequirement::Role(Role::Admin)),
    ("GET", "/users/{name}", AccessRequirement::Role(Role::Admin)),
    ("POST", "/users/{name}", AccessRequirement::Role(Role::Admin)),
    ("POST", "/users/{name}/remove", AccessRequirement::Role(Role::Admin)),
    ("GET", "/audit", AccessRequirement::Role(Role::Admin)),
    ("GET", "/settings", AccessRequirement::Role(Role::Viewer)),
];

/// The routes of all pages.
pub(crate) fn routes(api: &Api) -> Router<Api> {
    Router::new()
        .route("/console.css", get(style))
        .route("/console.js", get(script))
        .route("/icon.svg", get(icon))
        .route("/login", get(account::log_in_page).post(account::log_in))
        .route("/setup", get(account::setup_page).post(account::setup))
        .route("/oidc/login", get(oidc::begin))
        .route("/oidc/callback", get(oidc::end))
        .route("/logout", post(account::log_out))
        .route(
            "/account",
            get(account::account_page).post(account::change_password),
        )
        .route("/new/job", get(jobs::new))
        .route("/new/schedule", get(triggers::new_schedule))
        .route("/new/webhook", get(triggers::new_hook))
        .route("/new/cluster", get(clusters::new))
        .route("/new/token", get(tokens::new))
        .route("/new/join-token", get(tokens::new_join))
        .route("/new/user", get(people::new))
        .route("/", get(overview::show))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::show))
        .route("/revocations", post(nodes::revoke))
        .route("/images", get(images::list))
        .route("/images/{digest}", get(images::show))
        .route("/images/{digest}/remove", post(removals::remove))
        .route("/removals", get(removals::list))
        .route("/removals/{number}", get(removals::show))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::show))
        .route("/swarm", get(tasks::swarm))
        .route("/jobs", get(jobs::list).post(jobs::create))
        .route("/jobs/{id}", get(jobs::show))
        .route("/jobs/{id}/cancel", post(jobs::cancel))
        .route("/jobs/{id}/retry", post(jobs::retry))
        .route(
            "/schedules",
            get(triggers::show).post(triggers::create_schedule),
        )
        .route("/schedules/{name}/remove", post(triggers::remove_schedule))
        .route("/webhooks", post(triggers::create_hook))
        .route("/webhooks/{name}/remove", post(triggers::remove_hook))
        .route("/clusters", get(clusters::list).post(clusters::create))
        .route("/clusters/{name}", get(clusters::show))
        .route("/clusters/{name}/members", post(clusters::set_members))
        .route("/clusters/{name}/limits", post(clusters::set_limits))
        .route("/clusters/{name}/blocked", post(clusters::set_blocked))
        .route("/clusters/{name}/registries", post(clusters::set_registry))
        .route(
            "/clusters/{name}/registries/remove",
            post(clusters::remove_registry),
        )
        .route("/clusters/{name}/remove", post(clusters::remove))
        .route("/upstreams", get(upstreams::show))
        .route("/tokens", get(tokens::list).post(tokens::create))
        .route("/tokens/{id}/revoke", post(tokens::revoke))
        .route(
            "/join-tokens",
            get(tokens::list_join).post(tokens::create_join),
        )
        .route("/join-tokens/{id}/revoke", post(tokens::revoke_join))
        .route("/users", get(people::list).post(people::create))
        .route("/users/{name}", get(people::show).post(people::change))
        .route("/users/{name}/remove", post(people::remove))
        .route("/audit", get(audit::show))
        .route("/settings", get(settings::show))
        .route_layer(middleware::from_fn_with_state(api.clone(), gate::authorize))
        .route_layer(middleware::map_response(gate::guarded))
}

async fn style() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/css; charset=utf-8")];
    (kind, include_str!("console/console.css"))
}

async fn script() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    (kind, include_str!("console/console.js"))
}

async fn icon() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "image/svg+xml")];
    (kind, include_str!("console/icon.svg"))
}
