//! Resolves content as the operator: anonymously, or with the credentials that this node is configured with. Private
//! images go to the store for private content, and clients get them only if they are allowed to read them.

use std::time::Duration;

use darner_proto::name::Repository;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, header};
use tokio::time::Instant;

use super::{Caller, CallerKind, ContentService, ResolveError};
use crate::content::access::checker::MANIFESTS;

/// No client waits, so registries get more time.
const TIMEOUT: Duration = Duration::from_secs(30);

impl ContentService {
    pub(crate) fn operator<'a>(&'a self, repository: &'a Repository) -> Caller<'a> {
        Caller {
            kind: CallerKind::Operator,
            headers: self.own_credentials(repository).boxed(),
            // They are stored on this machine already.
            may_send_passwords: true,
            deadline: Instant::now() + TIMEOUT,
        }
    }

    async fn own_credentials(&self, repository: &Repository) -> Result<HeaderMap, ResolveError> {
        let upstream = self.0.public.parts().upstreams.get(&repository.registry);
        let upstream = upstream.ok_or(ResolveError::NotPublic)?;
        let credential = upstream.own_credential(&repository.name).await;
        let credential = credential.map_err(|error| {
            ResolveError::Unavailable(error.failure_cause().with_detail(with_causes(&error)))
        })?;
        Ok(HeaderMap::from_iter([
            (header::ACCEPT, HeaderValue::from_static(MANIFESTS)),
            (
                header::AUTHORIZATION,
                credential.ok_or(ResolveError::NotPublic)?,
            ),
        ]))
    }
}
