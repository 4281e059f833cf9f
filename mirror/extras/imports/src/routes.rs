//! Imported images, for `darner import` and `darner images`:
//!
//! ```text
//! GET    /darner/imports                              the list
//! POST   /darner/imports[?replace=true]               names content that was uploaded
//! DELETE /darner/imports?image=NAME                   removes images
//! POST   /darner/imports/uploads?id=N[&replace=true]  checks images, and lists the content that the cluster lacks
//! GET    /darner/imports/uploads?digest=DIGEST        an imported manifest or configuration, which a bundle has left out
//! PUT    /darner/imports/uploads?id=N&digest=DIGEST   takes a blob
//! DELETE /darner/imports/uploads?id=N                 ends an upload
//! GET    /darner/imports/copies                       the list with its copies, and this node's problems
//! POST   /darner/imports/copies?image=DIGEST          returns once other nodes hold the images too
//! ```
//!
//! A change of the list needs the token in the data directory. In a cluster with a manager, only
//! the manager takes changes.

use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::any;
use axum::{Json, Router};
use darner_mirror_middleware::operator::OperatorToken;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_proto::geometry::MAX_SIZE;
use darner_proto::invalid::Invalid;
use darner_proto_reports::imports::{
    COPIES_PATH, ChangedImports, IMPORTS_PATH, ImportLists, ImportRow, LackingContents,
    MAX_REQUEST, NewImports, NodeImports, TagChange, UPLOADS_PATH,
};
use darner_proto_reports::pulls::TOKEN_FILE;
use darner_service::clock::now_ms;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout;

use crate::{ImportReplicator, ImportService, ImportUploads, UploadError};

const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// For other nodes to deliver a manifest.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct ImportsFront {
    pub service: ImportService,
    pub imports: Arc<ImportReplicator>,
    pub uploads: ImportUploads,
    pub token: OperatorToken,
}

impl ImportsFront {
    pub fn routes(self) -> Router {
        let serve = any(
            async |State(front): State<Arc<Self>>, request: Parts, body| {
                front.serve(&request, body).await
            },
        );
        let routes = Router::new()
            .route(IMPORTS_PATH, serve.clone())
            .route(UPLOADS_PATH, serve.clone())
            .route(COPIES_PATH, serve);
        self.token.guard(routes.with_state(Arc::new(self)))
    }

    async fn serve(&self, request: &Parts, body: Body) -> Result<Response<Body>, TextRefusal> {
        let spreader = self.imports.spreader();
        match (&request.method, request.uri.path()) {
            (&Method::GET, IMPORTS_PATH) => Ok(Json(NodeImports {
                has_manager: spreader.manager.is_some(),
                items: spreader.known.lists().confirmed().rows(|_| None),
                takes_uploads: true,
            })
            .into_response()),
            (&Method::POST, IMPORTS_PATH) => {
                self.authorise(request)?;
                let NewImports { images } = read_json(body).await?;
                let response = self
                    .change("imported", |lists| {
                        lists.add(images, tag_change(request), now_ms())
                    })
                    .await?;
                let why = "the list of imports cannot be stored, so a restart may lose names; free the mirror's disk, and run the import again";
                let is_stored = spreader.known.ensure_stored().await;
                is_stored
                    .then_some(response)
                    .ok_or_else(|| TextRefusal::new(StatusCode::INSUFFICIENT_STORAGE, why))
            }
            (&Method::DELETE, IMPORTS_PATH) => {
                self.authorise(request)?;
                let selector = parameter(request, "image")?;
                self.change("removed an imported image", |lists| lists.remove(&selector))
                    .await
            }
            (&Method::POST, UPLOADS_PATH) => self.prepare_upload(request, body).await,
            (&Method::GET, UPLOADS_PATH) => self.read_imported(request).await,
            (&Method::PUT, UPLOADS_PATH) => self.upload(request, body).await,
            (&Method::DELETE, UPLOADS_PATH) => {
                self.uploads.end(parameter(request, "id")?).await;
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            (&Method::GET, COPIES_PATH) => {
                let overloaded = || {
                    TextRefusal::new(StatusCode::SERVICE_UNAVAILABLE, "the mirror is overloaded")
                };
                Ok(Json(self.imports.count().await.ok_or_else(overloaded)?).into_response())
            }
            (&Method::POST, COPIES_PATH) => {
                let digest = parameter(request, "image")?;
                let copies = self.imports.wait_for_copies(&digest).await.ok_or_else(|| {
                    TextRefusal::new(StatusCode::NOT_FOUND, "this node knows of no such import")
                })?;
                Ok(Json(copies).into_response())
            }
            _ => Err(TextRefusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "imports are listed with GET, made with POST and removed with DELETE",
            )),
        }
    }

    async fn prepare_upload(
        &self,
        request: &Parts,
        body: Body,
    ) -> Result<Response<Body>, TextRefusal> {
        let NewImports { images } = read_json(body).await?;
        // The limits of the list show before the upload.
        let lists = self.imports.spreader().known.lists();
        (*lists)
            .clone()
            .add(images.clone(), TagChange::Replace, 0)
            .map_err(bad)?;
        if tag_change(request) == TagChange::KeepPlatforms {
            self.service.check_platforms(&images).await.map_err(bad)?;
        }
        let lacking = self
            .uploads
            .prepare(parameter(request, "id")?, &images)
            .await?;
        Ok(Json(LackingContents { lacking }).into_response())
    }

    async fn read_imported(&self, request: &Parts) -> Result<Response<Body>, TextRefusal> {
        let digest = parameter(request, "digest")?;
        match timeout(READ_TIMEOUT, self.service.read_small(&digest)).await {
            Ok(Some(bytes)) => Ok(bytes.into_response()),
            Ok(None) => Err(TextRefusal::new(
                StatusCode::NOT_FOUND,
                "no node holds this as part of an import",
            )),
            Err(_) => Err(TextRefusal::new(
                StatusCode::GATEWAY_TIMEOUT,
                format!("the nodes that hold {digest} did not deliver it"),
            )),
        }
    }

    async fn upload(&self, request: &Parts, body: Body) -> Result<Response<Body>, TextRefusal> {
        let digest = parameter(request, "digest")?;
        self.service
            .check_digest(&digest)
            .map_err(|blocked| TextRefusal::new(StatusCode::FORBIDDEN, blocked.to_string()))?;
        let length = request.headers.get(header::CONTENT_LENGTH);
        let size = length
            .and_then(|it| it.to_str().ok()?.parse::<u64>().ok())
            .filter(|size| *size <= MAX_SIZE);
        let size = size.ok_or_else(|| {
            TextRefusal::new(
                StatusCode::LENGTH_REQUIRED,
                "a blob needs a Content-Length of at most 1 TiB",
            )
        })?;
        let bytes = body.into_data_stream().map_err(io::Error::other).boxed();
        self.uploads
            .store(parameter(request, "id")?, digest, size, bytes)
            .await?;
        Ok(StatusCode::CREATED.into_response())
    }

    fn authorise(&self, request: &Parts) -> Result<(), TextRefusal> {
        let message = if self.imports.spreader().manager.is_some() {
            "this cluster has a manager, which alone takes imports: run darner login first"
                .to_owned()
        } else if !self.token.is_in(request) {
            format!(
                "imports need the token in {TOKEN_FILE} in the mirror's data directory: run this as root or as the mirror's user, and name that directory with --data-dir"
            )
        } else {
            return Ok(());
        };
        Err(TextRefusal::new(StatusCode::FORBIDDEN, message))
    }

    async fn change(
        &self,
        action: &str,
        change: impl FnOnce(&mut ImportLists) -> Result<Vec<ImportRow>, Invalid>,
    ) -> Result<Response<Body>, TextRefusal> {
        let spreader = self.imports.spreader();
        // The change must be later than those that this node has missed, whatever the clocks say.
        spreader.tell_members().await;
        let items = spreader.known.change(change).await.map_err(bad)?;
        for ImportRow { name, digest, .. } in &items {
            tracing::info!(name, digest, "{action}");
        }
        let nodes_behind = spreader.tell_members().await;
        Ok(Json(ChangedImports {
            items,
            nodes_behind,
        })
        .into_response())
    }
}

impl From<UploadError> for TextRefusal {
    fn from(error: UploadError) -> Self {
        let status = match error {
            UploadError::NoRoom(_) => StatusCode::INSUFFICIENT_STORAGE,
            UploadError::Corrupt => StatusCode::BAD_REQUEST,
            UploadError::NotStored(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

fn bad(why: impl ToString) -> TextRefusal {
    TextRefusal::new(StatusCode::BAD_REQUEST, why.to_string())
}

fn parameter<T: FromStr<Err: std::fmt::Display>>(
    request: &Parts,
    wanted: &str,
) -> Result<T, TextRefusal> {
    let mut pairs = url::form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
    let (_, value) = pairs.find(|(name, _)| name == wanted).unwrap_or_default();
    value
        .parse()
        .map_err(|error| bad(format!("{wanted}: {error}")))
}

fn tag_change(request: &Parts) -> TagChange {
    match parameter(request, "replace") {
        Ok(true) => TagChange::Replace,
        Ok(false) | Err(_) => TagChange::KeepPlatforms,
    }
}

async fn read_json(body: Body) -> Result<NewImports, TextRefusal> {
    let Ok(Ok(json)) = timeout(BODY_TIMEOUT, to_bytes(body, MAX_REQUEST)).await else {
        let limit = MAX_REQUEST >> 20;
        return Err(bad(format!(
            "the request is incomplete, or longer than {limit} MiB"
        )));
    };
    serde_json::from_slice(&json).map_err(bad)
}
