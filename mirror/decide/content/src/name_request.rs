//! Turns a name into a [`Descriptor`].
//!
//! While the registry works, a pull gets what a direct pull would get. Once it has stayed down,
//! containerd gets the newest image that the cluster has pulled under that name. A request takes
//! these steps:
//!
//! | step | module | its job |
//! |---|---|---|
//! | 1 | [`request`] | sends the registry the request, with the client's credentials or [in common](view) with all anonymous clients |
//! | | [`wait`] | limits the time for that |
//! | 2 | [`response`] | passes the response on, or finds that it is a failure |
//! | 3 | [`held`] | after a failure, finds what the cluster holds |
//! | 4 | [`rounds`] | repeats these steps until a [`held_tag`] may be served |
//! | 5 | [`describe`] | makes the descriptor |
//!
//! This is everything that can replace the registry's answer for a tag, in the order in which a
//! request meets it:
//!
//! | situation | the client gets | decided in |
//! |---|---|---|
//! | the runtime may have a login that it shows no mirror | a refusal, and resolves the tag itself | the front end's `entries` |
//! | the first entry has just failed the same request | the same refusal | the front end's `entries` |
//! | the repository is blocked | a refusal | [`ContentService::refuse_blocked`] |
//! | the tag is imported | the imported image | [`ContentService::resolve_name`] |
//! | the repository is in `open_repositories` | the answer to the operator's account | [`ResolveCall::answer_with_best_account`] |
//! | `tag_ttl` is set | an answer up to that age | [`view`] |
//! | the registry has deleted the tag, and `keep_removed` is set | its last image | [`response`] |
//! | the registry fails for an open repository, and a cache has a login | that cache's answer | [`open_at_caches`] |
//! | the registry fails | the held image, a wait or a refusal | [`held`], [`held_tag`] |
//! | the image's digest is blocked | a refusal | [`describe`] |
//! | no proof shows that this registry has sent the held image | a refusal | [`ContentService::demand_proof`] |
//! | the tag is blocked | a refusal | [`ContentService::resolve_upstream`] |
//! | the registry fails for a signature that no node holds | "not found" | [`ContentService::resolve_upstream`] |
//! | the client gets a refusal, and has not shown its login yet | a challenge | the front end's `challenge` |
//! | the mirror may not ask the registry | a refusal that hides no other error | the front end's `step_aside` |
//!
//! For private content upstream is asked first, whether the content is held or not, so that a
//! refusal tells nothing about the store.

mod call;
mod caller;
mod describe;
pub(crate) mod failed_names;
mod held;
mod held_tag;
mod open_at_caches;
mod request;
mod response;
mod rounds;
mod view;
pub(crate) mod wait;

use darner_mirror_name_lookup::names::{LookupAnswer, PublicContent};
use darner_mirror_upstream::{RequestedObject, present_name};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::blocks::refuse_resolved;
use crate::held_answers::HeldUse;
use crate::{ContentService, Descriptor, ResolutionReason};
use call::ResolveCall;
pub use caller::{Caller, CallerKind, RegistryFailure, ResolveError};
pub(crate) use describe::DecisionMetrics;
pub use held_tag::HeldTags;
use held_tag::is_signature_tag;

/// The reason is only for logs and records.
type Explained = (Result<Descriptor, ResolveError>, ResolutionReason);

impl ContentService {
    /// Checks blocks and access, and describes the content. A manifest comes with its bytes.
    pub async fn resolve(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Result<Descriptor, ResolveError> {
        self.resolve_explained(repository, target, caller).await.0
    }

    /// Like [`ContentService::resolve`], with the reason for the answer.
    pub fn resolve_explained<'a>(
        &'a self,
        repository: &'a Repository,
        target: &'a ResolveTarget,
        caller: Caller,
    ) -> BoxFuture<'a, Explained> {
        Box::pin(async move {
            let (kind, is_head) = (caller.kind, caller.is_head);
            let has_login = caller.login.as_ref().map(|it| it.account().is_some());
            let (resolved, mut why) = self.resolve_name(repository, target, caller).boxed().await;
            if matches!(resolved, Err(ResolveError::Blocked)) {
                why = ResolutionReason::Blocked;
            }
            let object = RequestedObject::from(target);
            tracing::debug!(source = %repository, %object, is_head, client = ?kind, has_login, served = resolved.is_ok(), reason = why.as_str(), "resolved a request");
            (resolved, why)
        })
    }

    async fn resolve_name(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Explained {
        if let Err(blocked) = self.refuse_blocked(repository, target) {
            return (Err(blocked), ResolutionReason::Blocked);
        }
        if caller.kind == CallerKind::PublicOnly {
            return Box::pin(self.resolve_upstream(repository, target, caller)).await;
        }
        let (name, deadline) = ((repository, target), caller.budget.deadline());
        let describe = async |imported: &Result<_, ResolveError>| {
            let imported = imported.as_ref().map_err(ResolveError::clone)?;
            Box::pin(self.describe_imported(name, imported, deadline)).await
        };
        if let Some(imported) = self.0.imports.find(repository, target) {
            return match (describe(&imported).await, imported) {
                (Err(ResolveError::Unavailable(_)), Ok(imported)) => {
                    let by_digest = target.by_digest(imported.digest);
                    let (found, why) =
                        Box::pin(self.resolve_upstream(repository, &by_digest, caller)).await;
                    // The import has decided the tag, so the registry's failure changes nothing.
                    (
                        found.map(|it| Descriptor {
                            failure: None,
                            ..it
                        }),
                        why,
                    )
                }
                (described, _) => (described, ResolutionReason::Imported),
            };
        }
        let explained = self.resolve_upstream(repository, target, caller).await;
        // A node that has just started may have got the list of imports meanwhile.
        if let Err(ResolveError::Unavailable(_)) = explained.0
            && let Some(imported) = self.0.imports.find(repository, target)
        {
            return (describe(&imported).await, ResolutionReason::Imported);
        }
        explained
    }

    async fn resolve_upstream(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
        caller: Caller,
    ) -> Explained {
        let mut call = match ResolveCall::new(self, (repository, target), caller, false) {
            Ok(call) => call,
            Err(error) => return (Err(error), ResolutionReason::NotMirrored),
        };
        let kind = call.caller.kind;
        let (mut resolved, mut why) = call.answer_with_best_account().await;
        if let Ok(content) = resolved {
            if content.failure.is_some() {
                let used = if call.needs_outage() {
                    HeldUse::TagServed
                } else {
                    HeldUse::Other
                };
                self.record_held_use(repository, used);
            } else if call.is_tag() {
                self.record_current_answer(repository).await;
            }
            if why == ResolutionReason::GrantedPrivate && self.opens_in_outage(repository) {
                self.link_held_layers(&content, call.caller.clone());
            }
            let budget = call
                .caller
                .budget
                .with_deadline(call.deadline_after_response());
            resolved = self.demand_proof(content, target, kind, &budget).await;
            if resolved.is_err() {
                why = ResolutionReason::Unproved;
            }
        }
        self.record_use((repository, target), kind, resolved.as_ref().ok())
            .await;
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return (resolved, why);
        };
        if let Ok(manifest) = &resolved
            && let Some(present) = present_name(repository, &manifest.manifest_bytes())
        {
            self.0.blocked.record_rename(repository, present);
        }
        let must_log_in = kind == CallerKind::Anonymous && !call.upstream.opens(&repository.name);
        let resolved = match &resolved {
            // The client is to log in, so that this node learns which digest to refuse after the
            // tag.
            Err(error) if must_log_in && error.is_about_credentials() => resolved,
            _ if self.0.blocked.tag(repository, tag) => Err(ResolveError::Blocked),
            // CRI-O fails an unsigned image on any other error. A policy that requires the
            // signature still refuses the image.
            Err(error) if error.is_outage() && is_signature_tag(tag) => Err(ResolveError::NotFound),
            _ => resolved,
        };
        (resolved, why)
    }

    /// Like [`ContentService::resolve`], for content that `manifest` lists. It goes to the same
    /// store.
    pub fn resolve_listed<'a>(
        &'a self,
        manifest: &'a Descriptor,
        target: &'a ResolveTarget,
        caller: Caller,
    ) -> BoxFuture<'a, Result<Descriptor, ResolveError>> {
        Box::pin(async move {
            let repository = manifest.repository().ok_or(ResolveError::NotFound)?;
            if !manifest.is_private {
                return self.resolve(repository, target, caller).await;
            }
            self.refuse_blocked(repository, target)?;
            let mut call = ResolveCall::new(self, (repository, target), caller, true)?;
            call.answer_with_best_account().await.0
        })
    }

    /// Whether a client's own login has no part in what the tag resolves to here: it is imported,
    /// or its repository is open.
    pub fn decides_tag_alone(&self, repository: &Repository, target: &ResolveTarget) -> bool {
        let upstream = self.0.resolver.upstreams().get(&repository.registry);
        self.0.imports.find(repository, target).is_some()
            || upstream.is_some_and(|it| it.opens(&repository.name))
    }

    /// The manager has resolved `tag` to `digest`. Drops another meaning that this node remembers,
    /// and learns the tag, which allows pulls by tag while the registry is unreachable.
    pub fn expect_tag(
        &self,
        repository: &Repository,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<(), ResolveError> {
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        refuse_resolved(&self.0.blocked, repository, &target, digest)?;
        self.0.resolver.expect_tag(repository, tag, digest);
        self.protect_in_cluster(repository, &target);
        Ok(())
    }

    /// Asks upstream about a public blob that no source delivered. The request goes on after
    /// `deadline`, for the next client. Returns the blob with upstream's size if a manifest has
    /// stated another, or else how upstream fails, if it does.
    pub fn remeasure<'a>(
        &'a self,
        blob: &'a Descriptor,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Descriptor, Option<FailureCause>>> {
        Box::pin(async move {
            let is_certain = blob.is_private || self.is_stored(blob);
            let repository = blob
                .repository()
                .filter(|_| !is_certain)
                .ok_or(None)?
                .clone();
            let (resolver, target) = (self.0.resolver.clone(), ResolveTarget::Blob(blob.digest));
            let shutdown = &self.0.public.parts().shutdown;
            let measured =
                shutdown.spawn(async move { resolver.check(&repository, &target).await });
            match timeout_at(deadline, measured).await {
                Ok(Ok(LookupAnswer::Found(PublicContent { size, .. }))) if size != blob.size => {
                    Ok(Descriptor {
                        size,
                        ..blob.clone()
                    })
                }
                Ok(Ok(LookupAnswer::Unavailable(failure))) => Err(Some(failure.cause)),
                _ => Err(None),
            }
        })
    }

    /// Whether upstream has last refused anonymous clients the repository, or this manifest of it.
    /// Front ends must then not use what they have cached.
    pub fn is_withdrawn(&self, repository: &Repository, manifest: Option<Reference>) -> bool {
        let target = manifest.map(ResolveTarget::Manifest);
        self.0
            .resolver
            .withdrawn_at(repository, target.as_ref())
            .is_some()
    }

    /// Refuses what is blocked before upstream is asked. A tag is [resolved
    /// first](darner_mirror_name_lookup::blocked).
    fn refuse_blocked(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Result<(), ResolveError> {
        match target {
            _ if self.is_repository_blocked(repository) => Err(ResolveError::Blocked),
            ResolveTarget::Blob(digest) | ResolveTarget::Manifest(Reference::Digest(digest)) => {
                refuse_resolved(&self.0.blocked, repository, target, digest)
            }
            ResolveTarget::Manifest(Reference::Tag(_)) => Ok(()),
        }
    }
}
