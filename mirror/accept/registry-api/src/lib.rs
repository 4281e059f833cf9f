//! The registry front end: the OCI distribution API for the container runtimes of this node.
//!
//! Begin at [`routes`]. [`request`] parses the path, and [`serve`] answers with the [content
//! service](darner_mirror_content). [`forward`] passes on to the registry what only it can answer.
//!
//! The responses are chosen by how clients were observed to react. What cannot be served is refused
//! so that the client falls back to the registry (404 for a blob, 503 for anything else, never 429)
//! within [`RegistrySettings::first_byte_timeout`]. A later failure breaks the connection.
//! [`staying`] has the exception for clients that do not fall back. A name that the cluster holds
//! may take longer, and [`entries`] lets the runtime try the registry before it gets a held tag.
//! [`step_aside`] keeps a refusal from hiding the registry's own error.

mod call;
mod challenge;
mod entries;
mod failing;
mod forward;
mod holders;
mod identify;
mod link;
mod lists;
mod logins;
mod moved_tags;
mod no_content;
mod pods;
mod recording;
mod referrers;
mod refusal;
mod request;
mod routes;
mod runtime_requests;
mod serve;
mod staying;
mod step_aside;
mod tags;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use darner_mirror_content::prefetch::Prefetcher;
use darner_mirror_content::{ContentService, RandomKeyError};
use darner_mirror_middleware::layers::RequestAccounting;
use darner_mirror_middleware::layers::admission::Admission;
use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_upstream::Upstreams;
use darner_proto::name::RegistryName;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::RegistrySettings;

use lists::PublicListCache;
use logins::Logins;
use referrers::held::SeenReferrers;
pub use runtime_requests::RuntimeRequests;

#[derive(Debug)]
pub struct RegistryFront {
    content: ContentService,
    prefetcher: Prefetcher,
    cluster: ClusterHandles,
    upstreams: Upstreams,
    default_upstream: RegistryName,
    accounting: Arc<RequestAccounting>,
    /// A separate limit for lists of tags, which may be long.
    lists: Admission,
    last_lists: PublicListCache,
    pub runtime_requests: RuntimeRequests,
    /// A hash of the last list of referrers that each request got. A change has the cluster read
    /// that list too.
    seen_referrers: SeenReferrers,
    is_loopback_listener: bool,
    /// Whether clients may name any registry.
    takes_unnamed: bool,
    /// Whether connections cannot be read by other machines.
    is_confidential: bool,
    logins: Logins,
    first_tries: entries::FirstTries,
    adjacent_entries: entries::AdjacentEntries,
    own_tries: moved_tags::OwnTries,
    /// Set for the listener for [`pods`].
    is_public_only: bool,
}

/// For [`recording`], which tells a wait for other nodes from a wait for the registry.
#[derive(Debug)]
pub struct ClusterHandles {
    pub swarm: SwarmHandle,
    pub peers: Peers,
}

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot listen on {listen}")]
    Bind {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// No random key for clients' credentials.
    #[error("the credentials that clients give this mirror cannot be encrypted")]
    Logins(#[source] RandomKeyError),
    /// Requests without a registry need one.
    #[error("the default upstream {0} is not configured; add an [[upstream]] of that name")]
    DefaultUpstream(RegistryName),
}

impl RegistryFront {
    pub fn new(
        settings: &RegistrySettings,
        content: &ContentService,
        upstreams: &Upstreams,
        cluster: ClusterHandles,
        accounting: Arc<RequestAccounting>,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, RegistryError> {
        let default_upstream = &settings.default_upstream;
        let is_loopback_listener = settings.listen.ip().is_loopback();
        let takes_unnamed = is_loopback_listener && settings.unnamed_registries;
        if !takes_unnamed && !upstreams.is_named(default_upstream) {
            return Err(RegistryError::DefaultUpstream(default_upstream.clone()));
        }
        let logins = Logins::new(&settings.logins);
        Ok(Self {
            content: content.clone(),
            prefetcher: Prefetcher::new(content.clone(), shutdown.clone()),
            cluster,
            upstreams: upstreams.clone(),
            default_upstream: default_upstream.clone(),
            accounting,
            lists: Admission::new(tags::MAX_CONCURRENT_LISTS),
            last_lists: PublicListCache::default(),
            runtime_requests: RuntimeRequests::default(),
            seen_referrers: SeenReferrers::default(),
            is_loopback_listener,
            takes_unnamed,
            is_confidential: is_loopback_listener || settings.tls,
            logins: logins.map_err(RegistryError::Logins)?,
            first_tries: Default::default(),
            adjacent_entries: Default::default(),
            own_tries: Default::default(),
            is_public_only: false,
        })
    }
}
