//! HTTP/2 connections of other nodes, which carry all their requests except those for pieces.

use std::sync::Arc;

use darner_service::identity::PeerStream;
use darner_service::shutdown::ProcessShutdown;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::timeouts::ConnectionActivity;
use super::{BodyOutlet, ClientAddress, Front, MAX_HEAD_BYTES, respond};

/// A child has one stream open for each content that it downloads, and may cancel them all at once.
const MAX_STREAMS: u32 = 4096;

pub(super) async fn serve<F: Front>(
    stream: PeerStream,
    (outlet, address): (BodyOutlet, ClientAddress),
    front: Arc<F>,
    shutdown: ProcessShutdown,
) {
    let (activity, caller) = (ConnectionActivity::default(), stream.caller());
    let service = service_fn(|request| {
        let client = (caller.clone(), address);
        respond(front.clone(), request, &outlet, client, &activity)
    });
    let serving = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = std::pin::pin!(serving);
    let served = tokio::select! {
        served = serving.as_mut() => served,
        () = activity.idle() => return,
        () = shutdown.draining() => {
            serving.as_mut().graceful_shutdown();
            // A graceful end waits for the peer to answer a ping, which a stopped peer never does.
            tokio::select! {
                served = serving => served,
                () = activity.answered() => return,
                () = shutdown.cancelled() => return,
            }
        }
    };
    if let Err(error) = served {
        tracing::debug!(listener = F::NAME, %error, "a connection failed");
    }
}
