//! Imported images, for `darner import` and `darner images`:
//!
//! ```text
//! GET    /darner/imports                      the list
//! POST   /darner/imports                      names content that was put into the cluster
//! DELETE /darner/imports?image=NAME           removes images
//! POST   /darner/imports/copies?image=DIGEST  returns once other nodes hold the image too
//! ```
//!
//! A change needs the token in the data directory. In a cluster with a manager, only the manager takes changes.

use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::http::request::Parts;
use axum::http::{Method, Response, StatusCode};
use axum::response::IntoResponse as _;
use darner_proto::imports::{
    COPIES_PATH, ChangedImports, IMPORTS_PATH, ImportList, ImportRow, ImportedImage, MAX_REQUEST,
    NewImports, NodeImports,
};
use darner_proto::invalid::Invalid;
use darner_proto::pulls::TOKEN_FILE;
use darner_service::clock::now_ms;
use tokio::time::timeout;

use crate::content::imports::ImportSpreader;
use crate::content::service::ContentService;
use crate::frontends::files::FileRefusal;
use crate::frontends::records::OperatorToken;

const BODY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct ImportsFront {
    pub(crate) content: ContentService,
    pub(crate) imports: ImportSpreader,
    pub(crate) token: OperatorToken,
}

pub(crate) fn is_ours(path: &str) -> bool {
    matches!(path, IMPORTS_PATH | COPIES_PATH)
}

impl ImportsFront {
    pub(crate) async fn serve(&self, request: Parts, body: Body) -> Response<Body> {
        let served = self.try_serve(&request, body).await;
        served.unwrap_or_else(FileRefusal::into_response)
    }

    async fn try_serve(&self, request: &Parts, body: Body) -> Result<Response<Body>, FileRefusal> {
        self.token.admit(request)?;
        match (&request.method, request.uri.path()) {
            (&Method::GET, IMPORTS_PATH) => {
                let items = rows(self.imports.known.list().images());
                let has_manager = self.imports.manager.is_some();
                Ok(Json(NodeImports { has_manager, items }).into_response())
            }
            (&Method::POST, IMPORTS_PATH) => {
                self.authorise(request)?;
                let NewImports { images } = read_json(body).await?;
                self.change("imported", |list| Ok(rows(&list.add(images, now_ms())?)))
                    .await
            }
            (&Method::DELETE, IMPORTS_PATH) => {
                self.authorise(request)?;
                let selector = image_parameter(request).parse().map_err(bad)?;
                let remove = |list: &mut ImportList| {
                    let removed = rows(list.selected(&selector));
                    list.remove(&selector, now_ms()).map(|_| removed)
                };
                self.change("removed an imported image", remove).await
            }
            (&Method::POST, COPIES_PATH) => {
                let digest = image_parameter(request).parse().map_err(bad)?;
                let copies = self.content.copy_import(&digest).await.ok_or_else(|| {
                    FileRefusal::new(StatusCode::NOT_FOUND, "this node knows of no such import")
                })?;
                Ok(Json(copies).into_response())
            }
            _ => Err(FileRefusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "imports are listed with GET, made with POST and removed with DELETE",
            )),
        }
    }

    fn authorise(&self, request: &Parts) -> Result<(), FileRefusal> {
        let message = if self.imports.manager.is_some() {
            "this cluster has a manager, which alone takes imports: run darner login first"
                .to_owned()
        } else if !self.token.is_in(request) {
            format!(
                "imports need the token in {TOKEN_FILE} in the mirror's data directory: run this as root or as the mirror's user, and name that directory with --data-dir"
            )
        } else {
            return Ok(());
        };
        Err(FileRefusal::new(StatusCode::FORBIDDEN, message))
    }

    async fn change(
        &self,
        action: &str,
        change: impl FnOnce(&mut ImportList) -> Result<Vec<ImportRow>, Invalid>,
    ) -> Result<Response<Body>, FileRefusal> {
        let items = self.imports.known.change(change).await.map_err(bad)?;
        for ImportRow { name, digest, .. } in &items {
            tracing::info!(name, digest, "{action}");
        }
        let nodes_behind = self.imports.tell_members().await;
        Ok(Json(ChangedImports {
            items,
            nodes_behind,
        })
        .into_response())
    }
}

fn rows<'a>(images: impl IntoIterator<Item = &'a ImportedImage>) -> Vec<ImportRow> {
    images.into_iter().map(ImportedImage::row).collect()
}

fn bad(why: impl ToString) -> FileRefusal {
    FileRefusal::new(StatusCode::BAD_REQUEST, why.to_string())
}

fn image_parameter(request: &Parts) -> String {
    let mut pairs = url::form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
    let found = pairs.find(|(name, _)| name == "image");
    found
        .map(|(_, value)| value.into_owned())
        .unwrap_or_default()
}

async fn read_json(body: Body) -> Result<NewImports, FileRefusal> {
    let Ok(Ok(json)) = timeout(BODY_TIMEOUT, to_bytes(body, MAX_REQUEST)).await else {
        let limit = MAX_REQUEST >> 20;
        return Err(bad(format!(
            "the request is incomplete, or longer than {limit} MiB"
        )));
    };
    serde_json::from_slice(&json).map_err(bad)
}
