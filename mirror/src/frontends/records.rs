//! Serves this node's pulls and the contents of its disk as JSON, so that an operator needs no manager.
//!
//! Programs on this machine get the public entries. Private ones need the token in the data directory, whose readers can
//! read the private store anyway.
//!
//! The paths are `/darner/pulls` and `/darner/disk` at `[registry] listen`. Files count as private, and so do names
//! that are not known to be public. Each start writes the bearer token to `records.token`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Response, StatusCode, header};
use darner_mirror_http::ClientAddress;
use darner_mirror_limits::records::MAX_DISK_ITEMS;
use darner_proto::pulls::{DISK_PATH, NodePulls, PULLS_PATH, TOKEN_FILE};
use darner_service::settings::Settings;
use tokio::sync::Mutex;

use crate::content::holdings::StoreScanner;
use crate::content::pulls::PullRecorder;
use crate::frontends::files::FileRefusal;
use crate::frontends::files::local::has_local_host_header;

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

pub(crate) fn is_ours(path: &str) -> bool {
    matches!(path, PULLS_PATH | DISK_PATH)
}

/// The hash of the `Authorization` header with the token in the data directory. Hashes are compared in constant time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperatorToken(Option<blake3::Hash>);

impl OperatorToken {
    /// Writes a new token. A mirror starts on a full disk too, so that may fail.
    pub(crate) fn write(data_dir: &Path) -> Self {
        let path = data_dir.join(TOKEN_FILE);
        let token = write_token(&path).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot write the token; this node lists only public pulls until its next start");
        });
        let header = token.ok().map(|token| format!("Bearer {token}"));
        Self(header.map(|header| blake3::hash(header.as_bytes())))
    }

    pub(crate) fn is_in(self, request: &Parts) -> bool {
        let sent = request.headers.get(header::AUTHORIZATION);
        sent.is_some_and(|sent| Some(blake3::hash(sent.as_bytes())) == self.0)
    }

    /// Refuses a request that neither comes from this machine nor has the token.
    pub(crate) fn admit(self, request: &Parts) -> Result<(), FileRefusal> {
        let address = request
            .extensions
            .get::<ClientAddress>()
            .and_then(|address| address.0);
        let is_local = address.is_some_and(|address| address.to_canonical().is_loopback())
            && has_local_host_header(&request.headers);
        if is_local || self.is_in(request) {
            return Ok(());
        }
        let message = format!(
            "records are served at localhost, or with the bearer token in {TOKEN_FILE} in the data directory"
        );
        Err(FileRefusal::new(StatusCode::FORBIDDEN, message))
    }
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

    pub(crate) async fn serve(self: Arc<Self>, request: Parts) -> Response<Body> {
        if let Err(refusal) = self.token.admit(&request) {
            return refusal.into_response();
        }
        let has_token = self.token.is_in(&request);
        if request.method != Method::GET {
            return FileRefusal::new(StatusCode::METHOD_NOT_ALLOWED, "records are read with GET")
                .into_response();
        }
        let building = self.building.clone().lock_owned().await;
        let json = tokio::task::spawn_blocking(move || {
            let _building = building;
            self.json(request.uri.path(), has_token)
        });
        let Ok(Ok(json)) = json.await else {
            return FileRefusal::new(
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

fn write_token(path: &Path) -> io::Result<String> {
    let mut random = [0; 32];
    aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
    let token = blake3::Hash::from(random).to_string();
    // An existing file would keep its mode.
    let _ = fs::remove_file(path);
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(token.as_bytes())?;
    Ok(token)
}
