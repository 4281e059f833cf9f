//! Resolves content as the operator: anonymously, or with the credentials that this node is configured with. Private
//! images go to the store for private content, and clients get them only if they are allowed to read them.

use std::time::{Duration, SystemTime};

use darner_proto::name::Repository;
use darner_service::telemetry::with_causes;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, header};
use tokio::time::Instant;

use super::Preheater;
use super::failure::PreheatError;
use crate::content::access::checker::MANIFESTS;
use crate::content::access::manifests::ManifestError;
use crate::content::service::{Caller, CallerKind, ResolveError};

/// No client waits, so registries get more time.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Preheater {
    pub(super) fn operator<'a>(&'a self, repository: &'a Repository) -> Caller<'a> {
        Caller {
            kind: CallerKind::Operator,
            headers: self.own_credentials(repository).boxed(),
            // They are stored on this machine already.
            may_send_passwords: true,
            deadline: Instant::now() + TIMEOUT,
        }
    }

    async fn own_credentials(&self, repository: &Repository) -> Result<HeaderMap, ResolveError> {
        let upstream = self.upstreams.get(&repository.registry);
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

impl From<ResolveError> for PreheatError {
    fn from(error: ResolveError) -> Self {
        match error {
            ResolveError::Blocked => Self::Blocked,
            ResolveError::NotFound | ResolveError::Removed(_) => Self::NotFound(SystemTime::now()),
            ResolveError::NotPublic => Self::NotPublic,
            ResolveError::Denied => Self::Denied,
            ResolveError::AccessUnknown(Some(cause))
            | ResolveError::Manifest(ManifestError::Failed(cause)) => {
                Self::Unavailable(cause.to_string())
            }
            ResolveError::Undescribed | ResolveError::AccessUnknown(None) => {
                Self::Unavailable("the registry does not describe the image".to_owned())
            }
            ResolveError::Manifest(_) => {
                Self::Unavailable("the manifest was not received".to_owned())
            }
            ResolveError::Unavailable(failure) => Self::Unavailable(failure.detail),
        }
    }
}
