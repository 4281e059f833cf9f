//! Connects a client's request and its response with the observer of its pull.

use std::hash::Hash;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Response, StatusCode, header};
use darner_mirror_content::Bottleneck;
use darner_mirror_content::observer::{ObservedRequest, PullClient};
use darner_mirror_listeners::ClientAddress;
use darner_proto_reports::pulls::{PullKind, PullProblem};

use super::body::{BodyEvent, watch};

/// The client of a request for something in `repository`. Clients differ by address and product.
pub fn client(request: &Parts, repository: impl Hash) -> PullClient<'_> {
    let agent = request.headers.get(header::USER_AGENT);
    let agent = agent
        .and_then(|agent| agent.to_str().ok())
        .unwrap_or_default();
    // The hub's library puts its caller first, which changes within a pull.
    let products = &agent[agent.find("hf_hub/").unwrap_or(0)..];
    let name = products.split([' ', ';']).next().unwrap_or_default();
    let address = request.extensions.get::<ClientAddress>();
    PullClient::new(
        PullKind::Pull,
        name,
        (address.and_then(|address| address.0), name, repository),
    )
}

/// What upstream's response to a request with these headers means for a pull.
pub fn problem_of(status: StatusCode, request: &HeaderMap) -> Option<PullProblem> {
    Some(match status.as_u16() {
        ..=399 | 416 => return None,
        401 if !request.contains_key(header::AUTHORIZATION) => PullProblem::NoCredentials,
        401 | 403 => PullProblem::Denied,
        404 => PullProblem::NotFound,
        _ => PullProblem::Unavailable,
    })
}

/// Reports the rest of the response, and adds the pull's id to its extensions.
pub(super) fn follow(
    mut response: Response<Body>,
    pull: Arc<dyn ObservedRequest>,
) -> Response<Body> {
    pull.answered();
    response.extensions_mut().insert(pull.pull_id());
    if !response.status().is_success() {
        return response;
    }
    let mut was_pending = false;
    watch(response, move |event| {
        let is_pending = matches!(event, BodyEvent::Pending);
        match (was_pending, is_pending) {
            (false, true) => pull.wait_for_content(),
            (true, false) => pull.wait_for(Bottleneck::Client),
            _ => {}
        }
        was_pending = is_pending;
        match event {
            BodyEvent::Sent(bytes) => pull.sent(bytes),
            BodyEvent::Failed(error) => pull.fail(PullProblem::Unavailable, &error.to_string()),
            BodyEvent::Pending => {}
        }
    })
}
