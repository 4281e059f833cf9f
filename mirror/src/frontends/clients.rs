//! The listeners for clients, which route each request to its front end: the one at `[registry] listen` for images, models
//! and files, the one at `[models] listen` for models alone, and the one at `[pods] listen` for public images alone.

mod stopping;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use darner_mirror_http::{BodyOutlet, Front, FrontOptions, ListenMetrics, PendingResponse};
use darner_mirror_limits::connections;
use darner_mirror_upstream::files::FILE_HEADERS_TIMEOUT;
use darner_service::identity::local::LocalTlsServer;
use darner_service::listener;
use darner_service::shutdown::ProcessShutdown;
use darner_service::traces::TRACE_HEADERS;
use hyper::body::Incoming;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::content::downloads::PartedFetches;
use crate::frontends::accounting::{BUSY, RequestAccounting};
use crate::frontends::diagnosis::{self, DiagnosisFront};
use crate::frontends::fast_unpack::{FastUnpackFront, asks_for_config};
use crate::frontends::files::{FileFront, FileRefusal, local};
use crate::frontends::imports::{self, ImportsFront};
use crate::frontends::models::{self, ModelsFront};
use crate::frontends::records::{self, RecordsFront};
use crate::frontends::registry::{PodFront, RegistryFront};
use stopping::OrderlyStop;

/// A bound listener. Connections wait until [`ClientListener::serve`].
#[derive(Debug)]
pub(crate) struct ClientListener<Routes> {
    listener: TcpListener,
    address: SocketAddr,
    routes: Routes,
}

#[derive(Debug)]
pub(crate) struct AllRoutes {
    pub(crate) registry: Arc<RegistryFront>,
    pub(crate) fast_unpack: Option<Arc<FastUnpackFront>>,
    pub(crate) models: Arc<ModelsFront>,
    pub(crate) files: FileFront,
    pub(crate) diagnosis: DiagnosisFront,
    pub(crate) records: Arc<RecordsFront>,
    pub(crate) imports: ImportsFront,
    pub(crate) accounting: Arc<RequestAccounting>,
    /// Set if clients can use TLS.
    pub(crate) tls: Option<LocalTlsServer>,
    pub(crate) is_loopback: bool,
}

/// For clients on other machines.
#[derive(Debug)]
pub(crate) struct ModelRoutes(pub(crate) Arc<ModelsFront>);

impl<Routes: Front> ClientListener<Routes> {
    pub(crate) async fn bind(listen: SocketAddr, routes: Routes) -> io::Result<Self> {
        let listener = listener::bind(listen).await?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            routes,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until the process drains and `parted` has finished; requests in progress continue as tasks of the process.
    pub(crate) async fn serve(
        self,
        parted: PartedFetches,
        grace: Duration,
        metrics: ListenMetrics,
        shutdown: ProcessShutdown,
    ) {
        let front = OrderlyStop {
            routes: Arc::new(self.routes),
            parted,
            shutdown: shutdown.clone(),
            grace,
            stopping_since: Default::default(),
        };
        darner_mirror_http::accept(self.listener, Arc::new(front), metrics, shutdown).await;
    }
}

impl Front for AllRoutes {
    fn options(&self) -> FrontOptions {
        FrontOptions {
            name: "registry",
            max_connections: connections::CLIENTS,
            stall_timeout: Duration::from_secs(60),
            max_unsent_bytes: None,
        }
    }

    fn tls(&self) -> Option<&LocalTlsServer> {
        self.tls.as_ref()
    }

    fn accepts_plain_http(&self) -> bool {
        self.tls.is_none() || self.is_loopback
    }

    fn operation(&self, request: &Request<Incoming>) -> Option<&'static str> {
        let path = request.uri().path();
        Some(match path.rsplit('/').nth(1) {
            _ if local::is_ours(path) => "file",
            _ if models::is_ours(path) => "model",
            Some("manifests") => "manifest",
            Some("blobs") => "blob",
            Some("tags") => "tags",
            Some("referrers") => "referrers",
            _ => self.options().name,
        })
    }

    fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        outlet: BodyOutlet,
    ) -> PendingResponse {
        // Some requests are passed on with their headers, and a trace must not leave the cluster.
        for name in TRACE_HEADERS {
            request.headers_mut().remove(name);
        }
        Box::pin(async move {
            match request.uri().path() {
                path if local::is_ours(path) => self.serve_file(request, &outlet).await,
                path if models::is_ours(path) => self.models.serve(request, &outlet).await,
                path if diagnosis::is_ours(path) => {
                    Box::pin(self.diagnosis.serve(request.into_parts().0)).await
                }
                path if records::is_ours(path) => {
                    self.records.clone().serve(request.into_parts().0).await
                }
                path if imports::is_ours(path) => {
                    let (parts, body) = request.into_parts();
                    Box::pin(self.imports.serve(parts, Body::new(body))).await
                }
                _ => match &self.fast_unpack {
                    Some(front) if asks_for_config(&request) => {
                        front.clone().serve_config(request.into_parts().0).await
                    }
                    _ => self.registry.serve(request.map(Body::new), &outlet).await,
                },
            }
        })
    }
}

impl AllRoutes {
    /// Files are only for programs on this machine.
    async fn serve_file(&self, request: Request<Incoming>, outlet: &BodyOutlet) -> Response<Body> {
        let mut accounted = self.accounting.begin(outlet, None);
        let response = if !self.is_loopback {
            let message = "files are served only if [registry] listen is a loopback address";
            FileRefusal::new(StatusCode::FORBIDDEN, message).into_response()
        } else if accounted.admit().await {
            let deadline = Instant::now() + FILE_HEADERS_TIMEOUT;
            self.files.local(request, deadline, outlet).await
        } else {
            FileRefusal::new(StatusCode::SERVICE_UNAVAILABLE, BUSY).into_response()
        };
        accounted.finish_file(response)
    }
}

impl Front for PodFront {
    fn options(&self) -> FrontOptions {
        FrontOptions {
            name: "pods",
            max_connections: connections::PODS,
            stall_timeout: Duration::from_secs(60),
            max_unsent_bytes: None,
        }
    }

    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse {
        Box::pin(async move { self.serve(request.into_parts().0, &outlet).await })
    }
}

impl Front for ModelRoutes {
    fn options(&self) -> FrontOptions {
        FrontOptions {
            name: "models",
            max_connections: connections::PODS,
            stall_timeout: Duration::from_secs(60),
            max_unsent_bytes: None,
        }
    }

    fn answer(self: Arc<Self>, request: Request<Incoming>, outlet: BodyOutlet) -> PendingResponse {
        Box::pin(async move {
            if !models::is_ours(request.uri().path()) {
                let message = format!(
                    "this address serves only models and datasets, below {}",
                    models::PATH
                );
                return FileRefusal::new(StatusCode::NOT_FOUND, message).into_response();
            }
            self.0.serve(request, &outlet).await
        })
    }
}
