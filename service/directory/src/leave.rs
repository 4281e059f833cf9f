//! Tells the manager that a node will not return.

use darner_proto::wire;
use darner_proto::wire::manager_client::ManagerClient;
use darner_service::telemetry::with_causes;
use darner_service_identity::{PeerRole, ProcessIdentity, Protocol};
use darner_service_settings::Settings;

use super::manager_problem::StatusSummary;
use super::session::with_timeout;
use super::{DirectoryError, manager_endpoint};

#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("[manager] address is not set")]
    NoManager,
    #[error(transparent)]
    Address(#[from] DirectoryError),
    #[error("the request to the manager failed: {0}")]
    Request(String),
}

/// # Errors
/// The manager cannot be reached, or refuses.
pub async fn leave(settings: &Settings, identity: &ProcessIdentity) -> Result<(), LeaveError> {
    let url = settings.manager.address.as_ref();
    let endpoint = manager_endpoint(url.ok_or(LeaveError::NoManager)?, identity.scheme())?;
    let connector = identity.connector(Protocol::Grpc, PeerRole::MANAGER);
    // Connects first, so that slow DNS does not use up the request's time.
    let channel = endpoint.connect_with_connector(connector).await;
    let channel = channel.map_err(|error| LeaveError::Request(with_causes(&error)))?;
    let mut client = ManagerClient::new(channel);
    let request = wire::DeregisterRequest {
        id: settings.node.id.to_string(),
        role: wire::Role::from(settings.mirror.role).into(),
        for_good: true,
    };
    let reply = with_timeout(client.deregister(request)).await;
    reply
        .map(drop)
        .map_err(|status| LeaveError::Request(StatusSummary(&status).to_string()))
}
