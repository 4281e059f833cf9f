//! Whatever a client can pull from a registry, it can pull through the mirror: each quirk of [`quirks::LIST`] is pulled
//! directly and through the mirror, and where the first works, so must the second, with the same bytes, digests and
//! media types.
//!
//! `./test e2e:quirks` has skopeo pull, which never changes its source in the middle of an image.
//! `DARNER_EVERY_QUIRK=1 ./test install e2e:quirks` adds podman, containerd, Docker, crane and oras, a mirror with a seed,
//! and the slow registries. Docker, which has mirrors for Docker Hub only, crane and oras name the mirror in the image's
//! reference.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{add_scheduler, attended, join_with, manager_settings};
use darner_e2e::cluster::{unknowing_settings, up_settings_at};
use darner_e2e::containerd::Containerd;
use darner_e2e::copier::{Copier, Tool};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::docker::Dockerd;
use darner_e2e::image::TestImage;
use darner_e2e::place;
use darner_e2e::podman::{Podman, Program};
use darner_e2e::quirks::{self, FIRST, NOWHERE, Quirk, QuirkyRegistry};
use darner_e2e::runtime::{ContainerdClient, ImagePull, LoginFiles, PullUser, TestRuntime};
use darner_e2e::scene::{self, Scene};
use darner_e2e::skopeo::Skopeo;
use darner_e2e::system::System;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};

/// For all of it.
const LIMIT: Duration = Duration::from_secs(230);
/// Registries pulled from at once.
const AT_ONCE: usize = 4;
/// A client that waited in vain for a slow registry pulls again: the mirror has gone on.
const TRIES_AT_SLOW: usize = 4;

/// How clients get to the registries.
struct QuirkPullRoute {
    name: &'static str,
    /// The mirror in between.
    mirror: Option<SocketAddr>,
    containerd: Option<Arc<Containerd>>,
}

impl QuirkPullRoute {
    /// What a reference begins with for clients without settings.
    fn address(&self, registry: &QuirkyRegistry) -> String {
        match self.mirror {
            None => registry.address().to_string(),
            Some(mirror) => format!("{mirror}/{}", registry.name()),
        }
    }
}

/// What pulls from a registry.
struct Puller {
    name: &'static str,
    runtime: TestRuntime,
    /// What it calls the registry.
    registry: String,
}

struct QuirksFixture<'a> {
    scene: &'a Scene,
    logins: LoginFiles,
    /// The first is the direct one.
    ways: Vec<QuirkPullRoute>,
    /// With `DARNER_EVERY_QUIRK`.
    docker: Option<Arc<Dockerd>>,
}

fn knowing(settings: TestSettings, registries: &[QuirkyRegistry]) -> TestSettings {
    registries.iter().fold(settings, |settings, registry| {
        settings.upstream(&registry.name(), &registry.url())
    })
}

/// A mirror that has a seed, and what else their cluster needs.
async fn seeded(scene: &Scene, registries: &[QuirkyRegistry]) -> Result<Vec<Darner>> {
    let manager = Darner::start(scene, "manager", "manager", &manager_settings(scene)?).await?;
    let scheduler = add_scheduler(scene, &manager, "scheduler").await?;
    let mut nodes = Vec::new();
    for role in ["seed", "mirror"] {
        let settings = knowing(unknowing_settings(scene, role)?, registries);
        nodes.push(join_with(scene, &manager, settings, (role, role)).await?);
    }
    attended(&scheduler, nodes.len()).await?;
    nodes.extend([scheduler, manager]);
    Ok(nodes)
}

impl QuirksFixture<'_> {
    async fn way(
        &self,
        name: &'static str,
        mirror: Option<SocketAddr>,
        registries: &[QuirkyRegistry],
    ) -> Result<QuirkPullRoute> {
        let mut way = QuirkPullRoute {
            name,
            mirror,
            containerd: None,
        };
        if self.docker.is_some() {
            let base = mirror.map(|mirror| format!("http://{mirror}"));
            let first = base.clone().unwrap_or_else(|| registries[0].url());
            let directory = format!("containerd-{name}");
            let daemon = Containerd::start(self.scene, &directory, &first).await?;
            for registry in registries {
                let (name, url) = (registry.name(), registry.url());
                match &base {
                    Some(mirror) => daemon.fall_back(&name, mirror, &format!("{url}/{NOWHERE}"))?,
                    None => daemon.reach(&name, &url)?,
                }
            }
            way.containerd = Some(Arc::new(daemon));
        }
        Ok(way)
    }

    async fn clients(
        &self,
        way: &QuirkPullRoute,
        registry: &QuirkyRegistry,
    ) -> Result<Vec<Puller>> {
        let place = format!("{}-{}", registry.quirk.name, way.name);
        let conf = self.scene.path(format!("{place}.conf"));
        std::fs::write(&conf, conf_of(way, registry))?;
        let system = System::here();
        let skopeo = Skopeo::of(&system, self.scene, &format!("skopeo-{place}"), &conf)?;
        let by_name = |name, runtime| Puller {
            name,
            runtime,
            registry: registry.name(),
        };
        let by_address = |name, runtime| Puller {
            name,
            runtime,
            registry: way.address(registry),
        };
        let mut clients = vec![by_name("skopeo", TestRuntime::Skopeo(skopeo))];
        if let (Some(containerd), Some(docker)) = (&way.containerd, &self.docker) {
            let directory = format!("podman-{place}");
            let podman = Podman::of((&system, Program::Podman), self.scene, &directory, &conf);
            let containerd = TestRuntime::Containerd(containerd.clone(), ContainerdClient::Cri);
            let copier =
                |tool, name: &str| Copier::new(tool, self.scene, &format!("{name}-{place}"));
            clients.extend([
                by_name("podman", TestRuntime::Podman(podman.await?)),
                by_name("containerd", containerd),
                by_address("docker", TestRuntime::Docker(docker.clone())),
                by_address("crane", TestRuntime::Copier(copier(Tool::Crane, "crane")?)),
                by_address("oras", TestRuntime::Copier(copier(Tool::Oras, "oras")?)),
            ]);
        }
        Ok(clients)
    }

    async fn pull(&self, client: &Puller, quirk: &Quirk, image: &TestImage) -> Result<()> {
        let wanted = ImagePull {
            image,
            registry: &client.registry,
            by_digest: false,
            who: PullUser::Anonymous,
        };
        let tries = if quirk.is_slow { TRIES_AT_SLOW } else { 1 };
        let mut pulled = Ok(());
        for _ in 0..tries {
            pulled = client.runtime.pull(&wanted, &self.logins).await;
            if pulled.is_ok() {
                client.runtime.check(&wanted).await?;
                client.runtime.remove(&wanted).await?;
                break;
            }
        }
        pulled
    }

    /// What works directly and not through a mirror.
    async fn compare(&self, registry: &QuirkyRegistry) -> Result<Vec<String>> {
        let clients = try_join_all(self.ways.iter().map(|way| self.clients(way, registry)));
        let clients = clients.await?;
        let mut wrong = Vec::new();
        for image in &registry.images {
            let mut works = Vec::new();
            for client in &clients[0] {
                let pulled = self.pull(client, &registry.quirk, image).await;
                if let Err(error) = &pulled {
                    let (registry, client) = (registry.name(), client.name);
                    eprintln!("{registry}: {client} cannot pull directly: {error:#}");
                }
                let is_plain = registry.quirk.name == "plain";
                ensure!(pulled.is_ok() || !is_plain, "{} never pulls", client.name);
                works.push(pulled.is_ok());
            }
            for (way, clients) in self.ways.iter().zip(&clients).skip(1) {
                let due = clients.iter().zip(&works).filter(|(_, works)| **works);
                for (client, _) in due {
                    let pulled = self.pull(client, &registry.quirk, image).await;
                    wrong.extend(pulled.err().map(|error| (client.name, way.name, error)));
                }
                let said = described(way, registry, image).await;
                wrong.extend(said.err().map(|error| ("a client", way.name, error)));
            }
            registry.later();
        }
        let wrong = wrong.into_iter();
        let told = wrong.map(|(client, way, error)| {
            let told = format!("{}: {client} by way of {way}: {error:#}", registry.name());
            eprintln!("{told}");
            told
        });
        Ok(told.collect())
    }
}

/// The file of the containers' library. It names no other place than the mirror.
fn conf_of(way: &QuirkPullRoute, registry: &QuirkyRegistry) -> String {
    let (name, address) = (registry.name(), registry.address());
    match way.mirror {
        None => format!(
            "[[registry]]\nprefix = \"{name}\"\nlocation = \"{address}\"\ninsecure = true\n"
        ),
        Some(mirror) => format!(
            "[[registry]]\nprefix = \"{name}\"\nlocation = \"{address}/{NOWHERE}\"\ninsecure = true\n\
             [[registry.mirror]]\nlocation = \"{mirror}/{name}\"\ninsecure = true\n"
        ),
    }
}

/// Every name of a manifest has the right type and digest, however it is asked for.
async fn described(
    way: &QuirkPullRoute,
    registry: &QuirkyRegistry,
    image: &TestImage,
) -> Result<()> {
    let mirror = way.mirror.context("a mirror")?;
    let client = TestClient::at(&format!("http://{mirror}"), &registry.name())?;
    let manifest = image.own_manifest()?;
    let digest = manifest.digest.to_string();
    let more = FIRST.iter().filter(|_| FIRST.contains(&&*image.tag));
    for name in more.copied().chain([&*image.tag, &digest]) {
        let path = format!("{}/manifests/{name}", image.repository);
        for answer in [client.head(&path).await?, client.get(&path).await?] {
            ensure!(answer.status == 200, "{path}: {}", answer.describe());
            let media_type = answer.header("content-type")?;
            ensure!(media_type == manifest.media_type, "{path} is {media_type}");
            ensure!(answer.header("docker-content-digest")? == digest, "{path}");
        }
    }
    Ok(())
}

#[test]
fn whatever_can_be_pulled_directly_can_be_pulled_through_a_mirror() {
    let has_all = place::setting("DARNER_EVERY_QUIRK").is_some();
    let limit = if has_all { 8 * LIMIT } else { LIMIT };
    scene::run_for("quirks", limit, async |scene| {
        let list = quirks::LIST
            .iter()
            .filter(|quirk| has_all || !quirk.is_slow);
        let registries = try_join_all(list.map(|quirk| QuirkyRegistry::start(*quirk))).await?;
        let settings = knowing(up_settings_at(scene, &registries[0].url())?, &registries);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let mut ground = QuirksFixture {
            scene,
            logins: LoginFiles::write(&scene.path(""), &[])?,
            ways: Vec::new(),
            docker: None,
        };
        if has_all {
            let root = scene.make_directory("docker")?;
            for directory in ["etc/docker", "var/lib"] {
                std::fs::create_dir_all(root.join(directory))?;
            }
            ground.docker = Some(Arc::new(Dockerd::start(scene, &root).await?));
        }
        let mut mirrors = vec![("direct", None), ("mirror", Some(up.address("registry")?))];
        let mut cluster = Vec::new();
        if has_all {
            cluster = seeded(scene, &registries).await?;
            mirrors.push(("seeded", Some(cluster[1].address("registry")?)));
        }
        for (name, mirror) in mirrors {
            let way = ground.way(name, mirror, &registries).await?;
            ground.ways.push(way);
        }
        let compared = stream::iter(&registries).map(|registry| ground.compare(registry));
        let compared: Vec<_> = compared.buffered(AT_ONCE).collect().await;
        let mut wrong = Vec::new();
        for one in compared {
            wrong.extend(one?);
        }
        drop(cluster);
        ensure!(
            wrong.is_empty(),
            "{} are wrong:\n{}",
            wrong.len(),
            wrong.join("\n")
        );
        Ok(())
    });
}
