//! Revokes the certificates of a node.
//!
//! EKS names nodes after their addresses, so a later machine may get a revoked name. A revocation
//! therefore has the UID of the Node. That is read at the revocation, and not at the join: a
//! machine keeps its certificate when it registers another Node.

use darner_proto::id::HostId;
use darner_service::clock::now_seconds;
use darner_service::telemetry::with_causes;

use super::state::{AuthorityRefusal, AuthorityState};
use super::{Authority, ClusterAuthorityError};
use crate::database::audit::AuditEntry;
use crate::database::members::is_member;

/// Whether the revoked node was known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevokeOutcome {
    /// The node is a member, or is listed as having joined.
    Known,
    /// The node is not listed. It may have joined nevertheless: processes with standing tokens or
    /// certificates from files are not listed.
    Unlisted,
}

impl Authority {
    /// Revokes all certificates that node `id` has now.
    ///
    /// # Errors
    /// The node has never joined, there are too many revocations, or the database is unavailable.
    pub async fn revoke(
        &self,
        id: &HostId,
        by: &str,
    ) -> Result<RevokeOutcome, ClusterAuthorityError> {
        self.revoke_if_listed(id, by, false).await
    }

    /// The same as [`Self::revoke`], also for an id that is not listed: a database restored from a
    /// backup does not list nodes that joined after it.
    ///
    /// # Errors
    /// There are too many revocations, or the database is unavailable.
    pub async fn revoke_unlisted(
        &self,
        id: &HostId,
        by: &str,
    ) -> Result<RevokeOutcome, ClusterAuthorityError> {
        self.revoke_if_listed(id, by, true).await
    }

    async fn revoke_if_listed(
        &self,
        id: &HostId,
        by: &str,
        anyway: bool,
    ) -> Result<RevokeOutcome, ClusterAuthorityError> {
        let entry = AuditEntry {
            actor: by,
            action: "certificates.revoke",
            object: id.as_str(),
            detail: "",
        };
        let is_member = is_member(&self.shared.database, id).await?;
        let node = match &self.shared.pods {
            Some(pods) => Some(pods.node_uid(id).await),
            None => None,
        };
        let revoke = |state: &mut AuthorityState| {
            let known = is_member || state.knows(id);
            if !known && !anyway && self.lists_all(state) {
                return Err(AuthorityRefusal::NeverJoined(id.clone()).into());
            }
            state.revoke(now_seconds(), id)?;
            if let Some(Ok(uid)) = &node {
                state.limit_revocation(id, uid.clone());
            }
            Ok(if known {
                RevokeOutcome::Known
            } else {
                RevokeOutcome::Unlisted
            })
        };
        let revoked = self.change(Some(entry), revoke).await?;
        tracing::warn!(%id, ?revoked, "certificates revoked");
        if let Some(Err(error)) = &node {
            tracing::warn!(%id, error = with_causes(error), "the Node's UID cannot be read, so the revocation also refuses later machines of this name");
        }
        Ok(revoked)
    }

    /// Whether `state` lists every process that can have a certificate.
    fn lists_all(&self, state: &AuthorityState) -> bool {
        self.shared.issues && !self.shared.standing.is_set() && !state.unlisted
    }
}
