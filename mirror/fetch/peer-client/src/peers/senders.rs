//! Asks other nodes what registries have sent them.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::name::Repository;
use http::{HeaderValue, Method};

use super::{PeerError, PeerRequest, Peers, read_bounded};

/// Lists the registries that have sent the pieces or the manifest of a response.
pub const SENDERS: &str = "darner-senders";

impl Peers {
    /// The value of [`SENDERS`] for content that `host` holds.
    pub async fn senders(
        &self,
        host: &Host,
        digest: &Digest,
    ) -> Result<Option<HeaderValue>, PeerError> {
        let request = PeerRequest::new(Method::GET, format!("/tasks/{digest}/senders"));
        Ok(self
            .send_with_timeout(host, request)
            .await?
            .headers_mut()
            .remove(SENDERS))
    }

    /// Has `host` read a range of a blob from the registry, or all of it. Returns the JSON of the
    /// result. The caller limits the time.
    pub async fn excerpt(
        &self,
        host: &Host,
        repository: &Repository,
        (digest, size): (&Digest, u64),
        is_whole: bool,
    ) -> Result<Bytes, PeerError> {
        let query = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("registry", repository.registry.as_str())
            .append_pair("repository", repository.name.as_str())
            .finish();
        let path = format!("/tasks/{digest}/excerpt?size={size}&whole={is_whole}&{query}");
        read_bounded(
            self.send(host, PeerRequest::new(Method::POST, path))
                .await?,
        )
        .await
    }
}
