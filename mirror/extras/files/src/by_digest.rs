//! Requests for files by digest: to read one, and to put one into the cluster.

use axum::body::Body;
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use darner_mirror_content::OpenError;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::body::PUT_STALL_TIMEOUT;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_middleware::respond::{insert, respond};
use darner_mirror_store::StoreError;
use darner_proto::digest::Digest;
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout};

use crate::service::{PutError, PutOptions, ResolveFileError};
use crate::{FileFront, content_call};

#[derive(Debug)]
pub(crate) struct ByDigest<'a> {
    pub(crate) digest: Digest,
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) deadline: Instant,
}

impl FileFront {
    /// Serves a file from this node or from those that hold it.
    pub(crate) async fn held(
        &self,
        request: &ByDigest<'_>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, TextRefusal> {
        let digest = request.digest;
        let file = self.files.resolve(digest, request.deadline).await?;
        let mut described = HeaderMap::new();
        insert(&mut described, header::ETAG, format!("\"{digest}\""));
        let call = content_call(request.method, request.headers, request.deadline, outlet);
        match respond(&self.content, call, &file, &described).await {
            Ok(reply) => Ok(self.count(reply, &file)),
            Err(OpenError::TimedOut) => Err(ResolveFileError::TimedOut.into()),
            Err(OpenError::Mismatch | OpenError::NoSource | OpenError::Upstream(_)) => {
                let message = format!("the nodes that hold {digest} did not deliver it");
                Err(TextRefusal::new(StatusCode::BAD_GATEWAY, message))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn put(
        &self,
        digest: Digest,
        size: u64,
        options: PutOptions,
        body: Body,
        expects_continue: bool,
    ) -> Result<Response<Body>, TextRefusal> {
        let mut body = body.into_data_stream();
        let stored = self.files.put(digest, size, options, &mut body).await;
        // A client that is still sending would see a broken connection instead of the response.
        // With `expects_continue`, it has sent nothing yet and waits for permission.
        while !expects_continue
            && let Ok(Some(Ok(_))) = timeout(PUT_STALL_TIMEOUT, body.next()).await
        {}
        stored?;
        let mut response = Response::new(Body::from(format!("{digest}\n")));
        *response.status_mut() = StatusCode::CREATED;
        Ok(response)
    }
}

impl From<ResolveFileError> for TextRefusal {
    fn from(error: ResolveFileError) -> Self {
        let status = match error {
            ResolveFileError::Blocked(_) => StatusCode::FORBIDDEN,
            ResolveFileError::NotHeld(_) => StatusCode::NOT_FOUND,
            ResolveFileError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, error.to_string())
    }
}

impl From<PutError> for TextRefusal {
    fn from(error: PutError) -> Self {
        let status = match error {
            PutError::Blocked(_) => StatusCode::FORBIDDEN,
            PutError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            PutError::Stalled => StatusCode::REQUEST_TIMEOUT,
            PutError::Incomplete | PutError::WrongSize | PutError::WrongDigest(_) => {
                StatusCode::BAD_REQUEST
            }
            PutError::Store(StoreError::Full { .. }) | PutError::Ttl(_) => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            PutError::Store(_) => StatusCode::INTERNAL_SERVER_ERROR,
            PutError::Replicas(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}
