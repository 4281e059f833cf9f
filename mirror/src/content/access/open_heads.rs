//! Finds registries that check access for `GET` but not for `HEAD`, as behind a proxy with a rule for one method. There a
//! successful `HEAD` says nothing about a client, and a `GET` has to.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use http::{Method, header};

use super::checker::{AccessChecker, AccessRequest, path_of};
use crate::cache::LazyCache;

const MAX_REPOSITORIES: u64 = 10_000;
/// How long an anonymous `HEAD` stands for the others of its repository.
const TTL: Duration = Duration::from_secs(3600);

/// Whether an anonymous `HEAD` succeeds, by repository and by whether it is for a blob. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct OpenHeads(Arc<LazyCache<(Repository, bool), bool>>);

impl Default for OpenHeads {
    fn default() -> Self {
        Self(Arc::new(LazyCache::expiring(MAX_REPOSITORIES, TTL)))
    }
}

impl OpenHeads {
    /// Whether upstream answers `HEAD` for this content to any client. Only a success and a refusal are remembered.
    pub(super) async fn is_open(
        &self,
        checker: &AccessChecker,
        request: &AccessRequest<'_>,
    ) -> bool {
        let is_blob = matches!(request.target, ResolveTarget::Blob(_));
        let ask = async {
            let mut headers = request.headers.clone();
            headers.remove(header::AUTHORIZATION);
            let anonymous = AccessRequest {
                headers: &headers,
                ..*request
            };
            let answer =
                checker.request_upstream(&anonymous, Method::HEAD, path_of(request.target));
            match answer.await.map(|answer| answer.status) {
                Ok(200..300) => Ok(true),
                Ok(401 | 403) => Ok(false),
                _ => Err(()),
            }
        };
        let is_open = self
            .0
            .try_get_with((request.repository.clone(), is_blob), ask);
        is_open.await.unwrap_or(false)
    }
}
