//! Where a process learns the schedulers and seeds of the cluster: from a fixed list, or from the
//! manager.
//!
//! Pulls must go on while the manager is unreachable, and after it was restarted, restored from an
//! old backup or set up again from nothing. Three rules ensure that, together with the manager's
//! side (`darner_manager::membership`):
//!
//! 1. *Versions never go backwards.* A configuration is ignored unless its version is above the
//!    current one. The first one after a start may have the same version, because the file on disk
//!    lacks the logins. So may the first after a change of address, which can put the host in
//!    another cluster. The manager counts `max(last + 1, unix time in ms)`, so a manager that lost
//!    its counter still gets above its earlier versions. [`Directory`] sends its version with each
//!    request, so a manager whose clock was set back knows where to go on, and a manager without
//!    data waits until its members had time to register.
//! 2. *Known schedulers are kept until others are named.* A configuration without schedulers is of
//!    no use, and nodes may reach schedulers that the manager does not see.
//! 3. *The last configuration is on disk*, with the manager's URL. A process starts with it and
//!    uses it until the manager answers. With another URL it is ignored. It has no passwords of
//!    registries: [`Directory::wait_until_complete`] waits a moment for them, and a process that
//!    starts while the manager is unreachable uses the logins of its own settings.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId, Role};
use darner_proto::manager::Configuration;
use darner_proto::rules::Rules;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::ProcessIdentity;
use darner_service_settings::Settings;
use tokio::sync::watch;
use url::Url;

use crate::own_address::AdvertisedHost;

pub(crate) mod colocated;
pub mod holdings;
pub mod imports;
pub mod leave;
mod manager_problem;
pub mod orders;
pub mod own_address;
pub mod pulls;
mod session;
pub mod sites;
mod stored_configuration;
#[cfg(test)]
mod tests;

use holdings::ReportedHoldings;
use manager_problem::ManagerProblem;
use orders::Orders;
use pulls::ReportedPulls;
use session::ManagerLinks;
use stored_configuration::StoredConfiguration;

/// How long a start waits for the manager, which normally answers in milliseconds.
const FIRST_CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The schedulers and seeds of the cluster, and the settings that the manager distributes.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClusterView {
    /// The version of the configuration; 0 if there is none yet, and in a fixed list.
    pub version: u64,
    /// The schedulers, by id.
    pub schedulers: Vec<SchedulerEntry>,
    /// The seeds, by id. A fixed list has none: nodes learn the seeds from their schedulers.
    pub seeds: Vec<Host>,
    /// What the manager sets for this node; empty in a fixed list.
    pub rules: Arc<Rules>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchedulerEntry {
    /// Its id for the rendezvous order. In a fixed list it is derived from the address, and differs
    /// from the scheduler's own id.
    pub id: HostId,
    /// `https://host:port`; `http://` in plain text.
    pub url: String,
}

#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// `[manager] address` is not a URL with a host and the scheme of this cluster.
    #[error(
        "manager address {url:?} is not https://host:port (http:// with [identity] insecure = true)"
    )]
    Address {
        /// As configured.
        url: String,
    },
    /// The stored configuration was written by a later version. It is left untouched.
    #[error("{path} has format {found}, this version knows up to {known}; it was left untouched")]
    NewerFormat {
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The latest format that this version reads.
        known: u32,
    },
}

/// Clones share the connection to the manager; receivers of [`Directory::watch`] stay open while
/// any of them exists.
#[derive(Debug, Clone)]
pub struct Directory {
    published: Arc<watch::Sender<Arc<ClusterView>>>,
    links: ManagerLinks,
    /// Waits for the first configuration from the manager, if the one from disk is missing or
    /// incomplete.
    incomplete: Option<watch::Receiver<Arc<ClusterView>>>,
}

impl Directory {
    /// A fixed list of schedulers. Ids are derived from the addresses, so that all nodes with the
    /// same list agree on the order, whatever the schedulers call themselves. The order and
    /// spelling (case, trailing slash) of the URLs do not matter.
    pub fn fixed(scheduler_urls: &[String]) -> Self {
        let mut schedulers: Vec<_> = scheduler_urls.iter().map(|url| fixed_entry(url)).collect();
        schedulers.sort_by(|left, right| left.id.cmp(&right.id));
        schedulers.dedup_by(|left, right| left.id == right.id);
        Self::publishing(ClusterView {
            version: 0,
            schedulers,
            seeds: Vec::new(),
            rules: Arc::default(),
        })
    }

    /// Registers `host` with the manager at `url`, sends keep-alives and follows the configuration
    /// until the process drains; then deregisters. Retries for ever. The last configuration is
    /// stored in `<data_dir>/membership-<role>.json`; trusted CAs and revocations go to `identity`.
    ///
    /// Returns at once with the stored configuration. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// The URL is not valid, or the stored configuration has a later format or cannot be read. A
    /// damaged file is only logged: the manager sends another.
    pub fn managed(
        url: &str,
        host: impl Into<AdvertisedHost>,
        data_dir: &Path,
        identity: &ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, DirectoryError> {
        let endpoint = manager_endpoint(url, identity.scheme())?;
        let host = host.into();
        let (stored, known) = StoredConfiguration::open(data_dir, host.configured().role, url)?;
        identity.update_trust(&known.trust);
        let mut directory = Self::publishing(membership(&known, identity.scheme()));
        let lacks = directory.published.borrow().version == 0 || stored.lacks_logins();
        directory.incomplete = lacks.then(|| directory.watch());
        directory.links.following = ManagerProblem::with(url);
        directory.links.registration = ManagerProblem::with(url);
        let session = session::ManagerSession::new(
            &endpoint,
            host,
            session::KnownConfiguration {
                configuration: known,
                is_provisional: true,
                published: directory.published.clone(),
                stored: Arc::new(stored),
                identity: identity.clone(),
            },
            &mut directory.links,
        );
        shutdown.spawn(session.run(shutdown.clone()));
        Ok(directory)
    }

    /// Checks that [`Directory::managed`] would succeed for a process of `role`, if a manager is
    /// configured. Changes nothing.
    ///
    /// # Errors
    /// Those of [`Directory::managed`].
    pub fn check(settings: &Settings, role: Role) -> Result<(), DirectoryError> {
        let Some(url) = &settings.manager.address else {
            return Ok(());
        };
        let scheme = if settings.identity.insecure {
            "http"
        } else {
            "https"
        };
        manager_endpoint(url, scheme)?;
        StoredConfiguration::open(&settings.data_dir, role, url).map(drop)
    }

    /// The current membership, and every change of it.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.published.subscribe()
    }

    /// Waits for the first configuration from the manager if none is stored, or if the stored one
    /// lacks logins for registries. Otherwise a node would begin without schedulers, and a seed
    /// would be denied private images. Waits a second at most: a node works without the manager.
    pub async fn wait_until_complete(&self) {
        let Some(mut answer) = self.incomplete.clone() else {
            return;
        };
        if tokio::time::timeout(FIRST_CONFIGURATION_TIMEOUT, answer.changed())
            .await
            .is_err()
        {
            tracing::warn!(
                "the manager does not answer; starting without its settings, or without its registry credentials"
            );
        }
    }

    /// Why this process gets no configuration from the manager, or is not registered there.
    pub fn problem(&self) -> Option<String> {
        let links = &self.links;
        links
            .following
            .current()
            .or_else(|| links.registration.current())
    }

    /// The manager's list of imported images; `None` without a manager.
    pub fn imports(&self) -> Option<&imports::ManagerImports> {
        self.links.imports.as_ref()
    }

    /// The orders of the manager; empty without one.
    pub fn orders(&self) -> &Orders {
        &self.links.orders
    }

    /// The images of this host, as reported to the manager.
    pub fn holdings(&self) -> &ReportedHoldings {
        &self.links.holdings
    }

    /// The pulls and the disk of this host, as reported to the manager.
    pub fn pulls(&self) -> &ReportedPulls {
        &self.links.pulls
    }

    fn publishing(membership: ClusterView) -> Self {
        Self {
            links: ManagerLinks::default(),
            published: Arc::new(watch::Sender::new(Arc::new(membership))),
            incomplete: None,
        }
    }
}

/// The configuration that replaces `current` when `new` arrives, if any. If `current` is
/// provisional, `new` may have the same version. The known schedulers are kept if `new` names none.
fn successor(
    current: &Configuration,
    mut new: Configuration,
    is_provisional: bool,
) -> Option<Configuration> {
    let same_in_full = is_provisional && new.version == current.version;
    if new.version <= current.version && !same_in_full {
        return None;
    }
    if new.schedulers.is_empty() {
        new.schedulers.clone_from(&current.schedulers);
    }
    Some(new)
}

fn membership(configuration: &Configuration, scheme: &str) -> ClusterView {
    let entry = |host: &Host| SchedulerEntry {
        id: host.id.clone(),
        url: format!("{scheme}://{}", host.address),
    };
    ClusterView {
        version: configuration.version,
        schedulers: configuration.schedulers.iter().map(entry).collect(),
        seeds: configuration.seeds.clone(),
        rules: configuration.rules.clone(),
    }
}

fn manager_endpoint(url: &str, scheme: &str) -> Result<tonic::transport::Endpoint, DirectoryError> {
    let bad = || DirectoryError::Address {
        url: url.to_owned(),
    };
    let parsed = Url::parse(url).map_err(|_| bad())?;
    if parsed.scheme() != scheme || !parsed.has_host() {
        return Err(bad());
    }
    tonic::transport::Endpoint::from_shared(url.to_owned()).map_err(|_| bad())
}

/// `darner_service_settings::config` refuses URLs that do not parse. Should one get here, it still
/// has the same id on every node, and connecting to it fails.
fn fixed_entry(url: &str) -> SchedulerEntry {
    let parsed = Url::parse(url).ok();
    let authority = parsed.as_ref().and_then(|url| {
        let host = url.host_str()?.to_ascii_lowercase();
        Some(format!("{host}_{}", url.port_or_known_default()?))
    });
    let id = authority
        .map(|text| text.replace(':', "-").replace(['[', ']'], ""))
        .and_then(|text| text.parse().ok());
    SchedulerEntry {
        id: id.unwrap_or_else(|| hashed_id(url)),
        url: url.trim_end_matches('/').to_owned(),
    }
}

fn hashed_id(text: &str) -> HostId {
    #[allow(
        clippy::expect_used,
        reason = "64 hexadecimal digits are a valid host id"
    )]
    Digest::sha256(text.as_bytes())
        .hex()
        .parse()
        .expect("64 hexadecimal digits are a valid host id")
}
