//! Where a process gets its first certificate, and what it does until then.
//!
//! A scheduler or a manager is of no use without a certificate, so it
//! [waits](CertificateSource::wait). A node [starts](CertificateSource::start) all the same: it
//! serves its own clients, lacks peers, and goes on trying. Only a node's first start ends on a
//! fault that needs an operator, so that `darner join` with a wrong token fails visibly.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_service::backoff::Pauses;
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_settings::config::is_temporary;
use darner_service_settings::{IdentityFiles, Settings};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::cluster_key::{ClusterKey, ClusterKeyStore, StoredClusterKey};
use super::issued::Issuer;
use super::join::{JoinError, ManagerSource};
use super::{
    IdentityError, IdentityMetrics, PeerRole, ProcessIdentity, PublishedAuthorities, files, signer,
};

/// The part of a node's health that is degraded while it has no certificate that its cluster
/// accepts.
pub const HEALTH_PART: &str = "identity";

/// The parts that are degraded whenever [`HEALTH_PART`] is. Their advice would then mislead.
pub const DEPENDENT_PARTS: [&str; 4] = ["membership", "schedulers", "gossip", "peers"];

const RETRY: Pauses = Pauses::new(Duration::from_millis(200), Duration::from_secs(5));
/// How long a later start of a node waits for its certificate. The manager normally issues one in
/// milliseconds.
const START_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct CertificateSource {
    kind: SourceKind,
    role: PeerRole,
    id: HostId,
    data_dir: PathBuf,
}

#[derive(Debug)]
enum SourceKind {
    PlainText,
    ClusterKey(Arc<dyn Issuer>),
    Files(IdentityFiles),
    Manager(Box<ManagerSource>),
}

impl CertificateSource {
    /// `key_store` has the key of `[identity] cluster_key_secret`.
    ///
    /// # Errors
    /// The settings name no source.
    pub fn new(
        settings: &Settings,
        role: impl Into<PeerRole>,
        key_store: Option<Arc<dyn ClusterKeyStore>>,
    ) -> Result<Self, IdentityError> {
        let (identity, role, id) = (&settings.identity, role.into(), &settings.node.id);
        let kind = if identity.insecure {
            SourceKind::PlainText
        } else if let Some(key) = &identity.cluster_key {
            SourceKind::ClusterKey(Arc::new(ClusterKey::new(key.clone(), role, id.clone())))
        } else if let Some(store) = key_store {
            SourceKind::ClusterKey(Arc::new(StoredClusterKey {
                store,
                role,
                id: id.clone(),
                key: Default::default(),
            }))
        } else if let Some(files) = &identity.files {
            SourceKind::Files(files.clone())
        } else {
            SourceKind::Manager(Box::new(ManagerSource::new(settings, role)?))
        };
        Ok(Self {
            kind,
            role,
            id: id.clone(),
            data_dir: settings.data_dir.clone(),
        })
    }

    /// Tells a pod where it finds the CA certificates of its manager.
    #[must_use]
    pub fn with_published(
        mut self,
        authorities: Option<impl PublishedAuthorities + 'static>,
    ) -> Self {
        if let (SourceKind::Manager(manager), Some(authorities)) = (&mut self.kind, authorities) {
            manager.published = Some(Arc::new(authorities));
        }
        self
    }

    /// Returns the identity once it has a certificate. That is renewed until the process drains.
    ///
    /// # Errors
    /// No certificate can be had. While the manager or the store of the cluster key is unreachable,
    /// this retries.
    pub fn wait<'a>(
        self,
        metrics: &'a IdentityMetrics,
        shutdown: &'a ProcessShutdown,
    ) -> BoxFuture<'a, Result<ProcessIdentity, IdentityError>> {
        Box::pin(async move {
            let identity = self.without_certificate(metrics);
            self.retry(&identity, shutdown, |error| {
                may_pass(&error).then_some(()).ok_or(error)
            })
            .await?;
            Ok(identity)
        })
    }

    /// Returns a node's identity, also if it has no certificate yet. A node that has never had one
    /// is not ready meanwhile.
    ///
    /// # Errors
    /// The first attempt has met a fault that [ends the start](Self::ends_start).
    pub fn start<'a>(
        self,
        metrics: &'a IdentityMetrics,
        health: &'a ProcessHealth,
        shutdown: &'a ProcessShutdown,
    ) -> BoxFuture<'a, Result<ProcessIdentity, IdentityError>> {
        Box::pin(async move {
            let (identity, is_first_start) =
                (self.without_certificate(metrics), self.is_first_start());
            let checked = identity.clone();
            health.add_check(HEALTH_PART, move || checked.problem());
            identity.set_problem(Some("this node is waiting for its certificate".to_owned()));
            let joining = is_first_start.then(|| health.part("join"));
            if let Some(part) = &joining {
                part.not_ready("this node has not joined its cluster yet");
            }
            let (attempted, first_attempt) = oneshot::channel();
            let (lacking, task_shutdown) = (identity.clone(), shutdown.clone());
            shutdown.spawn(async move {
                let mut attempted = Some(attempted);
                // Dropping the sender lets the start go on.
                let retries =
                    self.retry(&lacking, &task_shutdown, |error| match attempted.take() {
                        Some(attempted) if self.ends_start(&error) => Err((attempted, error)),
                        _ => Ok(()),
                    });
                tokio::select! {
                    outcome = retries => match outcome {
                        Ok(()) => joining.iter().for_each(|part| part.ready()),
                        Err((attempted, error)) => drop(attempted.send(error)),
                    },
                    () = task_shutdown.draining() => {}
                }
            });
            if !is_first_start {
                let _ = timeout(START_DELAY, first_attempt).await;
            } else if let Ok(error) = first_attempt.await {
                return Err(error);
            }
            Ok(identity)
        })
    }

    /// Whether a node ends with this error, instead of starting without a certificate.
    pub fn ends_start(&self, error: &IdentityError) -> bool {
        self.is_first_start() && !may_pass(error) && !is_temporary(error)
    }

    pub(super) fn check(&self) -> Result<(), IdentityError> {
        match &self.kind {
            SourceKind::PlainText | SourceKind::ClusterKey(_) => Ok(()),
            SourceKind::Files(files) => {
                let identity = self.without_certificate(&IdentityMetrics::default());
                files::load(files, (self.role, &self.id), &identity).map(drop)
            }
            SourceKind::Manager(manager) => manager.check(),
        }
    }

    fn is_first_start(&self) -> bool {
        match &self.kind {
            SourceKind::Manager(manager) => !manager.has_joined(),
            _ => !self.data_dir.join(signer::KEY_FILE).exists(),
        }
    }

    fn without_certificate(&self, metrics: &IdentityMetrics) -> ProcessIdentity {
        match self.kind {
            SourceKind::PlainText => ProcessIdentity::insecure(metrics),
            SourceKind::Files(_) => ProcessIdentity::without_certificate(true, metrics),
            _ => ProcessIdentity::without_certificate(false, metrics),
        }
    }

    /// Tries until `identity` has a certificate, or `judge` fails for an error.
    async fn retry<E>(
        &self,
        identity: &ProcessIdentity,
        shutdown: &ProcessShutdown,
        mut judge: impl FnMut(IdentityError) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut pause, mut logged) = (RETRY.first, String::new());
        while let Err(error) = self.attempt(identity, shutdown).await {
            let problem = self.describe(&error);
            // A message may quote the clock.
            let words = problem.replace(char::is_numeric, "");
            identity.set_problem(Some(problem.clone()));
            judge(error)?;
            if words != logged {
                tracing::warn!(error = problem, "joining the cluster failed; retrying");
                logged = words;
            }
            sleep(pause).await;
            pause = RETRY.after(pause);
        }
        Ok(())
    }

    async fn attempt(
        &self,
        identity: &ProcessIdentity,
        shutdown: &ProcessShutdown,
    ) -> Result<(), IdentityError> {
        match &self.kind {
            SourceKind::PlainText => Ok(()),
            SourceKind::ClusterKey(issuer) => identity.take_from(issuer.clone(), shutdown).await,
            SourceKind::Files(files) => {
                files::open(files, (self.role, &self.id), identity, shutdown)
            }
            SourceKind::Manager(manager) => manager.attempt(identity, shutdown).await,
        }
    }

    /// The cause, and what an operator does about it.
    fn describe(&self, error: &IdentityError) -> String {
        let cause = with_causes(error);
        match (&self.kind, error) {
            // It names its remedy.
            (_, IdentityError::Another { .. }) => cause,
            (SourceKind::Manager(manager), IdentityError::None) => {
                format!("this process has no certificate; {}", manager.remedy())
            }
            (_, IdentityError::Join(JoinError::Unreachable(_))) => {
                format!("{cause}; start the manager, or correct [manager] address")
            }
            (SourceKind::Manager(manager), _) => format!("{cause}; {}", manager.remedy()),
            (SourceKind::Files(_), _) => format!("{cause}; {}", files::REMEDY),
            (SourceKind::PlainText | SourceKind::ClusterKey(_), _) => cause,
        }
    }
}

/// Whether a later attempt may succeed without an operator. Many machines boot with a clock that is
/// years off, and is set later.
fn may_pass(error: &IdentityError) -> bool {
    matches!(
        error,
        IdentityError::Join(JoinError::Unreachable(_))
            | IdentityError::OutsideValidity { .. }
            | IdentityError::Issue(_)
    )
}
