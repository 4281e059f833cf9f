//! Serves pieces of private blobs to the members that prove their keys, and proves the key in
//! return. Any other request gets the same response as one for content that this node lacks.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, Uri};
use axum::response::{IntoResponse as _, Response};
use darner_mirror_content::PrivateContent;
use darner_mirror_download::sharing::{PrivateSharing, SharedBlob};
use darner_mirror_peer_client::{Prover, SwarmKey};
use darner_proto::digest::Digest;
use darner_proto::file::FILE_URL;
use darner_proto::id::{Role, TaskId};
use darner_proto::peer::{KEY_PROOF, PATH_PREFIX, PRIVATE_PREFIX};
use darner_service_identity::TlsSessionId;
use http::request::Parts;
use tower::ServiceExt as _;

use crate::{PeerServerState, PieceRefusal, availability, piece_routes};

#[derive(Debug)]
pub(crate) struct PrivatePieces {
    sharing: PrivateSharing,
    /// The routes for pieces, over the private store.
    routes: Router,
    public: PeerServerState,
}

pub(crate) async fn serve(
    State(private): State<Arc<PrivatePieces>>,
    request: Request<Body>,
) -> Response {
    let (mut head, body) = request.into_parts();
    let Some((blob, session, uri)) = private.admit(&head).await else {
        return PieceRefusal::NotHeld.into_response();
    };
    head.uri = uri;
    head.extensions.insert(crate::ProvedTask(blob.key.task()));
    head.headers.remove(FILE_URL);
    let request = Request::from_parts(head, body);
    let Ok(mut response) = private.routes.clone().oneshot(request).await;
    let headers = response.headers_mut();
    blob.key.add_proof(Prover::Parent, &session, headers);
    response
}

impl PrivatePieces {
    /// Limits and queues are shared with `public`.
    pub(crate) fn new(public: &PeerServerState, private: &PrivateContent) -> Self {
        let routes = piece_routes().with_state(PeerServerState {
            store: private.checker.access().store().clone(),
            downloads: private.downloads.clone(),
            // These routes start no download.
            role: Role::Mirror,
            ..public.clone()
        });
        Self {
            sharing: private.sharing.clone(),
            routes,
            public: public.clone(),
        }
    }

    /// Checks the child's proof. Returns the blob, and the same request by its digest.
    async fn admit(&self, head: &Parts) -> Option<(SharedBlob, TlsSessionId, Uri)> {
        let session = (*head.extensions.get::<Option<TlsSessionId>>()?)?;
        let (task, rest) = head
            .uri
            .path()
            .strip_prefix(PRIVATE_PREFIX)?
            .strip_prefix("/tasks/")?
            .split_once('/')?;
        let task = Digest::parse_key(task).ok()?;
        // A child's first request on a connection has none.
        head.headers.get(KEY_PROOF)?;
        let is_proved = |key: &SwarmKey| key.is_proved(Prover::Child, &session, &head.headers);
        let query = head.uri.query().unwrap_or_default();
        self.download_named(&task, query, &is_proved).await;
        let blob = self.sharing.shared(&task).await?;
        if !is_proved(&blob.key) {
            self.public.metrics.forbidden.inc();
            return None;
        }
        let uri = format!("{PATH_PREFIX}/tasks/{}/{rest}?{query}", blob.digest);
        Some((blob, session, uri.parse().ok()?))
    }

    /// On a seed: starts the download of the blob that the query names, for a child that has no
    /// room for it.
    async fn download_named(
        &self,
        task: &TaskId,
        query: &str,
        is_proved: &(impl Fn(&SwarmKey) -> bool + Sync),
    ) -> Option<()> {
        let serving = Some(&self.public).filter(|serving| serving.role == Role::Seed)?;
        let digest = availability::value(query, "digest").ok()?.parse().ok()?;
        let (_, repository) = availability::parse_query(query).ok()?;
        let _permit = serving.holds.acquire().await.ok()?;
        let is_wanted = |key: &SwarmKey| key.task() == *task && is_proved(key);
        let starting = serving
            .content
            .start_as_operator(&repository, digest, is_wanted);
        // Boxed, or every request of a peer would allocate and copy its 15 KB of state.
        Box::pin(starting).await
    }
}
