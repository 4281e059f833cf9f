//! Opens the private images that `[registry] open_in_outage` lists, while their registry is down.
//!
//! Each request is first resolved as without the setting, and any answer of the registry stands. After a failure, the node asks
//! the holders. It uses their answers only if its own [probe](darner_mirror_upstream::Upstream::probe) finds the registry
//! down, and a holder answers only if its probe does too. No credential counts, since cloud registries give each node its own.
//!
//! | module | its job |
//! |---|---|
//! | [`occasion`] | which results of a request let the node look further, and what then wins |
//! | [`search`] | finds and asks the holders |
//! | [`holder`] | what this node may give out |
//! | [`give`] | reads that, for a peer or for this node's client |
//! | [`received`] | turns an answer into a descriptor, and keeps it as private content |
//! | [`base_layers`] | links the layers that a runtime does not request |
//! | [`keys`], [`announce`] | how holders are found without telling schedulers a name |
//! | [`runtime_view`] | what containerd has, and under which names |
//! | [`report`] | what the manager needs for `darner images --outage` |

mod announce;
mod base_layers;
mod give;
mod holder;
mod keys;
mod occasion;
mod received;
mod report;
mod runtime_view;
mod search;

use std::collections::HashSet;
use std::future::pending;
use std::sync::Arc;

use darner_mirror_upstream::{
    PrivateOpening, RegistryReach, RegistryRequest, RequestBudget, Upstream, Watched,
};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository};
use darner_proto::outage::entries::OutageEntries;
use darner_proto::outage::scope::is_listed;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::Settings;
use futures_util::FutureExt as _;
use http::{HeaderMap, header};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::own_request::OwnRequest;
use crate::resolve::{AnswerBasis, CallAnswer};
use crate::resolve_call::ResolveCall;
use crate::{CallerKind, ContentService, Descriptor, ResolveError, ServedFrom};
pub use announce::OutageChanges;
use occasion::{Occasion, OutageClient};
pub(crate) use received::GivenBlob;
pub use runtime_view::RuntimeView;
use search::{OutageFind, OutageSearch};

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
        let opened = Family::default();
        metrics.register(|registry| {
            registry.register(
                "private_opened_in_outage",
                "Requests that were served without the registry's permission under `open_in_outage`, by receiver: a client, or another node",
                opened.clone(),
            );
        });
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

    fn is_assumed_down(&self, upstream: &Upstream) -> bool {
        self.0
            .entries
            .borrow()
            .assume_down
            .contains(upstream.name())
    }
}

impl ContentService {
    pub(crate) fn opens_in_outage(&self, repository: &Repository) -> bool {
        self.0.private.is_some()
            && is_listed(&self.0.outage.0.entries.borrow().open_in_outage, repository)
            && !self.is_repository_blocked(repository)
    }

    /// A registry that has never answered this node may work for its runtime, so this node's probe shows nothing. If seeds have
    /// read it for this node, their probes count instead.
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
        upstream.status(None).has_answered || self.0.outage.is_assumed_down(upstream)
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
    pub(crate) async fn resolve_or_open(&self, call: ResolveCall<'_>) -> CallAnswer {
        let (repository, target, upstream) = (call.repository, call.target, &call.upstream.clone());
        let (began_at, has_followed_challenge) = (Instant::now(), call.has_followed_challenge());
        let mut client = OutageClient {
            is_assumed_down: self.0.outage.is_assumed_down(upstream),
            has_followed_challenge,
            has_no_route: false,
            request: OwnRequest::NotSent,
            returns_with_token: call.caller.issues_tokens,
            may_be_shown_other_image: matches!(target, ResolveTarget::Manifest(Reference::Tag(_)))
                && call.may_have_account()
                && !upstream.is_same_for_all(),
        };
        let (is_head, progress) = (call.caller.is_head, call.progress.clone());
        let (has_no_account, budget) = (
            call.kind == CallerKind::Anonymous,
            call.caller.budget.clone(),
        );
        let search = OutageSearch::new(self, upstream, repository, call.deadline());
        let found = search.run(target).boxed().shared();
        let in_place_of_overdue = async {
            let is_silent = || {
                let status = upstream.status(None);
                status.health.is_silent() || status.reach != RegistryReach::Open
            };
            if !is_silent() {
                sleep(timeouts::PROBE_AFTER_WAIT).await;
            }
            let hangs_at_content = async {
                sleep_until(began_at + timeouts::PROBE_AFTER_WAIT).await;
                has_no_account
                    && progress.get() == OwnRequest::SigningIn
                    && hangs_anonymously(upstream, repository, target, &budget).await
            };
            let hangs_at_content = hangs_at_content.boxed().shared();
            let found = tokio::select! {
                biased;
                found = found.clone() => found.filter(OutageFind::has_content)?,
                never = hangs_at_content.clone().then(|_| pending()) => never,
            };
            // A registry that still checks access gets its whole time for that.
            let checks_access = found.opening == PrivateOpening::AfterFailedContent;
            let wait = if is_silent() && !checks_access {
                timeouts::HANGING_REGISTRY
            } else {
                timeouts::SLOW_REGISTRY
            };
            tokio::select! {
                () = sleep_until(began_at + wait) => {}
                never = hangs_at_content.clone().then(|_| pending()) => never,
            }
            (!checks_access || progress.get() == OwnRequest::Sent || hangs_at_content.await)
                .then_some(found)
        };
        let own = tokio::select! {
            biased;
            own = self.resolve_opened(call).boxed() => Ok(own),
            Some(found) = in_place_of_overdue => Err(found),
        };
        let found = match own {
            Err(found) => found,
            Ok(own) => {
                client.request = progress.get();
                client.returns_with_token &=
                    !leaves_token_to_client(upstream, repository, &own.result).await;
                client.has_no_route = own.result.as_ref().is_err_and(ResolveError::is_not_found)
                    && found.clone().await.is_some()
                    && upstream.check_route().boxed().await.is_err();
                let Some(occasion) = Occasion::of(own.result.as_ref().map(|_| own.basis), client)
                else {
                    return own;
                };
                match found
                    .await
                    .filter(|found| occasion.yields_to(found, client.request))
                {
                    None => return own,
                    Some(found) if found.has_content() => found,
                    Some(found) => {
                        let detail =
                            "a node knows that the registry has withdrawn or replaced the image";
                        let withdrawn =
                            ResolveError::Unavailable(FailureCause::Other.with_detail(detail));
                        return CallAnswer {
                            result: own.result.and(Err(withdrawn)),
                            reason: found.reason(),
                            basis: own.basis,
                        };
                    }
                }
            }
        };
        let reason = found.reason();
        let result = self.describe_received(repository, target, found).await;
        if result.as_ref().is_ok_and(|it| {
            it.manifest
                .as_ref()
                .is_some_and(|it| it.from != ServedFrom::Store)
        }) {
            upstream.record_answer_of_holder();
        }
        if result.is_ok() {
            if is_head && has_followed_challenge {
                self.0.private_heads.insert(repository.clone(), ()).await;
            }
            self.0.outage.count("client");
        }
        CallAnswer {
            result,
            reason,
            basis: AnswerBasis::OpenedInOutage,
        }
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

/// The look-up for a client without an account may wait for another node or a queue. So this sends the client's request, and
/// returns whether the registry leaves it without a response.
async fn hangs_anonymously(
    upstream: &Upstream,
    repository: &Repository,
    target: &ResolveTarget,
    budget: &RequestBudget,
) -> bool {
    let request = RegistryRequest::get(&repository.name, target.into())
        .head()
        .anonymous();
    let ends_at = Instant::now() + timeouts::SLOW_REGISTRY;
    let mut head = Watched::new(budget, |budget| async move {
        upstream.within(&budget).forward(request).await
    });
    // After one silence, a request by digest is overdue sooner than a refusal may arrive.
    head.in_time().await.is_none() && timeout_at(ends_at, head.finish()).await.is_err()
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
    tokio::time::timeout(timeouts::PROBE_AFTER_WAIT, leaves)
        .await
        .unwrap_or(true)
}
