//! Repeats a registry's challenge without a request to it: a demand for a token while it answers, and one for a password
//! while it is unreachable, so that clients with an earlier grant can continue.

use axum::http::{StatusCode, header};
use darner_proto::name::RegistryName;

use super::RegistryFront;
use super::refusal::{OciErrorCode, RegistryRefusal};
use super::serve::RegistryCall;
use crate::frontends::respond::Reply;
use crate::sources::upstream::UpstreamRefusal;

impl RegistryFront {
    /// Remembers how a registry demands credentials.
    pub(super) fn record_challenge(&self, registry: &RegistryName, refusal: &UpstreamRefusal) {
        let Some(challenges) = self.content.challenges() else {
            return;
        };
        for challenge in &refusal.challenges {
            challenges.record(registry, challenge);
        }
    }

    /// What the registry would answer a client without credentials, if that is known.
    pub(super) async fn known_challenge(&self, call: &RegistryCall<'_>) -> Option<Reply> {
        let repository = &call.request.repository;
        let upstream = self.upstreams.get(&repository.registry)?;
        if upstream.is_unreachable() || call.headers.contains_key(header::AUTHORIZATION) {
            return self.challenge(call);
        }
        self.pass_refusal(call, upstream.token_challenge(&repository.name).await?)
            .ok()
    }

    /// The registry's usual challenge, if it is unreachable and the client has sent no credentials.
    pub(super) fn challenge(&self, call: &RegistryCall<'_>) -> Option<Reply> {
        let registry = &call.request.repository.registry;
        let may_ask = self.is_confidential && !call.headers.contains_key(header::AUTHORIZATION);
        if !may_ask || !self.upstreams.get(registry)?.is_unreachable() {
            return None;
        }
        let challenge = self.content.challenges()?.of(registry)?;
        let message = "the registry is unreachable or failing, and usually demands a password";
        let refusal = RegistryRefusal::new(
            StatusCode::UNAUTHORIZED,
            OciErrorCode::Unauthorized,
            message,
        );
        let mut reply = refusal.into_reply();
        let headers = reply.response.headers_mut();
        headers.insert(header::WWW_AUTHENTICATE, challenge);
        Some(reply)
    }
}
