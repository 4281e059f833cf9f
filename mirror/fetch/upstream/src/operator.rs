//! The one way to send the registry a request with the operator's credentials in place of a
//! client's: for preheats and repairs, and in the repositories that the operator has opened to all
//! clients (`open_repositories`).
//!
//! What such a request reads stays private content. Only this node's settings open it, so nothing
//! on disk or on another node depends on them. The [service](crate::tower_stack) has the other use
//! of these credentials, for public content. The registry's caches have [logins of their
//! own](crate::cache_logins).
//!
//! If the account is refused, a client's own credentials still count. In an outage, a node serves
//! what it has served from an open repository for an hour, by digest and unless it restarts.

use std::sync::Arc;

use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::RepositoryName;
use darner_proto::pattern::is_like;
use darner_proto::timeouts::HELD_NAME;
use darner_service::telemetry::with_causes;
use darner_service_settings::UpstreamSettings;
use futures_util::future::BoxFuture;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use tokio::time::{Instant, timeout};

use super::error::UpstreamFault;
use super::{Access, ForwardedResponse, Upstream, UpstreamError};
use crate::endpoint::Endpoint;
use crate::request::{RegistryRequest, RequestAccount};
use crate::token::RegistryToken;

impl Upstream {
    /// Whether every client may read the repository with the operator's credentials.
    pub fn opens(&self, repository: &RepositoryName) -> bool {
        is_open(&self.inner.setup.settings, repository)
    }

    /// Calls `send` with the operator's `Authorization` header, and once more if the registry has
    /// revoked a cached one. `None` if this node has no credentials, or the registry demands none.
    pub async fn as_operator<T, F: Future<Output = T>>(
        &self,
        repository: &RepositoryName,
        deadline: Instant,
        send: impl Fn(HeaderValue) -> F,
    ) -> Result<Option<T>, UpstreamError> {
        let last = self.last_operator_header(repository).await;
        let Some(header) = self.operator_header(repository, deadline).await? else {
            return Ok(None);
        };
        let was_cached = last.as_ref() == Some(&header);
        let sent = send(header).await;
        // A header leaves the cache when the registry refuses it.
        if !was_cached || self.last_operator_header(repository).await.is_some() {
            return Ok(Some(sent));
        }
        match self.operator_header(repository, deadline).await {
            Ok(Some(header)) => Ok(Some(send(header).await)),
            _ => Ok(Some(sent)),
        }
    }

    /// As [`Upstream::forward`], but for an open repository with the operator's credentials first.
    pub async fn forward_opened(
        &self,
        request: RegistryRequest,
        deadline: Instant,
    ) -> Result<ForwardedResponse, UpstreamError> {
        let repository = &request.repository;
        let send = |header| {
            let mut request = request.clone();
            request.headers.insert(AUTHORIZATION, header);
            request.account = RequestAccount::SignedIn(None);
            Box::pin(self.forward(request))
        };
        if self.opens(repository)
            && let Ok(Some(forwarded)) =
                Box::pin(self.as_operator(repository, deadline, send)).await
        {
            let forwarded = forwarded?;
            // Some registries hide what an account may not read.
            let is_hidden = forwarded.status == 404 && request.headers.contains_key(AUTHORIZATION);
            if !is_hidden && !matches!(forwarded.status, 401 | 403) {
                return Ok(forwarded);
            }
        }
        self.forward(request).await
    }

    /// The header under which the operator may have grants. It costs no request.
    pub async fn last_operator_header(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        Some(self.last_operator_token(repository).await?.header.clone())
    }

    async fn last_operator_token(&self, repository: &RepositoryName) -> Option<Arc<RegistryToken>> {
        let Endpoint {
            transport, tokens, ..
        } = &*self.inner.registry;
        tokens
            .last(&transport.origin.repository(repository), Access::Configured)
            .await
    }

    /// The header from the operator's credentials; `None` if the registry demands none.
    pub(super) fn operator_sign_in<'a>(
        &'a self,
        repository: &'a RepositoryName,
    ) -> BoxFuture<'a, Result<Option<HeaderValue>, UpstreamFault>> {
        Box::pin(async move {
            let Endpoint {
                transport,
                tokens,
                challenges,
                ..
            } = &*self.inner.registry;
            let Some(challenge) = self.challenge_for(Some(repository)).await? else {
                return Ok(None);
            };
            let name = transport.origin.repository(repository);
            let token = tokens
                .answer(transport, &name, Access::Configured, &challenge)
                .await;
            if token.is_err() {
                // The token service may have moved.
                challenges.forget(&name).await;
            }
            Ok(token?.map(|token| token.header.clone()))
        })
    }

    /// Signs in if necessary, and falls back to the last header if the registry or its token
    /// service does not answer.
    fn operator_header<'a>(
        &'a self,
        repository: &'a RepositoryName,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<HeaderValue>, UpstreamError>> {
        Box::pin(async move {
            let registry = &self.inner.registry;
            if !registry.tokens.has_credentials() {
                return Ok(None);
            }
            let last = self.last_operator_token(repository).await;
            let left = deadline - Instant::now();
            let wait = match &last {
                // Reading the credentials may run a helper, which is too slow for every request.
                Some(last) if last.is_valid() => return Ok(Some(last.header.clone())),
                Some(_) if self.status(Some(repository)).is_silent => {
                    registry.transport.failures.hosts.short_wait()
                }
                // The last header needs time for a request of its own. A client that waits for a
                // held name gives a slow sign-in all of it.
                Some(_) if left < HELD_NAME => left * 2 / 5,
                _ => left,
            };
            let signed_in = timeout(wait, self.operator_sign_in(repository)).await;
            signed_in.unwrap_or(Err(UpstreamFault::TimedOut(wait))).or_else(|fault| {
            let last = last.filter(|_| fault.is_outage());
            let error = self.inner.to_error(fault);
            tracing::warn!(%repository, error = %with_causes(&error), "cannot sign in with the configured credentials");
            last.map(|last| Some(last.header.clone())).ok_or(error)
        })
        })
    }
}

fn is_open(settings: &UpstreamSettings, repository: &RepositoryName) -> bool {
    let matches = |name: &str| {
        let mut patterns = settings.open_repositories.iter();
        patterns.any(|pattern| is_like(pattern, name))
    };
    match settings.name.as_str() {
        _ if settings.open_repositories.is_empty() => false,
        // Each revision of a model is a repository.
        REGISTRY => Revision::of_name(repository.as_str()).is_some_and(|revision| {
            let model = revision.repository.to_ascii_lowercase();
            matches(&format!("{}{model}", revision.kind.prefix()))
        }),
        _ => matches(repository.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opening(registry: &str, patterns: &[&str]) -> UpstreamSettings {
        UpstreamSettings {
            open_repositories: patterns.iter().map(|it| (*it).to_owned()).collect(),
            ..UpstreamSettings::new(registry.parse().unwrap(), "https://r.test", 1)
        }
    }

    #[test]
    fn only_repositories_that_match_as_a_whole_are_open() {
        let settings = opening("r.test", &["team/app", "shared/*"]);
        for (name, expected) in [
            ("team/app", true),
            ("shared/a/b", true),
            ("team/app2", false),
            ("team/app/secret", false),
            ("other/team/app", false),
            ("shared", false),
            ("shared-not/a", false),
        ] {
            assert_eq!(
                is_open(&settings, &name.parse().unwrap()),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn a_model_is_open_in_every_revision_and_spelling() {
        let settings = opening(REGISTRY, &["team/model-1b", "lab/*", "datasets/team/data"]);
        for (name, expected) in [
            ("Team/Model-1B", true),
            ("team/model-1b@refs/pr/1", true),
            ("lab/any@v2", true),
            ("datasets/team/data", true),
            ("team/model-1b-x", false),
            ("team/data", false),
            ("datasets/lab/any", false),
            ("team@model-1b", false),
            ("lab@any", false),
        ] {
            let revision: Revision = format!("hf://{name}").parse().expect(name);
            assert_eq!(
                is_open(&settings, &revision.name().unwrap()),
                expected,
                "{name}"
            );
        }
    }
}
