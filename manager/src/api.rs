//! The HTTP API for people and programs: JSON under `/api/v1`, with its OpenAPI description at
//! `/api/openapi.json`. Errors are problem documents (RFC 9457). The web console (`console`) is
//! served beside it and shows the same data.
//!
//! [`access`] authenticates and authorises every request first; a route that is missing from its
//! table is refused. Lists are paged: at most `limit` items, with `next` as the value of `after`
//! for the following page, or null on the last.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::DefaultBodyLimit;
use axum::extract::connect_info::Connected;
use axum::http::{HeaderName, HeaderValue, Method, Uri, header};
use axum::response::Response;
use axum::routing::get;
use axum::serve::IncomingStream;
use axum::{Router, middleware};
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::authority::Authority;
use crate::clusters::Clusters;
use crate::console;
use crate::database::ManagerDatabase;
use crate::figures::NodeCounterTracker;
use crate::hooks::Hooks;
use crate::images::ImageCatalogHandle;
use crate::jobs::Jobs;
use crate::jobs::schedules::Schedules;
use crate::members::Members;
use crate::oidc::OidcLogin;
use crate::removals::Removals;
use crate::swarms::SwarmsCache;
use crate::users::password::PasswordHasher;
use crate::users::throttle::Throttle;

pub mod access;
pub(crate) mod body;
pub(crate) mod clusters;
mod etag;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod jobs;
pub(crate) mod join;
pub(crate) mod live;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod named;
pub(crate) mod overview;
pub(crate) mod page;
pub(crate) mod people;
pub(crate) mod problem;
pub(crate) mod removals;
pub(crate) mod schedules;
pub(crate) mod session;
pub(crate) mod tasks;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tls;
pub(crate) mod tokens;
pub(crate) mod visitor;
pub(crate) mod webhooks;

use access::Security;
use live::EventStreams;
use problem::Problem;
use visitor::ApiClientAddress;

/// Maximum number of connections: the API is for operators and their tools, not for members.
pub(crate) const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request body.
pub(crate) const MAX_BODY: usize = 64 << 10;
/// Timeout for open connections when the process drains.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Webhooks that create jobs.
    pub hooks: Hooks,
    pub tallies: NodeCounterTracker,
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
    throttle: Arc<Mutex<Throttle>>,
    began: Instant,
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
    /// Webhooks that create jobs.
    pub hooks: Hooks,
    pub tallies: NodeCounterTracker,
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

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Darner manager",
        description = "The members of a cluster of mirrors, their downloads and images, and the people who manage them. Every response to a GET except event streams has an ETag, and If-None-Match is supported.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    modifiers(&Security),
    tags(
        (name = "cluster", description = "Members and their configuration"),
        (name = "images", description = "Images that nodes hold"),
        (name = "tasks", description = "Running downloads between nodes"),
        (name = "jobs", description = "Loading images onto nodes ahead of time"),
        (name = "people", description = "Accounts, sessions, tokens and the audit log")
    )
)]
struct ApiDocument;

impl Api {
    pub fn new(parts: ApiParts, shutdown: ProcessShutdown) -> Self {
        let ApiParts {
            members,
            clusters,
            jobs,
            hooks,
            tallies,
            images,
            removals,
            swarms,
            authority,
            database,
            passwords,
            oidc,
        } = parts;
        Self {
            members,
            clusters,
            schedules: Schedules::new(database.clone(), jobs.clone()),
            jobs,
            hooks,
            tallies,
            images,
            removals,
            swarms,
            authority,
            database,
            passwords,
            oidc,
            throttle: Arc::default(),
            began: Instant::now(),
            streams: EventStreams::new(shutdown.clone()),
            shutdown,
        }
    }
}

/// Serves the API until the process drains and running requests are done.
pub(crate) async fn serve<L>(listener: L, api: Api)
where
    L: axum::serve::Listener,
    L::Addr: std::fmt::Debug,
    ApiClientAddress: for<'a> Connected<IncomingStream<'a, L>>,
{
    let shutdown = api.shutdown.clone();
    let draining = shutdown.clone();
    let routes = routes(api).into_make_service_with_connect_info::<ApiClientAddress>();
    let serving = axum::serve(listener, routes)
        .with_graceful_shutdown(async move { draining.draining().await });
    let late = async {
        shutdown.draining().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        ended = serving.into_future() => {
            if let Err(error) = ended {
                tracing::error!(%error, "the API's listener ended");
            }
        }
        () = late => tracing::debug!("idle connections to the API closed"),
    }
}

/// The OpenAPI description, as served at `/api/openapi.json`.
pub fn document() -> utoipa::openapi::OpenApi {
    described().into_openapi()
}

fn described() -> OpenApiRouter<Api> {
    OpenApiRouter::with_openapi(ApiDocument::openapi())
        .routes(routes!(members::nodes))
        .routes(routes!(overview::node))
        .routes(routes!(join::revoke_node))
        .routes(routes!(join::list, join::create))
        .routes(routes!(join::revoke))
        .routes(routes!(overview::overview))
        .routes(routes!(overview::events))
        .routes(routes!(overview::past))
        .routes(routes!(overview::upstreams))
        .routes(routes!(images::list))
        .routes(routes!(images::show, removals::remove))
        .routes(routes!(removals::list))
        .routes(routes!(removals::show))
        .routes(routes!(removals::events))
        .routes(routes!(tasks::list))
        .routes(routes!(tasks::all_events))
        .routes(routes!(tasks::show, removals::remove_content))
        .routes(routes!(tasks::events))
        .routes(routes!(tasks::swarm))
        .routes(routes!(images::nodes))
        .routes(routes!(members::seeds))
        .routes(routes!(members::schedulers))
        .routes(routes!(members::configuration))
        .routes(routes!(clusters::list, clusters::create))
        .routes(routes!(clusters::show, clusters::replace, clusters::remove))
        .routes(routes!(jobs::list, jobs::create))
        .routes(routes!(jobs::show))
        .routes(routes!(jobs::events))
        .routes(routes!(jobs::cancel))
        .routes(routes!(jobs::retry))
        .routes(routes!(schedules::list, schedules::create))
        .routes(routes!(
            schedules::show,
            schedules::replace,
            schedules::remove
        ))
        .routes(routes!(webhooks::list, webhooks::create))
        .routes(routes!(
            webhooks::show,
            webhooks::replace,
            webhooks::remove,
            webhooks::receive
        ))
        .routes(routes!(session::setup))
        .routes(routes!(session::log_in, session::log_out))
        .routes(routes!(session::me))
        .routes(routes!(session::set_password))
        .routes(routes!(people::list, people::create))
        .routes(routes!(people::show, people::change, people::remove))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::revoke))
        .routes(routes!(log::list))
}

fn routes(api: Api) -> Router {
    let (router, document) = described().split_for_parts();
    let document = Arc::new(document);
    let described = move || {
        let document = document.clone();
        async move { axum::Json(serde_json::json!(*document)) }
    };
    router
        .route("/api/openapi.json", get(described))
        .route_layer(middleware::from_fn(etag::conditional))
        .route_layer(middleware::from_fn_with_state(
            api.clone(),
            access::authorize,
        ))
        .merge(console::routes(&api))
        .fallback(nothing_here)
        .method_not_allowed_fallback(not_that_way)
        .layer(middleware::map_response(guarded))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(api)
}

/// Adds headers that forbid caching and embedding: API responses are not pages.
async fn guarded(mut response: Response) -> Response {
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

async fn nothing_here(uri: Uri) -> Problem {
    Problem::not_found(uri.path())
}

async fn not_that_way(method: Method) -> Problem {
    Problem::method_not_allowed(&method)
}
