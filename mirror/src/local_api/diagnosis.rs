//! Serves the settings that this mirror runs with, and its view of a registry, for `darner doctor`
//! and `darner setup`.
//!
//! Programs on this machine may ask. A check uses the operator's credentials only for a request
//! with the token in the data directory, since it shows which private images exist.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::get;
use axum::{Json, Router};
use darner_mirror_middleware::operator::OperatorToken;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_registry_api::RuntimeRequests;
use darner_mirror_relay::client::RelayClient;
use darner_mirror_upstream::diagnosis::RegistryDescription;
use darner_mirror_upstream::{Access, Upstreams};
use darner_proto::name::Repository;
use darner_proto::oci::ImageName;
use darner_service::clock::system_time;
use darner_service::health::ProcessHealth;
use darner_service_identity::HEALTH_PART;
use darner_service_settings::Settings;
use darner_service_settings::config::{ProcessCommand, listeners};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use url::form_urlencoded;

/// Returns a [`MirrorDescription`].
pub const DESCRIPTION_PATH: &str = "/darner/settings";
/// Returns the check of the image in the parameters `ns`, `repository` and `reference`, or `null`
/// if the mirror does not serve its registry.
pub const CHECK_PATH: &str = "/darner/check";
/// Tries the mirror's relay, and returns a [`RelayCheck`].
pub const RELAY_CHECK_PATH: &str = "/darner/check-relay";
/// Further checks wait.
pub const MAX_CONCURRENT_CHECKS: usize = 16;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MirrorDescription {
    pub settings: HostSettings,
    /// With those of the manager's rules.
    pub registries: Vec<RegistryDescription>,
    /// The time since the last request of a container runtime on its host; `None` before the first.
    pub runtime_idle_seconds: Option<u64>,
    /// The address of its relay.
    pub relay: Option<String>,
    /// Why the mirror has no certificate that its cluster accepts, and what to do about it.
    #[serde(default)]
    pub identity_problem: Option<String>,
    /// The CA certificate of its listener for runtimes, in PEM form.
    pub authority: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RelayCheck {
    /// Why the relay cannot be used, and what to do about it.
    pub fault: Option<String>,
}

/// The settings of a mirror that concern its host. They contain no secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostSettings {
    pub node: String,
    pub data_dir: PathBuf,
    pub capacity: Option<u64>,
    /// The listeners of the whole process, by their settings.
    pub listeners: Vec<(String, SocketAddr)>,
    pub admin: SocketAddr,
    pub advertise: Option<String>,
    pub has_tls: bool,
    #[serde(default)]
    pub has_fast_unpack: bool,
    pub host_root: Option<PathBuf>,
    /// The forward proxy, if it intercepts HTTPS.
    pub intercepting_proxy: Option<SocketAddr>,
    /// By registry or pattern.
    pub open_repositories: Vec<(String, Vec<String>)>,
}

impl HostSettings {
    pub fn of(command: ProcessCommand, settings: &Settings) -> Self {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let listeners = listeners(command, settings).into_iter();
        let opened = settings
            .upstreams
            .iter()
            .filter(|it| !it.open_repositories.is_empty());
        let proxy = &settings.proxy;
        Self {
            node: settings.node.id.to_string(),
            data_dir: absolute(&settings.data_dir),
            capacity: settings.store.capacity,
            listeners: listeners.map(|(name, at)| (name.to_owned(), at)).collect(),
            admin: settings.admin.listen,
            advertise: settings.pieces.advertise.clone(),
            has_fast_unpack: settings.runtimes.fast_unpack.is_some(),
            has_tls: settings.registry.tls,
            host_root: settings.runtimes.host_root.as_ref().map(absolute),
            intercepting_proxy: proxy.listen.filter(|_| proxy.authority.is_some()),
            open_repositories: opened
                .map(|it| {
                    (
                        format!("{} ({})", it.name, it.url),
                        it.open_repositories.clone(),
                    )
                })
                .collect(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct DiagnosisFront {
    settings: HostSettings,
    authority: Option<String>,
    upstreams: Upstreams,
    relay: Option<RelayClient>,
    runtime_requests: RuntimeRequests,
    health: ProcessHealth,
    token: OperatorToken,
    checks: Semaphore,
}

impl DiagnosisFront {
    pub(crate) fn new(
        settings: HostSettings,
        authority: Option<String>,
        upstreams: &Upstreams,
        relay: Option<RelayClient>,
        runtime_requests: RuntimeRequests,
        health: ProcessHealth,
        token: OperatorToken,
    ) -> Self {
        Self {
            settings,
            authority,
            upstreams: upstreams.clone(),
            relay,
            runtime_requests,
            health,
            token,
            checks: Semaphore::new(MAX_CONCURRENT_CHECKS),
        }
    }

    pub(crate) fn routes(self) -> Router {
        let only_get =
            async || TextRefusal::new(StatusCode::METHOD_NOT_ALLOWED, "this path accepts only GET");
        let routes = Router::new()
            .route(DESCRIPTION_PATH, get(describe))
            .route(RELAY_CHECK_PATH, get(check_relay))
            .route(CHECK_PATH, get(check_image))
            .method_not_allowed_fallback(only_get);
        self.token.guard(routes.with_state(Arc::new(self)))
    }
}

async fn describe(State(front): State<Arc<DiagnosisFront>>) -> Json<MirrorDescription> {
    let description = MirrorDescription {
        settings: front.settings.clone(),
        authority: front.authority.clone(),
        registries: front.upstreams.describe(),
        runtime_idle_seconds: front.runtime_requests.last().map(|time| {
            system_time()
                .duration_since(time)
                .unwrap_or_default()
                .as_secs()
        }),
        relay: front.relay.as_ref().map(|it| it.address().to_owned()),
        identity_problem: front.health.problem_of(HEALTH_PART),
    };
    Json(description)
}

async fn check_relay(
    State(front): State<Arc<DiagnosisFront>>,
) -> Result<Json<RelayCheck>, TextRefusal> {
    let relay = front
        .relay
        .as_ref()
        .ok_or_else(|| TextRefusal::new(StatusCode::NOT_FOUND, "this mirror has no relay"))?;
    let _permit = front.checks.acquire().await;
    let fault = relay.check().await.err();
    Ok(Json(RelayCheck { fault }))
}

async fn check_image(
    State(front): State<Arc<DiagnosisFront>>,
    request: Parts,
) -> Result<Response<Body>, TextRefusal> {
    let image = image_in(request.uri.query().unwrap_or_default()).ok_or_else(|| {
        TextRefusal::new(
            StatusCode::BAD_REQUEST,
            "ns, repository and reference must name an image",
        )
    })?;
    let access = if front.token.is_in(&request) {
        Access::Configured
    } else {
        Access::Anonymous
    };
    let _permit = front.checks.acquire().await;
    Ok(Json(front.upstreams.check(&image, access).await).into_response())
}

fn image_in(query: &str) -> Option<ImageName> {
    let parameter = |wanted| {
        form_urlencoded::parse(query.as_bytes())
            .find_map(|(name, value)| (name == wanted).then_some(value))
    };
    let repository = Repository {
        registry: parameter("ns")?.parse().ok()?,
        name: parameter("repository")?.parse().ok()?,
    };
    Some(ImageName::new(
        repository,
        parameter("reference")?.parse().ok()?,
    ))
}
