//! Applies the manager's rules on this node: registries, limits and blocked content.
//!
//! The node's own settings take precedence. A change affects requests and downloads that start
//! later. A registry that cannot be set up is skipped and logged.
//!
//! Seeds keep the rules' passwords only in memory, so a seed that starts while the manager is down
//! lacks them.

use std::sync::Arc;

use darner_mirror_limits::bandwidth::Bandwidth;
use darner_mirror_name_lookup::blocked::Blocklist;
use darner_mirror_upstream::Upstreams;
use darner_proto::id::Role;
use darner_proto::name::RegistryName;
use darner_proto::rules::Rules;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_directory::{ClusterView, Directory};
use darner_service_settings::{LimitsSettings, Settings, UpstreamSettings};
use tokio::sync::watch;

use merge::{limits, setups};

mod destinations;
mod merge;

#[derive(Debug)]
pub(crate) struct AppliedRules {
    role: Role,
    own: (Vec<UpstreamSettings>, LimitsSettings),
    /// Registries for which clients may send accounts.
    logins: Vec<RegistryName>,
    upstreams: Upstreams,
    bandwidth: Bandwidth,
    blocked: Blocklist,
    membership: watch::Receiver<Arc<ClusterView>>,
    rules: Arc<Rules>,
}

impl AppliedRules {
    /// Applies the known rules; [`AppliedRules::follow`] applies changes.
    pub(crate) fn begin(
        settings: &Settings,
        upstreams: &Upstreams,
        bandwidth: &Bandwidth,
        directory: &Directory,
    ) -> Self {
        let mut applied = Self {
            role: settings.mirror.role,
            own: (settings.upstreams.clone(), settings.limits.clone()),
            logins: settings.registry.logins.clone(),
            upstreams: upstreams.clone(),
            bandwidth: bandwidth.clone(),
            blocked: Blocklist::default(),
            membership: directory.watch(),
            rules: Arc::default(),
        };
        applied.apply_changes();
        applied.warn_of_unknown_logins();
        for name in settings.upstreams.iter().map(|upstream| &upstream.name) {
            if let Err(error) = name.check_is_used() {
                tracing::warn!(%error, "an [[upstream]] has no effect");
            }
        }
        applied
    }

    /// The current blocks, which change with the rules.
    pub(crate) fn blocked(&self) -> &Blocklist {
        &self.blocked
    }

    /// Applies changes until the process drains.
    pub(crate) async fn follow(mut self, shutdown: ProcessShutdown) {
        loop {
            tokio::select! {
                changed = self.membership.changed() => match changed {
                    Ok(()) => self.apply_changes(),
                    Err(_) => return,
                },
                () = shutdown.draining() => return,
            }
        }
    }

    /// Warns of registries in `[registry] logins` that are not configured.
    fn warn_of_unknown_logins(&self) {
        let is_unknown = |name: &&RegistryName| self.upstreams.get(name).is_none();
        for registry in self.logins.iter().filter(is_unknown) {
            tracing::warn!(%registry, "[registry] logins names a registry that is not configured: add an [[upstream]] of that name here or to the manager's rules");
        }
    }

    fn apply_changes(&mut self) {
        let rules = self.membership.borrow_and_update().rules.clone();
        if rules == self.rules {
            return;
        }
        tracing::info!(
            upstreams = rules.upstreams.len(),
            blocked = rules.blocked.len(),
            "applying the manager's rules"
        );
        let (upstreams, own_limits) = &self.own;
        self.bandwidth.set(&limits(own_limits, &rules.limits));
        if rules.upstreams != self.rules.upstreams {
            let before = setups(upstreams, self.role, &self.rules);
            let setups = setups(upstreams, self.role, &rules);
            for (registry, from, to) in destinations::changes(&before, &setups) {
                tracing::warn!(%registry, from, to, "the manager's rules change where clients' credentials go");
            }
            for fault in self.upstreams.replace(setups) {
                let error = with_causes(&fault);
                tracing::error!(%error, "skipping a registry of the manager's rules");
            }
            self.warn_of_unknown_logins();
        }
        self.blocked.set(rules.clone());
        self.rules = rules;
    }
}
