//! Requests to other nodes about imported images.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::imports::ImportExchange;
use darner_proto::invalid::Invalid;
use darner_proto::timeouts;
use http::Method;

use super::{PeerError, PeerRequest, Peers, read_bounded};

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

    async fn read(&self, host: &Host, request: PeerRequest) -> Result<Bytes, PeerError> {
        let body = read_bounded(self.send_with_timeout(host, request).await?);
        let body = tokio::time::timeout(timeouts::PEER_RESPONSE, body).await;
        body.map_err(|_| PeerError::Silent)?
    }
}
