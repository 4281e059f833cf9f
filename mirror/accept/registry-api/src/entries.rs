//! The mirror's entries in a runtime's settings. containerd has the first entry, then the registry,
//! and then the last entry.
//!
//! The mirror may lack a route, a proxy or a login that the runtime has. So the first entry refuses
//! where it would serve a held tag, and the runtime tries the registry itself. Only if that fails
//! too does it come to the last entry. Docker, Podman and CRI-O have no last entry by default,
//! since the mirror cannot see their images and might replace a newer one.
//!
//! containerd does not come back from every failure. It may wait for ever at a registry that hangs,
//! and it takes a maintenance page with status 200 for the manifest. So in those cases the first
//! entry [may serve](HeldTags::IfStranded) it the held tag.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use darner_mirror_content::HeldTags;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::RegistryHealth;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto_reports::pulls::PullProblem;
use darner_service_settings::config::KNOWN;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::logins::SentLogin;
use crate::moved_tags::{MAX_TRIES, OWN_TRY, OwnTry};
use crate::refusal::RegistryRefusal;
use crate::request::RequestedObject;

/// A runtime repeats a request, or goes on to the next entry, within this time.
const NEXT_REQUEST: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MirrorEntry {
    /// The registry's own hosts follow it in the runtime's settings.
    First,
    /// A first entry that the last one follows at once, so the runtime has not tried the registry
    /// when it comes there.
    BeforeLast,
    /// The last or the only entry.
    Last,
}

/// Marks the entries of a runtime that may have a login which it shows no mirror. The registry may
/// show that login other images, as a virtual repository does, so the runtime resolves tags itself.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MayHideLogin;

impl MayHideLogin {
    /// What comes before the path of such an entry.
    pub(crate) const PATH: &str = "/digests";
}

impl MirrorEntry {
    /// What comes before `/v2`.
    pub(crate) const PATHS: [(&str, Self); 2] =
        [("/redirect", Self::BeforeLast), ("/first", Self::First)];

    fn is_first(self) -> bool {
        matches!(self, Self::BeforeLast | Self::First)
    }
}

/// The requests that have just failed at a first entry.
#[derive(Debug, Default)]
pub(crate) struct FirstTries(Mutex<HashMap<Digest, (Instant, RegistryRefusal)>>);

impl FirstTries {
    fn insert(&self, call: &RegistryCall<'_>, refusal: RegistryRefusal) {
        let mut tries = self.0.lock();
        tries.retain(|_, (at, _)| at.elapsed() < NEXT_REQUEST);
        if tries.len() < MAX_TRIES {
            tries.insert(key_of(call), (Instant::now(), refusal));
        }
    }

    fn take(&self, call: &RegistryCall<'_>) -> Option<RegistryRefusal> {
        let mut tries = self.0.lock();
        if tries.is_empty() {
            return None;
        }
        let (at, refusal) = tries.remove(&key_of(call))?;
        (at.elapsed() < NEXT_REQUEST).then_some(refusal)
    }
}

/// The registries and programs whose first entry has lately been [`MirrorEntry::BeforeLast`].
#[derive(Debug)]
pub(crate) struct AdjacentEntries(LazyCache<Digest, ()>);

impl Default for AdjacentEntries {
    fn default() -> Self {
        Self(LazyCache::expiring(MAX_TRIES as u64, OWN_TRY))
    }
}

impl AdjacentEntries {
    fn key_of(call: &RegistryCall<'_>) -> Digest {
        Digest::sha256(format!("{} {}", call.request.repository.registry, call.agent()).as_bytes())
    }

    async fn record(&self, call: &RegistryCall<'_>) {
        match call.entry {
            MirrorEntry::BeforeLast => self.0.insert(Self::key_of(call), ()).await,
            MirrorEntry::First => self.0.invalidate(&Self::key_of(call)).await,
            MirrorEntry::Last => {}
        }
    }

    fn contains(&self, call: &RegistryCall<'_>) -> bool {
        self.0.contains_key(&Self::key_of(call))
    }
}

/// The same for the same request of the same program with the same credential, at any entry.
fn key_of(call: &RegistryCall<'_>) -> Digest {
    let (request, sent) = (call.request, call.headers.get(header::AUTHORIZATION));
    let name = format!(
        "{} {} {} {}\n",
        call.method,
        request.repository,
        request.object,
        call.agent()
    );
    let account = call.sent.login().map(|it| it.fingerprint().0);
    let credential = account
        .as_ref()
        .map_or(sent.map_or(&[][..], HeaderValue::as_bytes), |it| it);
    Digest::sha256(&[name.as_bytes(), credential].concat())
}

impl RegistryFront {
    pub(crate) async fn serve_at_entry(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        let repository = &call.request.repository;
        match &call.request.object {
            RequestedObject::Manifest(tag @ Reference::Tag(_)) => {
                if call.may_hide_login && !self.resolves_as_registry_would(call, tag) {
                    return Err(Box::pin(self.leave_tag_to_runtime(call)).await);
                }
                self.adjacent_entries.record(call).await;
                // The runtime's own try has failed.
                if call.entry == MirrorEntry::Last {
                    self.own_tries.end(|| key_of(call));
                }
            }
            RequestedObject::Manifest(Reference::Digest(digest))
                if !call.is_head()
                    && self.own_tries.has_any(repository)
                    && !self.content.knows_manifest(repository, *digest).await =>
            {
                for moved in self.own_tries.take(repository) {
                    self.content
                        .record_moved_tag(repository, &moved.tag, moved.is_private);
                }
            }
            _ => {}
        }
        let at_first_entry = self.first_tries.take(call);
        if let Some(refusal) = at_first_entry.filter(|_| call.entry == MirrorEntry::Last) {
            return Err(refusal);
        }
        let reply = if self.stays(call) {
            Box::pin(self.serve_staying(call)).await
        } else {
            Box::pin(self.serve_content(call)).await
        };
        match &reply {
            Ok(reply) if reply.response.status().is_success() => {
                self.own_tries.end(|| key_of(call))
            }
            Err(refusal) if refusal.is_outage => {
                if call.entry.is_first() {
                    self.first_tries.insert(call, refusal.clone());
                }
                // While the registry answers their probes, holders serve no listed image. So the
                // cluster may hold this tag after all.
                if self.content.opens_in_outage(repository) {
                    self.follow_own_try(call, true);
                }
            }
            // The registry may refuse this node's address with 403, and still serve the runtime.
            Ok(reply)
                if reply.response.status() == StatusCode::FORBIDDEN
                    && self.content.opens_in_outage(repository)
                    && self.is_refused_by(&repository.registry) =>
            {
                self.follow_own_try(call, true);
            }
            _ => {}
        }
        reply
    }

    fn is_refused_by(&self, registry: &RegistryName) -> bool {
        let upstream = self.upstreams.get(registry);
        upstream.is_some_and(|it| it.status(None).health == RegistryHealth::RefusingNode)
    }

    pub(crate) fn held_tags_for(&self, call: &RegistryCall<'_>) -> HeldTags {
        match call.entry {
            _ if self.is_public_only => HeldTags::OnlyIfAssumedDown,
            MirrorEntry::First if call.is_containerd() => HeldTags::IfStranded,
            MirrorEntry::Last if !self.adjacent_entries.contains(call) => HeldTags::InOutage,
            _ => HeldTags::OnlyIfAssumedDown,
        }
    }

    /// The setting that a client needs, if it asks for a tag where it gets no held one.
    pub(crate) fn remedy_at_entry(&self, call: &RegistryCall<'_>) -> Option<&'static str> {
        let is_tag = matches!(
            call.request.object,
            RequestedObject::Manifest(Reference::Tag(_))
        );
        if !is_tag || self.held_tags_for(call) != HeldTags::OnlyIfAssumedDown {
            return None;
        }
        Some(match call.entry {
            _ if self.is_public_only => "pods get a held tag only with assume_down",
            MirrorEntry::First => {
                "Docker, Podman and CRI-O get a held tag only after `darner setup --held-tags`, or with assume_down"
            }
            _ => {
                "settings with /redirect get a held tag only after another `darner setup`, or with assume_down"
            }
        })
    }

    /// The refusal in place of a held tag. It reads as if the tag were not held, and the last entry
    /// does not repeat it.
    pub(crate) fn withhold(
        &self,
        call: &RegistryCall<'_>,
        cause: FailureCause,
        is_private: bool,
    ) -> RegistryRefusal {
        // Podman and CRI-O send `GET`, and stay with the registry if it works. A pod must not be
        // able to make a tag count as moved.
        if call.is_head() && !self.is_public_only {
            self.follow_own_try(call, is_private);
        }
        let remedy = self
            .remedy_at_entry(call)
            .unwrap_or("containerd tries the registry itself before it gets a held tag");
        call.record_problem(PullProblem::Unavailable, &format!("{cause}, and {remedy}"));
        RegistryRefusal {
            is_outage: false,
            ..self.not_held(call, cause, self.connect_problem(call, cause))
        }
    }

    /// Whether the client gets the same image here as with its login at the registry.
    fn resolves_as_registry_would(&self, call: &RegistryCall<'_>, tag: &Reference) -> bool {
        let repository = &call.request.repository;
        let registry = &repository.registry;
        let shows_login = match call.sent {
            SentLogin::ForMirror(login) => login.account().is_some(),
            // It is challenged next.
            SentLogin::Nothing => call.is_head() && self.logins.is_stored_for(registry),
            SentLogin::ForRegistry | SentLogin::Invalid => false,
        };
        shows_login
            || is_built_in(registry)
            || self
                .upstreams
                .get(registry)
                .is_some_and(|it| it.is_same_for_all())
            || self
                .content
                .decides_tag_alone(repository, &ResolveTarget::Manifest(tag.clone()))
    }

    fn follow_own_try(&self, call: &RegistryCall<'_>, is_private: bool) {
        if let RequestedObject::Manifest(Reference::Tag(tag)) = &call.request.object {
            let own_try = OwnTry {
                repository: call.request.repository.clone(),
                tag: tag.clone(),
                is_private,
                began_at: Instant::now(),
            };
            self.own_tries.begin(key_of(call), own_try);
        }
    }
}

fn is_built_in(registry: &RegistryName) -> bool {
    KNOWN.iter().any(|(name, _)| *name == registry.as_str())
}
