//! containerd's leases: this process's own, and those of running pulls.
//!
//! Each pull has a lease with an expiry, which lists the ingests and snapshots that it works on.
//! Reading these few leases is much cheaper than listing a node's snapshots.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use darner_proto::digest::Digest;
use darner_service::clock::system_time;
use tonic::Code;

use super::messages::{
    AddResourceRequest, CreateLeaseRequest, DeleteLeaseRequest, LeaseList, ListedLease, OneText,
    Resource, ResourceList,
};
use super::{ContainerdClient, Labels, failed, unless};

const LEASES: &str = "containerd.services.leases.v1.Leases";
const EXPIRY: &str = "containerd.io/gc.expire";
/// BuildKit fetches configs of images whose layers it may never need.
const OF_BUILDKIT: &str = "buildkit/lease.temporary";
/// Only so many of the newest leases are read.
const MAX_PULLS: usize = 64;

/// The digests in a pull's lease.
#[derive(Debug, Default)]
pub(crate) struct PullContent {
    pub(crate) blobs: Vec<String>,
    pub(crate) arriving_manifests: Vec<String>,
}

impl ContainerdClient {
    /// Returns a client that works under a new lease.
    pub(crate) async fn create_lease(&self, id: String, lifetime: Duration) -> Result<Self> {
        let end = humantime::format_rfc3339_seconds(system_time() + lifetime);
        let labels = Labels::from([(EXPIRY.to_owned(), end.to_string())]);
        let client = self.with_lease(&id)?;
        () = self
            .call(LEASES, "Create", CreateLeaseRequest { id, labels })
            .await
            .map_err(failed)?;
        Ok(client)
    }

    /// Deletes the chosen leases, and all that only they have kept.
    pub(crate) async fn delete_leases(&self, is_chosen: impl Fn(&str) -> bool) -> Result<()> {
        for ListedLease { id, .. } in self.expiring_leases().await? {
            if is_chosen(&id) {
                let request = DeleteLeaseRequest { id, sync: true };
                unless::<()>(Code::NotFound, self.call(LEASES, "Delete", request).await)?;
            }
        }
        Ok(())
    }

    /// Returns a client that works under the lease of the pull that writes this ingest.
    pub(crate) async fn join_pull(&self, reference: &str) -> Result<Option<Self>> {
        // A pull that a restart has interrupted leaves its lease behind, so the newest counts.
        for lease in self.expiring_leases().await?.iter().take(MAX_PULLS) {
            let resources = self.resources(&lease.id).await?;
            if resources
                .iter()
                .any(|it| it.kind == "ingests" && it.id == reference)
            {
                let is_pull = !lease.labels.contains_key(OF_BUILDKIT);
                return is_pull.then(|| self.with_lease(&lease.id)).transpose();
            }
        }
        Ok(None)
    }

    /// What the client's lease holds in the content store.
    pub(crate) async fn pull_content(&self) -> Result<PullContent> {
        let mut content = PullContent::default();
        for Resource { id, kind } in self.resources(self.lease_id()?).await? {
            if kind == "content" {
                content.blobs.push(id);
            } else if let Some(name) = id.strip_prefix("manifest-") {
                // The name from an annotation may come first.
                let digest = name.rsplit('@').take(1).map(str::to_owned);
                content.arriving_manifests.extend(digest);
            }
        }
        Ok(content)
    }

    /// The chain IDs of the layers that containerd is unpacking, or downloading in order to unpack
    /// them next. Only pulls that have begun after `since` count.
    pub(crate) async fn extractions(&self, since: SystemTime) -> Result<HashSet<Digest>> {
        let (leases, mut found) = (self.expiring_leases().await?, HashSet::new());
        let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
        for lease in leases
            .iter()
            .take(MAX_PULLS)
            .filter(|it| created_at(it) >= since)
        {
            let resources = self.resources(&lease.id).await?;
            let keys = resources
                .iter()
                .filter_map(|it| it.id.strip_prefix("extract-"));
            found.extend(keys.filter_map(|key| key.split_once(' ')?.1.parse::<Digest>().ok()));
        }
        Ok(found)
    }

    /// Adds a snapshot, which need not exist yet, to the client's lease.
    pub(crate) async fn keep_snapshot(&self, chain_id: Digest) -> Result<()> {
        let request = AddResourceRequest {
            lease: self.lease_id()?.to_owned(),
            resource: Resource {
                id: chain_id.to_string(),
                kind: format!("snapshots/{}", self.snapshotter.name()),
            },
        };
        self.call(LEASES, "AddResource", request)
            .await
            .map_err(failed)
    }

    fn lease_id(&self) -> Result<&str> {
        let lease = self.lease.as_ref().context("the client has no lease")?;
        Ok(lease.to_str()?)
    }

    fn with_lease(&self, id: &str) -> Result<Self> {
        Ok(Self {
            lease: Some(id.parse()?),
            ..self.clone()
        })
    }

    /// The newest first.
    async fn expiring_leases(&self) -> Result<Vec<ListedLease>> {
        let text = format!("labels.\"{EXPIRY}\"");
        let LeaseList { mut leases } = self
            .call(LEASES, "List", OneText { text })
            .await
            .map_err(failed)?;
        leases.sort_by_key(|it| Reverse(created_at(it)));
        Ok(leases)
    }

    async fn resources(&self, lease: &str) -> Result<Vec<Resource>> {
        let listed = self
            .call(
                LEASES,
                "ListResources",
                OneText {
                    text: lease.to_owned(),
                },
            )
            .await;
        Ok(unless(Code::NotFound, listed)?.map_or_else(Vec::new, |it: ResourceList| it.resources))
    }
}

fn created_at(lease: &ListedLease) -> Duration {
    let time = &lease.created_at;
    Duration::from_secs(time.seconds).saturating_add(Duration::from_nanos(time.nanoseconds.into()))
}
