//! What people and programs can do with the manager. The routes of `api` and the pages of `console` both call these
//! functions.
//!
//! An operation takes the [`Api`], its caller and its arguments, and returns a value or a [`problem::Problem`]. The caller's
//! type states the role that the operation needs ([`roles`]). Its doc comment and its `utoipa` attribute are its entry in the
//! OpenAPI description.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::oci::ImageName;
use darner_service::identity::ProcessIdentity;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::authority::Authority;
use crate::authority::join_address::JoinAddress;
use crate::authority::seal::Seal;
use crate::clusters::Clusters;
use crate::console::submissions::RecentSubmissions;
use crate::database::ManagerDatabase;
use crate::figures::NodeCounterTracker;
use crate::hooks::Hooks;
use crate::images::ImageCatalogHandle;
use crate::imports::Imports;
use crate::jobs::Jobs;
use crate::jobs::pins::{ConfiguredPins, Pins};
use crate::jobs::schedules::Schedules;
use crate::kubernetes::mirror_pods::MirrorPods;
use crate::members::Members;
use crate::oidc::OidcLogin;
use crate::pulls::PullHistory;
use crate::removals::Removals;
use crate::sites::ReportedSites;
use crate::swarms::SwarmsCache;
use crate::users::password::PasswordHasher;
use crate::users::throttle::Throttle;

pub(crate) mod clusters;
pub(crate) mod concealed;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod imports;
pub(crate) mod jobs;
pub(crate) mod join;
pub(crate) mod live;
pub(crate) mod log;
pub(crate) mod members;
pub(crate) mod named;
pub(crate) mod outage;
pub(crate) mod overview;
pub(crate) mod page;
pub(crate) mod people;
pub(crate) mod pins;
pub(crate) mod problem;
pub(crate) mod pulls;
pub(crate) mod removals;
pub(crate) mod roles;
pub(crate) mod rollout;
pub(crate) mod schedules;
pub(crate) mod session;
pub(crate) mod sites;
pub(crate) mod tasks;
pub(crate) mod tokens;
pub(crate) mod webhooks;

use live::EventStreams;

/// Timeout until the response begins. The database's timeouts are shorter.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operation waits for nodes. It leaves time for the response.
const MAX_WAIT: Duration = RESPONSE_TIMEOUT.saturating_sub(Duration::from_secs(3));

/// The state of all operations, which the gRPC services share.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    pub(crate) members: Members,
    /// The clusters that members are divided into.
    pub(crate) clusters: Clusters,
    /// Jobs that load content ahead of time.
    pub(crate) jobs: Jobs,
    /// Schedules that create jobs.
    pub(crate) schedules: Schedules,
    pub(crate) pins: Pins,
    /// Webhooks that create jobs.
    pub(crate) hooks: Hooks,
    pub(crate) counters: NodeCounterTracker,
    pub(crate) images: ImageCatalogHandle,
    pub(crate) imports: Imports,
    pub(crate) pulls: PullHistory,
    pub(crate) sites: ReportedSites,
    pub(crate) removals: Removals,
    /// Running downloads between nodes.
    pub(crate) swarms: SwarmsCache,
    /// The certificate authority; `None` in plain-text clusters.
    pub(crate) authority: Option<Authority>,
    /// The database, for accounts, tokens and the audit log.
    pub(crate) database: ManagerDatabase,
    pub(crate) passwords: PasswordHasher,
    /// Login with an identity provider, if configured.
    pub(crate) oidc: Option<OidcLogin>,
    pub(crate) join_address: JoinAddress,
    /// Whether the database ends with this pod.
    pub(crate) is_temporary: bool,
    /// The image that new nodes need for their mirror.
    pub(crate) mirror_image: Option<ImageName>,
    /// `None` outside Kubernetes.
    pub(crate) mirror_pods: Option<MirrorPods>,
    throttle: Arc<Mutex<Throttle>>,
    started_at: Instant,
    pub(crate) streams: EventStreams,
    pub(crate) submissions: RecentSubmissions,
    pub(crate) shutdown: ProcessShutdown,
}

impl Api {
    /// Without a CA, an identity provider or pins from the settings. `seal` encrypts the secrets in the database.
    pub(crate) fn new(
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
            submissions: RecentSubmissions::default(),
            streams: EventStreams::new(shutdown.clone()),
            shutdown,
        }
    }
}
