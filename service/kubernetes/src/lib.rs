//! The Kubernetes API, used with the service account of the pod. The `kube` library speaks the
//! protocol, and retries a throttled request when `Retry-After` says. This crate bounds time and
//! size, and names what failed.

use std::path::PathBuf;
use std::time::Duration;

use darner_service::pem::{self, PemError};
use darner_service::text_file::{self, TextFileError};
use darner_service_settings::GossipSettings;
use http::{Response, StatusCode};
use http_body_util::Limited;
use k8s_openapi::NamespaceResourceScope;
use kube::client::{ClientBuilder, DynBody};
use kube::{Api, Client, Config, Resource};
use tower::util::MapResponseLayer;

mod config_map;
mod cordon;
mod daemon_set;
mod endpoint_slices;
mod events;
mod pod_tokens;
mod secret;
mod test_pods;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod topology;

pub use config_map::AuthorityConfigMap;
pub use cordon::NodeCordon;
pub use daemon_set::DaemonSet;
pub use endpoint_slices::KubernetesService;
pub use events::{KubernetesEvent, NodeEvents, node_reference, node_status};
pub use pod_tokens::{PodMember, PodTokenFault, PodTokens};
pub use secret::{KubernetesSecret, cluster_key_store};
pub use test_pods::{TestProgress, test_progress};
pub use topology::add_topology_labels;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For a request with all its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for a page of EndpointSlices, with some 500 bytes for each address.
const MAX_BODY: usize = 16 << 20;

/// The API server, and the service account to use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesApi {
    url: String,
    /// The directory with `token`, `ca.crt` and `namespace`.
    account: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// The files of the service account are missing or damaged.
    #[error("{path} cannot be used; does the pod have automountServiceAccountToken?")]
    Account {
        path: PathBuf,
        #[source]
        source: TextFileError,
    },
    #[error("ca.crt of the service account {0}")]
    Authority(#[from] PemError),
    #[error("the address of the Kubernetes API is not a URL")]
    Address(#[from] http::uri::InvalidUri),
    /// The connection failed, or the response cannot be read.
    #[error("the request to the Kubernetes API failed")]
    Request(#[source] Box<kube::Error>),
    #[error(
        "the Kubernetes API is overloaded: it throttled the request, or did not respond, for {REQUEST_TIMEOUT:?}"
    )]
    Overloaded,
    #[error(
        "the Kubernetes API returned 401 Unauthorized; the pod's token has expired, or its service account was deleted"
    )]
    Unauthorized,
    #[error(
        "the Kubernetes API returned 403 Forbidden; the service account needs permission to {permission}"
    )]
    Forbidden {
        /// Such as `list endpointslices`.
        permission: &'static str,
    },
    /// The API server itself says that the object does not exist.
    #[error("the Kubernetes API has no object of that name")]
    NotFound,
    /// Any other error status.
    #[error("the Kubernetes API returned {0}")]
    Status(StatusCode),
    /// A key of a Secret has a wrong value.
    #[error("the Secret {name} has a wrong {key}: {why}")]
    Content {
        /// The Secret.
        name: String,
        /// The key in it.
        key: String,
        why: String,
    },
}

impl KubernetesError {
    /// The failure of a request for which the service account needs `permission`.
    pub fn new(error: kube::Error, permission: &'static str) -> Self {
        let kube::Error::Api(status) = &error else {
            return Self::Request(Box::new(error));
        };
        // A proxy's 404 has no reason, and the API server's 404 for a path that it does not serve
        // names no object.
        let details = status.details.as_ref();
        let is_missing =
            status.reason == "NotFound" && details.is_none_or(|details| !details.name.is_empty());
        match StatusCode::from_u16(status.code) {
            Ok(StatusCode::UNAUTHORIZED) => Self::Unauthorized,
            Ok(StatusCode::FORBIDDEN) => Self::Forbidden { permission },
            Ok(StatusCode::NOT_FOUND) if is_missing => Self::NotFound,
            Ok(status) => Self::Status(status),
            Err(_) => Self::Request(Box::new(error)),
        }
    }
}

impl KubernetesApi {
    /// The API server and account that `settings` name.
    pub fn of(settings: &GossipSettings) -> Self {
        Self {
            url: settings.kubernetes_api.clone(),
            account: settings.kubernetes_account.clone(),
        }
    }

    /// Whether this process has a service account.
    pub fn has_account(&self) -> bool {
        self.account.join("token").exists()
    }

    /// Takes `namespace/name`, or a `name` in the namespace of the pod. Returns the objects of that
    /// namespace, and the name alone.
    pub fn locate<'a, K>(&self, name: &'a str) -> Result<(Api<K>, &'a str), KubernetesError>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        let (namespace, name) = match name.split_once('/') {
            Some((namespace, name)) => (namespace.to_owned(), name),
            None => (self.read("namespace")?, name),
        };
        Ok((Api::namespaced(self.client()?, namespace.trim()), name))
    }

    /// A client for the life of the process, which reads token and authority again by itself. Its
    /// responses have no size limit, because a watch is one response.
    ///
    /// # Errors
    /// The service account cannot be read.
    pub fn lasting_client(&self) -> Result<Client, KubernetesError> {
        let mut config = self.config()?;
        config.auth_info.token = None;
        config.auth_info.token_file = Some(self.account.join("token").display().to_string());
        config.root_cert_file = self
            .url
            .starts_with("https:")
            .then(|| self.account.join("ca.crt"));
        Client::try_from(config).map_err(|error| KubernetesError::Request(Box::new(error)))
    }

    fn config(&self) -> Result<Config, KubernetesError> {
        let mut config = Config::new(self.url.parse()?);
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.auth_info.token = Some(self.read("token")?.trim().to_owned().into());
        let authorities = if self.url.starts_with("https:") {
            pem::certificates(&pem::tidy(&self.read("ca.crt")?))?
        } else {
            Vec::new()
        };
        config.root_cert = Some(authorities.iter().map(|der| der.to_vec()).collect());
        Ok(config)
    }

    /// A client for a few requests. The kubelet renews token and authority in place, so each client
    /// reads them again.
    fn client(&self) -> Result<Client, KubernetesError> {
        let bounded = MapResponseLayer::new(|response: Response<Box<DynBody>>| {
            response.map(|body| Limited::new(body, MAX_BODY))
        });
        let builder = ClientBuilder::try_from(self.config()?);
        let builder = builder.map_err(|error| KubernetesError::Request(Box::new(error)))?;
        Ok(builder.with_layer(&bounded).build())
    }

    fn read(&self, name: &str) -> Result<String, KubernetesError> {
        let path = self.account.join(name);
        text_file::read(&path).map_err(|source| KubernetesError::Account { path, source })
    }
}

/// Waits for a request, for which the service account needs `permission`, such as
/// `list endpointslices`.
pub async fn call<T>(
    permission: &'static str,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, KubernetesError> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let response = response.map_err(|_| KubernetesError::Overloaded)?;
    response.map_err(|error| KubernetesError::new(error, permission))
}
