//! What people and programs can do with the manager. The routes of `api` and the pages of `console`
//! both call these functions.
//!
//! An operation takes the [`Api`], its caller and its arguments, and returns a value or a
//! [`problem::Problem`]. The caller's type states the role that the operation needs ([`roles`]).
//! Its doc comment and its `utoipa` attribute are its entry in the OpenAPI description.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::oci::ImageName;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::ProcessIdentity;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::authority::Authority;
use crate::authority::join_address::JoinAddress;
use crate::authority::seal::Seal;
use crate::clusters::Clusters;
use crate::database::ManagerDatabase;
use crate::figures::NodeCounterTracker;
use crate::hooks::Hooks;
use crate::images::ImageCatalogHandle;
use crate::imports::Imports;
use crate::jobs::Jobs;
use crate::jobs::pins::{ConfiguredPins, Pins};
use crate::jobs::schedules::Schedules;
use crate::members::Members;
use crate::oidc::OidcLogin;
use crate::pending_mirrors::PendingMirrors;
use crate::pulls::PullHistory;
use crate::removals::Removals;
use crate::sites::ReportedSites;
use crate::swarms::SwarmsCache;
use crate::users::password::PasswordHasher;
use crate::users::throttle::Throttle;

pub mod clusters;
pub mod concealed;
pub mod health;
pub mod images;
pub(crate) mod imports;
pub mod jobs;
pub mod join;
pub mod live;
pub mod log;
pub mod members;
pub mod named;
pub mod outage;
pub mod overview;
pub mod page;
pub mod people;
pub mod pins;
pub mod problem;
pub mod pulls;
pub mod removals;
pub mod roles;
pub mod rollout;
pub mod schedules;
pub mod session;
pub(crate) mod sites;
pub mod tasks;
pub mod tokens;
pub mod webhooks;

use live::EventStreams;

/// Timeout until the response begins. The database's timeouts are shorter.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operation waits for nodes. It leaves time for the response.
const MAX_WAIT: Duration = RESPONSE_TIMEOUT.saturating_sub(Duration::from_secs(3));

/// The state of all operations, which the gRPC services share.
#[derive(Debug, Clone)]
pub struct Api {
    pub members: Members,
    /// The clusters that members are divided into.
    pub clusters: Clusters,
    /// Jobs that load content ahead of time.
    pub jobs: Jobs,
    /// Schedules that create jobs.
    pub schedules: Schedules,
    pub pins: Pins,
    /// Webhooks that create jobs.
    pub hooks: Hooks,
    pub counters: NodeCounterTracker,
    pub images: ImageCatalogHandle,
    pub imports: Imports,
    pub pulls: PullHistory,
    pub(crate) sites: ReportedSites,
    pub removals: Removals,
    /// Running downloads between nodes.
    pub swarms: SwarmsCache,
    /// The certificate authority; `None` in plain-text clusters.
    pub authority: Option<Authority>,
    /// The database, for accounts, tokens and the audit log.
    pub database: ManagerDatabase,
    pub passwords: PasswordHasher,
    /// Login with an identity provider, if configured.
    pub oidc: Option<OidcLogin>,
    pub join_address: JoinAddress,
    /// Whether the database ends with this pod.
    pub is_temporary: bool,
    /// The image that new nodes need for their mirror.
    pub mirror_image: Option<ImageName>,
    /// `None` outside Kubernetes.
    pub mirror_pods: Option<Arc<dyn PendingMirrors>>,
    throttle: Arc<Mutex<Throttle>>,
    started_at: Instant,
    pub streams: EventStreams,
    pub shutdown: ProcessShutdown,
}

impl Api {
    /// Without a CA, an identity provider or pins from the settings. `seal` encrypts the secrets in the database.
    pub fn new(
        database: ManagerDatabase,
        members: Members,
        identity: ProcessIdentity,
        passwords: PasswordHasher,
        seal: Option<Arc<Seal>>,
        shutdown: ProcessShutdown,
    ) -> Self {
        let jobs = Jobs::new(database.clone(), members.clone());
        let images = ImageCatalogHandle::default();
        Self {
            clusters: Clusters::new(database.clone(), members.clone(), seal.clone()),
            schedules: Schedules::new(database.clone(), jobs.clone()),
            pins: Pins::new(database.clone(), jobs.clone(), ConfiguredPins::default()),
            hooks: Hooks::new(database.clone(), jobs.clone(), seal),
            counters: NodeCounterTracker::new(members.keys()),
            imports: Imports::new(database.clone(), members.clone()),
            pulls: PullHistory::new(database.clone(), images.clone()),
            sites: ReportedSites::default(),
            removals: Removals::new(database.clone(), members.clone()),
            swarms: SwarmsCache::new(members.clone(), identity),
            members,
            jobs,
            images,
            database,
            passwords,
            authority: None,
            oidc: None,
            join_address: JoinAddress::default(),
            is_temporary: false,
            mirror_image: None,
            mirror_pods: None,
            throttle: Arc::default(),
            started_at: Instant::now(),
            streams: EventStreams::new(shutdown.clone()),
            shutdown,
        }
    }
}
