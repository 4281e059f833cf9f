//! In a repository that the operator has opened, every client reads as the operator. The registry checks that credential
//! like any client's, so grants, links and the private store apply unchanged.

use darner_proto::name::Repository;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, header};
use tokio::time::Instant;

use super::{Caller, CallerKind, ContentService, Descriptor, ResolveError};
use crate::content::access::checker::MANIFESTS;
use crate::sources::upstream::Upstream;

impl ContentService {
    /// Calls `resolve` for the operator if the repository is open, else for `caller`. A client's own credentials still
    /// count where the operator's fail.
    pub(super) async fn resolve_opened<'a, F>(
        &self,
        repository: &Repository,
        caller: Caller<'a>,
        resolve: impl Fn(Caller<'a>) -> F,
    ) -> Result<Descriptor, ResolveError>
    where
        F: Future<Output = Result<Descriptor, ResolveError>>,
    {
        let upstream = self.opening_upstream(repository);
        let Some(upstream) = upstream.filter(|_| caller.kind != CallerKind::Operator) else {
            return resolve(caller).await;
        };
        let as_operator = || Box::pin(resolve(operator(&upstream, repository, caller.deadline)));
        let had_credential = upstream.cached_credential(&repository.name).await.is_some();
        let mut resolved = as_operator().await;
        // The registry has revoked a cached token. The next attempt signs in again.
        if had_credential
            && matches!(resolved, Err(ResolveError::Denied))
            && upstream.cached_credential(&repository.name).await.is_none()
        {
            resolved = as_operator().await;
        }
        match resolved {
            Ok(_) | Err(ResolveError::Blocked) => resolved,
            Err(_) if caller.kind == CallerKind::WithCredentials => Box::pin(resolve(caller)).await,
            Err(_) => resolved,
        }
    }

    /// The registry of an open repository; `None` for other repositories.
    pub(super) fn opening_upstream(&self, repository: &Repository) -> Option<Upstream> {
        let upstream = self.0.public.parts().upstreams.get(&repository.registry)?;
        upstream.opens(&repository.name).then_some(upstream)
    }
}

fn operator(upstream: &Upstream, repository: &Repository, deadline: Instant) -> Caller<'static> {
    let (upstream, name) = (upstream.clone(), repository.name.clone());
    let headers = async move {
        let credential = upstream.opening_credential(&name, deadline).await;
        let credential = credential.ok_or(ResolveError::NotPublic)?;
        Ok(HeaderMap::from_iter([
            (header::ACCEPT, HeaderValue::from_static(MANIFESTS)),
            (header::AUTHORIZATION, credential),
        ]))
    };
    Caller {
        kind: CallerKind::WithCredentials,
        headers: headers.boxed(),
        // The password crosses no client's connection.
        may_send_passwords: true,
        deadline,
    }
}
