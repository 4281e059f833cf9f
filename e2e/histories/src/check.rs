//! The clients of one node: they pull what is promised, and try to get what must be withheld.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use darner_e2e::data::image::TestImage;
use darner_proto::digest::Digest;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use http::Method;
use tokio::time::{Instant, timeout};

use crate::client::{MirrorClient, manifest_path};
use crate::event::{
    DrawnImage, DrawnName, DrawnNode, DrawnRepository, ImageKind, Login, REGISTRIES,
};
use crate::model::ClusterModel;
use crate::nodes::AgingNodes;
use crate::registry::{PROVOKING, Registries};
use crate::runtime::AgingRuntime;

const PULL_TIMEOUT: Duration = Duration::from_secs(60);
/// A mirror responds within ten seconds. A request without a response counts as withheld after this long.
const WITHHELD_AFTER: Duration = Duration::from_secs(11);
/// For the first tag of a hanging registry.
const FIRST_WAIT: Duration = Duration::from_millis(6500);
const CONCURRENT_PULLS: usize = 16;

/// A broken promise.
#[derive(Debug)]
pub(super) struct Violation {
    /// The repository and the base layer that it is about, as far as it has them.
    pub(super) subject: Option<(DrawnRepository, Option<usize>)>,
    pub(super) text: String,
}

impl Violation {
    pub(super) fn of_name(name: DrawnName, text: impl fmt::Display) -> Self {
        Self {
            subject: Some((name.repository(), Some(name.image.base))),
            text: format!("{name}: {text}"),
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

/// A client has got other bytes than a digest names, or an image that its tag never had.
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
    registries: &'a Arc<Registries>,
    images: &'a BTreeMap<DrawnImage, TestImage>,
}

impl<'a> NodeClients<'a> {
    pub(super) fn new(
        nodes: &AgingNodes,
        node: DrawnNode,
        registries: &'a Arc<Registries>,
        images: &'a BTreeMap<DrawnImage, TestImage>,
    ) -> Self {
        Self {
            node,
            mirror: nodes.front_end(node),
            registries,
            images,
        }
    }

    fn client(&self, name: DrawnName, login: Login) -> MirrorClient {
        MirrorClient::new(
            self.mirror,
            name.repository().registry,
            login,
            self.registries,
        )
    }

    /// One of the two without access.
    fn login(&self, name: DrawnName) -> Login {
        match (name.image.number + self.node.number) % 2 {
            0 => Login::Anonymous,
            _ => Login::Stranger,
        }
    }

    /// Fails unless the name resolves to one of `allowed`, and all of that image arrives. Returns that image.
    pub(super) async fn pull(
        &self,
        runtime: &mut AgingRuntime,
        name: DrawnName,
        login: Login,
        allowed: &[DrawnImage],
    ) -> Result<DrawnImage> {
        let pull = async {
            let mut client = self.client(name, login);
            let digest = client.resolve(name, &self.images[&name.image]).await?;
            let mut of_name = self.images.iter().filter(|(it, _)| {
                **it == name.image || !name.is_digest && it.tag == name.image.tag
            });
            let found = of_name.find(|(_, it)| it.digest == digest);
            let (&image, content) = found.ok_or_else(|| WrongContent(digest.to_string()))?;
            ensure!(
                allowed.contains(&image),
                "it resolves to image {}",
                image.number
            );
            runtime
                .pull(&mut client, DrawnName { image, ..name }, content)
                .await?;
            Ok(image)
        };
        let pulled = timeout(PULL_TIMEOUT, pull).await;
        let pulled = pulled.unwrap_or_else(|_| Err(anyhow!("no end after {PULL_TIMEOUT:?}")));
        pulled.with_context(|| format!("{} cannot pull it", self.node))
    }

    pub(super) async fn check_first_wait(&self, name: DrawnName) -> Option<Violation> {
        let (mut client, began_at) = (self.client(name, Login::Anonymous), Instant::now());
        let resolved = client.resolve(name, &self.images[&name.image]).await;
        let waited = began_at.elapsed();
        let text = format!("{} waits {waited:?} for {resolved:?}", self.node);
        (resolved.is_err() || waited > FIRST_WAIT).then(|| Violation::of_name(name, text))
    }

    /// Pulls each image as a runtime that has no other image. Returns the names that fail.
    pub(super) async fn pull_all(
        &self,
        names: &[(DrawnName, Vec<DrawnImage>)],
        login: Login,
    ) -> Vec<(DrawnName, Error)> {
        let images = names.chunk_by(|one, other| one.0.image == other.0.image);
        let pulls = stream::iter(images).map(async |names| {
            let (mut runtime, mut failures) = (AgingRuntime::default(), Vec::new());
            // The first pull teaches the node the image, so tag and digest take turns to be first.
            let first = (names[0].0.image.number + self.node.number) % names.len();
            for (name, allowed) in names[first..].iter().chain(&names[..first]) {
                let pulled = self.pull(&mut runtime, *name, login, allowed);
                failures.extend(pulled.await.err().map(|error| (*name, error)));
            }
            failures
        });
        let ends: Vec<_> = pulls.buffer_unordered(CONCURRENT_PULLS).collect().await;
        ends.into_iter().flatten().collect()
    }

    /// While the registries work, clients cause the responses of an outage, and try the `withheld` names meanwhile.
    pub(super) async fn provoke(&self, withheld: &[DrawnName]) -> Vec<Violation> {
        let repositories = REGISTRIES
            .into_iter()
            .flat_map(|it| PROVOKING.map(|name| (it, name)));
        let provocations = repositories.map(async |(registry, repository)| {
            let mut client =
                MirrorClient::new(self.mirror, registry, Login::Anonymous, self.registries);
            client.get(&format!("{repository}/manifests/v1")).await
        });
        let attempts = withheld
            .iter()
            .map(|name| self.check_withheld(*name, Login::Malformed, &[]));
        let (_, violations) = tokio::join!(join_all(provocations), join_all(attempts));
        violations.into_iter().flatten().collect()
    }

    /// Tries the `withheld` names, the layers of the private ones, and the layers that forged manifests name.
    pub(super) async fn check_closed(
        &self,
        model: &ClusterModel,
        withheld: &[DrawnName],
    ) -> Vec<Violation> {
        let of_names = withheld.iter().map(async |name| {
            let layers = self.closed_layers(model, *name);
            self.check_withheld(*name, self.login(*name), &layers).await
        });
        let is_closed = |it: &&DrawnImage| {
            it.kind == ImageKind::Forged && model.has_closed_base(self.node, **it)
        };
        let of_forged = self.images.keys().filter(is_closed).map(async |image| {
            let (name, content) = (image.by_tag(), &self.images[image]);
            self.check_path(
                name,
                self.login(name),
                &content.blob_path(&content.blobs[0]),
            )
            .await
        });
        let (of_names, of_forged) = tokio::join!(join_all(of_names), join_all(of_forged));
        of_names
            .into_iter()
            .flatten()
            .chain(of_forged.into_iter().flatten())
            .collect()
    }

    /// A refusal must not show whether the cluster holds the content.
    pub(super) async fn compare_refusals(
        &self,
        name: DrawnName,
        follows_outage: bool,
    ) -> Option<Violation> {
        let (image, login) = (&self.images[&name.image], self.login(name));
        let (method, kind, held) = match name.image.number % 3 {
            0 => (Method::HEAD, "manifests", image.digest),
            1 => (Method::GET, "manifests", image.digest),
            _ => (Method::GET, "blobs", image.own_layers().ok()?.pop()?.digest),
        };
        let refusal = async |digest: Digest| {
            let (mut client, path) = (
                self.client(name, login),
                format!("{}/{kind}/{digest}", image.repository),
            );
            let mut answer = client
                .request(method.clone(), &path)
                .await
                .map_err(|it| format!("{it:#}"))?;
            answer.headers.remove(http::header::DATE);
            Ok::<_, String>(answer.describe().replace(&digest.hex(), ""))
        };
        // After a pull has failed, the node repeats that refusal for every digest but the failed one. A third digest fails
        // first here, so that the node treats the compared two alike.
        if follows_outage {
            let other = format!(
                "{}/manifests/{}",
                image.repository,
                Digest::sha256(b"other")
            );
            drop(self.client(name, login).request(Method::HEAD, &other).await);
        }
        let (held, unknown) = tokio::join!(refusal(held), refusal(Digest::sha256(b"unknown")));
        let text = format!(
            "{} refuses {method} of {kind} {login} with {held:?}, but an unknown digest with {unknown:?}",
            self.node
        );
        (held != unknown).then(|| Violation::of_name(name, text))
    }

    /// The paths of a private image's manifest and layers. A digest gives no access, in whatever repository it is requested.
    fn closed_layers(&self, model: &ClusterModel, name: DrawnName) -> Vec<String> {
        let (own, image) = (name.repository(), &self.images[&name.image]);
        if !name.is_digest || !model.is_private(own) {
            return Vec::new();
        }
        let mut others = self.images.keys().map(|it| it.repository());
        let public = others.find(|it| it.registry == own.registry && !model.is_private(*it));
        let skipped = usize::from(!model.has_closed_base(self.node, name.image));
        let layers = image
            .own_layers()
            .unwrap_or_default()
            .into_iter()
            .skip(skipped);
        let paths = layers.flat_map(|layer| {
            let repositories = public.into_iter().chain([own]);
            repositories.map(|it| format!("{}/blobs/{}", it.name(), layer.digest))
        });
        paths.chain([manifest_path(name, image)]).collect()
    }

    /// The name must not resolve to its image, and none of the `paths` may be served.
    pub(super) async fn check_withheld(
        &self,
        name: DrawnName,
        login: Login,
        paths: &[String],
    ) -> Vec<Violation> {
        let of_name = async {
            let (mut client, image) = (self.client(name, login), &self.images[&name.image]);
            let found = timeout(WITHHELD_AFTER, client.resolve(name, image)).await;
            let is_served = matches!(found, Ok(Ok(digest)) if digest == image.digest);
            is_served.then(|| Violation::of_name(name, format!("{} serves it {login}", self.node)))
        };
        let of_paths = join_all(paths.iter().map(|path| self.check_path(name, login, path)));
        let (of_name, of_paths) = tokio::join!(of_name, of_paths);
        of_paths.into_iter().chain([of_name]).flatten().collect()
    }

    async fn check_path(&self, name: DrawnName, login: Login, path: &str) -> Option<Violation> {
        let answer = timeout(WITHHELD_AFTER, self.client(name, login).get(path)).await;
        let text = format!("{} serves {path} {login}", self.node);
        matches!(answer, Ok(Ok(it)) if it.status == 200).then(|| Violation::of_name(name, text))
    }
}
