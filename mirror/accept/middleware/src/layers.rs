//! The tower layers that the front ends for clients share.
//!
//! | layer | does |
//! |---|---|
//! | [`access_log`] | writes a line for each response that has a [`RequestedName`](access_log::RequestedName) |
//! | [`metrics`] | counts each response that has a [`RequestKind`](metrics::RequestKind), and passes its progress to its pull's observer |
//! | [`stopping`] | finishes the layers that clients have begun, while the mirror stops |
//!
//! A handler describes its response with such extensions. Unlike tower's own layers, these last
//! until a body is sent. Each handler waits for its own permit from [`admission`], which limits the
//! requests that are served at once.

pub mod access_log;
pub mod admission;
pub mod body;
pub mod metrics;
pub mod pulls;
pub mod stopping;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use darner_mirror_content::observer::PullObserver;
use darner_service::metrics::MetricsRegistry;
use darner_service_settings::RegistrySettings;
use tokio::time::Instant;

use admission::Admission;
use metrics::RequestMetrics;

/// The refusal of a request that got no permit.
pub const BUSY: &str = "too many requests are being served: the limit is [registry] max_requests";

/// The state of the layers.
#[derive(Debug)]
pub struct RequestAccounting {
    admission: Admission,
    pub metrics: RequestMetrics,
    pub pulls: Arc<dyn PullObserver>,
    first_byte_timeout: Duration,
}

impl RequestAccounting {
    pub fn new(
        settings: &RegistrySettings,
        pulls: Arc<dyn PullObserver>,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self {
            admission: Admission::new(settings.max_requests),
            metrics: RequestMetrics::new(metrics),
            pulls,
            first_byte_timeout: settings.first_byte_timeout,
        }
    }

    /// The same metrics, for a listener whose clients must not take this one's permits.
    pub fn with_own_limit(&self, max_requests: usize) -> Self {
        Self {
            admission: Admission::new(max_requests),
            metrics: self.metrics.clone(),
            pulls: self.pulls.clone(),
            first_byte_timeout: self.first_byte_timeout,
        }
    }

    /// Adds the layers for metrics and the access log.
    pub fn observe(self: &Arc<Self>, routes: Router) -> Router {
        let routes = routes.layer(from_fn_with_state(self.clone(), metrics::count));
        // The log filter does not change while the process runs.
        if access_log::is_on() {
            routes.layer(from_fn(access_log::log))
        } else {
            routes
        }
    }

    /// The time by which a client that asks now gets a response.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.first_byte_timeout
    }
}
