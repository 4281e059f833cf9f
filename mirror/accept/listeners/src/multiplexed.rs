//! HTTP/2 connections of other nodes, which carry their availability streams.

use std::sync::Arc;
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::PeerStream;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::{BodyOutlet, ClientConnection, ConnectedCaller, HttpServer, respond};

/// A child has one stream open for each content that it downloads, and may cancel them all at once.
const MAX_STREAMS: u32 = 1024;
/// Only peers use HTTP/2, and their requests are short.
const MAX_HEAD_BYTES: u32 = 16 << 10;
/// A graceful end waits for the peer to answer a ping, which a stopped peer never does.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    stream: PeerStream,
    outlet: BodyOutlet,
    client: ClientConnection,
    server: Arc<HttpServer>,
    shutdown: ProcessShutdown,
) {
    let (activity, address, caller) = (
        client.activity(),
        client.address,
        ConnectedCaller::of(&stream),
    );
    let service = service_fn(|request| {
        let caller = caller.clone();
        respond(server.clone(), request, &outlet, caller, address, &activity)
    });
    let serving = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(server.stall_timeout / 2)
        .keep_alive_timeout(server.stall_timeout / 2)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = std::pin::pin!(serving);
    let served = tokio::select! {
        served = serving.as_mut() => served,
        () = activity.idle() => return,
        () = shutdown.draining() => {
            serving.as_mut().graceful_shutdown();
            tokio::time::timeout(CLOSE_TIMEOUT, serving).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = served {
        tracing::debug!(listener = server.name, %error, "a connection failed");
    }
}
