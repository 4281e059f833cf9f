//! Assembles the front ends for clients, and binds their listeners.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use darner_mirror_download::DownloadDependencies;
use darner_mirror_files::{FileFront, proxy};
use darner_mirror_imports::ImportUploads;
use darner_mirror_imports::routes::ImportsFront;
use darner_mirror_limits::connections;
use darner_mirror_listeners::{HttpListener, HttpServer, ListenerSecurity};
use darner_mirror_middleware::layers::RequestAccounting;
use darner_mirror_middleware::layers::stopping::finish_parts;
use darner_mirror_middleware::operator::OperatorToken;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_models::{ModelsFront, PATH as MODELS_PATH};
use darner_mirror_registry_api::{ClusterHandles, RegistryError, RegistryFront, RuntimeRequests};
use darner_service::replace::replace;
use darner_service::traces::TRACE_HEADERS;
use darner_service_identity::local::{AUTHORITY, DIRECTORY, LocalTlsServer};
use darner_service_settings::Settings;
use darner_service_settings::config::ProcessCommand;
use http::Request;
use tower::util::MapRequestLayer;

use super::{MirrorStartError, NodeServices};
use crate::local_api::diagnosis::{DiagnosisFront, HostSettings};
use crate::local_api::fast_unpack::FastUnpackFront;
use crate::local_api::records::RecordsFront;

/// A volume of the chart's pod.
const SIDECAR_DIRECTORY: &str = "/run/darner-ca";

/// Binds the listeners, of which that for `[registry] listen` is the first. Also returns what that
/// one sees of runtimes.
pub(super) async fn bind(
    command: ProcessCommand,
    settings: &Settings,
    node: &NodeServices,
) -> Result<(Vec<HttpListener>, RuntimeRequests), MirrorStartError> {
    let NodeServices {
        content, metrics, ..
    } = node;
    let DownloadDependencies {
        upstreams,
        shutdown,
        parted,
        swarm,
        peers,
        ..
    } = node.downloads.parts();
    let accounting = Arc::new(RequestAccounting::new(
        &settings.registry,
        Arc::new(node.pulls.clone()),
        metrics,
    ));
    let new_front = || {
        let cluster = ClusterHandles {
            swarm: swarm.clone(),
            peers: peers.clone(),
        };
        RegistryFront::new(
            &settings.registry,
            content,
            upstreams,
            cluster,
            accounting.clone(),
            shutdown,
        )
        .map_err(MirrorStartError::Registry)
    };
    let registry = Arc::new(new_front()?);
    let files = FileFront::new(content, &node.files, upstreams, accounting.clone(), metrics);
    let models = ModelsFront::new(content, &files, upstreams, accounting.clone()).routes();
    let stopping_in_order =
        |server| finish_parts(server, parted, settings.shutdown.grace, shutdown);

    let listen = settings.registry.listen;
    let images = match settings.runtimes.fast_unpack.clone() {
        Some(socket) => FastUnpackFront::start(
            socket,
            registry.routes(),
            node.pulls.clone(),
            node.downloads.parts().store.clone(),
            &node.health,
            shutdown,
        ),
        None => registry.routes(),
    };
    let tls = local_tls(settings)?;
    let routes = images
        .merge(models.clone())
        .merge(files.routes(listen))
        .merge(operator_routes(
            command,
            settings,
            node,
            &registry,
            tls.as_ref(),
        ))
        .layer(MapRequestLayer::new(without_trace));
    let server = HttpServer {
        security: match tls {
            None => ListenerSecurity::Plain,
            Some(tls) if listen.ip().is_loopback() => ListenerSecurity::TlsOrPlain(tls),
            Some(tls) => ListenerSecurity::Tls(tls),
        },
        operation: Some(operation),
        ..HttpServer::new("registry", connections::CLIENTS, routes)
    };
    let failed = |source| MirrorStartError::Registry(RegistryError::Bind { listen, source });
    let mut listeners = vec![
        stopping_in_order(server)
            .bind(listen)
            .await
            .map_err(failed)?,
    ];

    if let Some(listen) = settings.proxy.listen {
        let bound = proxy::bind(
            listen,
            &settings.proxy,
            registry.proxied_routes(),
            files,
            upstreams,
            shutdown,
        )
        .await;
        listeners.push(bound.map_err(MirrorStartError::Proxy)?);
    }
    if let Some(listen) = settings.models.listen {
        let bound = HttpServer::new("models", connections::PODS, models.fallback(only_models))
            .bind(listen)
            .await;
        listeners.push(bound.map_err(|source| MirrorStartError::Models { listen, source })?);
    }
    if let Some(listen) = settings.pods.listen {
        let server = HttpServer::new(
            "pods",
            connections::PODS,
            new_front()?.into_pod_routes(settings),
        );
        let bound = stopping_in_order(server).bind(listen).await;
        listeners.push(bound.map_err(|source| MirrorStartError::Pods { listen, source })?);
    }
    Ok((listeners, registry.runtime_requests.clone()))
}

/// The routes below `/darner`, for Darner's own commands.
fn operator_routes(
    command: ProcessCommand,
    settings: &Settings,
    node: &NodeServices,
    registry: &RegistryFront,
    tls: Option<&LocalTlsServer>,
) -> Router {
    let token = OperatorToken::write(&settings.data_dir);
    let diagnosis = DiagnosisFront::new(
        HostSettings::of(command, settings),
        tls.map(|it| it.authority().to_owned()),
        &node.downloads.parts().upstreams,
        node.relay.clone(),
        registry.runtime_requests.clone(),
        node.health.clone(),
        token,
    );
    let records = RecordsFront::new(settings, token, node.pulls.clone(), node.scanner.clone());
    let imports = ImportsFront {
        service: node.import_service.clone(),
        imports: node.imports.clone(),
        uploads: ImportUploads::new(&node.imports),
        token,
    };
    diagnosis
        .routes()
        .merge(records.routes())
        .merge(imports.routes())
}

async fn only_models() -> TextRefusal {
    TextRefusal::new(
        StatusCode::NOT_FOUND,
        format!("this address serves only models and datasets, below {MODELS_PATH}"),
    )
}

/// Some requests are passed on with their headers, and a trace must not leave the cluster.
fn without_trace(mut request: Request<Body>) -> Request<Body> {
    for name in TRACE_HEADERS {
        request.headers_mut().remove(name);
    }
    request
}

fn operation(request: &Request<Body>) -> Option<&'static str> {
    let path = request.uri().path();
    Some(match (path.split('/').nth(1), path.rsplit('/').nth(1)) {
        (Some("file"), _) => "file",
        (Some("hf"), _) => "model",
        (_, Some("manifests")) => "manifest",
        (_, Some("blobs")) => "blob",
        (_, Some("tags")) => "tags",
        (_, Some("referrers")) => "referrers",
        _ => "registry",
    })
}

/// `darner setup` and the chart's sidecar take the CA certificate from files, since any program can
/// answer at the port.
fn local_tls(settings: &Settings) -> Result<Option<LocalTlsServer>, MirrorStartError> {
    let directory = settings.data_dir.join(DIRECTORY);
    if !settings.registry.tls {
        let _ = fs::remove_file(directory.join(AUTHORITY));
        return Ok(None);
    }
    let tls = LocalTlsServer::open(&directory, settings.registry.listen.ip())
        .map_err(MirrorStartError::Tls)?;
    let copy = Path::new(SIDECAR_DIRECTORY).join(AUTHORITY);
    let copied = || {
        replace(&copy, tls.authority().as_bytes())?;
        fs::set_permissions(&copy, Permissions::from_mode(0o644))
    };
    if Path::new(SIDECAR_DIRECTORY).is_dir()
        && let Err(error) = copied()
    {
        tracing::error!(path = %copy.display(), %error, "the sidecar does not get the CA certificate, so it writes no hosts.toml");
    }
    Ok(Some(tls))
}
