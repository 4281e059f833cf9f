//! Repositories that the operator has opened to all clients (`open_repositories`), and the credential that reads them.
//!
//! Their content stays private content. Only this node's settings open it, so nothing on disk or on another node
//! depends on them.

use std::time::Duration;

use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::RepositoryName;
use darner_proto::pattern::is_like;
use darner_service::settings::UpstreamSettings;
use darner_service::telemetry::with_causes;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use tokio::time::{Instant, timeout_at};

use super::{Access, Relay, Relayed, Upstream, UpstreamError};
use crate::cache::LazyCache;

/// As long as a grant lasts while the registry is unreachable.
const KEPT_FOR: Duration = Duration::from_secs(60 * 60);
const MAX_REPOSITORIES: u64 = 10_000;

/// The last header for each open repository. Grants belong to a header, and an unreachable registry issues no new one.
pub(super) struct OpeningCredentials(LazyCache<RepositoryName, HeaderValue>);

impl Default for OpeningCredentials {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_REPOSITORIES, KEPT_FOR))
    }
}

impl Upstream {
    /// Whether every client may read the repository with the operator's credentials.
    pub fn opens(&self, repository: &RepositoryName) -> bool {
        is_open(&self.inner.setup.settings, repository)
    }

    /// The operator's `Authorization` header for an open repository. `None` for other repositories, and if there is none
    /// by `deadline`.
    pub async fn opening_credential(
        &self,
        repository: &RepositoryName,
        deadline: Instant,
    ) -> Option<HeaderValue> {
        if !self.opens(repository) {
            return None;
        }
        let kept = &self.inner.opening.0;
        let last = kept.get(repository).await;
        if last.is_some() && self.is_unreachable() {
            return last;
        }
        let current = match self.cached_credential(repository).await {
            Some(cached) => cached,
            None => self.new_credential(repository, last, deadline).await?,
        };
        kept.insert(repository.clone(), current.clone()).await;
        Some(current)
    }

    /// As [`Upstream::relay`], but for an open repository with the operator's credentials first.
    pub async fn relay_opened(
        &self,
        repository: &RepositoryName,
        request: Relay,
        deadline: Instant,
    ) -> Result<Relayed, UpstreamError> {
        // The second attempt replaces a cached token that the registry has revoked.
        let attempts = match self.opens(repository) {
            true => 1 + usize::from(self.cached_credential(repository).await.is_some()),
            false => 0,
        };
        for _ in 0..attempts {
            let Some(credential) = self.opening_credential(repository, deadline).await else {
                break;
            };
            let mut as_operator = request.clone();
            let has_own = as_operator
                .headers
                .insert(AUTHORIZATION, credential)
                .is_some();
            let relayed = Box::pin(self.relay(as_operator)).await?;
            match relayed.status {
                401 | 403 => {}
                // Some registries hide what an account may not read.
                404 if has_own => break,
                _ => return Ok(relayed),
            }
        }
        self.relay(request).await
    }

    /// The operator's header for a repository, unless it has expired or the registry has refused it.
    pub async fn cached_credential(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        let requester = &self.inner.registry.requester;
        let name = requester.transport.origin.repository(repository);
        let key = requester.tokens.key(&name, Access::Configured);
        let (header, access) = requester.tokens.cached(&key).await?;
        (access == Access::Configured).then_some(header)
    }

    /// Signs in, and falls back to `last` if the registry or its token service does not answer.
    async fn new_credential(
        &self,
        repository: &RepositoryName,
        last: Option<HeaderValue>,
        deadline: Instant,
    ) -> Option<HeaderValue> {
        let requester = &self.inner.registry.requester;
        let name = requester.transport.origin.repository(repository);
        // The last header needs time for a request of its own.
        let reserved = last.as_ref().map_or(Duration::ZERO, |_| {
            deadline.saturating_duration_since(Instant::now()) / 2
        });
        let signed_in = Box::pin(requester.own_credential(&name));
        match timeout_at(deadline - reserved, signed_in).await {
            Ok(Ok(header)) => header,
            Ok(Err(fault)) => {
                let is_outage = fault.is_transient() || fault.is_timed_out() || fault.is_limit();
                let error = with_causes(&self.inner.to_error(fault));
                tracing::warn!(%repository, %error, "cannot sign in for an open repository");
                last.filter(|_| is_outage)
            }
            Err(_) => last,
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
