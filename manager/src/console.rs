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

use axum::handler::Handler;
use axum::http::{Method, header};
use axum::response::IntoResponse;
use axum::routing::{self, MethodRouter};
use axum::{Router, middleware};
use darner_api::users::UserRole;

use crate::api::Api;
use crate::api::access::AccessRequirement;

mod about;
mod account;
mod audit;
mod clusters;
mod confirm;
mod disk;
mod find;
mod form;
mod gate;
mod icons;
mod images;
mod jobs;
mod layout;
mod menu;
mod nodes;
mod oidc;
mod overview;
mod people;
mod picture;
mod pins;
mod pulls;
mod removals;
mod rollout;
mod savings;
mod search;
mod swarm;
mod tasks;
#[cfg(test)]
mod tests;
mod text;
mod tokens;
mod triggers;
mod upstreams;

/// The method and path of a page or form, and its handler.
type ConsoleRoute = (Method, &'static str, MethodRouter<Api>);

/// All pages and forms, by what they require of the visitor.
fn routes_by_access() -> [(AccessRequirement, Vec<ConsoleRoute>); 4] {
    let public = vec![
        get("/console.css", style),
        get("/console.js", script),
        get("/icon.svg", icon),
        get("/login", account::log_in_page),
        post("/login", account::log_in),
        get("/setup", account::setup_page),
        post("/setup", account::setup),
        get("/oidc/login", oidc::begin),
        get("/oidc/callback", oidc::end),
    ];
    let viewer = vec![
        post("/logout", account::log_out),
        get("/", overview::show),
        get("/account", account::account_page),
        post("/account", account::change_password),
        get("/new/token", tokens::new),
        get("/nodes", nodes::list),
        get("/nodes/{id}", nodes::show),
        get("/images", images::list),
        get("/images/{digest}", images::show),
        get("/rollout", rollout::show),
        get("/pulls", pulls::list),
        get("/pulls/{id}", pulls::show),
        get("/bypasses", pulls::bypasses),
        get("/savings", savings::show),
        get("/nodes/{id}/disk", disk::show),
        get("/tasks", tasks::list),
        get("/tasks/{id}", tasks::show),
        get("/swarm", tasks::list),
        get("/jobs", jobs::list),
        get("/jobs/{id}", jobs::show),
        get("/search", find::show),
        get("/pins", pins::list),
        get("/schedules", triggers::show),
        get("/clusters", clusters::list),
        get("/clusters/{name}", clusters::show),
        get("/upstreams", upstreams::show),
        get("/tokens", tokens::list),
        post("/tokens", tokens::create),
        post("/tokens/{id}/revoke", tokens::revoke),
        get("/settings", about::show),
    ];
    let operator = vec![
        get("/new/job", jobs::new),
        get("/new/pin", pins::new),
        post("/pins", pins::create),
        post("/pins/{name}/remove", pins::remove),
        get("/new/schedule", triggers::new_schedule),
        post("/images/{digest}/remove", removals::remove),
        post("/nodes/{id}/remove", nodes::remove),
        get("/removals", removals::list),
        get("/removals/{number}", removals::show),
        post("/jobs", jobs::create),
        post("/jobs/{id}/cancel", jobs::cancel),
        post("/jobs/{id}/retry", jobs::retry),
        post("/schedules", triggers::create_schedule),
        post("/schedules/{name}/remove", triggers::remove_schedule),
    ];
    let admin = vec![
        get("/new/webhook", triggers::new_hook),
        get("/new/cluster", clusters::new),
        get("/new/join-token", tokens::new_join),
        get("/new/user", people::new),
        post("/revocations", nodes::revoke),
        post("/webhooks", triggers::create_hook),
        post("/webhooks/{name}/remove", triggers::remove_hook),
        post("/clusters", clusters::create),
        post("/clusters/{name}/members", clusters::set_members),
        post("/clusters/{name}/limits", clusters::set_limits),
        post("/clusters/{name}/blocked", clusters::set_blocked),
        post("/clusters/{name}/registries", clusters::set_registry),
        post(
            "/clusters/{name}/registries/remove",
            clusters::remove_registry,
        ),
        post("/clusters/{name}/remove", clusters::remove),
        get("/join-tokens", tokens::list_join),
        post("/join-tokens", tokens::create_join),
        post("/join-tokens/{id}/revoke", tokens::revoke_join),
        get("/users", people::list),
        post("/users", people::create),
        get("/users/{name}", people::show),
        post("/users/{name}", people::change),
        post("/users/{name}/remove", people::remove),
        get("/audit", audit::show),
    ];
    [
        (AccessRequirement::Public, public),
        (AccessRequirement::Role(UserRole::Viewer), viewer),
        (AccessRequirement::Role(UserRole::Operator), operator),
        (AccessRequirement::Role(UserRole::Admin), admin),
    ]
}

fn get<T: 'static>(path: &'static str, page: impl Handler<T, Api>) -> ConsoleRoute {
    (Method::GET, path, routing::get(page))
}

fn post<T: 'static>(path: &'static str, form: impl Handler<T, Api>) -> ConsoleRoute {
    (Method::POST, path, routing::post(form))
}

pub(crate) fn routes(api: &Api) -> Router<Api> {
    let mut router = Router::new();
    for (needs, routes) in routes_by_access() {
        let guard = middleware::from_fn_with_state((api.clone(), needs), gate::authorize);
        for (_, path, handler) in routes {
            router = router.route(path, handler.route_layer(guard.clone()));
        }
    }
    router.route_layer(middleware::map_response(gate::add_security_headers))
}

/// The paths of the pages that a viewer may open.
#[cfg(test)]
pub(crate) fn pages_of_viewers() -> Vec<&'static str> {
    let groups = routes_by_access().into_iter();
    let groups = groups.filter(|(needs, _)| *needs == AccessRequirement::Role(UserRole::Viewer));
    let pages = groups
        .flat_map(|(_, routes)| routes)
        .filter(|(method, ..)| *method == Method::GET);
    pages.map(|(_, path, _)| path).collect()
}

async fn style() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/css; charset=utf-8")];
    let sheets = concat!(
        include_str!("console/console.css"),
        include_str!("console/pulls.css"),
        include_str!("console/swarm.css")
    );
    (kind, sheets)
}

async fn script() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    (kind, include_str!("console/console.js"))
}

async fn icon() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "image/svg+xml")];
    (kind, include_str!("console/icon.svg"))
}
