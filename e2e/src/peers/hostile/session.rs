//! The malicious peer's session with a scheduler, which is like that of any node apart from the
//! claimed contents.

use std::net::SocketAddr;

use anyhow::Result;
use darner_proto::digest::Digest;
use darner_proto::scheduler::NodeMessage;
use tokio::task::JoinSet;

use crate::peers::simulated_node::SimulatedNode;

/// Opens a session that ends when `tasks` is dropped. Returns once the scheduler has accepted it
/// and received `digests`.
pub(super) async fn open_session(
    scheduler: &str,
    address: SocketAddr,
    digests: Vec<Digest>,
    tasks: &mut JoinSet<()>,
) -> Result<()> {
    let session = SimulatedNode::open_session(scheduler, "liar", address).await?;
    let claim = NodeMessage::Inventory {
        keys: digests,
        listed: true,
    };
    session.send(claim).await?;
    // Ignores the scheduler's requests.
    tasks.spawn(session.ignore());
    Ok(())
}
