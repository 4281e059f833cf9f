//! Whatever a client can pull from a registry, it can pull through the mirror: each quirk of
//! [`quirks::LIST`] is pulled directly and through the mirror, and where the first works, so must
//! the second, with the same bytes, digests and media types, and not much later.
//!
//! `./test e2e:quirks` has skopeo pull, which never changes its source in the middle of an image.
//! `DARNER_EVERY_QUIRK=1 ./test install e2e:quirks` adds podman, containerd, Docker, crane and
//! oras, a mirror with a seed, and the slow registries. Docker, which has mirrors for Docker Hub
//! only, crane and oras name the mirror in the image's reference.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::copier::{Copier, Tool};
use darner_e2e::clients::docker::Dockerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::podman::{Podman, Program};
use darner_e2e::clients::runtime::{
    ContainerdClient, ImagePull, LoginFiles, PullUser, TestRuntime,
};
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::clients::system::System;
use darner_e2e::cluster::{TestCluster, seeds, up_settings_at};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::machine;
use darner_e2e::registry::quirks::{
    self, FIRST, NOWHERE, PullTimes, Quirk, QuirkyRegistry, RecordedWaits, time_of,
};
use darner_e2e::scene::{self, Scene};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};

/// The timeout of the whole test.
const LIMIT: Duration = Duration::from_secs(230);
/// How many registries are tested concurrently.
const CONCURRENCY: usize = 4;
/// A client that times out on a slow registry retries, while the mirror keeps downloading.
const SLOW_REGISTRY_ATTEMPTS: u32 = 4;

/// How clients get to the registries.
struct QuirkPullRoute {
    name: &'static str,
    /// The mirror to pull through; `None` for direct pulls.
    mirror: Option<SocketAddr>,
    containerd: Option<Arc<Containerd>>,
}

impl QuirkPullRoute {
    /// The reference prefix for clients that cannot be configured with a mirror.
    fn address(&self, registry: &QuirkyRegistry) -> String {
        match self.mirror {
            None => registry.address().to_string(),
            Some(mirror) => format!("{mirror}/{}", registry.name()),
        }
    }
}

/// A client that pulls from one registry.
struct Puller {
    name: &'static str,
    runtime: TestRuntime,
    /// The registry's name in this client's references.
    registry: String,
}

struct QuirksFixture<'a> {
    scene: &'a Scene,
    logins: LoginFiles,
    /// The first route is the direct one.
    routes: Vec<QuirkPullRoute>,
    /// The mirror of each further route, and the other processes that work for it.
    nodes: Vec<(&'a Darner, Vec<&'a Darner>)>,
    /// Started only with `DARNER_EVERY_QUIRK`.
    docker: Option<Arc<Dockerd>>,
}

fn attempts(quirk: &Quirk) -> u32 {
    if quirk.is_slow {
        SLOW_REGISTRY_ATTEMPTS
    } else {
        1
    }
}

/// How long a mirror may keep a client waiting, in all attempts together.
fn needed_wait(quirk: &Quirk, direct: Duration) -> Duration {
    // After a 429 for a blob, a mirror pauses for longer than skopeo does.
    let backoff = Duration::from_secs(if quirk.name == "limited-once" { 3 } else { 0 });
    direct * 3 / 2 * attempts(quirk) + backoff
}

fn with_upstreams(settings: TestSettings, registries: &[QuirkyRegistry]) -> TestSettings {
    registries.iter().fold(settings, |settings, registry| {
        settings.upstream(&registry.name(), &registry.url())
    })
}

impl QuirksFixture<'_> {
    async fn route(
        &self,
        name: &'static str,
        mirror: Option<SocketAddr>,
        registries: &[QuirkyRegistry],
    ) -> Result<QuirkPullRoute> {
        let mut route = QuirkPullRoute {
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
                    None => daemon.set_server(&name, &url)?,
                }
            }
            route.containerd = Some(Arc::new(daemon));
        }
        Ok(route)
    }

    async fn clients(
        &self,
        route: &QuirkPullRoute,
        registry: &QuirkyRegistry,
    ) -> Result<Vec<Puller>> {
        let label = format!("{}-{}", registry.quirk.name, route.name);
        let conf = self.scene.path(format!("{label}.conf"));
        std::fs::write(&conf, registries_conf(route, registry))?;
        let system = System::here();
        let skopeo = Skopeo::of(&system, self.scene, &format!("skopeo-{label}"), &conf)?;
        let by_name = |name, runtime| Puller {
            name,
            runtime,
            registry: registry.name(),
        };
        let by_address = |name, runtime| Puller {
            name,
            runtime,
            registry: route.address(registry),
        };
        let mut clients = vec![by_name("skopeo", TestRuntime::Skopeo(skopeo))];
        if let (Some(containerd), Some(docker)) = (&route.containerd, &self.docker) {
            let directory = format!("podman-{label}");
            let podman = Podman::of(&system, Program::Podman, self.scene, &directory, &conf);
            let containerd = TestRuntime::Containerd(containerd.clone(), ContainerdClient::Cri);
            let copier =
                |tool, name: &str| Copier::new(tool, self.scene, &format!("{name}-{label}"));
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

    /// Returns the time of the attempt that succeeded.
    async fn pull(&self, client: &Puller, quirk: &Quirk, image: &TestImage) -> Result<Duration> {
        let wanted = ImagePull {
            image,
            registry: &client.registry,
            by_digest: false,
            user: PullUser::Anonymous,
        };
        let mut pulled = Ok(Duration::ZERO);
        for _ in 0..attempts(quirk) {
            pulled = time_of(client.runtime.pull(&wanted, &self.logins)).await;
            if pulled.is_ok() {
                client.runtime.check(&wanted).await?;
                client.runtime.remove(&wanted).await?;
                break;
            }
        }
        pulled
    }

    /// Returns the failures of pulls that work directly but not through a mirror.
    async fn compare(&self, registry: &QuirkyRegistry) -> Result<Vec<String>> {
        let clients = try_join_all(
            self.routes
                .iter()
                .map(|route| self.clients(route, registry)),
        );
        let clients = clients.await?;
        let mut failures = Vec::new();
        let mut late: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for image in &registry.images {
            let mut times = Vec::new();
            for client in &clients[0] {
                let pulled = self.pull(client, &registry.quirk, image).await;
                if let Err(error) = &pulled {
                    let (registry, client) = (registry.name(), client.name);
                    eprintln!("{registry}: {client} cannot pull directly: {error:#}");
                }
                let is_plain = registry.quirk.name == "plain";
                ensure!(pulled.is_ok() || !is_plain, "{} never pulls", client.name);
                times.push(pulled.ok());
            }
            let routes = self.routes.iter().zip(&clients).skip(1);
            for ((route, clients), (mirror, others)) in routes.zip(&self.nodes) {
                let expected_to_work = clients.iter().zip(&times);
                for (client, direct) in
                    expected_to_work.filter_map(|(client, time)| Some((client, (*time)?)))
                {
                    let pull = self.pull(client, &registry.quirk, image);
                    let (pulled, waits) = RecordedWaits::during(&[mirror], others, pull).await?;
                    let waits = waits.of_registry(&registry.name());
                    let times = pulled
                        .as_ref()
                        .map(|&mirrored| PullTimes { direct, mirrored });
                    let needed = needed_wait(&registry.quirk, direct);
                    let delay = times
                        .ok()
                        .and_then(|times| times.check(waits.busy).and(waits.check(needed)).err());
                    late.entry((client.name, route.name))
                        .or_default()
                        .push(delay);
                    failures.extend(pulled.err().map(|error| (client.name, route.name, error)));
                }
                let checked = check_manifest_headers(route, registry, image).await;
                failures.extend(checked.err().map(|error| ("a client", route.name, error)));
            }
            registry.expire_tokens();
        }
        // A wait in the mirror delays both images. A busy machine seldom does.
        let late = late.into_iter().filter_map(|((client, route), delays)| {
            let mut delays = delays.into_iter().collect::<Option<Vec<_>>>()?;
            Some((client, route, delays.pop()?))
        });
        let failures = failures.into_iter().chain(late);
        let report = failures.map(|(client, route, error)| {
            let report = format!("{}: {client} via {route}: {error:#}", registry.name());
            eprintln!("{report}");
            report
        });
        Ok(report.collect())
    }
}

/// The `registries.conf` for skopeo and Podman. With a mirror, it leaves no working fallback to the
/// registry.
fn registries_conf(route: &QuirkPullRoute, registry: &QuirkyRegistry) -> String {
    let (name, address) = (registry.name(), registry.address());
    match route.mirror {
        None => format!(
            "[[registry]]\nprefix = \"{name}\"\nlocation = \"{address}\"\ninsecure = true\n"
        ),
        Some(mirror) => format!(
            "[[registry]]\nprefix = \"{name}\"\nlocation = \"{address}/{NOWHERE}\"\ninsecure = true\n\
             [[registry.mirror]]\nlocation = \"{mirror}/{name}\"\ninsecure = true\n"
        ),
    }
}

/// Checks a manifest's media type and digest for each tag and for its digest, with `HEAD` and
/// `GET`.
async fn check_manifest_headers(
    route: &QuirkPullRoute,
    registry: &QuirkyRegistry,
    image: &TestImage,
) -> Result<()> {
    let mirror = route.mirror.context("a mirror")?;
    let client = TestClient::at(&format!("http://{mirror}"), &registry.name())?;
    let manifest = image.own_manifest()?;
    let digest = manifest.digest.to_string();
    let extra_tags = FIRST.iter().filter(|_| FIRST.contains(&&*image.tag));
    for name in extra_tags.copied().chain([&*image.tag, &digest]) {
        let path = format!("{}/manifests/{name}", image.repository);
        let (_, head) = client.resolve(&image.repository, name).await?;
        // Where the registry refuses `HEAD`, a client may get that refusal.
        let is_refused = format!("head-{}", head.status) == registry.quirk.name
            && matches!(head.status, 403 | 404);
        for response in [client.get(&path).await?]
            .into_iter()
            .chain((!is_refused).then_some(head))
        {
            ensure!(response.status == 200, "{path}: {}", response.describe());
            let media_type = response.header("content-type")?;
            ensure!(media_type == manifest.media_type, "{path} is {media_type}");
            ensure!(
                response.header("docker-content-digest")? == digest,
                "{path}"
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn whatever_can_be_pulled_directly_can_be_pulled_through_a_mirror() {
    let full_run = machine::setting("DARNER_EVERY_QUIRK").is_some();
    let limit = if full_run { 8 * LIMIT } else { LIMIT };
    scene::run_for("quirks", limit, async |scene| {
        let list = quirks::LIST
            .iter()
            .filter(|quirk| full_run || !quirk.is_slow);
        let registries = list.map(|quirk| QuirkyRegistry::start(*quirk));
        let registries = registries.collect::<Result<Vec<_>>>()?;
        let settings = with_upstreams(up_settings_at(scene, &registries[0].url())?, &registries);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let mut fixture = QuirksFixture {
            scene,
            logins: LoginFiles::write(&scene.path(""), &[])?,
            routes: Vec::new(),
            nodes: vec![(&up, Vec::new())],
            docker: None,
        };
        if full_run {
            let root = scene.make_directory("docker")?;
            for directory in ["etc/docker", "var/lib"] {
                std::fs::create_dir_all(root.join(directory))?;
            }
            fixture.docker = Some(Arc::new(Dockerd::start(scene, &root).await?));
        }
        let mut mirrors = vec![("direct", None), ("mirror", Some(up.address("registry")?))];
        let cluster;
        if full_run {
            cluster = TestCluster::builder(scene, seeds(1).mirrors(1))
                .settings(|_, settings| with_upstreams(settings, &registries))
                .start()
                .await?;
            let others = vec![&cluster.seeds[0], &cluster.scheduler];
            fixture.nodes.push((&cluster.mirrors[0], others));
            mirrors.push(("seeded", Some(cluster.mirrors[0].address("registry")?)));
        }
        for (name, mirror) in mirrors {
            let route = fixture.route(name, mirror, &registries).await?;
            fixture.routes.push(route);
        }
        // The slow registries take minutes, in which the others can run.
        let mut slow_first: Vec<_> = registries.iter().collect();
        slow_first.sort_by_key(|registry| !registry.quirk.is_slow);
        let compared = stream::iter(slow_first).map(|registry| fixture.compare(registry));
        let compared: Vec<_> = compared.buffer_unordered(CONCURRENCY).collect().await;
        let mut failures = Vec::new();
        for result in compared {
            failures.extend(result?);
        }
        ensure!(
            failures.is_empty(),
            "{} failures:\n{}",
            failures.len(),
            failures.join("\n")
        );
        Ok(())
    });
}
