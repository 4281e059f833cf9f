//! Makes the descriptor of content that a caller may read, and keeps the records that follow from
//! serving it.

use darner_mirror_name_lookup::access::checker::{AccessRequest, GrantedContent, OwnAnswer};
use darner_mirror_name_lookup::names::{PublicContent, digest_of};
use darner_mirror_name_lookup::served_from::ManifestBytes;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::metrics::MetricsRegistry;
use futures_util::FutureExt as _;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::timeout_at;

use super::call::ResolveCall;
use crate::blocks::refuse_resolved;
use crate::outage::OpenedContent;
use crate::proofs::ProofDemand;
use crate::{Descriptor, Freshness, ResolutionReason, ResolveError};

#[derive(Debug, Clone)]
pub(super) enum Resolved {
    Public(PublicContent),
    /// Upstream has removed it; this is the last public version.
    Removed(PublicContent),
    Private(Box<GrantedContent>),
    /// Under `open_in_outage`.
    Opened(OpenedContent),
    /// The registry is slow to answer the check of a blob that a manifest lists with this size.
    Unchecked(Box<AccessRequest>, u64),
    Failed(ResolveError),
}

pub(super) type Decision = (Resolved, ResolutionReason);

impl ResolveCall<'_> {
    pub(super) async fn describe(&self, resolved: Resolved) -> Result<Descriptor, ResolveError> {
        let (service, repository, target) = (self.service, self.repository, self.target);
        let content = match resolved {
            Resolved::Public(found) => self.describe_public(found),
            Resolved::Removed(last) => Descriptor {
                freshness: Freshness::Removed,
                ..self.describe_public(last)
            },
            Resolved::Private(granted) => self.describe_private(granted).boxed().await?,
            Resolved::Opened(opened) => {
                self.expect_private_pull().await;
                service
                    .describe_opened(repository, target, opened)
                    .boxed()
                    .await?
            }
            Resolved::Unchecked(request, size) => {
                let digest = *digest_of(target).ok_or(ResolveError::Undescribed)?;
                Descriptor {
                    unchecked: Some(request),
                    _login: self.waiting_login(digest),
                    ..Descriptor::public(digest, size, Some(repository.clone().into()))
                        .into_private()
                }
            }
            Resolved::Failed(error) => return Err(error),
        };
        refuse_resolved(
            &service.0.blocked,
            repository,
            target,
            &content.registry_digest(),
        )?;
        Ok(content)
    }

    fn describe_public(&self, found: PublicContent) -> Descriptor {
        let manifest = ManifestBytes {
            media_type: found.media_type,
            bytes: found.content,
            from: found.from,
        };
        Descriptor {
            manifest: matches!(self.target, ResolveTarget::Manifest(_)).then_some(manifest),
            proof: Some(ProofDemand::new(found.stale)),
            ..Descriptor::public(
                found.digest,
                found.size,
                Some(self.repository.clone().into()),
            )
        }
    }

    async fn describe_private(
        &self,
        granted: Box<GrantedContent>,
    ) -> Result<Descriptor, ResolveError> {
        let (service, checker) = (self.service, self.checker().ok_or(ResolveError::NotPublic)?);
        let (repository, digest) = (granted.request.repository.clone(), granted.known.digest);
        refuse_resolved(&service.0.blocked, self.repository, self.target, &digest)?;
        // Where accounts are shown different content, one private name says nothing about the
        // others.
        if self.upstream.is_same_for_all() || service.is_known_private(&repository) {
            self.remember_private(&repository).await;
        }
        let blob = Descriptor::public(digest, granted.known.link.size, Some(repository.into()))
            .into_private();
        if let ResolveTarget::Blob(_) = self.target {
            return Ok(Descriptor {
                _login: self.waiting_login(digest),
                ..blob
            });
        }
        if self.has_followed_challenge() {
            self.expect_private_pull().await;
        }
        let manifest = timeout_at(
            self.deadline_after_response(),
            checker.private_manifest(&self.upstream, granted),
        )
        .await;
        match manifest.unwrap_or(Err(OwnAnswer::Outage(FailureCause::TimedOut))) {
            Ok(manifest) => Ok(Descriptor {
                size: if manifest.bytes.is_empty() {
                    blob.size
                } else {
                    manifest.bytes.len() as u64
                },
                manifest: Some(manifest),
                ..blob
            }),
            Err(OwnAnswer::Refused(refusal)) => Err(ResolveError::Refused(refusal)),
            Err(OwnAnswer::Outage(cause)) => Err(ResolveError::Unavailable(cause.into())),
            Err(OwnAnswer::Granted(_) | OwnAnswer::Undescribed) => Err(ResolveError::Undescribed),
        }
    }

    /// containerd goes on without credentials after it has resolved a private name.
    async fn expect_private_pull(&self) {
        if self.caller.is_head {
            self.service
                .0
                .private_heads
                .insert(self.repository.clone(), ())
                .await;
        }
    }
}

#[derive(Debug)]
pub(crate) struct DecisionMetrics {
    decisions: Family<DecisionLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DecisionLabel {
    decision: &'static str,
}

impl DecisionMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let decisions: Family<DecisionLabel, Counter> = metrics.add("private_decisions", "Requests for private content, by decision: served, served under an earlier permission, answered by the registry, or sent to it");
        Self { decisions }
    }

    pub(super) fn count(&self, (resolved, reason): &Decision) {
        let decision = match resolved {
            Resolved::Private(_) if *reason == ResolutionReason::EarlierGrant => "served_stale",
            Resolved::Private(_) => "served",
            Resolved::Failed(ResolveError::NotPublic | ResolveError::Refused(_)) => "upstream",
            Resolved::Failed(ResolveError::AccessUnknown(_)) => "aside",
            _ => return,
        };
        self.decisions
            .get_or_create(&DecisionLabel { decision })
            .inc();
    }
}
