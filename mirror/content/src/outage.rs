//! Opens the private images that `[registry] open_in_outage` lists, while their registry is down.
//!
//! Each request is first resolved as without the setting, and any answer of the registry stands. After a failure, the node asks
//! the holders. It uses their answers only if its own [probe](darner_mirror_upstream::Upstream::probe_down) finds the registry
//! down, and a holder answers only if its probe does too. No credential counts, since cloud registries give each node its own.
//!
//! | module | its job |
//! |---|---|
//! | [`occasion`] | which results of a request let the node look further, and what then wins |
//! | [`search`] | finds and asks the holders |
//! | [`holder`] | what this node may give out |
//! | [`give`] | reads that, for a peer or for this node's client |
//! | [`received`] | turns an answer into a descriptor, and keeps it as private content |
//! | [`keys`], [`announce`] | how holders are found without telling schedulers a name |
//! | [`runtime_view`] | what containerd has, and under which names |
//! | [`report`] | what the manager needs for `darner images --outage` |

mod announce;
mod give;
mod holder;
mod keys;
mod occasion;
mod received;
mod report;
mod runtime_view;
mod search;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_upstream::{ProbeVerdict, RegistryReach, Upstream};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository};
use darner_proto::outage::scope::{RepositoryPattern, is_listed};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::RegistrySettings;
use futures_util::FutureExt as _;
use http::{HeaderMap, header};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::resolve_call::ResolveCall;
use crate::{ContentService, Descriptor, ResolutionReason, ResolveError};
pub use announce::OutageChanges;
use occasion::{Occasion, OutageClient};
pub(crate) use received::GivenBlob;
pub use runtime_view::RuntimeView;
use search::{OutageFind, OutageSearch};

/// A search begins beside a request that takes this long, so that the probes of a hanging registry end within the client's time.
const SEARCH_AFTER: Duration = Duration::from_secs(1);

/// The settings and the state of this node. Clones share them.
#[derive(Debug, Clone)]
pub struct OutageCover(Arc<OutageCoverInner>);

#[derive(Debug)]
struct OutageCoverInner {
    patterns: Vec<RepositoryPattern>,
    assumed_down: Vec<RegistryName>,
    announced: Mutex<HashSet<Digest>>,
    runtime: watch::Sender<Arc<RuntimeView>>,
    opened: Family<ReceiverLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReceiverLabel {
    receiver: &'static str,
}

impl OutageCover {
    pub fn new(settings: &RegistrySettings, metrics: &MetricsRegistry) -> Self {
        let opened = Family::default();
        metrics.register(|registry| {
            registry.register(
                "private_opened_in_outage",
                "Requests that were served without the registry's permission under `open_in_outage`, by receiver: a client, or another node",
                opened.clone(),
            );
        });
        if !settings.open_in_outage.is_empty() {
            let repositories =
                Vec::from_iter(settings.open_in_outage.iter().map(ToString::to_string)).join(", ");
            tracing::info!(
                repositories,
                "while their registry is down, every client of this node may pull these repositories"
            );
        }
        Self(Arc::new(OutageCoverInner {
            patterns: settings.open_in_outage.clone(),
            assumed_down: settings.assume_down.clone(),
            announced: Mutex::default(),
            runtime: watch::Sender::default(),
            opened,
        }))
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
        let names = Vec::from_iter(self.0.assumed_down.iter().map(RegistryName::as_str)).join(", ");
        (!names.is_empty()).then(|| {
            format!("[registry] assume_down (the chart's assumeDown) opens the listed private images of {names} to every client; remove it when the outage is over")
        })
    }

    fn count(&self, receiver: &'static str) {
        self.0
            .opened
            .get_or_create(&ReceiverLabel { receiver })
            .inc();
    }

    fn is_assumed_down(&self, upstream: &Upstream) -> bool {
        self.0.assumed_down.contains(upstream.name())
    }

    async fn is_down(&self, upstream: &Upstream) -> bool {
        self.is_assumed_down(upstream) || upstream.probe_down().await != ProbeVerdict::Answers
    }
}

impl ContentService {
    pub(crate) fn opens_in_outage(&self, repository: &Repository) -> bool {
        self.0.private.is_some()
            && is_listed(&self.0.outage.0.patterns, repository)
            && !self.is_repository_blocked(repository)
    }

    /// A look-up for another node has failed. In an outage, each layer of a listed repository brings another one, which is not worth retries.
    pub fn probe_after_failure(&self, repository: &Repository) {
        if self.opens_in_outage(repository)
            && let Some(upstream) = self.0.resolver.upstreams().get(&repository.registry)
        {
            upstream.start_probe();
        }
    }

    /// Resolves a request for a listed repository.
    pub(crate) async fn resolve_or_open(
        &self,
        call: ResolveCall<'_>,
        why: &mut ResolutionReason,
    ) -> Result<Descriptor, ResolveError> {
        let (repository, target, upstream) = (call.repository, call.target, &call.upstream.clone());
        let (began_at, has_followed_challenge) = (Instant::now(), call.has_followed_challenge());
        let mut client = OutageClient {
            is_assumed_down: self.0.outage.is_assumed_down(upstream),
            has_followed_challenge,
            has_no_route: false,
            returns_with_token: call.caller.issues_tokens,
            may_be_shown_other_image: matches!(target, ResolveTarget::Manifest(Reference::Tag(_)))
                && call.may_have_account()
                && !upstream.is_same_for_all(),
        };
        let is_head = call.caller.is_head;
        let search = OutageSearch::new(self, upstream, repository, call.deadline());
        let found = search.run(target).boxed().shared();
        let in_place_of_overdue = async {
            let is_silent = || {
                upstream.was_probe_silent() || upstream.status(None).reach != RegistryReach::Open
            };
            if !is_silent() {
                sleep(SEARCH_AFTER).await;
            }
            let found = found.clone().await.filter(OutageFind::has_content)?;
            let wait = if is_silent() {
                timeouts::HANGING_REGISTRY
            } else {
                timeouts::SLOW_REGISTRY
            };
            sleep_until(began_at + wait).await;
            Some(found)
        };
        let own = tokio::select! {
            biased;
            own = self.resolve_opened(call, why).boxed() => Ok(own),
            Some(found) = in_place_of_overdue => Err(found),
        };
        let found = match own {
            Err(found) => found,
            Ok(own) => {
                client.returns_with_token &=
                    !leaves_token_to_client(upstream, repository, &own).await;
                client.has_no_route = own.as_ref().is_err_and(ResolveError::is_not_found)
                    && found.clone().await.is_some()
                    && upstream.check_route().boxed().await.is_err();
                let Some(occasion) = Occasion::of(&own, *why, client) else {
                    return own;
                };
                match found.await.filter(|found| occasion.yields_to(found)) {
                    None => return own,
                    Some(found) if found.has_content() => found,
                    Some(found) => {
                        *why = found.reason();
                        let detail =
                            "a node knows that the registry has withdrawn or replaced the image";
                        return Err(own.err().unwrap_or(ResolveError::Unavailable(
                            FailureCause::Other.with_detail(detail),
                        )));
                    }
                }
            }
        };
        *why = found.reason();
        let content = self.describe_received(repository, target, found).await?;
        if is_head && has_followed_challenge {
            self.0.private_heads.insert(repository.clone(), ()).await;
        }
        self.0.outage.count("client");
        Ok(content)
    }

    /// Whether the manifest is open to this node's clients now.
    pub(crate) async fn is_open_in_outage(
        &self,
        repository: &Repository,
        manifest: Digest,
        deadline: Instant,
    ) -> bool {
        let upstream = self.0.resolver.upstreams().get(&repository.registry);
        let Some(upstream) = upstream.filter(|_| self.opens_in_outage(repository)) else {
            return false;
        };
        let target = ResolveTarget::Manifest(Reference::Digest(manifest));
        let search = OutageSearch::new(self, &upstream, repository, deadline);
        search
            .run(&target)
            .await
            .is_some_and(|found| found.has_content())
    }
}

/// Whether `own` is a challenge, which would send the client to a token service that this node cannot connect to.
async fn leaves_token_to_client(
    upstream: &Upstream,
    repository: &Repository,
    own: &Result<Descriptor, ResolveError>,
) -> bool {
    let Err(ResolveError::Refused(refusal)) = own else {
        return false;
    };
    let challenges = refusal
        .challenges
        .iter()
        .map(|it| (header::WWW_AUTHENTICATE, it.clone()));
    let headers: HeaderMap = challenges.collect();
    // A client with a login must get its challenge, so this wait is short.
    let leaves = upstream
        .leaves_token_to_client(&repository.name, &headers)
        .boxed();
    tokio::time::timeout(SEARCH_AFTER, leaves)
        .await
        .unwrap_or(true)
}
