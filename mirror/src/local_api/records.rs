//! Serves this node's pulls and the contents of its disk as JSON, so that an operator needs no
//! manager.
//!
//! Programs on this machine get the public entries. Private ones need the token in the data
//! directory, whose readers can read the private store anyway.
//!
//! The paths are `/darner/pulls` and `/darner/disk` at `[registry] listen`. Files count as private,
//! and so do names that are not known to be public. Each start writes the bearer token to
//! `records.token`.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::any;
use darner_mirror_limits::records::MAX_DISK_ITEMS;
use darner_mirror_middleware::operator::OperatorToken;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_records::PullRecorder;
use darner_proto_reports::pulls::{DISK_PATH, NodePulls, PULLS_PATH};
use darner_service_settings::Settings;
use tokio::sync::Mutex;

use crate::control::holdings::StoreScanner;

#[derive(Debug)]
pub(crate) struct RecordsFront {
    node: String,
    has_manager: bool,
    pulls: PullRecorder,
    scanner: StoreScanner,
    token: OperatorToken,
    /// One response is built at a time.
    building: Arc<Mutex<()>>,
}

impl RecordsFront {
    pub(crate) fn new(
        settings: &Settings,
        token: OperatorToken,
        pulls: PullRecorder,
        scanner: StoreScanner,
    ) -> Self {
        Self {
            node: settings.node.id.to_string(),
            has_manager: settings.manager.address.is_some(),
            pulls,
            scanner,
            token,
            building: Arc::default(),
        }
    }

    pub(crate) fn routes(self) -> Router {
        let serve = any(|State(front), request| Self::serve(front, request));
        let routes = Router::new()
            .route(PULLS_PATH, serve.clone())
            .route(DISK_PATH, serve);
        self.token.guard(routes.with_state(Arc::new(self)))
    }

    async fn serve(self: Arc<Self>, request: Parts) -> Response<Body> {
        let has_token = self.token.is_in(&request);
        if request.method != Method::GET {
            return TextRefusal::new(StatusCode::METHOD_NOT_ALLOWED, "records are read with GET")
                .into_response();
        }
        let building = self.building.clone().lock_owned().await;
        let json = tokio::task::spawn_blocking(move || {
            let _building = building;
            self.json(request.uri.path(), has_token)
        });
        let Ok(Ok(json)) = json.await else {
            return TextRefusal::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the records cannot be listed",
            )
            .into_response();
        };
        let mut response = Response::new(Body::from(json));
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    fn json(&self, path: &str, shows_private: bool) -> serde_json::Result<Vec<u8>> {
        if path == DISK_PATH {
            let mut disk = self.scanner.disk(&self.scanner.images());
            disk.keep(MAX_DISK_ITEMS, |item| shows_private || !item.private);
            return serde_json::to_vec(&disk);
        }
        let mut pulls = NodePulls {
            node: self.node.clone(),
            has_manager: self.has_manager,
            ..self.pulls.list()
        };
        if !shows_private {
            pulls.hidden = pulls.items.extract_if(.., |record| record.private).count() as u64;
            for total in pulls.traffic.iter_mut().filter(|total| total.private) {
                total.repository = None;
            }
        }
        serde_json::to_vec(&pulls)
    }
}
