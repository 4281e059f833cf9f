//! Assembles what private content needs: a separate store, with separate downloads and a separate
//! swarm, so that private content cannot leak into the public ones.

use std::sync::Arc;

use darner_proto::id::Role;
use darner_service::identity::ProcessIdentity;
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::Settings;

use crate::content::access::PrivateAccess;
use crate::content::access::checker::AccessChecker;
use crate::content::access::tickets::Tickets;
use crate::content::downloads::{DownloadDependencies, Downloads};
use crate::content::service::PrivateContent;
use crate::content::store::ContentStore;
use crate::frontends::peers::{self, PeerServerState};
use crate::server::{MirrorStartError, open_at, options};
use crate::sources::swarm::{Credential, Peers, Seeds};

#[derive(Debug)]
pub(crate) struct PrivateServing {
    checker: AccessChecker,
    downloads: Downloads,
    seeds: Seeds,
    peers: Peers,
}

impl PrivateServing {
    /// Creates the parts with the same limits as the `public` downloads; `None` if no private
    /// content is kept.
    pub(crate) async fn open(
        settings: &Settings,
        identity: &ProcessIdentity,
        public: &DownloadDependencies,
        metrics: &MetricsRegistry,
    ) -> Result<Option<Self>, MirrorStartError> {
        if settings.store.private_capacity == Some(0) {
            return Ok(None);
        }
        let path = settings.data_dir.join("private");
        let options = options(settings, path, settings.store.private_capacity);
        let store = open_at(options.beside(&public.store), metrics.clone()).await?;
        let access = PrivateAccess::new(store.clone()).map_err(MirrorStartError::Access)?;
        let credentials = access.credentials().clone();
        let checker = AccessChecker::new(
            Arc::new(access),
            public.upstreams.clone(),
            // With a shared key, any holder of the key could claim to be a seed.
            identity.is_secure() && settings.identity.cluster_key.is_none(),
            metrics,
            &public.shutdown,
        );
        let credential = for_seeds(identity, checker.clone());
        let seeds = Seeds::of(&public.swarm, credential.clone());
        let peers = Peers::private(&settings.node.id, identity, credential, &public.shutdown)?;
        let downloads = Downloads::new(DownloadDependencies {
            store,
            upstreams: public.upstreams.clone(),
            swarm: public
                .swarm
                .without_schedulers(seeds.clone(), &public.shutdown),
            peers: peers.clone(),
            buffers: public.buffers.clone(),
            bandwidth: public.bandwidth.clone(),
            activity: public.activity.clone(),
            credentials: Some(credentials),
            signer: public.signer.clone(),
            metrics: public.metrics.clone(),
            shutdown: public.shutdown.clone(),
        });
        Ok(Some(Self {
            checker,
            downloads,
            seeds,
            peers,
        }))
    }

    pub(crate) fn for_clients(&self) -> PrivateContent {
        PrivateContent {
            checker: self.checker.clone(),
            downloads: self.downloads.clone(),
            seeds: self.seeds.clone(),
            peers: self.peers.clone(),
        }
    }

    /// The parts with which a seed serves other nodes; the rest is the same as in `public`.
    pub(crate) fn for_nodes(
        private: Option<&Self>,
        public: &PeerServerState,
    ) -> Result<Option<peers::private::PrivatePieces>, MirrorStartError> {
        let Some(Self {
            checker, downloads, ..
        }) = private.filter(|_| public.role == Role::Seed)
        else {
            return Ok(None);
        };
        let serving = PeerServerState {
            store: checker.access().store().clone(),
            downloads: downloads.clone(),
            ..public.clone()
        };
        let tickets = Tickets::new().map_err(MirrorStartError::Access)?;
        let checker = checker.clone();
        Ok(Some(peers::private::PrivatePieces::new(
            serving, checker, tickets,
        )))
    }

    pub(crate) fn store(&self) -> &ContentStore {
        self.checker.access().store()
    }

    /// Waits for running downloads, then flushes the store.
    pub(crate) async fn close(self) {
        self.downloads.idle().await;
        self.downloads.parts().swarm.stop();
        self.checker.access().store().flush().await;
    }
}

/// The credentials for a repository that may be sent to a seed; none on unencrypted connections.
fn for_seeds(identity: &ProcessIdentity, checker: AccessChecker) -> Credential {
    let secure = identity.is_secure();
    Arc::new(move |source| {
        let credential = checker.access().credentials().get(source)?;
        (secure && checker.may_send_to_seeds(source, &credential)).then_some(credential)
    })
}
