//! Makes requests for manifests and blobs part of the records of pulls.

use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use darner_mirror_content::observer::{ObservedRequest, PullTarget};
use darner_mirror_content::{Bottleneck, Descriptor};
use darner_mirror_middleware::layers::pulls;
use darner_mirror_peer_client::{ClusterCondition, ClusterWait};
use darner_proto::name::RegistryName;
use darner_proto_reports::pulls::PullProblem;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::request::{self, ContentRequest, KnownRegistries, RequestedObject};

impl RegistryFront {
    /// `None` for lists, which are no part of a pull.
    pub(crate) fn begin_pull(
        &self,
        parts: &Parts,
        request: &ContentRequest,
    ) -> Option<Arc<dyn ObservedRequest>> {
        let target = match &request.object {
            RequestedObject::Manifest(reference) => PullTarget::Manifest(reference.clone()),
            RequestedObject::Blob(digest) => PullTarget::Blob(*digest),
            RequestedObject::Tags | RequestedObject::Referrers(_) => return None,
        };
        let client = pulls::client(parts, &request.repository);
        Some(
            self.accounting
                .pulls
                .begin(client, &request.repository, target),
        )
    }

    /// Records a request for a registry that is not configured, and returns that request.
    pub(crate) fn record_not_mirrored(&self, parts: &Parts) -> Option<ContentRequest> {
        let all = KnownRegistries {
            known: |_: &RegistryName, _| true,
            takes_unnamed: true,
            default: &self.default_upstream,
        };
        let request = request::parse(&parts.uri, all).ok()?;
        if let Some(pull) = self.begin_pull(parts, &request) {
            pull.fail(PullProblem::NotMirrored, "");
        }
        Some(request)
    }

    /// A look-up waits for the registry, unless the node has had to go past the repository's
    /// owners.
    pub(crate) fn record_lookup(
        &self,
        call: &RegistryCall<'_>,
        found: &Descriptor,
        took: Duration,
    ) {
        let Some(pull) = call.pull else {
            return;
        };
        pull.resolved(found);
        let (cluster, registry) = (&self.cluster, &call.request.repository.registry);
        if ClusterWait::is_costly(took)
            && cluster.swarm.condition(&cluster.peers, Some(registry)) != ClusterCondition::Working
        {
            pull.has_waited_for(Bottleneck::Peer);
        }
    }
}

impl RegistryCall<'_> {
    pub(crate) fn record_problem(&self, problem: PullProblem, detail: &str) {
        self.pull.inspect(|pull| pull.fail(problem, detail));
    }
}
