//! Issues certificates to parts of the manager's own process, without a join token.

use std::sync::Arc;

use darner_proto::id::HostId;
use darner_service_identity::issued::{IssueError, IssueFuture, Issuer};
use darner_service_identity::peer::PeerRole;

use super::{Authority, issue};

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
