//! Reuses the hub's own description of a model for as long as the branch stays at its commit.
//!
//! Loaders ask for it several times at each start, and the hub allows an address only a hundred
//! calls a minute. A manifest could answer them, but lacks the counts of downloads that other
//! clients want.

use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Response, StatusCode};
use darner_mirror_content::Freshness;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::gzip::unpacked;
use darner_mirror_upstream::hub::MAX_DOCUMENT;
use darner_mirror_upstream::hub::api_waits::credentials;
use darner_mirror_upstream::hub::request::ModelRequest;
use darner_proto::digest::Digest;
use serde::Deserialize;

use crate::ModelCall;

const MAX_CACHED_BYTES: u64 = 8 << 20;
/// The age up to which the counts are served.
const DESCRIPTION_TTL: Duration = Duration::from_secs(600);

/// By a hash of the URL and the client's token.
#[derive(Debug)]
pub(crate) struct HubDescriptions(LazyCache<Digest, HubDescription>);

#[derive(Debug, Clone)]
struct HubDescription {
    commit: String,
    json: Bytes,
}

#[derive(Deserialize)]
pub(crate) struct CommitJson {
    pub(crate) sha: String,
}

impl Default for HubDescriptions {
    fn default() -> Self {
        let size = |_: &Digest, it: &HubDescription| it.json.len() + 256;
        Self(LazyCache::sized(
            MAX_CACHED_BYTES,
            size,
            Some(DESCRIPTION_TTL),
        ))
    }
}

impl ModelCall<'_> {
    /// The last description that the hub gave this request. The look-up of the branch also checks
    /// the client's access.
    pub(crate) async fn reused_description(
        &self,
        request: &ModelRequest,
    ) -> Option<Response<Body>> {
        let last = self
            .models
            .descriptions
            .0
            .get(&self.description_key())
            .await?;
        let known = self.known(&request.revision).await.ok()?;
        let is_current = known.manifest.freshness == Freshness::Current
            && known.commit.revision == last.commit
            && !self.models.doubts.is_missing(&known.present_commit());
        is_current.then(|| crate::answers::json(last.json))
    }

    /// Notes the hub's response. `None` if its body cannot be read, and the request must be sent
    /// again.
    pub(crate) async fn note_description(
        &self,
        response: Response<Body>,
    ) -> Option<Response<Body>> {
        let key = self.description_key();
        if response.status() != StatusCode::OK {
            return Some(response);
        }
        let (head, body) = response.into_parts();
        let body = to_bytes(body, MAX_DOCUMENT).await.ok()?;
        let json = unpacked(body.clone(), MAX_DOCUMENT).unwrap_or_default();
        if let Ok(CommitJson { sha: commit }) = serde_json::from_slice(&json) {
            let description = HubDescription { commit, json };
            self.models.descriptions.0.insert(key, description).await;
        }
        Some(Response::from_parts(head, Body::from(body)))
    }

    fn description_key(&self) -> Digest {
        let token = credentials(&self.head.headers);
        Digest::sha256(&[self.url.as_str().as_bytes(), b" ", &token].concat())
    }
}
