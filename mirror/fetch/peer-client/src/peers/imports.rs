//! Requests to other nodes about imported images.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::invalid::Invalid;
use darner_proto::timeouts;
use darner_proto_reports::imports::ImportExchange;
use darner_proto_reports::imports::holders::{
    self, CopyAnswer, HolderQuery, HolderReport, UploadId,
};
use darner_service_identity::PeerCaller;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use http::Method;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{PeerError, PeerRequest, Peers, accepted, is_expected_peer, read_bounded};

/// A copy fails if no byte of it moves for this long. The receiver syncs its disk before it
/// answers.
const COPY_STALL: Duration = Duration::from_secs(30);

impl Peers {
    pub async fn exchange_imports(
        &self,
        host: &Host,
        message: &ImportExchange,
    ) -> Result<ImportExchange, PeerError> {
        let mut request = PeerRequest::new(Method::POST, "/imports".to_owned());
        request.body = message.to_json().into();
        Ok(ImportExchange::parse(&self.read(host, request).await?)?)
    }

    /// Sends entries that the node takes as unconfirmed. Returns the ids of all that it has.
    pub async fn offer_imports(
        &self,
        host: &Host,
        message: &ImportExchange,
    ) -> Result<ImportExchange, PeerError> {
        self.post(host, "/imports/unconfirmed".to_owned(), message.to_json())
            .await
    }

    pub async fn holder_report(
        &self,
        host: &Host,
        query: &HolderQuery,
    ) -> Result<HolderReport, PeerError> {
        // Only maps with keys that are no strings can fail.
        let json = serde_json::to_vec(query).unwrap_or_default();
        self.post(host, "/imports/report".to_owned(), json).await
    }

    /// Asks a node to keep a blob.
    pub async fn claim_copy(
        &self,
        host: &Host,
        digest: &Digest,
        size: u64,
        upload: Option<UploadId>,
    ) -> Result<CopyAnswer, PeerError> {
        self.post(host, copy_path(digest, size, upload), Vec::new())
            .await
    }

    pub async fn send_copy(
        &self,
        host: &Host,
        digest: &Digest,
        size: u64,
        upload: Option<UploadId>,
        bytes: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<CopyAnswer, PeerError> {
        let moved = Arc::new(Notify::new());
        let signal = moved.clone();
        let frames = bytes.map_ok(move |chunk| {
            signal.notify_one();
            Frame::data(chunk)
        });
        let path = self.path(&copy_path(digest, size, upload));
        let request = http::Request::put(format!("{}://{}{path}", self.scheme, host.address))
            .header(http::header::CONTENT_LENGTH, size)
            .body(StreamBody::new(frames).boxed_unsync())
            .map_err(|error| Invalid::new("peer's address", error.to_string()))?;
        let sending = self.client.streaming.request(request);
        let answer = async {
            let response = sending
                .await
                .map_err(|error| PeerError::Unreachable(error.into()))?;
            if let Some(PeerCaller::Known(peer)) = response.extensions().get()
                && !is_expected_peer(peer, host)
            {
                return Err(PeerError::Another(peer.id.clone()));
            }
            Ok(holders::parse(&read_bounded(accepted(response)?).await?)?)
        };
        let stalled = async { while timeout(COPY_STALL, moved.notified()).await.is_ok() {} };
        tokio::select! {
            answer = answer => answer,
            () = stalled => Err(PeerError::Silent),
        }
    }

    async fn post<T: DeserializeOwned>(
        &self,
        host: &Host,
        path: String,
        json: Vec<u8>,
    ) -> Result<T, PeerError> {
        let mut request = PeerRequest::new(Method::POST, path);
        request.body = json.into();
        Ok(holders::parse(&self.read(host, request).await?)?)
    }

    /// A manifest of an imported image, checked against its digest.
    pub async fn imported_manifest(
        &self,
        host: &Host,
        digest: &Digest,
    ) -> Result<Bytes, PeerError> {
        let request = PeerRequest::new(Method::GET, format!("/imports/{digest}"));
        let bytes = self.read(host, request).await?;
        if !digest.matches(&bytes) {
            return Err(Invalid::new("manifest", "does not have its digest").into());
        }
        Ok(bytes)
    }

    pub(super) async fn read(&self, host: &Host, request: PeerRequest) -> Result<Bytes, PeerError> {
        let body = read_bounded(self.send_with_timeout(host, request).await?);
        let body = timeout(timeouts::PEER_RESPONSE, body).await;
        body.map_err(|_| PeerError::Silent)?
    }
}

fn copy_path(digest: &Digest, size: u64, upload: Option<UploadId>) -> String {
    let upload = upload.map(|id| format!("&upload={id}")).unwrap_or_default();
    format!("/imports/{digest}?size={size}{upload}")
}
