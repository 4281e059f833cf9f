//! The listener for health checks and metrics: `/healthz`, `/readyz` and `/metrics`.
//!
//! It reveals nothing about content or clients and accepts no commands. Still it is bound to
//! loopback by default.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use axum::{Extension, Router};
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::metrics::new_series::NewSeries;
use darner_service_settings::AdminSettings as Settings;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::listener::{Listener, ListenerConnection};

/// More than probes and scrapers need, so that they get through while other clients hold idle
/// connections.
const MAX_CONNECTIONS: usize = 256;
/// Each connection serves one request, which takes milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Prometheus sends this header. Other clients may read the metrics only once, so they get no 0 for
/// a new series.
const SCRAPER_HEADER: &str = "x-prometheus-scrape-timeout-seconds";

/// The listener for health checks and metrics.
#[derive(Debug)]
pub struct AdminListener {
    listener: Listener,
    pages: AdminPagesState,
}

#[derive(Debug, Clone)]
struct AdminPagesState {
    metrics: MetricsRegistry,
    health: ProcessHealth,
    new_series: Arc<Mutex<NewSeries>>,
}

/// The admin listener cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error(
    "the admin listener cannot be bound to {listen}; set [admin] listen to a free address, or to port 0 for any"
)]
pub struct AdminError {
    /// The configured address.
    pub listen: SocketAddr,
    #[source]
    pub source: io::Error,
}

impl AdminListener {
    /// Binds `[admin] listen`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn bind(
        settings: &Settings,
        metrics: &MetricsRegistry,
        health: &ProcessHealth,
    ) -> Result<Self, AdminError> {
        let listen = settings.listen;
        let listener = Listener::bind(listen, MAX_CONNECTIONS).await;
        Ok(Self {
            listener: listener.map_err(|source| AdminError { listen, source })?,
            pages: AdminPagesState {
                metrics: metrics.clone(),
                health: health.clone(),
                new_series: Arc::new(Mutex::new(NewSeries::new(Instant::now()))),
            },
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Serves until the future is dropped. Drop it last, so that the shutdown can be observed too.
    pub async fn serve(self) -> Infallible {
        let router = router(self.pages);
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let (connection, client) = self.listener.next().await;
            connections.spawn(answer(
                connection,
                router.clone().layer(Extension(client.ip())),
            ));
        }
    }
}

fn router(pages: AdminPagesState) -> Router {
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(pages)
}

async fn answer(connection: ListenerConnection, router: Router) {
    let connection = http1::Builder::new()
        .keep_alive(false)
        // The whole connection has a timeout.
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(connection), TowerToHyperService::new(router));
    match tokio::time::timeout(REQUEST_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a request to the admin listener failed"),
        Err(_) => tracing::debug!("a request to the admin listener took too long"),
    }
}

/// 200 if every part of the process is ready, else 503. The body always lists the parts that are
/// not ready or degraded.
async fn ready(State(pages): State<AdminPagesState>) -> Response {
    let waiting_for = pages.health.waiting_for();
    let (status, ready) = if waiting_for.is_empty() {
        (StatusCode::OK, true)
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, false)
    };
    let by_part = |parts: Vec<(&'static str, String)>| -> serde_json::Map<_, _> {
        let parts = parts.into_iter();
        parts
            .map(|(part, reason)| (part.to_owned(), reason.into()))
            .collect()
    };
    let body = serde_json::json!({
        "ready": ready,
        "waiting_for": by_part(waiting_for),
        "degraded": by_part(pages.health.degraded()),
        "notes": by_part(pages.health.notes()),
    });
    (status, [(CACHE_CONTROL, "no-store")], Json(body)).into_response()
}

async fn metrics(
    State(pages): State<AdminPagesState>,
    Extension(client): Extension<IpAddr>,
    headers: HeaderMap,
) -> Response {
    match pages.metrics.encode() {
        Ok(mut text) => {
            if headers.contains_key(SCRAPER_HEADER) {
                text = pages
                    .new_series
                    .lock()
                    .begin_at_zero(&text, client, Instant::now());
            }
            ([(CONTENT_TYPE, MetricsRegistry::CONTENT_TYPE)], text).into_response()
        }
        Err(error) => {
            tracing::error!(%error, "the metrics cannot be written");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    async fn get(address: SocketAddr, path: &str) -> String {
        let mut tcp = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
        tcp.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        tcp.read_to_string(&mut answer).await.unwrap();
        answer
    }

    async fn bind(health: &ProcessHealth) -> AdminListener {
        let settings = Settings {
            listen: "127.0.0.1:0".parse().unwrap(),
        };
        AdminListener::bind(&settings, &MetricsRegistry::default(), health)
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn pages_report_liveness_readiness_and_metrics() {
        let health = ProcessHealth::default();
        let part = health.part("mirror");
        let admin = bind(&health).await;
        let address = admin.address();
        let requests = async {
            assert!(get(address, "/healthz").await.starts_with("HTTP/1.1 200"));
            let waiting = get(address, "/readyz").await;
            assert!(waiting.starts_with("HTTP/1.1 503"), "{waiting}");
            assert!(waiting.contains(r#"{"mirror":"starting"}"#), "{waiting}");
            part.degraded("no disk");
            let ready = get(address, "/readyz").await;
            assert!(ready.starts_with("HTTP/1.1 200"), "{ready}");
            assert!(
                ready.contains(r#""degraded":{"mirror":"no disk"}"#),
                "{ready}"
            );
            let metrics = get(address, "/metrics").await;
            let form = "content-type: text/plain; version=0.0.4; charset=utf-8\r\n";
            assert!(metrics.contains(form), "{metrics}");
            for name in ["darner_build_info{version=", "process_cpu_seconds_total "] {
                assert!(metrics.contains(name), "no {name} in {metrics}");
            }
            assert!(get(address, "/other").await.starts_with("HTTP/1.1 404"));
        };
        tokio::select! {
            () = requests => {}
            never = admin.serve() => match never {},
        }
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_new_clients() {
        let admin = bind(&ProcessHealth::default()).await;
        let address = admin.address();
        let requests = async {
            let mut silent = Vec::new();
            for _ in 0..MAX_CONNECTIONS + 60 {
                let mut tcp = TcpStream::connect(address).await.unwrap();
                tcp.write_all(b"GET /heal").await.unwrap();
                silent.push(tcp);
            }
            assert!(get(address, "/healthz").await.starts_with("HTTP/1.1 200"));
        };
        tokio::select! {
            () = requests => {}
            never = admin.serve() => match never {},
        }
    }

    #[tokio::test]
    async fn a_taken_address_is_named_with_the_setting_to_change() {
        let taken = bind(&ProcessHealth::default()).await;
        let settings = Settings {
            listen: taken.address(),
        };
        let error = AdminListener::bind(
            &settings,
            &MetricsRegistry::default(),
            &ProcessHealth::default(),
        )
        .await
        .unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("[admin] listen") && text.contains("127.0.0.1:"),
            "{text}"
        );
    }
}
