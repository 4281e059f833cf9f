//! The lists of referrers that the cluster holds: those of imported images, and the last public
//! ones.

use bytes::Bytes;
use darner_mirror_name_lookup::names::Asker;
use darner_mirror_upstream::{NO_REFERRERS, RequestBudget, referrers_tag};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::media_type::OCI_INDEX;
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto_reports::outage::choice::choose_tag;
use darner_proto_reports::outage::claims::ClaimQuestion;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::outage::ListedSearch;
use crate::{Caller, ContentService, RegistryFailure, ResolveError};

impl ContentService {
    /// The index of what was imported with `subject`; `None` if that is not imported.
    pub async fn imported_referrers(
        &self,
        repository: &Repository,
        subject: &Digest,
        deadline: Instant,
    ) -> Option<Result<Bytes, ResolveError>> {
        let digests = self.0.imports.with_subject(repository, subject)?;
        let mut entries = Vec::new();
        for digest in digests {
            let target = ResolveTarget::Manifest(Reference::Digest(digest));
            match self
                .resolve(repository, &target, Caller::anonymous(deadline))
                .await
            {
                Ok(found) => entries.extend(
                    found
                        .manifest
                        .map(|it| entry(&digest, &it.media_type, &it.bytes)),
                ),
                Err(ResolveError::Blocked) => {}
                Err(error) => return Some(Err(error)),
            }
        }
        let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries });
        Some(Ok(index.to_string().into()))
    }

    /// Has the cluster read the list that anonymous clients get, if that or its subject is public.
    /// Returns whether there is no need to try again.
    pub async fn learn_referrers(
        &self,
        repository: &Repository,
        subject: &Digest,
        is_list_public: bool,
        deadline: Instant,
    ) -> bool {
        let (resolver, public) = (
            &self.0.resolver,
            ResolveTarget::Manifest(Reference::Digest(*subject)),
        );
        let Some(list) =
            target(subject).filter(|_| is_list_public || resolver.has_record(repository, &public))
        else {
            return false;
        };
        let budget = RequestBudget::until(deadline);
        let lookup = resolver.look_up_now(repository, &list, Asker::ClientWithOwnRequest, &budget);
        let has_ended = timeout_at(deadline, lookup).await.is_ok();
        self.protect_in_cluster(repository, &list);
        has_ended
    }

    /// The last public list that a node has. No node keeps a private one, so that of an image that
    /// is open in an outage is empty.
    pub async fn last_referrers(
        &self,
        repository: &Repository,
        subject: &Digest,
        deadline: Instant,
    ) -> Option<Bytes> {
        let list = ClaimQuestion::new(repository, &Reference::Tag(referrers_tag(subject)?));
        let (resolver, subject) = (
            &self.0.resolver,
            ResolveTarget::Manifest(Reference::Digest(*subject)),
        );
        let last = async {
            let trust = resolver.tag_trust(repository, self.opens_in_outage(repository));
            match choose_tag(&resolver.search_tag(&list, Vec::new()).await, trust) {
                Ok(record) => Some(
                    resolver
                        .held(repository, &subject.by_digest(record.digest))
                        .await?
                        .content,
                ),
                Err(_) => {
                    let upstream = resolver
                        .upstreams()
                        .get(&repository.registry)
                        .filter(|_| self.opens_in_outage(repository))?;
                    let failure = RegistryFailure::new(FailureCause::TimedOut, true);
                    let opened = ListedSearch::new(self, &upstream, repository, &failure)
                        .find(&subject)
                        .await;
                    opened.ok()?.map(|_| NO_REFERRERS.into())
                }
            }
        };
        timeout_at(deadline, Box::pin(last)).await.ok()?
    }
}

fn target(subject: &Digest) -> Option<ResolveTarget> {
    Some(ResolveTarget::Manifest(Reference::Tag(referrers_tag(
        subject,
    )?)))
}

/// A referrer's descriptor, as the distribution specification defines it.
fn entry(digest: &Digest, media_type: &str, manifest: &[u8]) -> Value {
    let mut entry = json!({ "mediaType": media_type, "digest": digest, "size": manifest.len() });
    let fields: Value = serde_json::from_slice(manifest).unwrap_or_default();
    let types = [&fields["artifactType"], &fields["config"]["mediaType"]];
    if let Some(artifact_type) = types.into_iter().find(|it| it.is_string()) {
        entry["artifactType"] = artifact_type.clone();
    }
    if fields["annotations"].is_object() {
        entry["annotations"] = fields["annotations"].clone();
    }
    entry
}
