//! Issues certificates to parts of the manager's own process, without a join token.

use std::sync::Arc;

use darner_proto::id::HostId;
use darner_service::identity::issued::{IssueError, IssueFuture, Issuer};
use darner_service::identity::peer::PeerRole;
use darner_service::identity::{IdentityMetrics, ProcessIdentity};
use darner_service::settings::Settings;
use darner_service::shutdown::ProcessShutdown;

use super::{Authority, issue};
use crate::database::ManagerDatabase;
use crate::server::ManagerStartError;

impl Authority {
    /// An issuer for one part of this process.
    pub fn issuer(&self, role: PeerRole, id: HostId) -> Arc<dyn Issuer> {
        Arc::new(LocalIssuer {
            authority: self.clone(),
            role,
            id,
        })
    }
}

/// The manager's own identity, and the authority that issued it; no authority in plain-text
/// clusters.
pub(crate) async fn identity(
    database: &ManagerDatabase,
    settings: &Settings,
    metrics: &IdentityMetrics,
    shutdown: &ProcessShutdown,
) -> Result<(ProcessIdentity, Option<Authority>), ManagerStartError> {
    if settings.identity.insecure {
        return Ok((ProcessIdentity::insecure(metrics), None));
    }
    let authority = Authority::open(database.clone(), settings).await;
    let authority = authority.map_err(ManagerStartError::Authority)?;
    let identity = match settings.identity.files {
        Some(_) => ProcessIdentity::open(settings, PeerRole::Manager, metrics, shutdown).await,
        None => {
            let issuer = authority.issuer(PeerRole::Manager, settings.node.id.clone());
            ProcessIdentity::issued(issuer, metrics, shutdown).await
        }
    };
    let identity = identity.map_err(ManagerStartError::Identity)?;
    Ok((identity, Some(authority)))
}

/// Issues certificates to one part of this process.
#[derive(Debug)]
struct LocalIssuer {
    authority: Authority,
    role: PeerRole,
    id: HostId,
}

impl Issuer for LocalIssuer {
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_> {
        Box::pin(async move {
            let issued = match issue::requested_key(&request) {
                Ok(key) => self.authority.issue(self.role, &self.id, &key).await,
                Err(error) => Err(error.into()),
            };
            issued.map_err(|error| IssueError {
                message: darner_service::telemetry::with_causes(&error).to_string(),
            })
        })
    }
}
