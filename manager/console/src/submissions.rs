//! Carries out a form once, however often it is sent.
//!
//! After a double click, a browser abandons its first request and shows the response to the second.
//! That response must have the secret of the token that the first one created. So each rendered
//! form has a random id, and a repeated request gets the first one's response.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use darner_manager::api::access::timeout_problem;
use darner_manager::operations::RESPONSE_TIMEOUT;
use darner_proto::digest::Digest;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::gate::SubmittedForm;
use super::layout::PageVisit;

/// The hidden field with the id.
pub(super) const FORM_ID: &str = "form-id";
const KEPT_FOR: Duration = Duration::from_secs(30);
/// Further forms are carried out without this protection.
const MAX_KEPT: usize = 256;

type KeptResponse = watch::Receiver<Option<Response<Bytes>>>;

/// The responses by the hash of their user, path and fields. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct RecentSubmissions(Arc<Mutex<HashMap<Digest, KeptResponse>>>);

/// The responses have secrets.
impl std::fmt::Debug for RecentSubmissions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecentSubmissions")
    }
}

impl RecentSubmissions {
    pub(super) async fn run_once(
        &self,
        request: Request,
        next: Next,
        shutdown: &ProcessShutdown,
    ) -> Response {
        let (sender, receiver) = watch::channel(None);
        let place = key_of(&request).and_then(|key| {
            let mut kept = self.0.lock();
            if let Some(first) = kept.get(&key) {
                return Some((first.clone(), None));
            }
            (kept.len() < MAX_KEPT).then(|| {
                kept.insert(key, receiver.clone());
                (receiver, Some(key))
            })
        });
        let Some((mut response, new)) = place else {
            return next.run(request).await;
        };
        if let Some(key) = new {
            let (kept, ending) = (self.0.clone(), shutdown.clone());
            // A task of its own, since the request ends when the browser abandons it.
            shutdown.spawn(async move {
                let response = timeout(RESPONSE_TIMEOUT, next.run(request)).await;
                let response = response.unwrap_or_else(|_| timeout_problem().into_response());
                let (head, body) = response.into_parts();
                let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
                let has_failed = head.status.is_client_error() || head.status.is_server_error();
                sender.send_replace(Some(Response::from_parts(head, body)));
                if !has_failed {
                    let _ = timeout(KEPT_FOR, ending.draining()).await;
                }
                kept.lock().remove(&key);
            });
        }
        let response = response.wait_for(Option::is_some).await;
        match response.ok().and_then(|it| it.clone()) {
            Some(response) => response.map(Body::from),
            None => timeout_problem().into_response(),
        }
    }
}

/// `None` unless a user who is logged in has sent a form with an id.
fn key_of(request: &Request) -> Option<Digest> {
    let submitted: &SubmittedForm = request.extensions().get()?;
    let visit: &PageVisit = request.extensions().get()?;
    submitted.sent(FORM_ID)?;
    let (actor, path) = (visit.caller.actor(), request.uri().path());
    let all = format!("{:?}", (actor, path, Vec::from_iter(submitted.all())));
    Some(Digest::sha256(all.as_bytes()))
}
