//! The one way to send a request with the operator's credentials in place of a client's: for preheats and repairs, and in
//! the repositories that the operator has opened to all clients (`open_repositories`).
//!
//! What such a request reads stays private content. Only this node's settings open it, so nothing on disk or on another
//! node depends on them. [`super::account`] has the other use of these credentials, for public content.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::RepositoryName;
use darner_proto::pattern::is_like;
use darner_service::settings::UpstreamSettings;
use darner_service::telemetry::with_causes;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use tokio::time::{Instant, timeout_at};

use super::error::UpstreamFault;
use super::{Access, ForwardedRequest, ForwardedResponse, Upstream, UpstreamError};

/// As long as a grant lasts while the registry is unreachable.
const KEPT_FOR: Duration = Duration::from_secs(60 * 60);
const MAX_REPOSITORIES: u64 = 10_000;

/// The last header for each repository. Grants belong to a header, and an unreachable registry issues no new one.
pub(super) struct OperatorHeaders(LazyCache<RepositoryName, HeaderValue>);

impl Default for OperatorHeaders {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_REPOSITORIES, KEPT_FOR))
    }
}

impl Upstream {
    /// Whether every client may read the repository with the operator's credentials.
    pub fn opens(&self, repository: &RepositoryName) -> bool {
        is_open(&self.inner.setup.settings, repository)
    }

    /// Calls `send` with the operator's `Authorization` header, and once more if the registry has revoked a cached one.
    /// `None` if this node has no credentials, or the registry demands none.
    pub async fn as_operator<T, F: Future<Output = T>>(
        &self,
        repository: &RepositoryName,
        deadline: Instant,
        send: impl Fn(HeaderValue) -> F,
    ) -> Result<Option<T>, UpstreamError> {
        let was_cached = self.cached_header(repository).await.is_some();
        let Some(header) = self.operator_header(repository, deadline).await? else {
            return Ok(None);
        };
        let sent = send(header).await;
        // A header leaves the cache when the registry refuses it.
        if !was_cached || self.cached_header(repository).await.is_some() {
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
        repository: &RepositoryName,
        request: ForwardedRequest,
        deadline: Instant,
    ) -> Result<ForwardedResponse, UpstreamError> {
        let send = |header| {
            let mut request = request.clone();
            request.headers.insert(AUTHORIZATION, header);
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

    /// The operator's header for a repository, unless it has expired or the registry has refused it.
    async fn cached_header(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        let requester = &self.inner.registry.requester;
        let name = requester.transport.origin.repository(repository);
        let key = requester.tokens.key(&name, Access::Configured);
        let (header, access) = requester.tokens.cached(&key).await?;
        (access == Access::Configured).then_some(header)
    }

    /// Signs in if necessary, and falls back to the last header if the registry or its token service does not answer.
    async fn operator_header(
        &self,
        repository: &RepositoryName,
        deadline: Instant,
    ) -> Result<Option<HeaderValue>, UpstreamError> {
        let requester = &self.inner.registry.requester;
        if !requester.has_credentials() {
            return Ok(None);
        }
        let kept = &self.inner.operator.0;
        let last = kept.get(repository).await;
        if last.is_some() && self.is_unreachable() {
            return Ok(last);
        }
        // Reading the credentials may run a helper, which is too slow for every request.
        if let Some(cached) = self.cached_header(repository).await {
            kept.insert(repository.clone(), cached.clone()).await;
            return Ok(Some(cached));
        }
        // The last header needs time for a request of its own.
        let left = deadline.saturating_duration_since(Instant::now());
        let left = if last.is_some() { left / 2 } else { left };
        let name = requester.transport.origin.repository(repository);
        let signed_in = Box::pin(requester.own_credential(&name));
        let signed_in = timeout_at(Instant::now() + left, signed_in).await;
        match signed_in.unwrap_or(Err(UpstreamFault::TimedOut(left))) {
            Ok(None) => Ok(None),
            Ok(Some(header)) => {
                kept.insert(repository.clone(), header.clone()).await;
                Ok(Some(header))
            }
            Err(fault) => {
                let is_outage = fault.is_transient() || fault.is_unreachable() || fault.is_limit();
                let error = self.inner.to_error(fault);
                tracing::warn!(%repository, error = %with_causes(&error), "cannot sign in with the configured credentials");
                last.filter(|_| is_outage).map(Some).ok_or(error)
            }
        }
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
