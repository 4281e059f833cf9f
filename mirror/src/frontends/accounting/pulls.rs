//! Connects a client's request and its response with the record of its pull.

use std::hash::Hash;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Response, StatusCode, header};
use darner_mirror_http::ClientAddress;
use darner_proto::pulls::{PullKind, PullProblem};
use http_body::{Frame, SizeHint};

use crate::content::pulls::{Bottleneck, PullClient, PullRequest};

/// The client of a request for something in `repository`. Clients differ by address and product.
pub(crate) fn client(request: &Parts, repository: impl Hash) -> PullClient<'_, impl Hash> {
    let agent = request.headers.get(header::USER_AGENT);
    let agent = agent
        .and_then(|agent| agent.to_str().ok())
        .unwrap_or_default();
    // The hub's library puts its caller first, which changes within a pull.
    let products = &agent[agent.find("hf_hub/").unwrap_or(0)..];
    let name = products.split([' ', ';']).next().unwrap_or_default();
    let address = request.extensions.get::<ClientAddress>();
    PullClient {
        kind: PullKind::Pull,
        name,
        key: (address.and_then(|address| address.0), name, repository),
    }
}

/// What upstream's response to a request with these headers means for a pull.
pub(crate) fn problem_of(status: StatusCode, request: &HeaderMap) -> Option<PullProblem> {
    Some(match status.as_u16() {
        ..=399 | 416 => return None,
        401 if !request.contains_key(header::AUTHORIZATION) => PullProblem::NoCredentials,
        401 | 403 => PullProblem::Denied,
        404 => PullProblem::NotFound,
        _ => PullProblem::Unavailable,
    })
}

/// Measures the rest of the response, and adds the pull's id to its extensions.
pub(crate) fn recorded(mut response: Response<Body>, pull: Option<PullRequest>) -> Response<Body> {
    let Some(pull) = pull else {
        return response;
    };
    pull.answered();
    response.extensions_mut().insert(pull.pull_id());
    if !response.status().is_success() {
        return response;
    }
    response.map(|body| {
        Body::new(RecordedBody {
            body,
            pull,
            is_waiting: false,
        })
    })
}

/// The server polls a body when the client has room for more. So a pending body waits for its content, and any other for
/// the client.
struct RecordedBody {
    body: Body,
    pull: PullRequest,
    is_waiting: bool,
}

impl http_body::Body for RecordedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match (
            std::mem::replace(&mut self.is_waiting, frame.is_pending()),
            frame.is_pending(),
        ) {
            (false, true) => self.pull.wait_for_content(),
            (true, false) => self.pull.wait_for(Bottleneck::Client),
            _ => {}
        }
        match &frame {
            Poll::Ready(Some(Ok(frame))) => self
                .pull
                .sent(frame.data_ref().map_or(0, |data| data.len() as u64)),
            Poll::Ready(Some(Err(error))) => {
                self.pull.fail(PullProblem::Unavailable, &error.to_string())
            }
            Poll::Ready(None) | Poll::Pending => {}
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
