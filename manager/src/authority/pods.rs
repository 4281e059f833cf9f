//! Admits the chart's pods by their service account tokens, and publishes the CA certificates with
//! which they verify this manager.

use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_identity::issued::pem_of;
use darner_service_kubernetes::{AuthorityConfigMap, KubernetesError, PodTokens};
use darner_service_settings::Settings;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::state::AuthorityRefusal;
use super::{Authority, ClusterAuthorityError};

const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);
/// Any client may send a token, and each costs the API server a request. Further ones wait.
const MAX_REVIEWS: usize = 16;

#[derive(Debug)]
pub(super) struct PodAdmission {
    tokens: PodTokens,
    authorities: AuthorityConfigMap,
    reviews: Semaphore,
}

impl PodAdmission {
    pub(super) fn of(settings: &Settings) -> Option<Self> {
        Some(Self {
            tokens: PodTokens::of(settings)?,
            authorities: AuthorityConfigMap::of(settings)?,
            reviews: Semaphore::new(MAX_REVIEWS),
        })
    }

    /// Returns the UID of a mirror's Node, if the token has it.
    pub(super) async fn check(
        &self,
        token: &str,
        id: &HostId,
        role: Role,
    ) -> Result<Option<String>, ClusterAuthorityError> {
        let _permit = self.reviews.acquire().await;
        let member = self.tokens.member_of(token, role).await;
        match member.map_err(ClusterAuthorityError::Review)? {
            Ok(member) if member.id == id.as_str() => Ok(member.node_uid),
            Ok(member) => Err(AuthorityRefusal::OtherId(member.id).into()),
            Err(fault) => Err(ClusterAuthorityError::PodToken { role, fault }),
        }
    }

    /// The UID of the Node that is named `id` now.
    pub(super) async fn node_uid(&self, id: &HostId) -> Result<Option<String>, KubernetesError> {
        self.tokens.node_uid(id.as_str()).await
    }
}

impl Authority {
    /// Runs until the process drains. Other tools may empty the ConfigMap, so it is compared each
    /// time.
    pub(super) async fn publish_for_pods(&self, shutdown: &ProcessShutdown) {
        let Some(pods) = self.shared.pods.as_ref().filter(|_| self.shared.issues) else {
            return;
        };
        let mut last_error = None;
        loop {
            // Another task logs a failing database.
            if let Ok(trust) = self.trust().await {
                let error = pods
                    .authorities
                    .publish(&pem_of(&trust.authorities))
                    .await
                    .err()
                    .map(|it| with_causes(&it));
                if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                    tracing::error!(
                        error,
                        "the CA certificates cannot be published, so new pods may not join"
                    );
                }
                last_error = error;
            }
            tokio::select! {
                () = sleep(PUBLISH_INTERVAL) => {}
                () = shutdown.draining() => return,
            }
        }
    }
}
