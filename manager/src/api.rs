//! The HTTP API for people and programs: a route under `/api/v1` for each of the
//! [`crate::operations`], with the OpenAPI description at `/api/openapi.json`. Bodies are JSON, and
//! errors are problem documents (RFC 9457).
//!
//! [`access`] authenticates and authorises every request first. Lists are paged: at most `limit`
//! items, with `next` as the value of `after` for the following page, or null on the last.

use axum::extract::{Path, State};
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use axum::{Router, middleware};

use crate::operations::roles::role_of;
use crate::operations::{self, Api};
use crate::web::handler::BoxedHandler;

pub mod access;
pub mod client_address;
mod etag;
pub mod extract;
pub mod listener;
pub mod local_socket;
mod respond;
#[cfg(test)]
mod tests;
pub mod tls;

use access::AccessRequirement;
use client_address::ApiClientAddress;
use extract::{IdempotencyHeader, Json, Query, SessionCookie};

/// Maximum size of a request body.
pub const MAX_BODY: usize = 64 << 10;

/// The OpenAPI description. `tests::description` derives it from the operations' `utoipa` attributes, which are compiled for
/// tests only.
static DESCRIPTION: &str = darner_api::schema::OPENAPI;

/// A method of a path, and its handler.
struct ApiRoute {
    path: &'static str,
    needs: AccessRequirement,
    handler: MethodRouter<Api>,
    /// What the operation's `utoipa::path` attribute says.
    #[cfg(test)]
    description: utoipa_axum::router::UtoipaMethodRouter<Api>,
}

/// A route that calls an operation: `method "path", operation(argument: Extractor) => function of respond`. An argument
/// without an extractor is its own. The route of an operation without a caller begins with its [`AccessRequirement`].
macro_rules! route {
    ($method:ident $path:literal, $module:ident::$name:ident($($arguments:tt)*) => $respond:ident) => {{
        let needs = Role(role_of(operations::$module::$name));
        route!(needs: $method $path, $module::$name(caller, $($arguments)*) => $respond)
    }};
    ($needs:ident: $method:ident $path:literal,
        $module:ident::$name:ident($($argument:ident $(: $extractor:ident)?),* $(,)?) => $respond:ident) => {
        ApiRoute {
            path: concat!("/api/v1", $path),
            needs: $needs,
            handler: axum::routing::$method(BoxedHandler::new(|State(api): State<Api>, $($argument),*| async move {
                $($(let $extractor($argument) = $argument;)?)*
                operations::$module::$name(&api, $($argument),*).await.map(respond::$respond)
            })),
            #[cfg(test)]
            description: {
                // utoipa finds the attribute by the operation's name, and wants a handler of that
                // name.
                use operations::$module::*;
                let $name = || async {};
                utoipa_axum::routes!($name)
            },
        }
    };
}

fn routes() -> Vec<ApiRoute> {
    use AccessRequirement::{Public, Role, Secret};
    vec![
        route!(get "/audit", log::list(query: Query) => ok),
        route!(get "/bypasses", pulls::bypasses(query: Query) => ok),
        route!(get "/clusters", clusters::list(query: Query) => ok),
        route!(post "/clusters", clusters::create(body: Json) => created_version),
        route!(get "/clusters/{name}", clusters::show(name: Path) => version),
        route!(put "/clusters/{name}", clusters::replace(change, body: Json) => version),
        route!(delete "/clusters/{name}", clusters::remove(change) => no_content),
        route!(get "/configuration", members::configuration() => ok),
        route!(get "/images", images::list(query: Query) => ok),
        route!(get "/images/{digest}", images::show(digest: Path) => ok),
        route!(delete "/images/{digest}", removals::remove(digest: Path) => removal),
        route!(get "/images/{digest}/nodes", images::nodes(digest: Path, query: Query) => ok),
        route!(get "/imports", imports::list(query: Query) => ok),
        route!(delete "/imports", imports::remove(query: Query) => ok),
        route!(post "/imports", imports::add(query: Query, body) => ok),
        route!(post "/imports/recover", imports::recover(query: Query) => ok),
        route!(get "/jobs", jobs::list(query: Query) => ok),
        route!(post "/jobs", jobs::create(key: IdempotencyHeader, body: Json) => job),
        route!(get "/jobs/{id}", jobs::show(id: Path) => ok),
        route!(post "/jobs/{id}/cancel", jobs::cancel(id: Path) => ok),
        route!(get "/jobs/{id}/events", jobs::events(id: Path) => stream),
        route!(post "/jobs/{id}/retry", jobs::retry(id: Path) => ok),
        route!(get "/join-tokens", join::list(query: Query) => ok),
        route!(post "/join-tokens", join::create(body: Json) => created),
        route!(delete "/join-tokens/{id}", join::revoke(id: Path) => no_content),
        route!(get "/me", session::me() => ok),
        route!(put "/me/password", session::set_password(from: ApiClientAddress, body: Json) => login),
        route!(get "/nodes", members::nodes(query: Query) => ok),
        route!(get "/nodes/{id}", overview::node(id: Path) => ok),
        route!(delete "/nodes/{id}", members::remove_node(id: Path) => no_content),
        route!(get "/nodes/{id}/disk", pulls::disk(id: Path) => ok),
        route!(post "/nodes/{id}/revoke", join::revoke_node(id: Path) => ok),
        route!(get "/outage", outage::show(query: Query) => ok),
        route!(get "/overview", overview::overview() => ok),
        route!(get "/overview/events", overview::events() => stream),
        route!(get "/overview/past", overview::past(query: Query) => ok),
        route!(get "/pins", pins::list(query: Query) => ok),
        route!(post "/pins", pins::create(body: Json) => created_version),
        route!(get "/pins/{name}", pins::show(name: Path) => version),
        route!(put "/pins/{name}", pins::replace(change, body: Json) => version),
        route!(delete "/pins/{name}", pins::remove(change) => no_content),
        route!(get "/pulls", pulls::list(query: Query) => ok),
        route!(get "/pulls/{id}", pulls::show(id: Path) => ok),
        route!(get "/removals", removals::list(query: Query) => ok),
        route!(get "/removals/{number}", removals::show(number: Path) => ok),
        route!(get "/removals/{number}/events", removals::events(number: Path) => stream),
        route!(get "/rollout", rollout::show(query: Query) => ok),
        route!(get "/pod-waits", pulls::pod_waits(query: Query) => ok),
        route!(get "/savings", pulls::savings(query: Query) => ok),
        route!(get "/schedulers", members::schedulers(query: Query) => ok),
        route!(get "/schedules", schedules::list(query: Query) => ok),
        route!(post "/schedules", schedules::create(body: Json) => created_version),
        route!(get "/schedules/{name}", schedules::show(name: Path) => version),
        route!(put "/schedules/{name}", schedules::replace(change, body: Json) => version),
        route!(delete "/schedules/{name}", schedules::remove(change) => no_content),
        route!(get "/seeds", members::seeds(query: Query) => ok),
        route!(Public: post "/session", session::log_in(from: ApiClientAddress, body: Json) => login),
        route!(delete "/session", session::log_out(secret: SessionCookie) => logout),
        route!(Public: post "/setup", session::setup(from: ApiClientAddress, body: Json) => login),
        route!(get "/sites", sites::list_sites(query: Query) => ok),
        route!(get "/swarm", tasks::swarm() => ok),
        route!(get "/tasks", tasks::list(query: Query) => ok),
        route!(get "/tasks/events", tasks::all_events() => stream),
        route!(get "/tasks/{id}", tasks::show(id: Path) => ok),
        route!(delete "/tasks/{id}", removals::remove_content(id: Path) => removal),
        route!(get "/tasks/{id}/events", tasks::events(id: Path) => stream),
        route!(get "/tokens", tokens::list(query: Query) => ok),
        route!(post "/tokens", tokens::create(body: Json) => created),
        route!(delete "/tokens/{id}", tokens::revoke(id: Path) => no_content),
        route!(get "/upstreams", overview::upstreams() => ok),
        route!(get "/users", people::list(query: Query) => ok),
        route!(post "/users", people::create(body: Json) => created_version),
        route!(get "/users/{name}", people::show(name: Path) => version),
        route!(patch "/users/{name}", people::change(change, body: Json) => version),
        route!(delete "/users/{name}", people::remove(change) => no_content),
        route!(get "/webhooks", webhooks::list(query: Query) => ok),
        route!(post "/webhooks", webhooks::create(body: Json) => created_version),
        route!(Secret: post "/webhooks/{name}", webhooks::receive(name: Path, request) => ok),
        route!(get "/webhooks/{name}", webhooks::show(name: Path) => version),
        route!(put "/webhooks/{name}", webhooks::replace(change, body: Json) => version),
        route!(delete "/webhooks/{name}", webhooks::remove(change) => no_content),
    ]
}

pub(crate) fn router(api: &Api) -> Router<Api> {
    let mut router = Router::new();
    for route in routes() {
        let guard = middleware::from_fn_with_state((api.clone(), route.needs), access::authorize);
        router = router.route(route.path, route.handler.route_layer(guard));
    }
    router
        .route("/api/openapi.json", get(description))
        .route_layer(middleware::from_fn(etag::conditional))
}

async fn description() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION)
}
