//! A runtime's settings list the mirror twice, so that the runtime tries the registry itself before it gets a held tag.
//!
//! The mirror may lack a route, a proxy or a login that the runtime has. So where the first entry would serve a held tag, it sends
//! the runtime to the registry. If that fails too, the runtime comes to the last entry, which reuses the first one's failure. A
//! runtime also comes there after a 401 or 404, so otherwise the last entry asks the registry like the first.
//!
//! A runtime does not come back from every failure. containerd before 2.3 waits for ever at a registry that hangs, and every version
//! takes a maintenance page with status 200 for the manifest. In those cases the first entry serves the held tag.
//!
//! Newer containerd follows no redirect to a private address, so it comes to the last entry without having tried the registry. If only
//! the mirror's DNS, proxy or CAs may have failed, both entries therefore refuse, and containerd falls back to the registry.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use darner_mirror_content::{Descriptor, RegistryFailure, ResolutionReason};
use darner_mirror_frontend::respond::{Reply, insert};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::pulls::PullProblem;
use darner_service::config::KNOWN;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::logins::SentLogin;
use crate::moved_tags::{MAX_TRIES, OWN_TRY, OwnTry};
use crate::redirect::{default_address, screens_redirects};
use crate::refusal::{OciErrorCode, RegistryRefusal};
use crate::request::RequestedObject;
use crate::serve::place_of_outage_files;

/// A runtime repeats a request, or goes on to the next entry, within this time.
const NEXT_REQUEST: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MirrorEntry {
    /// A first entry that redirects to containerd's default address for the registry.
    Redirecting,
    /// A first entry that responds with 503. The registry's own hosts follow it in the runtime's settings.
    First,
    /// The last or the only entry.
    Last,
}

/// Marks the entries of a runtime that may have a login which it shows no mirror. The registry may show that login other images, as a
/// virtual repository does, so the runtime resolves tags itself.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MayHideLogin;

impl MayHideLogin {
    /// What comes before the path of such an entry.
    pub(crate) const PATH: &str = "/digests";
}

impl MirrorEntry {
    /// What comes before `/v2`.
    pub(crate) const PATHS: [(&str, Self); 2] =
        [("/redirect", Self::Redirecting), ("/first", Self::First)];

    fn is_first(self) -> bool {
        matches!(self, Self::Redirecting | Self::First)
    }
}

/// The requests that have just failed at a first entry.
#[derive(Debug, Default)]
pub(crate) struct FirstTries(Mutex<HashMap<Digest, (Instant, FailedTry)>>);

#[derive(Debug, Clone)]
enum FailedTry {
    Refused(RegistryRefusal),
    SentToRegistry(RegistryFailure),
}

impl FirstTries {
    fn insert(&self, call: &RegistryCall<'_>, failed: FailedTry) {
        let mut tries = self.0.lock();
        tries.retain(|_, (at, failed)| match failed {
            FailedTry::Refused(_) => at.elapsed() < NEXT_REQUEST,
            FailedTry::SentToRegistry(_) => at.elapsed() < OWN_TRY,
        });
        if tries.len() < MAX_TRIES {
            tries
                .entry(key_of(call))
                .or_insert((Instant::now(), failed));
        }
    }

    fn get(&self, call: &RegistryCall<'_>) -> Option<(Instant, FailedTry)> {
        let tries = self.0.lock();
        (!tries.is_empty()).then(|| tries.get(&key_of(call)).cloned())?
    }

    fn remove(&self, call: &RegistryCall<'_>) {
        self.0.lock().remove(&key_of(call));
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
            RequestedObject::Manifest(tag @ Reference::Tag(_))
                if call.may_hide_login && !self.resolves_as_registry_would(call, tag) =>
            {
                let why = "the runtime resolves this registry's tags itself, with its own login";
                call.record_problem(PullProblem::NoCredentials, why);
                return Err(RegistryRefusal::no_manifest(why));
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
        if let Some((at, FailedTry::Refused(refusal))) = self.first_tries.get(call) {
            self.first_tries.remove(call);
            if call.entry == MirrorEntry::Last && at.elapsed() < NEXT_REQUEST {
                return Err(refusal);
            }
        }
        let reply = if self.stays(call) {
            Box::pin(self.serve_staying(call)).await
        } else {
            Box::pin(self.serve_content(call)).await
        };
        if let Err(refusal) = &reply
            && refusal.is_outage
        {
            if call.entry.is_first() {
                self.first_tries
                    .insert(call, FailedTry::Refused(refusal.clone()));
            }
            // While the registry answers their probes, holders serve no listed image. So the cluster may hold this tag after all.
            if self.content.opens_in_outage(repository) {
                self.follow_own_try(call, true);
            }
        }
        reply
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

    /// The failure after which the runtime was sent to the registry with this request, unless the registry has answered this node
    /// since. The first entry reuses it too, since containerd repeats its request there after the registry's 401 or 429.
    pub(crate) fn take_first_failure(&self, call: &RegistryCall<'_>) -> Option<RegistryFailure> {
        let (at, FailedTry::SentToRegistry(failure)) = self.first_tries.get(call)? else {
            return None;
        };
        let served_at = self
            .upstreams
            .get(&call.request.repository.registry)?
            .status(None)
            .served_at;
        let is_first = call.entry.is_first();
        let stands =
            served_at < Some(at) && at.elapsed() < if is_first { NEXT_REQUEST } else { OWN_TRY };
        if !(is_first && stands) {
            self.first_tries.remove(call);
        }
        stands.then_some(failure)
    }

    /// The reply in place of `content`, if that is a held tag and the runtime is to try the registry first.
    pub(crate) async fn send_to_registry(
        &self,
        call: &RegistryCall<'_>,
        content: &Descriptor,
    ) -> Option<Result<Reply, RegistryRefusal>> {
        let (repository, RequestedObject::Manifest(Reference::Tag(tag))) =
            (&call.request.repository, &call.request.object)
        else {
            return None;
        };
        let comes_back = |it: &RegistryFailure| {
            !matches!(
                it.cause(),
                FailureCause::TimedOut | FailureCause::InvalidResponse
            )
        };
        let Some(failure) = content
            .failure
            .clone()
            .filter(|it| call.entry.is_first() && comes_back(it))
        else {
            self.own_tries.end(|| key_of(call));
            return None;
        };
        call.pull
            .inspect(|pull| pull.explain(ResolutionReason::SentToRegistry));
        self.follow_own_try(call, content.is_private());
        if Box::pin(self.would_skip_needed_try(call)).await {
            return Some(Err(call.unavailable(&format!(
                "the mirror's DNS, proxy or CAs fail for {0}, and this containerd may refuse a redirect there, so a held tag could be outdated. \
                 If the registry is down, add {0} to assume_down {1}",
                repository.registry,
                place_of_outage_files()
            ))));
        }
        let message = format!(
            "{}, so the runtime tries the registry itself",
            failure.cause()
        );
        self.first_tries
            .insert(call, FailedTry::SentToRegistry(failure));
        if call.entry == MirrorEntry::First {
            return Some(Err(RegistryRefusal::unavailable(
                OciErrorCode::ManifestUnknown,
                message,
            )));
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        let location = format!(
            "{}/v2/{}/manifests/{tag}",
            default_address(repository.registry.as_str()),
            repository.name
        );
        insert(response.headers_mut(), header::LOCATION, location);
        Some(Ok(response.into()))
    }

    /// Whether the runtime may reach a registry that the mirror does not, and may refuse the redirect there.
    async fn would_skip_needed_try(&self, call: &RegistryCall<'_>) -> bool {
        let registry = &call.request.repository.registry;
        let may_refuse = call.entry == MirrorEntry::Redirecting
            && screens_redirects(call.agent())
            && !is_built_in(registry);
        match self.upstreams.get(registry).filter(|_| may_refuse) {
            Some(upstream) => upstream.may_work_at_private_address().await,
            None => false,
        }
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
