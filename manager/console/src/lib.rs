//! The web console: shows the API's data as HTML pages that work without scripts.
//!
//! Pages call the same [`operations`] as the API's routes, so they can do only what programs can,
//! with the same roles. The browser loads everything from this manager. A live page is served in
//! two forms at one address: as a document, and as an event stream of its main part for
//! `Accept: text/event-stream`; the only script puts the latter in place.
//!
//! Sessions are the API's, with its `__Host-` cookie. Browsers accept such a cookie only over TLS
//! or from the host itself. Over plain HTTP the console therefore works only on `127.0.0.1` and
//! `localhost` (or through a tunnel that ends there), and tells other visitors so.

use std::sync::LazyLock;

use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::{self, MethodRouter};
use axum::{Router, middleware};
use darner_manager::operations::roles::role_of;
use darner_manager::operations::{self, Api};
use darner_manager::web::handler::BoxedHandler;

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
mod outage;
mod outage_pulls;
mod overview;
mod people;
mod picture;
mod pins;
mod pulls;
mod removals;
mod rollout;
mod savings;
mod search;
mod submissions;
mod swarm;
mod table;
mod tasks;
#[cfg(test)]
mod tests;
mod text;
mod tokens;
mod triggers;
mod upstreams;
mod waits;

use gate::PageAccess;
use layout::PageVisit;

/// A page or a form.
struct ConsoleRoute {
    method: &'static str,
    path: &'static str,
    access: PageAccess,
    handler: MethodRouter<Api>,
}

/// `method "path", handler => operation, in "place in the menu"`. A page needs the role of the
/// operation that it shows or prepares. Without an operation it is public.
macro_rules! page {
    ($method:ident $path:literal, $handler:path) => {
        page!($method $path, $handler, PageAccess::Public)
    };
    ($method:ident $path:literal, $handler:path => $module:ident::$name:ident, in $at:literal) => {
        page!($method $path, $handler, PageAccess::LoggedIn { role: role_of(operations::$module::$name), at: $at })
    };
    ($method:ident $path:literal, $handler:path, $access:expr) => {
        ConsoleRoute { method: stringify!($method), path: $path, access: $access, handler: routing::$method(BoxedHandler::new($handler)) }
    };
}

static ROUTES: LazyLock<Vec<ConsoleRoute>> = LazyLock::new(|| {
    vec![
        page!(get "/console.css", style),
        page!(get "/console.js", script),
        page!(get "/icon.svg", icon),
        page!(get "/login", account::log_in_page),
        page!(post "/login", account::log_in),
        page!(get "/setup", account::setup_page),
        page!(post "/setup", account::setup),
        page!(get "/oidc/login", oidc::begin),
        page!(get "/oidc/callback", oidc::end),
        page!(post "/logout", account::log_out => session::log_out, in "/account"),
        page!(get "/account", account::account_page => session::me, in "/account"),
        page!(post "/account", account::change_password => session::set_password, in "/account"),
        page!(get "/", overview::show => overview::overview, in "/"),
        page!(get "/new/token", tokens::new => tokens::create, in "/tokens"),
        page!(get "/tokens", tokens::list => tokens::list, in "/tokens"),
        page!(post "/tokens", tokens::create => tokens::create, in "/tokens"),
        page!(post "/tokens/{id}/revoke", tokens::revoke => tokens::revoke, in "/tokens"),
        page!(get "/nodes", nodes::list => members::nodes, in "/nodes"),
        page!(get "/nodes/{id}", nodes::show => overview::node, in "/nodes"),
        page!(get "/nodes/{id}/disk", disk::show => pulls::disk, in "/nodes"),
        page!(post "/nodes/{id}/remove", nodes::remove => members::remove_node, in "/nodes"),
        page!(post "/revocations", nodes::revoke => join::revoke_node, in "/nodes"),
        page!(get "/images", images::list => images::list, in "/images"),
        page!(get "/images/{digest}", images::show => images::show, in "/images"),
        page!(get "/outage", outage::show => outage::show, in "/images"),
        page!(get "/rollout", rollout::show => rollout::show, in "/images"),
        page!(post "/images/{digest}/remove", removals::remove => removals::remove, in "/images"),
        page!(get "/removals", removals::list => removals::list, in "/images"),
        page!(get "/removals/{number}", removals::show => removals::show, in "/images"),
        page!(get "/pulls", pulls::list => pulls::list, in "/pulls"),
        page!(get "/pulls/{id}", pulls::show => pulls::show, in "/pulls"),
        page!(get "/bypasses", pulls::bypasses => pulls::bypasses, in "/bypasses"),
        page!(get "/savings", savings::show => pulls::savings, in "/savings"),
        page!(get "/tasks", tasks::list => tasks::list, in "/tasks"),
        page!(get "/tasks/{id}", tasks::show => tasks::show, in "/tasks"),
        page!(get "/swarm", tasks::list => tasks::list, in "/tasks"),
        page!(get "/jobs", jobs::list => jobs::list, in "/jobs"),
        page!(get "/jobs/{id}", jobs::show => jobs::show, in "/jobs"),
        page!(get "/new/job", jobs::new => jobs::create, in "/jobs"),
        page!(post "/jobs", jobs::create => jobs::create, in "/jobs"),
        page!(post "/jobs/{id}/cancel", jobs::cancel => jobs::cancel, in "/jobs"),
        page!(post "/jobs/{id}/retry", jobs::retry => jobs::retry, in "/jobs"),
        page!(get "/search", find::show => images::list, in ""),
        page!(get "/pins", pins::list => pins::list, in "/pins"),
        page!(get "/new/pin", pins::new => pins::create, in "/pins"),
        page!(post "/pins", pins::create => pins::create, in "/pins"),
        page!(post "/pins/{name}/remove", pins::remove => pins::remove, in "/pins"),
        page!(get "/schedules", triggers::show => schedules::list, in "/schedules"),
        page!(get "/new/schedule", triggers::new_schedule => schedules::create, in "/schedules"),
        page!(post "/schedules", triggers::create_schedule => schedules::create, in "/schedules"),
        page!(post "/schedules/{name}/remove", triggers::remove_schedule => schedules::remove, in "/schedules"),
        page!(get "/new/webhook", triggers::new_hook => webhooks::create, in "/schedules"),
        page!(post "/webhooks", triggers::create_hook => webhooks::create, in "/schedules"),
        page!(post "/webhooks/{name}/remove", triggers::remove_hook => webhooks::remove, in "/schedules"),
        page!(get "/clusters", clusters::list => clusters::list, in "/clusters"),
        page!(get "/clusters/{name}", clusters::show => clusters::show, in "/clusters"),
        page!(get "/clusters/{name}/registry", clusters::edit_registry => clusters::replace, in "/clusters"),
        page!(get "/new/cluster", clusters::new => clusters::create, in "/clusters"),
        page!(post "/clusters", clusters::create => clusters::create, in "/clusters"),
        page!(post "/clusters/{name}/members", clusters::set_members => clusters::replace, in "/clusters"),
        page!(post "/clusters/{name}/limits", clusters::set_limits => clusters::replace, in "/clusters"),
        page!(post "/clusters/{name}/blocked", clusters::set_blocked => clusters::replace, in "/clusters"),
        page!(post "/clusters/{name}/registries", clusters::set_registry => clusters::replace, in "/clusters"),
        page!(post "/clusters/{name}/registries/remove", clusters::remove_registry => clusters::replace, in "/clusters"),
        page!(post "/clusters/{name}/remove", clusters::remove => clusters::remove, in "/clusters"),
        page!(get "/upstreams", upstreams::show => overview::upstreams, in "/upstreams"),
        page!(get "/settings", about::show => members::configuration, in "/settings"),
        page!(get "/new/join-token", tokens::new_join => join::create, in "/join-tokens"),
        page!(get "/join-tokens", tokens::list_join => join::list, in "/join-tokens"),
        page!(post "/join-tokens", tokens::create_join => join::create, in "/join-tokens"),
        page!(post "/join-tokens/{id}/revoke", tokens::revoke_join => join::revoke, in "/join-tokens"),
        page!(get "/new/user", people::new => people::create, in "/users"),
        page!(get "/users", people::list => people::list, in "/users"),
        page!(post "/users", people::create => people::create, in "/users"),
        page!(get "/users/{name}", people::show => people::show, in "/users"),
        page!(post "/users/{name}", people::change => people::change, in "/users"),
        page!(post "/users/{name}/remove", people::remove => people::remove, in "/users"),
        page!(get "/audit", audit::show => log::list, in "/audit"),
    ]
});

pub fn router(api: &Api) -> Router<Api> {
    let (mut router, submissions) = (Router::new(), submissions::RecentSubmissions::default());
    for route in ROUTES.iter() {
        let guard = middleware::from_fn_with_state(
            (api.clone(), route.access, submissions.clone()),
            gate::authorize,
        );
        router = router.route(route.path, route.handler.clone().route_layer(guard));
    }
    router.route_layer(middleware::map_response(gate::add_security_headers))
}

fn may_open(visit: &PageVisit, path: &str) -> bool {
    let page = ROUTES
        .iter()
        .find(|it| it.method == "get" && it.path == path);
    page.is_some_and(|page| match page.access {
        PageAccess::Public => true,
        PageAccess::LoggedIn { role, .. } => visit.has_role(role),
    })
}

/// The method and path of every page and form.
#[cfg(test)]
pub(crate) fn pages() -> impl Iterator<Item = (String, &'static str)> {
    ROUTES.iter().map(|it| (it.method.to_uppercase(), it.path))
}

async fn style() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/css; charset=utf-8")];
    let sheets = concat!(
        include_str!("console.css"),
        include_str!("pulls.css"),
        include_str!("swarm.css")
    );
    (kind, sheets)
}

async fn script() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    (kind, include_str!("console.js"))
}

async fn icon() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "image/svg+xml")];
    (kind, include_str!("icon.svg"))
}
