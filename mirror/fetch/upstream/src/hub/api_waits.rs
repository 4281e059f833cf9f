//! The waits that the hub has named for its API. Each holds for all calls of one caller, the node's
//! own and those that it passes on: the hub counts them together, by token or else by address.
//! Files have another quota.

use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use http::header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use tokio::time::Instant;
use url::Url;

use super::Hub;
use crate::Upstream;
use crate::failures::{MAX_HUB_WAIT, retry_after};
use crate::quota::RateLimitQuota;

const MAX_CALLERS: u64 = 10_000;
const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
/// The name of the API's quota in that header.
const API_QUOTA: &str = "\"api\"";
const REFUSAL: &str =
    r#"{"error":"The Hub is rate limiting calls of its API. Retry later, or use another token."}"#;

/// When each wait ends, by a hash of the caller's credentials.
#[derive(Debug)]
pub(super) struct HubApiWaits(LazyCache<Digest, Instant>);

/// A request that counts against a caller's quota for the API.
#[derive(Debug)]
pub struct HubApiCall<'a> {
    waits: &'a HubApiWaits,
    caller: Digest,
    is_read: bool,
}

impl Default for HubApiWaits {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_CALLERS, MAX_HUB_WAIT))
    }
}

impl Upstream {
    /// `None` unless the request is a call of the hub's API.
    pub fn hub_api_call(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
    ) -> Option<HubApiCall<'_>> {
        let hub = self.inner.registry.transport.hub.as_ref()?;
        hub.api_call(method, url, headers)
    }
}

impl Hub {
    pub(super) fn api_call(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
    ) -> Option<HubApiCall<'_>> {
        let path = url.as_str().strip_prefix(self.base.as_str())?;
        // The hub redirects requests for small files to `resolve-cache`.
        let is_call = path.starts_with("api/") && !path.starts_with("api/resolve-cache/");
        is_call.then(|| HubApiCall {
            waits: &self.api_waits,
            caller: Digest::sha256(&credentials(headers)),
            is_read: method.is_safe(),
        })
    }
}

impl HubApiCall<'_> {
    /// The 429 that the hub would send, with the rest of the wait. `None` if the call may be sent.
    pub async fn refusal(&self) -> Option<Response<&'static str>> {
        let until = self.waits.0.get(&self.caller).await?;
        let left = until.checked_duration_since(Instant::now())?;
        let seconds = left.as_secs_f64().ceil() as u64;
        Response::builder()
            .status(StatusCode::TOO_MANY_REQUESTS)
            .header(RATE_LIMIT, format!("{API_QUOTA};r=0;t={seconds}"))
            .header(RETRY_AFTER, seconds)
            .header(CONTENT_TYPE, "application/json")
            .body(REFUSAL)
            .ok()
    }

    /// Records the wait that the hub's response names, if any.
    pub async fn answered(&self, status: StatusCode, headers: &HeaderMap) {
        if status == StatusCode::TOO_MANY_REQUESTS
            && let Some(wait) = self.named_wait(headers)
        {
            let until = Instant::now() + wait.min(MAX_HUB_WAIT);
            self.waits.0.insert(self.caller, until).await;
        }
    }

    /// Some calls, such as commits, have further limits, which stop no other call.
    fn named_wait(&self, headers: &HeaderMap) -> Option<Duration> {
        match headers.get(RATE_LIMIT) {
            Some(quota) if quota.as_bytes().starts_with(API_QUOTA.as_bytes()) => {
                RateLimitQuota::of(headers)?.wait()
            }
            None if self.is_read => Some(retry_after(headers)?.min(MAX_HUB_WAIT)),
            _ => None,
        }
    }
}

/// All that tells the hub which account has sent a request.
pub fn credentials(headers: &HeaderMap) -> Vec<u8> {
    let values = [AUTHORIZATION, COOKIE]
        .into_iter()
        .flat_map(|name| headers.get_all(name));
    let values: Vec<_> = values.map(HeaderValue::as_bytes).collect();
    values.join(&b'\n')
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;
    use darner_proto::hub::REGISTRY;
    use darner_service_settings::UpstreamSettings;

    use super::*;

    fn hub() -> Hub {
        Hub::of(&UpstreamSettings::new(
            REGISTRY.parse().unwrap(),
            "https://hub.test/place",
            4,
        ))
        .unwrap()
    }

    async fn limit(hub: &Hub, method: Method, header: (&'static str, &'static str)) {
        let call = hub.api_call(&method, &hub.at("api/models/a/b/refs"), &HeaderMap::new());
        call.unwrap()
            .answered(StatusCode::TOO_MANY_REQUESTS, &headers(&[header]))
            .await;
    }

    async fn seconds_left(hub: &Hub, path: &str, headers: &HeaderMap) -> Option<u64> {
        let refusal = hub
            .api_call(&Method::GET, &hub.at(path), headers)?
            .refusal()
            .await?;
        Some(
            RateLimitQuota::of(refusal.headers())
                .unwrap()
                .wait()
                .unwrap()
                .as_secs(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_holds_for_one_callers_calls_until_it_ends() {
        let (hub, anonymous) = (hub(), HeaderMap::new());
        limit(&hub, Method::GET, ("ratelimit", "\"api\";r=0;t=200")).await;
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!(
            seconds_left(&hub, "api/datasets", &anonymous).await,
            Some(150)
        );
        let with_token = headers(&[("authorization", "Bearer t")]);
        assert_eq!(seconds_left(&hub, "api/datasets", &with_token).await, None);
        for file in ["a/b/resolve/main/c", "api/resolve-cache/models/a/b/1/c"] {
            assert_eq!(seconds_left(&hub, file, &anonymous).await, None);
        }
        tokio::time::advance(Duration::from_secs(151)).await;
        assert_eq!(seconds_left(&hub, "api/datasets", &anonymous).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_named_wait_for_the_whole_api_counts() {
        for (method, header, expected) in [
            (Method::POST, ("ratelimit", "\"api\";r=0;t=9000"), Some(300)),
            (Method::GET, ("retry-after", "7"), Some(7)),
            (Method::POST, ("retry-after", "7"), None),
            (Method::GET, ("ratelimit", "\"api\";r=12;t=7"), None),
            (Method::GET, ("ratelimit", "\"resolvers\";r=0;t=7"), None),
            (Method::GET, ("server", "proxy"), None),
        ] {
            let hub = hub();
            limit(&hub, method, header).await;
            assert_eq!(
                seconds_left(&hub, "api/models", &HeaderMap::new()).await,
                expected,
                "{header:?}"
            );
        }
    }
}
