//! The manager as the source of the list of imported images. Keep-alives tell a node when that list
//! has changed.

use std::sync::Arc;

use darner_proto::wire;
use darner_proto::wire::catalog_client::CatalogClient;
use darner_proto_reports::imports::{ImportExchange, MAX_EXCHANGE};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::manager_problem::StatusSummary;
use super::session::with_timeout;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct ManagerImports {
    channel: Channel,
    /// The summary of the manager's list.
    announced: watch::Sender<u64>,
    /// The last summary whose list this node has; `None` in a process that keeps none.
    taken: Arc<Mutex<Option<u64>>>,
}

impl ManagerImports {
    pub(super) fn new(channel: Channel) -> Self {
        Self {
            channel,
            announced: watch::Sender::new(0),
            taken: Arc::default(),
        }
    }

    pub(super) fn announce(&self, summary: u64) {
        self.announced
            .send_if_modified(|known| std::mem::replace(known, summary) != summary);
    }

    pub(super) fn taken(&self) -> Option<u64> {
        *self.taken.lock()
    }

    /// Records that this node has the list with this summary.
    pub fn confirm(&self, summary: u64) {
        *self.taken.lock() = Some(summary);
    }

    /// Returns when the manager has announced a list that this node has not confirmed.
    pub async fn changed(&self) {
        let mut announced = self.announced.subscribe();
        let _ = announced.wait_for(|it| Some(*it) != self.taken()).await;
    }

    /// The manager's answer; `None` if there is no usable one.
    pub async fn exchange(&self, message: ImportExchange) -> Option<ImportExchange> {
        let client = CatalogClient::new(self.channel.clone());
        let mut client = client.max_decoding_message_size(MAX_EXCHANGE);
        let json = message.to_json().into();
        let reply = with_timeout(client.imports(wire::ImportsMessage { json })).await;
        let reply = reply.inspect_err(|status| {
            tracing::debug!(status = %StatusSummary(status), "cannot get the list of imported images");
        });
        ImportExchange::parse(&reply.ok()?.get_ref().json).ok()
    }
}
