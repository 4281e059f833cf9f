//! Chooses the endpoint for a list of tags or referrers.
//!
//! Unlike content, a list cannot be verified, and a cache may list only what it holds. So the
//! registry comes first, and its mirrors answer when it fails or is silent. They never get a
//! client's credentials, and their own login only in open repositories.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::forward::ForwardedResponse;
use super::timeouts::UpstreamRetryPolicy;
use super::{Access, Upstream, UpstreamError};
use crate::request::{EndpointChoice, RegistryRequest};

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
        request: RegistryRequest,
        deadline: Instant,
    ) -> Result<ForwardedList, UpstreamError> {
        let (head_start, wait) = if self.status(Some(&request.repository)).is_silent {
            let short = self.inner.registry.transport.failures.hosts.short_wait();
            (short, short)
        } else {
            (HEAD_START, WAIT_WITHOUT_COPY)
        };
        let started = Instant::now();
        let mut own = pin!(self.forward_opened(request.clone(), deadline));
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
        let transport = &self.inner.registry.transport;
        transport
            .failures
            .record_silence(&transport.origin.repository(&request.repository));
        Ok(copy)
    }

    /// `None` if no mirror answers.
    pub async fn list_of_mirrors(&self, request: &RegistryRequest) -> Option<ForwardedList> {
        let mut mirrors: Vec<_> = self.inner.mirrors.iter().enumerate().collect();
        mirrors.sort_by_cached_key(|(_, mirror)| !mirror.is_preferred());
        let access = if self.opens(&request.repository) {
            Access::Configured
        } else {
            Access::Anonymous
        };
        let mut answer = None;
        for (place, (index, _)) in mirrors.iter().enumerate() {
            let policy = if answer.is_none() && place + 1 == mirrors.len() {
                UpstreamRetryPolicy::LAST
            } else {
                UpstreamRetryPolicy::FIRST
            };
            let policy = UpstreamRetryPolicy {
                accepts_stale: true,
                ..policy
            };
            let at_mirror = RegistryRequest {
                route: EndpointChoice::Cache(*index),
                policy,
                ..request.clone().by_node(access)
            };
            match self.send(at_mirror).await {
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
