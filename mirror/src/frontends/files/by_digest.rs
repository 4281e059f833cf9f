//! Files that are stored by digest: puts them into the cluster, and serves them.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout, timeout_at};

use super::writer::FileWriter;
use super::{FileFront, FileRefusal, content_call};
use crate::content::service::{Descriptor, OpenError};
use crate::content::store::{RetentionTerm, StoreError};
use crate::frontends::respond::{insert, respond};
use crate::http_server::BodyOutlet;

/// Holders that are asked for the size of a file. The next is asked only if one does not answer.
const MAX_HOLDERS_QUERIED: usize = 3;
/// Without any data for this long, the upload is aborted.
const PUT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct ByDigest<'a> {
    pub(super) digest: Digest,
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
    pub(super) deadline: Instant,
}

/// How to keep a file that is put into the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PutOptions {
    /// The file is not evicted for this long, and then removed.
    pub(super) term: Option<Duration>,
    /// The number of other nodes that must hold it.
    pub(super) replicas: usize,
}

impl FileFront {
    /// Serves a file from this node or from those that hold it.
    pub(super) async fn held(
        &self,
        request: &ByDigest<'_>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, FileRefusal> {
        let digest = &request.digest;
        let timed_out = || {
            let message = "no node that holds it answered in time";
            FileRefusal::new(StatusCode::GATEWAY_TIMEOUT, message)
        };
        let size = timeout_at(request.deadline, self.size_of(digest)).await;
        let size = size.map_err(|_| timed_out())?.ok_or_else(|| {
            let message = format!("no node in the cluster holds {digest}");
            FileRefusal::new(StatusCode::NOT_FOUND, message)
        })?;
        let mut described = HeaderMap::new();
        insert(&mut described, header::ETAG, format!("\"{digest}\""));
        let call = content_call(request.method, request.headers, request.deadline, outlet);
        let file = Descriptor::public(*digest, size, None);
        match respond(&self.content, call, &file, &described).await {
            Ok(reply) => Ok(self.count(reply, &file)),
            Err(OpenError::TimedOut) => Err(timed_out()),
            Err(error @ (OpenError::Blocked | OpenError::CannotResume)) => Err(error.into()),
            Err(
                OpenError::NoRoom
                | OpenError::Mismatch
                | OpenError::NoSource
                | OpenError::Upstream(_),
            ) => {
                let message = format!("the nodes that hold {digest} did not deliver it");
                Err(FileRefusal::new(StatusCode::BAD_GATEWAY, message))
            }
        }
    }

    /// The size of the content according to its holders.
    async fn size_of(&self, digest: &Digest) -> Option<u64> {
        if let Some(size) = self.downloads.parts().store.size_of(digest) {
            return Some(size);
        }
        if let Some(running) = self.downloads.running(digest) {
            return Some(running.geometry.size());
        }
        let me = &self.downloads.parts().swarm.me().id;
        let holders = self.downloads.parts().swarm.find(digest).await;
        let others = holders.iter().filter(|host| host.id != *me);
        for host in others.take(MAX_HOLDERS_QUERIED) {
            match self.downloads.parts().peers.size(host, digest).await {
                Ok((size, ends_in)) => {
                    self.ends_in(digest, size, ends_in);
                    return Some(size);
                }
                Err(error) => {
                    tracing::debug!(%digest, host = %host.id, %error, "cannot get the size of content from its holder");
                }
            }
        }
        None
    }

    /// Removes the content here at the time at which its holder removes it.
    fn ends_in(&self, digest: &Digest, size: u64, time: Option<Duration>) {
        let Some(time) = time else { return };
        let term = RetentionTerm::lasting(time, false);
        if let Err(error) = self.downloads.parts().store.set_term(digest, size, term) {
            tracing::debug!(%digest, %error, "cannot limit how long content is kept");
        }
    }

    /// Stores a file and makes it available to the cluster.
    pub(super) async fn put(
        &self,
        digest: Digest,
        size: u64,
        options: PutOptions,
        body: Body,
        expects_continue: bool,
    ) -> Result<Response<Body>, FileRefusal> {
        let mut body = body.into_data_stream();
        let taken = self.take(digest, size, options, &mut body).await;
        // A client that is still sending would see a broken connection instead of the response.
        // With `expects_continue`, it has sent nothing yet and waits for permission.
        while !expects_continue
            && let Ok(Some(Ok(_))) = timeout(PUT_STALL_TIMEOUT, body.next()).await
        {}
        taken
    }

    async fn take(
        &self,
        digest: Digest,
        size: u64,
        options: PutOptions,
        body: &mut BodyDataStream,
    ) -> Result<Response<Body>, FileRefusal> {
        if size > MAX_SIZE {
            let message = "files of more than 1 TiB are refused";
            return Err(FileRefusal::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        if self.downloads.parts().store.size_of(&digest) != Some(size) {
            self.receive_body(digest, size, body).await?;
        }
        if let Some(time) = options.term {
            let term = RetentionTerm::lasting(time, true);
            let set = self.downloads.parts().store.set_term(&digest, size, term);
            set.map_err(|error| {
                FileRefusal::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
            })?;
        }
        if options.replicas > 0 {
            self.replicate(&digest, size, options.replicas, options.term)
                .await?;
        }
        let mut response = Response::new(Body::from(format!("{digest}\n")));
        *response.status_mut() = StatusCode::CREATED;
        Ok(response)
    }

    async fn receive_body(
        &self,
        digest: Digest,
        size: u64,
        chunks: &mut BodyDataStream,
    ) -> Result<(), FileRefusal> {
        let store = &self.downloads.parts().store;
        let to_refusal = |error: StoreError| match error {
            StoreError::Mismatch { .. } => {
                let message = format!("what was sent does not have the digest {digest}");
                FileRefusal::new(StatusCode::BAD_REQUEST, message)
            }
            StoreError::Full { .. } => {
                FileRefusal::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
            }
            error => FileRefusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        };
        if size == 0 {
            return store
                .put(&digest, bytes::Bytes::new())
                .await
                .map_err(to_refusal);
        }
        let writer = FileWriter::begin(self.downloads.parts(), digest, size).await;
        let mut writer = writer.map_err(to_refusal)?;
        let mut received = 0u64;
        loop {
            let chunk = timeout(PUT_STALL_TIMEOUT, chunks.next()).await;
            let Ok(chunk) = chunk else {
                let message = "the rest of the file was not received in time";
                return Err(FileRefusal::new(StatusCode::REQUEST_TIMEOUT, message));
            };
            let Some(chunk) = chunk else { break };
            let chunk = chunk.map_err(|_| {
                FileRefusal::new(
                    StatusCode::BAD_REQUEST,
                    "the file was not received completely",
                )
            })?;
            received += chunk.len() as u64;
            if received > size {
                break;
            }
            writer.push(chunk).await.map_err(to_refusal)?;
        }
        if received != size {
            let message = "the size of the file differs from Content-Length";
            return Err(FileRefusal::new(StatusCode::BAD_REQUEST, message));
        }
        writer.finish().await.map_err(to_refusal)
    }
}
