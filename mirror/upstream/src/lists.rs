//! Chooses the endpoint for a list of tags or referrers.
//!
//! Unlike content, a list cannot be verified, and a cache may list only what it holds. So the registry comes first, and its
//! mirrors answer when it fails or is silent. They never get a client's credentials.

use std::pin::pin;
use std::time::Duration;

use darner_proto::name::RepositoryName;
use tokio::time::{Instant, timeout, timeout_at};

use super::forward::{self, ForwardedRequest, ForwardedResponse};
use super::timeouts::UpstreamRetryPolicy;
use super::{Upstream, UpstreamError};

/// The registry has this long before its mirrors are asked.
const HEAD_START: Duration = UpstreamRetryPolicy::FIRST.headers;
/// The registry has this long if its mirrors do not have the list.
const WAIT_WITHOUT_COPY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub enum ForwardedList {
    /// Any response of the registry, or a mirror's list.
    Response(ForwardedResponse),
    /// The registry does not answer, and a mirror does not have the list or its API.
    NotAtMirrors,
}

impl Upstream {
    /// Like [`Upstream::forward_opened`], with failover to the registry's mirrors.
    pub async fn forward_list(
        &self,
        repository: &RepositoryName,
        request: ForwardedRequest,
        deadline: Instant,
    ) -> Result<ForwardedList, UpstreamError> {
        let (head_start, wait) = if self.is_unreachable() {
            (Duration::ZERO, Duration::ZERO)
        } else {
            (HEAD_START, WAIT_WITHOUT_COPY)
        };
        let started = Instant::now();
        let mut own = pin!(self.forward_opened(repository, request.clone(), deadline));
        match timeout(head_start, &mut own).await {
            Ok(Ok(own)) => return Ok(ForwardedList::Response(own)),
            Ok(Err(error)) => return self.list_of_mirrors(&request).await.ok_or(error),
            Err(_) => {}
        }
        let Some(copy) = self.list_of_mirrors(&request).await else {
            return own.await.map(ForwardedList::Response);
        };
        let latest = match copy {
            ForwardedList::Response(_) => started,
            ForwardedList::NotAtMirrors => started + wait,
        };
        if let Ok(Ok(own)) = timeout_at(latest, own).await {
            return Ok(ForwardedList::Response(own));
        }
        self.record_abandoned(started);
        Ok(copy)
    }

    /// `None` if no mirror answers.
    pub async fn list_of_mirrors(&self, request: &ForwardedRequest) -> Option<ForwardedList> {
        let mut mirrors: Vec<_> = self.inner.mirrors.iter().collect();
        mirrors.sort_by_cached_key(|mirror| !mirror.is_up());
        let mut answer = None;
        for (place, mirror) in mirrors.iter().enumerate() {
            let policy = if answer.is_none() && place + 1 == mirrors.len() {
                UpstreamRetryPolicy::LAST
            } else {
                UpstreamRetryPolicy::FIRST
            };
            let list = forward::anonymously(&mirror.requester, request.clone(), policy);
            let list = Box::pin(list).await;
            mirror.record_result(&list);
            match list {
                Ok(list) => return Some(ForwardedList::Response(self.forwarded(list))),
                Err(fault) if fault.is_refusal() && !fault.is_about_credentials() => {
                    answer = Some(ForwardedList::NotAtMirrors);
                }
                Err(_) => {}
            }
        }
        answer
    }
}
