//! Finds out whether a registry is down for everyone, before `[registry] open_in_outage` opens private content.
//!
//! A client must not be able to cause that verdict. So a probe names no repository and has no credentials: it requests `/v2/`,
//! and then an anonymous token. It takes no slot, and uses no memory of failures.
//!
//! | either request meets | the registry |
//! |---|---|
//! | 5xx, also from a proxy, 404 for `/v2/`, no connection, or five seconds of silence | is down |
//! | any other status, including 429 | answers |
//! | a certificate or a proxy that this node cannot use | answers, since the runtime may have other settings |

use std::sync::Arc;
use std::time::Duration;

use darner_proto::timeouts::{HANGING_REGISTRY, SLOW_REGISTRY};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use http::{Method, StatusCode};
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use reqwest::{Request, Response, Url};
use tokio::time::{Instant, timeout, timeout_at};

use crate::Upstream;
use crate::challenge::Challenge;
use crate::contact::ConnectCause;
use crate::endpoint::Endpoint;
use crate::error::{UpstreamFault, is_failure};
use crate::metrics::UpstreamRequestKind;
use crate::token_request;
use crate::transport::RegistryTransport;
use crate::tunnel::tunnel_status;

/// A failed probe stands for this long, so a rollout costs a failing registry one probe per node and second.
const DOWN_FOR: Duration = Duration::from_secs(1);
/// For this long after a failed probe, requests are sent once. A pull in an outage probes more often than that.
const NO_RETRIES_FOR: Duration = Duration::from_secs(5);
/// For this long after a probe without a response, the next one need not be awaited to its end.
const SILENT_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeVerdict {
    Answers,
    Fails,
    /// It is down, and requests wait in vain.
    Silent,
}

/// The running or the last probe of one registry.
#[derive(Debug, Default)]
pub(crate) struct DownProbes(Mutex<Option<DownProbe>>);

#[derive(Debug, Clone)]
struct DownProbe {
    /// Set if the probe before it was silent: without a response by then, this one counts as silent too.
    silent_at: Option<Instant>,
    /// The probe before it had just failed.
    follows_failure: bool,
    /// The verdict and its time.
    end: Shared<BoxFuture<'static, (ProbeVerdict, Instant)>>,
}

impl DownProbes {
    async fn verdict(
        &self,
        start: impl FnOnce() -> BoxFuture<'static, (ProbeVerdict, Instant)>,
    ) -> ProbeVerdict {
        let probe = self.join(Instant::now(), start);
        match probe.silent_at {
            Some(at) => timeout_at(at, probe.end)
                .await
                .map_or(ProbeVerdict::Silent, |end| end.0),
            None => probe.end.await.0,
        }
    }

    fn join(
        &self,
        now: Instant,
        start: impl FnOnce() -> BoxFuture<'static, (ProbeVerdict, Instant)>,
    ) -> DownProbe {
        let mut current = self.0.lock();
        // A probe may have ended after its last caller has left.
        let end = current
            .as_ref()
            .and_then(|probe| probe.end.clone().now_or_never());
        let stands =
            end.is_none_or(|(verdict, at)| verdict != ProbeVerdict::Answers && now < at + DOWN_FOR);
        if let Some(probe) = current.as_ref().filter(|_| stands) {
            return probe.clone();
        }
        let was_silent = end
            .is_some_and(|(verdict, at)| verdict == ProbeVerdict::Silent && now < at + SILENT_FOR);
        let probe = DownProbe {
            silent_at: was_silent.then(|| now + HANGING_REGISTRY),
            follows_failure: end.is_some_and(|(verdict, at)| {
                verdict == ProbeVerdict::Fails && now < at + NO_RETRIES_FOR
            }),
            end: start().shared(),
        };
        current.insert(probe).clone()
    }

    /// Whether a probe has just failed, so that a retry would only add to the registry's load.
    pub(crate) fn has_just_failed(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|probe| match probe.end.clone().now_or_never() {
                Some((verdict, at)) => {
                    verdict == ProbeVerdict::Fails && at.elapsed() < NO_RETRIES_FOR
                }
                None => probe.follows_failure,
            })
    }

    /// Whether the last verdict was [`ProbeVerdict::Silent`].
    fn was_silent(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|probe| match probe.end.peek() {
                Some((verdict, _)) => *verdict == ProbeVerdict::Silent,
                None => probe.silent_at.is_some(),
            })
    }
}

impl Upstream {
    /// Concurrent callers share one probe.
    pub async fn probe_down(&self) -> ProbeVerdict {
        let registry = &self.inner.registry;
        registry
            .down_probes
            .verdict(|| start(registry.clone()))
            .await
    }

    /// Starts a probe without waiting for it. If it fails, this node's next requests are not retried.
    pub fn start_probe(&self) {
        let registry = &self.inner.registry;
        registry
            .down_probes
            .join(Instant::now(), || start(registry.clone()));
    }

    /// Whether the last probe has got no response.
    pub fn was_probe_silent(&self) -> bool {
        self.inner.registry.down_probes.was_silent()
    }
}

fn start(endpoint: Arc<Endpoint>) -> BoxFuture<'static, (ProbeVerdict, Instant)> {
    #[allow(
        clippy::disallowed_methods,
        reason = "a stopping process must not wait for it, and it ends by itself"
    )]
    let probe = tokio::spawn(async move {
        let verdict = probe(&endpoint.transport).await.err();
        (verdict.unwrap_or(ProbeVerdict::Answers), Instant::now())
    });
    probe
        .map(|end| end.unwrap_or((ProbeVerdict::Answers, Instant::now())))
        .boxed()
}

async fn probe(transport: &RegistryTransport) -> Result<(), ProbeVerdict> {
    let ping = send(
        transport,
        Request::new(Method::GET, transport.origin.ping()),
    )
    .await?;
    if ping.status() == StatusCode::NOT_FOUND {
        return Err(ProbeVerdict::Fails);
    }
    if let Ok(Some(Challenge::Bearer(service))) = Challenge::of(&transport.origin, ping.headers()) {
        let parameters = Vec::from_iter(service.service.map(|name| ("service", name)));
        send(transport, token_request::query(&service.url, &parameters)).await?;
    }
    Ok(())
}

async fn send(transport: &RegistryTransport, request: Request) -> Result<Response, ProbeVerdict> {
    let (pool, url, kind) = (
        &transport.pool,
        request.url().clone(),
        UpstreamRequestKind::Token,
    );
    pool.guard()
        .check(&url)
        .map_err(|_| ProbeVerdict::Answers)?;
    let clients = pool.clients().map_err(|_| ProbeVerdict::Answers)?;
    let (client, sent_at) = (clients.at(transport.origin.owns(&url)), Instant::now());
    let answer = timeout(SLOW_REGISTRY, client.execute(request)).await;
    let status = answer
        .as_ref()
        .ok()
        .and_then(|it| it.as_ref().ok())
        .map(Response::status);
    transport.counts.request(&Method::GET, kind, status);
    let response = match answer.map_err(|_| ProbeVerdict::Silent)? {
        Ok(response) => response,
        Err(error) => {
            let verdict = verdict_without_response(error, &url, pool.uses_proxy_for(&url));
            return Err(timeout_at(sent_at + SLOW_REGISTRY, verdict)
                .await
                .unwrap_or(ProbeVerdict::Answers));
        }
    };
    transport.failures.hosts.of(&url, kind).answered(sent_at);
    if is_failure(response.status()) {
        return Err(ProbeVerdict::Fails);
    }
    Ok(response)
}

async fn verdict_without_response(
    error: reqwest::Error,
    url: &Url,
    uses_proxy: bool,
) -> ProbeVerdict {
    let error = match UpstreamFault::network(error) {
        UpstreamFault::Network(error) => error,
        // The node's own rules forbid the address.
        _ => return ProbeVerdict::Answers,
    };
    match ConnectCause::of(&error, uses_proxy) {
        _ if error.is_timeout() => ProbeVerdict::Silent,
        ConnectCause::UnknownName | ConnectCause::Silence | ConnectCause::Refused => {
            ProbeVerdict::Fails
        }
        ConnectCause::Proxy if proxy_lacks_server(url).await => ProbeVerdict::Fails,
        ConnectCause::UnknownAuthority
        | ConnectCause::InvalidCertificate
        | ConnectCause::NoTls
        | ConnectCause::Handshake
        | ConnectCause::Proxy => ProbeVerdict::Answers,
    }
}

async fn proxy_lacks_server(url: &Url) -> bool {
    let Ok(server) = url.as_str().parse() else {
        return false;
    };
    url.scheme() == "https"
        && tunnel_status(&Matcher::from_env(), &server)
            .await
            .is_some_and(is_failure)
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    /// The verdict that a caller gets if a new probe would end with `verdict` after `takes`, and how long it waits.
    async fn ask(
        probes: &DownProbes,
        verdict: ProbeVerdict,
        takes: Duration,
    ) -> (ProbeVerdict, Duration) {
        let began = Instant::now();
        let end = sleep(takes).map(move |()| (verdict, began + takes));
        (probes.verdict(|| end.boxed()).await, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_stands_for_a_second_and_an_answer_not_at_all() {
        let (probes, now) = (DownProbes::default(), Duration::ZERO);
        assert_eq!(
            ask(&probes, ProbeVerdict::Answers, now).await.0,
            ProbeVerdict::Answers
        );
        assert_eq!(
            ask(&probes, ProbeVerdict::Fails, now).await.0,
            ProbeVerdict::Fails
        );
        assert_eq!(
            ask(&probes, ProbeVerdict::Answers, now).await.0,
            ProbeVerdict::Fails
        );
        advance(DOWN_FOR).await;
        assert_eq!(
            ask(&probes, ProbeVerdict::Answers, now).await.0,
            ProbeVerdict::Answers
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retries_return_with_an_answer_or_after_five_seconds() {
        let (probes, now) = (DownProbes::default(), Duration::ZERO);
        assert!(!probes.has_just_failed());
        ask(&probes, ProbeVerdict::Fails, now).await;
        advance(DOWN_FOR).await;
        assert!(probes.has_just_failed());
        ask(&probes, ProbeVerdict::Answers, now).await;
        assert!(!probes.has_just_failed());
        ask(&probes, ProbeVerdict::Fails, now).await;
        advance(NO_RETRIES_FOR).await;
        assert!(!probes.has_just_failed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_known_hang_is_not_awaited_again_and_ends_with_a_slow_answer() {
        let (probes, slow) = (DownProbes::default(), Duration::from_secs(2));
        let silent = |waited| (ProbeVerdict::Silent, waited);
        assert_eq!(
            ask(&probes, ProbeVerdict::Silent, SLOW_REGISTRY).await,
            silent(SLOW_REGISTRY)
        );
        advance(DOWN_FOR).await;
        assert_eq!(
            ask(&probes, ProbeVerdict::Answers, slow).await,
            silent(HANGING_REGISTRY)
        );
        assert!(probes.was_silent());
        advance(slow).await;
        assert_eq!(
            ask(&probes, ProbeVerdict::Answers, slow).await,
            (ProbeVerdict::Answers, slow)
        );
        assert!(!probes.was_silent());
    }
}
