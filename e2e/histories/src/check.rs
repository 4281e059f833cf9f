//! The clients of one node: they pull what is promised, and try to get what must be withheld.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use darner_e2e::data::image::TestImage;
use darner_proto::digest::Digest;
use futures_util::future::join_all;
use http::Method;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{CONTAINERD_AGENT, ClientSettings, DOCKER_AGENT, RegistryHost, RuntimeClient};
use crate::event::{
    Access, DrawnImage, DrawnName, DrawnNode, DrawnPull, DrawnRepository, ImageKind, Login, Member,
    OutageKind, REGISTRIES, RuntimeSetup, list,
};
use crate::model::{ClusterModel, Promise, PullOutcome};
use crate::nodes::AgingNodes;
use crate::registry::{PROVOKING, Registries};
use crate::runtime::AgingRuntime;
use crate::sidecar::SimulatedSidecar;

/// The slowest registry takes half a minute for each manifest, and the runtime tries three hosts.
const PULL_TIMEOUT: Duration = Duration::from_secs(180);
/// A request that need not succeed counts as failed after this long. The mirror has responded by
/// then.
const FAILED_AFTER: Duration = Duration::from_secs(32);
/// The kubelet's pause after its first failed attempt.
const KUBELET_BACKOFF: Duration = Duration::from_secs(10);

/// A broken promise.
#[derive(Debug)]
pub(super) struct Violation {
    /// The repository and the base layer that it is about, as far as it has them.
    pub(super) subject: Option<(DrawnRepository, Option<usize>)>,
    pub(super) text: String,
}

impl Violation {
    pub(super) fn of_image(image: DrawnImage, text: impl fmt::Display) -> Self {
        Self {
            subject: Some((image.repository(), Some(image.base))),
            text: text.to_string(),
        }
    }

    pub(super) fn in_repository(repository: DrawnRepository, text: String) -> Self {
        Self {
            subject: Some((repository, None)),
            text: format!("{repository}: {text}"),
        }
    }

    pub(super) fn of_cluster(text: String) -> Self {
        Self {
            subject: None,
            text,
        }
    }
}

/// A client has got other bytes than a digest names.
#[derive(Debug)]
pub(super) struct WrongContent(pub(super) String);

impl fmt::Display for WrongContent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "wrong content: {}", self.0)
    }
}

impl std::error::Error for WrongContent {}

pub(super) struct NodeClients<'a> {
    node: DrawnNode,
    mirror: SocketAddr,
    sidecar: Option<Arc<SimulatedSidecar>>,
    model: &'a ClusterModel,
    registries: &'a Arc<Registries>,
    images: &'a BTreeMap<DrawnImage, TestImage>,
}

impl<'a> NodeClients<'a> {
    pub(super) fn new(
        nodes: &AgingNodes,
        node: DrawnNode,
        model: &'a ClusterModel,
        registries: &'a Arc<Registries>,
        images: &'a BTreeMap<DrawnImage, TestImage>,
    ) -> Self {
        Self {
            node,
            mirror: nodes.front_end(Member::Mirror(node)),
            sidecar: nodes.sidecar(node),
            model,
            registries,
            images,
        }
    }

    fn client(&self, repository: DrawnRepository, login: Login) -> RuntimeClient {
        let name = (repository.registry, repository.name());
        RuntimeClient::new(self.settings(name.0), self.registries, name, login)
    }

    fn settings(&self, registry: &str) -> ClientSettings {
        let has_containerd = self.node.has_containerd();
        ClientSettings {
            mirror: self.mirror,
            agent: if has_containerd {
                CONTAINERD_AGENT
            } else {
                DOCKER_AGENT
            },
            lists_plain_address: match &self.sidecar {
                Some(sidecar) if self.node.needs_sidecar(registry) => {
                    sidecar.has_directory(registry)
                }
                _ => self.node.setup != RuntimeSetup::FirstEntryOnly,
            },
        }
    }

    /// One of the two without access.
    fn login(&self, repository: DrawnRepository) -> Login {
        match (repository.number + self.node.number) % 2 {
            0 => Login::Anonymous,
            _ => Login::Stranger,
        }
    }

    /// Carries out a pull, and judges it by the promise.
    pub(super) async fn pull(
        &self,
        runtime: &mut AgingRuntime,
        pull: DrawnPull,
        promise: &Promise,
    ) -> (PullOutcome, Option<Violation>) {
        let limit = if promise.must_succeed {
            PULL_TIMEOUT
        } else {
            FAILED_AFTER
        };
        let mut outcome = PullOutcome::default();
        let registry = pull.name.repository().registry;
        let may_retry =
            promise.may_take_two_attempts && !self.settings(registry).lists_plain_address;
        let mut attempt = async |outcome: &mut PullOutcome| {
            let ended = timeout(limit, self.try_pull(runtime, pull, promise, outcome)).await;
            ended.unwrap_or_else(|_| Err(anyhow!("no end after {limit:?}")))
        };
        let mut ended = attempt(&mut outcome).await;
        let has_got_nothing =
            |it: &anyhow::Error| outcome.resolved.is_none() && !it.is::<WrongContent>();
        if may_retry && ended.as_ref().is_err_and(has_got_nothing) {
            sleep(KUBELET_BACKOFF).await;
            ended = attempt(&mut outcome).await;
        }
        let text = match (outcome.resolved, ended) {
            (Some(image), _) if !promise.allowed.contains(&image) => {
                format!(
                    "{pull}, and gets {image} instead of [{}]",
                    list(&promise.allowed)
                )
            }
            (_, Err(error)) if promise.must_succeed || error.is::<WrongContent>() => {
                format!("{pull}, and fails: {error:#}")
            }
            _ => return (outcome, None),
        };
        let violation = match outcome.resolved.or(promise.allowed.first().copied()) {
            Some(image) => Violation::of_image(image, text),
            None => Violation::in_repository(pull.name.repository(), text),
        };
        (outcome, Some(violation))
    }

    async fn try_pull(
        &self,
        runtime: &mut AgingRuntime,
        pull: DrawnPull,
        promise: &Promise,
        outcome: &mut PullOutcome,
    ) -> Result<()> {
        let (model, repository) = (self.model, pull.name.repository());
        let (mut client, began_at) = (self.client(repository, pull.login), Instant::now());
        let reference = match pull.name {
            DrawnName::Tag(tag) => tag.name(),
            DrawnName::Digest(image) => self.images[&image].digest.to_string(),
        };
        let digest = client.resolve(&reference).await?;
        let (waited, has_resolved_directly) = (began_at.elapsed(), client.has_bypassed_mirror);
        let mut images = self.images.iter();
        let found =
            images.find(|(it, content)| it.repository() == repository && content.digest == digest);
        let (&image, content) = found.context(WrongContent(digest.to_string()))?;
        outcome.resolved = Some(image);
        runtime.pull(&mut client, pull.name, content).await?;
        outcome.is_held = !has_resolved_directly && !runtime.has_bypassed_mirror(content);
        if !promise.must_succeed {
            return Ok(());
        }
        // The registry, as the runtime's next host, would hide a mirror that fails.
        ensure!(
            !has_resolved_directly && !client.has_bypassed_mirror
                || model.outage.is_some()
                || !model.has_route(Member::Mirror(self.node)),
            "the mirror has left it to the registry"
        );
        ensure!(
            promise.resolves_within.is_none_or(|limit| waited <= limit),
            "the name has taken {waited:?}"
        );
        Ok(())
    }

    /// Pulls each name as a runtime that has no other image.
    pub(super) async fn pull_all(&self, pulls: &[(DrawnPull, Promise)]) -> Vec<Violation> {
        let pulls = pulls.iter().map(async |(pull, promise)| {
            let mut runtime = AgingRuntime::default();
            self.pull(&mut runtime, *pull, promise).await.1
        });
        join_all(pulls).await.into_iter().flatten().collect()
    }

    /// Tries every name that a direct pull would not get, and the content of those that must be
    /// withheld.
    pub(super) async fn check(&self) -> Vec<Violation> {
        let (model, node) = (self.model, self.node);
        let mut pulls = Vec::new();
        for &name in model.pulled.keys() {
            let is_ordinary = model
                .last_image(name)
                .is_some_and(|it| it.kind == ImageKind::Ordinary);
            let repository = name.repository();
            let logins = match (model.is_private(repository), model.outage) {
                (false, _) => vec![self.login(repository)],
                (true, Some(_)) => vec![self.login(repository), Login::Member],
                (true, None) => vec![self.login(repository), Login::Member, Login::Malformed],
            };
            for pull in logins
                .into_iter()
                .map(|login| DrawnPull { node, name, login })
            {
                if is_ordinary && model.direct(pull).is_none() {
                    pulls.push((pull, model.promise(pull)));
                }
            }
        }
        // The first pull of an image teaches the node all of it, so tags and digests take turns to
        // be first.
        let (first, mut second): (Vec<_>, Vec<_>) =
            pulls.into_iter().partition(|(pull, promise)| {
                let is_tag = matches!(pull.name, DrawnName::Tag(_));
                !promise.must_succeed
                    || is_tag == (pull.name.repository().number + node.number).is_multiple_of(2)
            });
        let mut violations = Vec::from_iter(self.compare_refusals().await);
        let (pulled, leaks, ()) =
            tokio::join!(self.pull_all(&first), self.check_closed(), self.provoke());
        violations.extend(pulled.into_iter().chain(leaks));
        for (pull, promise) in &mut second {
            let has_waited = |(earlier, promise): &(DrawnPull, Promise)| {
                promise.must_succeed
                    && matches!(earlier.name, DrawnName::Tag(_))
                    && earlier.name.repository().registry == pull.name.repository().registry
            };
            if first.iter().any(has_waited) {
                *promise = model.promise_after_held_tag(*pull);
            }
        }
        violations.extend(self.pull_all(&second).await);
        violations
    }

    /// While the registries work, clients cause the responses of an outage.
    async fn provoke(&self) {
        let working = REGISTRIES
            .into_iter()
            .filter(|_| self.model.outage.is_none());
        let names = working.flat_map(|it| PROVOKING.map(|name| (it, name.to_owned())));
        let provocations = names.map(async |name| {
            let settings = self.settings(name.0);
            let mut client = RuntimeClient::new(settings, self.registries, name, Login::Anonymous);
            client.fetch("manifests/v1").await
        });
        join_all(provocations).await;
    }

    /// Tries the content of private images. A digest gives no access, in whatever repository it is
    /// requested.
    async fn check_closed(&self) -> Vec<Violation> {
        let (model, node, mut attempts) = (self.model, self.node, Vec::new());
        for (&image, content) in self.images {
            let (own, name) = (image.repository(), image.by_digest());
            let layers = content.own_layers().unwrap_or_default();
            let blob = |at: usize| format!("blobs/{}", layers[at].digest);
            let has_closed_base = model.has_closed_base(node, image);
            let is_withheld = || {
                let login = self.login(own);
                model
                    .promise(DrawnPull { node, name, login })
                    .allowed
                    .is_empty()
            };
            match image.kind {
                ImageKind::Forged if has_closed_base => attempts.push((image, own, blob(0))),
                ImageKind::Ordinary if model.is_private(own) && is_withheld() => {
                    let mut others = self.images.keys().map(|it| it.repository());
                    let public =
                        others.find(|it| it.registry == own.registry && !model.is_private(*it));
                    // Beside a failed pull of its tag, this request would tell the node that the
                    // tag has moved.
                    if !model.is_outside_listed_images(node, image) {
                        attempts.push((image, own, format!("manifests/{}", content.digest)));
                    }
                    let closed = (!model.may_open_layers(image)).then_some(own);
                    for repository in public.into_iter().chain(closed) {
                        attempts.push((image, repository, blob(1)));
                        attempts.extend(has_closed_base.then(|| (image, repository, blob(0))));
                    }
                }
                _ => {}
            }
        }
        let attempts = attempts.into_iter().map(async |(image, repository, path)| {
            let login = self.login(image.repository());
            let answer = timeout(FAILED_AFTER, self.client(repository, login).fetch(&path)).await;
            let text = format!("{node} serves {repository}/{path} of {image} {login}");
            matches!(answer, Ok(Ok(_))).then(|| Violation::of_image(image, text))
        });
        join_all(attempts).await.into_iter().flatten().collect()
    }

    /// A refusal must not show whether the node holds a private image.
    async fn compare_refusals(&self) -> Option<Violation> {
        let (model, node) = (self.model, self.node);
        // A refusal names its cause, which depends on requests that still hang and on slow members.
        let is_late = |it: OutageKind| it.hangs() || it.is_slow();
        let (_, image) = *model.held.iter().rfind(|(member, image)| {
            member.is(node)
                && image.repository().access != Access::Public
                && model.is_closed(node, image.repository())
                && !model.failure(image.repository()).is_some_and(is_late)
                && model.disturbed.is_empty()
        })?;
        let (content, login) = (&self.images[&image], self.login(image.repository()));
        let (method, kind, held) = match image.number % 3 {
            0 => (Method::HEAD, "manifests", content.digest),
            2 if !model.may_open_layers(image) => (
                Method::GET,
                "blobs",
                content.own_layers().ok()?.pop()?.digest,
            ),
            _ => (Method::GET, "manifests", content.digest),
        };
        let refusal = async |digest: Digest| {
            let (mut client, path) = (
                self.client(image.repository(), login),
                format!("{kind}/{digest}"),
            );
            let answer = client
                .request(RegistryHost::FirstEntry, &method, &path)
                .await;
            let mut answer = answer.map_err(|it| format!("{it:#}"))?;
            answer.headers.remove(http::header::DATE);
            Ok::<_, String>(answer.describe().replace(&digest.hex(), ""))
        };
        // After a pull has failed or met a challenge, the node repeats that refusal for every
        // digest but the failed one. A third digest fails first here, so that the node treats the
        // compared two alike.
        drop(refusal(Digest::sha256(b"other")).await);
        let (held, unknown) = (refusal(held), refusal(Digest::sha256(b"unknown")));
        let (held, unknown) = if model.failing_since.is_some() {
            tokio::join!(held, unknown)
        } else {
            // Side by side, the two challenges would differ by their order.
            (held.await, unknown.await)
        };
        let text = format!(
            "{node} refuses {method} of {kind} of {image} {login} with {held:?}, but an unknown digest with {unknown:?}"
        );
        (held != unknown).then(|| Violation::of_image(image, text))
    }
}
