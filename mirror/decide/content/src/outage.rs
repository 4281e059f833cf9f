//! Opens the private images that `[registry] open_in_outage` lists, while their registry is down.
//!
//! Each request is first resolved as without the setting, and any answer of the registry stands.
//! After a [failure](crate::name_request), the node asks the holders. It uses their answers only if
//! its own [probe](darner_mirror_upstream::Upstream::probe) finds the registry down, and a holder
//! answers only if its probe does too. No credential counts, since cloud registries give each node
//! its own.
//!
//! Even while the registry works, a mirror can learn when a holder has pulled a listed tag or found
//! a listed name deleted. It can also learn up to three listed names, which nodes share for their
//! probes. A scheduler sees the digests that nodes search for in vain.
//!
//! If the Harbor projects of all images that a node knows have been deleted, that node may find the
//! registry down.
//!
//! | module | its job |
//! |---|---|
//! | [`search`] | finds and asks the holders |
//! | [`holder`] | what this node may give out |
//! | [`give`] | reads that, for a peer or for this node's client |
//! | [`received`] | turns an answer into a descriptor, and keeps it as private content |
//! | [`base_layers`] | links the layers that a runtime does not request |
//! | [`keys`], [`announce`] | how holders are found without telling schedulers a name |
//! | [`runtime_view`] | what containerd has, and under which names |
//! | [`runtime_tags`] | its public tags that were pulled past the mirror |
//! | [`report`] | what the manager needs for `darner images --outage` |

mod announce;
mod base_layers;
mod give;
mod holder;
mod keys;
mod periods;
mod received;
mod report;
mod runtime_tags;
mod runtime_view;
mod search;

use std::collections::HashSet;
use std::sync::Arc;

use darner_mirror_upstream::{Upstream, serves_models};
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_proto::peer::{FailureCause, RegistryOutage};
use darner_proto_reports::outage::entries::OutageEntries;
use darner_proto_reports::outage::scope::is_listed;
use darner_service::metrics::MetricsRegistry;
use darner_service_settings::Settings;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::watch;

use crate::ContentService;
pub use announce::OutageChanges;

pub(crate) use received::GivenBlob;
pub use runtime_view::{RuntimeImage, RuntimeView};
pub(crate) use search::{ListedSearch, OpenedContent};

/// The settings and the state of this node. Clones share them.
#[derive(Debug, Clone)]
pub struct OutageCover(Arc<OutageCoverInner>);

#[derive(Debug)]
struct OutageCoverInner {
    entries: watch::Sender<OutageEntries>,
    /// Those of the settings.
    always_down: Vec<RegistryName>,
    has_gossip: bool,
    announced: Mutex<HashSet<Digest>>,
    runtime: watch::Sender<Arc<RuntimeView>>,
    opened: Family<ReceiverLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReceiverLabel {
    receiver: &'static str,
}

impl OutageCover {
    /// It opens nothing before [`OutageCover::set_entries`].
    pub fn new(settings: &Settings, metrics: &MetricsRegistry) -> Self {
        let opened: Family<ReceiverLabel, Counter> = metrics.add("private_opened_in_outage", "Requests that were served without the registry's permission under `open_in_outage`, by receiver: a client, or another node");
        Self(Arc::new(OutageCoverInner {
            entries: watch::Sender::default(),
            always_down: settings.registry.assume_down.clone(),
            has_gossip: settings.gossip.enabled,
            announced: Mutex::default(),
            runtime: watch::Sender::default(),
            opened,
        }))
    }

    /// Replaces `open_in_outage` and `assume_down` for all later requests.
    pub fn set_entries(&self, entries: OutageEntries) {
        if entries.open_in_outage != self.0.entries.borrow().open_in_outage {
            let repositories =
                Vec::from_iter(entries.open_in_outage.iter().map(ToString::to_string)).join(", ");
            tracing::info!(
                repositories,
                "while their registry is down, every client of this node may pull these repositories"
            );
        }
        self.0.entries.send_replace(entries);
    }

    /// The keys under which schedulers name this node as a holder.
    pub fn keys(&self) -> Vec<Digest> {
        self.0.announced.lock().iter().copied().collect()
    }

    pub fn has_key(&self, key: &Digest) -> bool {
        self.0.announced.lock().contains(key)
    }

    pub fn runtime(&self) -> Arc<RuntimeView> {
        self.0.runtime.borrow().clone()
    }

    pub fn set_runtime(&self, view: RuntimeView) {
        self.0.runtime.send_replace(Arc::new(view));
    }

    /// Nothing ends `assume_down` by itself, so it degrades the node's health.
    pub fn problem(&self) -> Option<String> {
        let names = Vec::from_iter(self.0.always_down.iter().map(RegistryName::as_str)).join(", ");
        (!names.is_empty()).then(|| {
            format!("[registry] assume_down (the chart's assumeDown) takes {names} for down, so every client gets its held public images and those of open_in_outage despite a 401; remove it when the outage is over")
        })
    }

    fn count(&self, receiver: &'static str) {
        self.0
            .opened
            .get_or_create(&ReceiverLabel { receiver })
            .inc();
    }
}

impl ContentService {
    /// Whether `open_in_outage` lists the repository.
    pub fn opens_in_outage(&self, repository: &Repository) -> bool {
        self.0.private.is_some()
            && is_listed(&self.0.outage.0.entries.borrow().open_in_outage, repository)
            && !self.is_repository_blocked(repository)
    }

    /// A registry that has never answered this node may work for its runtime, so this node's probe
    /// shows nothing. If seeds have read it for this node, their probes count instead.
    async fn may_give_out(&self, upstream: &Upstream, repository: &Repository) -> bool {
        self.is_answered_by(upstream)
            || self
                .0
                .public
                .parts()
                .store
                .registries()
                .contains(&repository.registry)
                && self.0.resolver.seeds_find_down(repository).boxed().await
    }

    fn is_answered_by(&self, upstream: &Upstream) -> bool {
        upstream.status(None).has_answered || self.is_assumed_down(upstream)
    }

    pub(crate) fn is_assumed_down(&self, upstream: &Upstream) -> bool {
        self.0
            .outage
            .0
            .entries
            .borrow()
            .assume_down
            .contains(upstream.name())
    }

    /// In an outage each layer of a pull brings another request. After a failed probe, those are
    /// not retried.
    pub fn probe_after_failure(&self, registry: &RegistryName, cause: FailureCause) {
        if cause.outage() == Some(RegistryOutage::Down)
            && !serves_models(registry)
            && let Some(upstream) = self.0.resolver.upstreams().get(registry)
        {
            upstream.start_probe();
        }
    }
}
