//! The registry client as one tower service. A request passes these layers, from the top:
//!
//! | layer | its job |
//! |---|---|
//! | [`failover`] | tries the registry's caches, then the registry |
//! | [`account`] | reads public content with the operator's account under a rate limit |
//! | [`validation`] | checks the response; falls back from `HEAD` to `GET`, and from a range to the whole blob |
//! | [`retry`] | repeats a request after a transient failure, within its [budget](crate::RequestBudget) |
//! | [`slots`] | waits for a connection slot, and then times the registry |
//! | [`gateway`] | tells a refusal from a failure that looks like one |
//! | [`authentication`] | answers challenges |
//! | [`redirects`] | follows redirects, and gives each host only its own credentials |
//!
//! A refusal is a response. A 429, a 5xx and a denial by the registry's storage are errors.

mod account;
mod auth_steps;
mod authentication;
mod failover;
pub(crate) mod gateway;
pub(crate) mod redirects;
pub(crate) mod retry;
mod slots;
mod validation;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tower::layer::layer_fn;
use tower::util::BoxCloneSyncService;
use tower::{Layer, ServiceBuilder, ServiceExt as _, service_fn};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::request::{RegistryRequest, UpstreamResponse};

pub(crate) type RegistryResult = Result<UpstreamResponse, UpstreamFault>;

/// The whole service, or the layers below one. Each layer is boxed, which keeps the futures small.
/// Clones share it.
#[derive(Clone)]
pub(crate) struct RegistryService(
    Arc<BoxCloneSyncService<RegistryRequest, UpstreamResponse, UpstreamFault>>,
);

impl RegistryService {
    pub(crate) fn new(registry: &Arc<Endpoint>, caches: &[Arc<Endpoint>]) -> Self {
        let public = Arc::new(account::PublicBlobs::new(Self::of_endpoint(registry)));
        let stack = |endpoint: &Arc<Endpoint>| {
            layer((endpoint.clone(), public.clone()), account::send)
                .layer(Self::of_endpoint(endpoint))
        };
        let caches = caches.iter().map(|cache| (cache.clone(), stack(cache)));
        layer(caches.collect(), failover::send).layer(stack(registry))
    }

    fn of_endpoint(endpoint: &Arc<Endpoint>) -> Self {
        ServiceBuilder::new()
            .layer(layer(endpoint.clone(), validation::send))
            .layer(layer(endpoint.clone(), retry::send))
            .layer(layer(endpoint.clone(), slots::send))
            .layer(layer(endpoint.clone(), gateway::send))
            .layer(layer(endpoint.clone(), authentication::send))
            .service(Self::from_fn(endpoint.clone(), redirects::send))
    }

    fn from_fn<S, F>(
        state: S,
        send: impl Fn(S, RegistryRequest) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = RegistryResult> + Send + 'static,
    {
        let service = service_fn(move |request| send(state.clone(), request));
        Self(Arc::new(BoxCloneSyncService::new(service)))
    }

    pub(crate) fn send(&self, request: RegistryRequest) -> BoxFuture<'static, RegistryResult> {
        Box::pin(BoxCloneSyncService::clone(&self.0).oneshot(request))
    }
}

/// A layer that calls `send` with its state, the request, and the layers below.
fn layer<S, F>(
    state: S,
    send: fn(S, RegistryRequest, RegistryService) -> F,
) -> impl Layer<RegistryService, Service = RegistryService>
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = RegistryResult> + Send + 'static,
{
    layer_fn(move |next: RegistryService| {
        RegistryService::from_fn((state.clone(), next), move |(state, next), request| {
            send(state, request, next)
        })
    })
}
