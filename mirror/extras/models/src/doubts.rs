//! Asks the hub, with the client's own credentials, before a doubtful manifest answers the client.
//!
//! A manifest is doubtful in two cases:
//!
//! - It is stale. The cluster's look-up has failed, but the hub may answer this client: it has
//!   separate quotas for each token and address, and for its API and its files.
//! - The hub has reported its commit as missing. A cached branch names such a commit after its
//!   history is rewritten.
//!
//! That costs the hub one request, of the kind that the client would send without a mirror.
//!
//! After a rewritten history, one download on each node can still fail with `RevisionNotFound`. In
//! an outage, lists lack what `expand` adds, and the only listed branch is `main`.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use darner_mirror_content::{Freshness, MAX_STALE_AGE};
use darner_mirror_files::FileRequest;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::hub::request::{ModelObject, ModelRequest};
use darner_mirror_upstream::hub::{COMMIT, MAX_DOCUMENT, is_unavailable};
use darner_proto::hub::Revision;
use futures_util::FutureExt as _;
use tokio::time::timeout;

use crate::descriptions::CommitJson;
use crate::lists::KnownRevision;
use crate::{ModelCall, NotShared, answers, repository_key};

/// How long a client waits for the hub if a manifest can answer in its place.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// After such a timeout, clients do not wait for the hub for this long.
const SILENT_FOR: Duration = Duration::from_secs(30);
const MAX_OUTDATED: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct RevisionDoubts {
    /// Revisions, each with a commit that the hub has since denied or replaced. A missing commit is
    /// paired with itself.
    outdated: LazyCache<(Revision, String), ()>,
    /// Has an entry while the hub counts as silent.
    silent: LazyCache<(), ()>,
}

/// What the hub tells a client about a revision.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HubVerdict {
    Commit(String),
    /// The repository has no such revision.
    Missing,
    /// A refusal of this client, or a redirect to another name.
    Other,
    Unavailable,
}

impl Default for RevisionDoubts {
    fn default() -> Self {
        Self {
            outdated: LazyCache::expiring(MAX_OUTDATED, MAX_STALE_AGE),
            silent: LazyCache::expiring(1, SILENT_FOR),
        }
    }
}

impl RevisionDoubts {
    /// Learns from the hub's response to any request about `revision` whether that commit exists.
    pub(crate) async fn observe(&self, revision: &Revision, verdict: &HubVerdict) {
        if !revision.is_commit() {
            return;
        }
        let key = key(revision, revision);
        match verdict {
            HubVerdict::Missing => self.outdated.insert(key, ()).await,
            HubVerdict::Commit(_) => self.outdated.invalidate(&key).await,
            HubVerdict::Other | HubVerdict::Unavailable => {}
        }
    }

    pub(crate) fn is_missing(&self, commit: &Revision) -> bool {
        self.outdated.contains_key(&key(commit, commit))
    }
}

fn key(revision: &Revision, commit: &Revision) -> (Revision, String) {
    let revision = repository_key(revision).at(&revision.revision);
    (revision, commit.revision.clone())
}

impl HubVerdict {
    /// By the status and the headers of a response.
    pub(crate) fn of(response: &Response<Body>) -> Self {
        let (status, headers) = (response.status(), response.headers());
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let has_entry = status.as_u16() < 400;
        match text(COMMIT) {
            _ if is_unavailable(status) => Self::Unavailable,
            Some(commit) if has_entry || answers::is_no_entry(response) => {
                Self::Commit(commit.to_owned())
            }
            _ if text(answers::ERROR) == Some("RevisionNotFound") => Self::Missing,
            // Such as a proxy's page.
            _ if status.is_success() => Self::Unavailable,
            _ => Self::Other,
        }
    }
}

impl ModelCall<'_> {
    /// The manifest that answers the request: `cached`, or that of the commit which the hub names
    /// in its place.
    pub(crate) async fn confirmed(
        &self,
        request: &ModelRequest,
        cached: KnownRevision,
    ) -> Result<KnownRevision, NotShared> {
        let (doubts, revision) = (&self.models.doubts, &request.revision);
        let (key, is_missing) = (
            key(revision, &cached.commit),
            doubts.is_missing(&cached.present_commit()),
        );
        if !is_missing && cached.manifest.freshness != Freshness::Stale {
            doubts.outdated.invalidate(&key).await;
            return Ok(cached);
        }
        let verdict = self.verdict(request).await;
        doubts.observe(revision, &verdict).await;
        match verdict {
            HubVerdict::Commit(commit) if commit == cached.commit.revision => {
                doubts.outdated.invalidate(&key).await;
                Ok(cached)
            }
            HubVerdict::Commit(commit) if !revision.is_commit() => {
                doubts.outdated.insert(key, ()).await;
                self.with_new_deadline().known(&revision.at(&commit)).await
            }
            _ if self.overrules_hub(revision) => Ok(cached),
            HubVerdict::Unavailable if !is_missing && !doubts.outdated.contains_key(&key) => {
                Ok(cached)
            }
            HubVerdict::Missing => {
                doubts.outdated.insert(key, ()).await;
                Err(NotShared::Unknown)
            }
            _ => Err(NotShared::Unknown),
        }
    }

    async fn verdict(&self, request: &ModelRequest) -> HubVerdict {
        let silent = &self.models.doubts.silent;
        // The hub gets a request that wants more first, and has just failed it.
        if request.wants_more || self.hub.status(None).is_silent || silent.contains_key(&()) {
            return HubVerdict::Unavailable;
        }
        let token = self.authorization().cloned();
        let headers = HeaderMap::from_iter(token.map(|token| (header::AUTHORIZATION, token)));
        let asked = async {
            match request.object {
                ModelObject::File(_) => HubVerdict::of(&self.head_at_hub(self.url, &headers).await),
                _ => self.verdict_of_api(&request.revision, &headers).await,
            }
        };
        let Ok(verdict) = timeout(CONFIRM_TIMEOUT, asked.boxed()).await else {
            silent.insert((), ()).await;
            return HubVerdict::Unavailable;
        };
        verdict
    }

    async fn verdict_of_api(&self, revision: &Revision, headers: &HeaderMap) -> HubVerdict {
        let path = format!("{}?expand=sha", revision.api("revision"));
        let Some(url) = self.hub.at_hub(&path) else {
            return HubVerdict::Unavailable;
        };
        let request = FileRequest {
            method: &Method::GET,
            url: &url,
            headers,
            ..self.file_request()
        };
        let response = self.forward(&request, None).await;
        if response.status() != StatusCode::OK {
            return HubVerdict::of(&response);
        }
        let body = axum::body::to_bytes(response.into_body(), MAX_DOCUMENT).await;
        let named = body
            .ok()
            .and_then(|body| serde_json::from_slice(&body).ok());
        named.map_or(HubVerdict::Unavailable, |CommitJson { sha }| {
            HubVerdict::Commit(sha)
        })
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;

    use super::*;

    #[test]
    fn only_failures_and_rate_limits_make_the_hub_unavailable() {
        let (commit, named) = (("x-repo-commit", "c"), || {
            HubVerdict::Commit("c".to_owned())
        });
        let code = |code| ("x-error-code", code);
        for (status, given, expected) in [
            (200, vec![commit], named()),
            (302, vec![commit], named()),
            (404, vec![commit, code("EntryNotFound")], named()),
            (404, vec![code("RevisionNotFound")], HubVerdict::Missing),
            (404, vec![code("RepoNotFound")], HubVerdict::Other),
            (403, vec![commit, code("GatedRepo")], HubVerdict::Other),
            (451, vec![], HubVerdict::Other),
            (307, vec![], HubVerdict::Other),
            (429, vec![commit], HubVerdict::Unavailable),
            (503, vec![], HubVerdict::Unavailable),
            (200, vec![], HubVerdict::Unavailable),
        ] {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::from_u16(status).unwrap();
            *response.headers_mut() = headers(&given);
            assert_eq!(HubVerdict::of(&response), expected, "{status} {given:?}");
        }
    }
}
