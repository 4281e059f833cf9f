//! The HTTP API for people and programs: JSON under `/api/v1`, with its OpenAPI description at
//! `/api/openapi.json`. Errors are problem documents (RFC 9457). The web console (`console`) is
//! served beside it and shows the same data.
//!
//! [`access`] authenticates and authorises every request first, by the group that its route is in
//! ([`routes_by_access`]). Lists are paged: at most `limit` items, with `next` as the value of `after`
//! for the following page, or null on the last.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Router, middleware};
use darner_api::users::UserRole;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;

use crate::authority::Authority;
use crate::authority::join_address::JoinAddress;
use crate::clusters::Clusters;
use crate::console;
use crate::database::ManagerDatabase;
use crate::figures::NodeCounterTracker;
use crate::hooks::Hooks;
use crate::images::ImageCatalogHandle;
use crate::imports::Imports;
use crate::jobs::Jobs;
use crate::jobs::pins::Pins;
use crate::jobs::schedules::Schedules;
use crate::members::Members;
use crate::oidc::OidcLogin;
use crate::pulls::PullHistory;
use crate::removals::Removals;
use crate::sites::ReportedSites;
use crate::swarms::SwarmsCache;
use crate::users::password::PasswordHasher;
use crate::users::throttle::Throttle;

pub mod access;
pub(crate) mod body;
pub(crate) mod client_address;
pub(crate) mod clusters;
pub(crate) mod concealed;
mod etag;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod imports;
pub(crate) mod jobs;
pub(crate) mod join;
pub(crate) mod listener;
pub(crate) mod live;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod named;
pub(crate) mod overview;
pub(crate) mod page;
pub(crate) mod people;
pub(crate) mod pins;
pub(crate) mod problem;
pub(crate) mod pulls;
pub(crate) mod removals;
pub(crate) mod rollout;
pub(crate) mod schedules;
pub(crate) mod session;
mod sites;
pub(crate) mod tasks;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tls;
pub(crate) mod tokens;
pub(crate) mod webhooks;

use access::AccessRequirement;
use client_address::ApiClientAddress;
use listener::ApiListener;
use live::EventStreams;
use problem::Problem;

/// Maximum number of connections: the API is for operators and their tools, not for members.
pub(crate) const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request body.
pub(crate) const MAX_BODY: usize = 64 << 10;
/// Timeout for open connections when the process drains.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The OpenAPI description. `tests::description` derives it from the handlers' `utoipa` attributes, which are compiled for
/// tests only.
static DESCRIPTION: &str = darner_api::schema::OPENAPI;

/// The state of all handlers.
#[derive(Debug, Clone)]
pub struct Api {
    pub members: Members,
    /// The clusters that members are divided into.
    pub clusters: Clusters,
    /// Jobs that load content ahead of time.
    pub jobs: Jobs,
    /// Schedules that create jobs.
    pub schedules: Schedules,
    pub pins: Pins,
    /// Webhooks that create jobs.
    pub hooks: Hooks,
    pub counters: NodeCounterTracker,
    pub images: ImageCatalogHandle,
    pub imports: Imports,
    pub pulls: PullHistory,
    pub(crate) sites: ReportedSites,
    pub removals: Removals,
    /// Running downloads between nodes.
    pub swarms: SwarmsCache,
    /// The certificate authority; `None` in plain-text clusters.
    pub authority: Option<Authority>,
    /// The database, for accounts, tokens and the audit log.
    pub database: ManagerDatabase,
    pub passwords: PasswordHasher,
    /// Login with an identity provider, if configured.
    pub oidc: Option<OidcLogin>,
    pub(crate) join_address: JoinAddress,
    /// Whether the database ends with this pod.
    pub(crate) is_temporary: bool,
    throttle: Arc<Mutex<Throttle>>,
    started_at: Instant,
    pub(crate) streams: EventStreams,
    shutdown: ProcessShutdown,
}

/// The parts that an [`Api`] is made of.
#[derive(Debug)]
pub struct ApiParts {
    pub members: Members,
    /// The clusters that members are divided into.
    pub clusters: Clusters,
    /// Jobs that load content ahead of time.
    pub jobs: Jobs,
    pub pins: Pins,
    /// Webhooks that create jobs.
    pub hooks: Hooks,
    pub counters: NodeCounterTracker,
    pub images: ImageCatalogHandle,
    pub removals: Removals,
    /// Running downloads between nodes.
    pub swarms: SwarmsCache,
    /// The certificate authority; `None` in plain-text clusters.
    pub authority: Option<Authority>,
    /// The database, for accounts, tokens and the audit log.
    pub database: ManagerDatabase,
    pub passwords: PasswordHasher,
    /// Login with an identity provider, if configured.
    pub oidc: Option<OidcLogin>,
}

impl Api {
    pub fn new(parts: ApiParts, shutdown: ProcessShutdown) -> Self {
        let ApiParts {
            members,
            clusters,
            jobs,
            pins,
            hooks,
            counters,
            images,
            removals,
            swarms,
            authority,
            database,
            passwords,
            oidc,
        } = parts;
        Self {
            imports: Imports::new(database.clone(), members.clone()),
            members,
            clusters,
            pulls: PullHistory::new(database.clone()),
            sites: ReportedSites::default(),
            schedules: Schedules::new(database.clone(), jobs.clone()),
            jobs,
            pins,
            hooks,
            counters,
            images,
            removals,
            swarms,
            authority,
            database,
            passwords,
            oidc,
            join_address: JoinAddress::default(),
            is_temporary: false,
            throttle: Arc::default(),
            started_at: Instant::now(),
            streams: EventStreams::new(shutdown.clone()),
            shutdown,
        }
    }
}

/// Serves the API until the process drains and running requests are done.
pub(crate) async fn serve(listener: ApiListener, api: Api) {
    let shutdown = api.shutdown.clone();
    let draining = shutdown.clone();
    let routes = routes(api).into_make_service_with_connect_info::<ApiClientAddress>();
    let serving = axum::serve(listener, routes)
        .with_graceful_shutdown(async move { draining.draining().await });
    let drain_deadline = async {
        shutdown.draining().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        ended = serving.into_future() => {
            if let Err(error) = ended {
                tracing::error!(%error, "the API's listener ended");
            }
        }
        () = drain_deadline => tracing::debug!("idle connections to the API closed"),
    }
}

/// A method of a path, and its handler.
struct ApiRoute {
    path: &'static str,
    handler: MethodRouter<Api>,
    /// What the handler's `utoipa::path` attribute says.
    #[cfg(test)]
    description: utoipa_axum::router::UtoipaMethodRouter<Api>,
}

macro_rules! route {
    ($method:ident, $path:literal, $module:ident::$handler:ident) => {
        ApiRoute {
            path: concat!("/api/v1", $path),
            handler: axum::routing::$method($module::$handler),
            #[cfg(test)]
            description: utoipa_axum::routes!($module::$handler),
        }
    };
}

/// All routes of the API, by what they require of the caller.
fn routes_by_access() -> [(AccessRequirement, Vec<ApiRoute>); 5] {
    let public = vec![
        route!(post, "/setup", session::setup),
        route!(post, "/session", session::log_in),
    ];
    let secret = vec![route!(post, "/webhooks/{name}", webhooks::receive)];
    let viewer = vec![
        route!(get, "/nodes", members::nodes),
        route!(get, "/nodes/{id}", overview::node),
        route!(get, "/overview", overview::overview),
        route!(get, "/overview/events", overview::events),
        route!(get, "/overview/past", overview::past),
        route!(get, "/upstreams", overview::upstreams),
        route!(get, "/images", images::list),
        route!(get, "/images/{digest}", images::show),
        route!(get, "/imports", imports::list),
        route!(get, "/rollout", rollout::show),
        route!(get, "/pulls", pulls::list),
        route!(get, "/pulls/{id}", pulls::show),
        route!(get, "/bypasses", pulls::bypasses),
        route!(get, "/savings", pulls::savings),
        route!(get, "/nodes/{id}/disk", pulls::disk),
        route!(get, "/tasks", tasks::list),
        route!(get, "/tasks/events", tasks::all_events),
        route!(get, "/tasks/{id}", tasks::show),
        route!(get, "/tasks/{id}/events", tasks::events),
        route!(get, "/swarm", tasks::swarm),
        route!(get, "/images/{digest}/nodes", images::nodes),
        route!(get, "/seeds", members::seeds),
        route!(get, "/sites", sites::list_sites),
        route!(get, "/schedulers", members::schedulers),
        route!(get, "/configuration", members::configuration),
        route!(get, "/clusters", clusters::list),
        route!(get, "/clusters/{name}", clusters::show),
        route!(get, "/jobs", jobs::list),
        route!(get, "/jobs/{id}", jobs::show),
        route!(get, "/jobs/{id}/events", jobs::events),
        route!(get, "/pins", pins::list),
        route!(get, "/pins/{name}", pins::show),
        route!(get, "/schedules", schedules::list),
        route!(get, "/schedules/{name}", schedules::show),
        route!(get, "/webhooks", webhooks::list),
        route!(get, "/webhooks/{name}", webhooks::show),
        route!(delete, "/session", session::log_out),
        route!(get, "/me", session::me),
        route!(put, "/me/password", session::set_password),
        route!(get, "/tokens", tokens::list),
        route!(post, "/tokens", tokens::create),
        route!(delete, "/tokens/{id}", tokens::revoke),
    ];
    let operator = vec![
        route!(delete, "/images/{digest}", removals::remove),
        route!(delete, "/imports", imports::remove),
        route!(delete, "/nodes/{id}", members::remove_node),
        route!(get, "/removals", removals::list),
        route!(get, "/removals/{number}", removals::show),
        route!(get, "/removals/{number}/events", removals::events),
        route!(delete, "/tasks/{id}", removals::remove_content),
        route!(post, "/jobs", jobs::create),
        route!(post, "/jobs/{id}/cancel", jobs::cancel),
        route!(post, "/jobs/{id}/retry", jobs::retry),
        route!(post, "/pins", pins::create),
        route!(put, "/pins/{name}", pins::replace),
        route!(delete, "/pins/{name}", pins::remove),
        route!(post, "/schedules", schedules::create),
        route!(put, "/schedules/{name}", schedules::replace),
        route!(delete, "/schedules/{name}", schedules::remove),
    ];
    let admin = vec![
        route!(post, "/imports", imports::add),
        route!(post, "/imports/recover", imports::recover),
        route!(post, "/nodes/{id}/revoke", join::revoke_node),
        route!(get, "/join-tokens", join::list),
        route!(post, "/join-tokens", join::create),
        route!(delete, "/join-tokens/{id}", join::revoke),
        route!(post, "/clusters", clusters::create),
        route!(put, "/clusters/{name}", clusters::replace),
        route!(delete, "/clusters/{name}", clusters::remove),
        route!(post, "/webhooks", webhooks::create),
        route!(put, "/webhooks/{name}", webhooks::replace),
        route!(delete, "/webhooks/{name}", webhooks::remove),
        route!(get, "/users", people::list),
        route!(post, "/users", people::create),
        route!(get, "/users/{name}", people::show),
        route!(patch, "/users/{name}", people::change),
        route!(delete, "/users/{name}", people::remove),
        route!(get, "/audit", log::list),
    ];
    [
        (AccessRequirement::Public, public),
        (AccessRequirement::Secret, secret),
        (AccessRequirement::Role(UserRole::Viewer), viewer),
        (AccessRequirement::Role(UserRole::Operator), operator),
        (AccessRequirement::Role(UserRole::Admin), admin),
    ]
}

fn routes(api: Api) -> Router {
    let mut router = Router::new();
    for (requirement, routes) in routes_by_access() {
        let guard = middleware::from_fn_with_state((api.clone(), requirement), access::authorize);
        for route in routes {
            router = router.route(route.path, route.handler.route_layer(guard.clone()));
        }
    }
    router
        .route("/api/openapi.json", get(description))
        .route_layer(middleware::from_fn(etag::conditional))
        .merge(console::routes(&api))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::map_response(add_security_headers))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(api)
}

async fn description() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION)
}

/// Adds headers that forbid caching and embedding: API responses are not pages.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; frame-ancestors 'none'",
        ),
        (HeaderName::from_static("referrer-policy"), "no-referrer"),
    ] {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

async fn not_found(uri: Uri) -> Problem {
    Problem::not_found(uri.path())
}

async fn method_not_allowed(method: Method) -> Problem {
    Problem::method_not_allowed(&method)
}
