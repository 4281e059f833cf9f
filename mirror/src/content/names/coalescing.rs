//! Decides which look-up a caller may share, so that a pull sees every push that has ended before it began.
//!
//! A look-up that began before the caller arrived may have missed a push. Its answer is used only
//!
//! - if it found content by digest, or a tag that `tag_ttl` lets nodes cache;
//! - or if the registry is so slow that a stale answer is due. Otherwise no retry of a client would get an answer.

use std::time::Duration;

use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::answer::{LookupAnswer, PublicContent, digest_of};
use super::flights::{Flight, FlightPacing};
use super::{Resolver, UPSTREAM_TIMEOUT, upstream};

/// One request per name is under way, and two at a slow registry. A registry that answers within three seconds thus
/// answers every caller within [`UPSTREAM_TIMEOUT`].
const UPSTREAM_PACING: FlightPacing = FlightPacing {
    max_wait: Duration::from_millis(1500),
    max_running: 2,
};
/// Look-ups on the way to the request wait only briefly, since the waits add up.
const NODE_PACING: FlightPacing = FlightPacing {
    max_wait: Duration::from_millis(25),
    max_running: 256,
};

/// The key by which concurrent look-ups are coalesced.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Lookup {
    repository: Repository,
    target: ResolveTarget,
    by: LookupKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum LookupKind {
    /// For a client of this node: the repository's owners are asked first.
    Client,
    /// For another node, which takes this one for an owner: no other owner is asked.
    Peer,
    /// The request to the registry, which both kinds share.
    Upstream,
    /// For a copy of another seed's record. It never causes a request to the registry, which would cause the next copy.
    Replica,
}

impl LookupKind {
    pub(super) fn of(self, repository: &Repository, target: &ResolveTarget) -> Lookup {
        Lookup {
            repository: repository.clone(),
            target: target.clone(),
            by: self,
        }
    }
}

impl Resolver {
    /// The answer for a caller that arrived at `since`.
    pub(super) async fn join(&self, lookup: Lookup, since: Instant) -> LookupAnswer {
        let Some((began, earlier)) = self.inner.flights.running_before(&lookup, since) else {
            return self.start(lookup, since).await;
        };
        let is_overdue = || began.elapsed() >= UPSTREAM_TIMEOUT;
        if digest_of(&lookup.target).is_some() || self.fresh_for_ms(&lookup.repository) > 0 {
            return match earlier.await {
                LookupAnswer::NotFound | LookupAnswer::Removed(_) if !is_overdue() => {
                    self.start(lookup, since).await
                }
                answer => answer,
            };
        }
        let is_request = lookup.by == LookupKind::Upstream;
        let overdue = earlier.map(|answer| match answer {
            LookupAnswer::Found(found) if is_overdue() => {
                Some(LookupAnswer::Found(PublicContent {
                    stale: true,
                    ..found
                }))
            }
            LookupAnswer::Unavailable(_) => None,
            answer => is_overdue().then_some(answer),
        });
        tokio::select! {
            biased;
            answer = self.start(lookup, since) => answer,
            Some(answer) = overdue, if is_request => answer,
        }
    }

    /// A look-up that begins at `since` or later. It runs even if the result is dropped.
    pub(super) fn start(&self, lookup: Lookup, since: Instant) -> Flight<LookupAnswer> {
        let pacing = match lookup.by {
            LookupKind::Upstream | LookupKind::Replica => UPSTREAM_PACING,
            LookupKind::Client | LookupKind::Peer => NODE_PACING,
        };
        let run = self.clone().run(lookup.clone());
        self.inner.flights.join(lookup, since, pacing, run)
    }

    /// Boxed, since one look-up may start another.
    fn run(self, lookup: Lookup) -> BoxFuture<'static, LookupAnswer> {
        Box::pin(async move {
            let Lookup {
                repository,
                target,
                by,
            } = &lookup;
            match by {
                LookupKind::Upstream => upstream::ask(&self, repository, target).await,
                LookupKind::Replica => self.copy_from_seed(repository, target).await,
                LookupKind::Peer | LookupKind::Client => {
                    self.resolve_uncached(repository, target, *by).await
                }
            }
        })
    }
}
