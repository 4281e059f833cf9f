//! A cluster of separate processes on this machine.

mod builder;
pub mod clock;
pub mod interrupted_pull;
pub mod members;
pub mod postgres;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use crate::clients::http::{PullStats, TestClient};
use crate::darner::{Darner, TestSettings};
use crate::data::image::TestImage;
use crate::machine;
use crate::registry::upstream::{NAME, TestUpstream};
use crate::scene::Scene;
use crate::wait;

pub use builder::ClusterBuilder;

/// The number and kind of nodes.
#[derive(Debug, Clone, Copy)]
pub struct ClusterShape {
    pub seeds: usize,
    pub mirrors: usize,
    /// Without certificates, for tests that act as a member.
    pub plain: bool,
}

/// This many seeds. Mirrors are added with [`ClusterShape::mirrors`].
pub const fn seeds(seeds: usize) -> ClusterShape {
    ClusterShape {
        seeds,
        mirrors: 0,
        plain: false,
    }
}

impl ClusterShape {
    pub const fn mirrors(self, mirrors: usize) -> Self {
        Self { mirrors, ..self }
    }

    /// The same cluster without TLS.
    pub const fn plain(self) -> Self {
        Self {
            plain: true,
            ..self
        }
    }
}

/// A running manager, scheduler, seeds and mirrors.
#[derive(Debug)]
pub struct TestCluster {
    pub manager: Darner,
    pub scheduler: Darner,
    /// `seed-1` and so on.
    pub seeds: Vec<Darner>,
    /// `mirror-1` and so on.
    pub mirrors: Vec<Darner>,
}

impl TestCluster {
    /// Starts a cluster with the default settings for the test registry.
    pub async fn start(
        scene: &Scene,
        upstream: &TestUpstream,
        shape: ClusterShape,
    ) -> Result<Self> {
        Self::builder(scene, shape).upstream(upstream).start().await
    }

    pub fn builder(scene: &Scene, shape: ClusterShape) -> ClusterBuilder<'_> {
        ClusterBuilder::new(scene, shape)
    }

    /// How often the scheduler has replaced a reader as silent or slow. The next reader repeats
    /// what that one had requested. A lack of CPU time can cause that in a healthy cluster.
    pub async fn replaced_readers(&self) -> Result<u64> {
        let metrics = self.scheduler.metrics().await?;
        let count = |event| metrics.sum("darner_scheduler_leases_total", event) as u64;
        Ok(count("expired") + count("revoked"))
    }

    /// Waits until the scheduler knows every seed and mirror.
    pub async fn wait_for_nodes(&self) -> Result<()> {
        wait_for_nodes(&self.scheduler, self.seeds.len() + self.mirrors.len()).await
    }

    pub fn clients(&self) -> Result<Vec<TestClient>> {
        let clients = self
            .mirrors
            .iter()
            .map(|mirror| TestClient::new(mirror, NAME));
        clients.collect()
    }

    /// All mirrors pull at the same time.
    pub async fn pull_everywhere(&self, image: &TestImage) -> Result<Vec<PullStats>> {
        let clients = self.clients()?;
        let pulls = clients
            .iter()
            .zip(&self.mirrors)
            .map(async |(client, mirror)| {
                let pulled = client.pull(image).await;
                pulled.with_context(|| format!("pull through {}", mirror.name()))
            });
        try_join_all(pulls).await
    }
}

/// Waits until this many seeds and mirrors have a session with `scheduler`.
pub async fn wait_for_nodes(scheduler: &Darner, nodes: usize) -> Result<()> {
    let what = format!("{nodes} nodes to connect to {}", scheduler.name());
    wait::until(&what, async || {
        let metrics = scheduler.metrics().await.ok()?;
        (metrics.sum("darner_scheduler_hosts", "") == nodes as f64).then_some(())
    })
    .await
}

/// Starts a scheduler in the cluster of `manager`.
pub async fn add_scheduler(scene: &Scene, manager: &Darner, name: &str) -> Result<Darner> {
    let settings = node(scene, name)?.set("scheduler.listen", machine::fixed_port()?);
    let settings = member_settings(scene, manager, settings, "scheduler")?;
    Darner::start(scene, name, "scheduler", &settings).await
}

/// Starts another mirror in the cluster of `manager`.
pub async fn join_mirror(
    scene: &Scene,
    upstream: &TestUpstream,
    manager: &Darner,
    name: &str,
) -> Result<Darner> {
    let settings = mirror_settings(scene, upstream, name)?;
    join_with(scene, manager, settings, "mirror", name).await
}

/// Starts another node in the cluster of `manager`, in `role`, with these settings.
pub async fn join_with(
    scene: &Scene,
    manager: &Darner,
    settings: TestSettings,
    role: &str,
    name: &str,
) -> Result<Darner> {
    let settings = member_settings(scene, manager, settings.set("mirror.role", role), role)?;
    Darner::start(scene, name, "mirror", &settings).await
}

/// Adds what a process in `role` needs to join the cluster of `manager`.
pub fn member_settings(
    scene: &Scene,
    manager: &Darner,
    settings: TestSettings,
    role: &str,
) -> Result<TestSettings> {
    let address = manager.address("manager")?;
    if manager.is_plain {
        let settings = settings.set("manager.address", format!("http://{address}"));
        return Ok(in_plain_text(settings));
    }
    let token = scene.path(format!("{role}.token"));
    if !token.exists() {
        manager.join_token(role)?;
    }
    Ok(settings
        .set("manager.address", format!("https://{address}"))
        .set("identity.token_file", token.display().to_string()))
}

/// The settings of a scene's manager.
pub fn manager_settings(scene: &Scene) -> Result<TestSettings> {
    // A restarted process must have the same address.
    Ok(node(scene, "manager")?
        .set("manager.listen", machine::fixed_port()?)
        .set("manager.api_listen", machine::fixed_port()?))
}

/// Turns off TLS between the cluster's processes.
pub fn in_plain_text(settings: TestSettings) -> TestSettings {
    settings.set("identity.insecure", true)
}

/// The settings of a mirror of the test registry, without scheduler or manager.
pub fn mirror_settings(scene: &Scene, upstream: &TestUpstream, name: &str) -> Result<TestSettings> {
    Ok(with_test_registry(
        settings_without_upstream(scene, name)?,
        &upstream.url(),
    ))
}

fn with_test_registry(settings: TestSettings, url: &str) -> TestSettings {
    settings
        .set("registry.default_upstream", NAME)
        .upstream(NAME, url)
}

/// The settings of a mirror without the test registry.
pub fn settings_without_upstream(scene: &Scene, name: &str) -> Result<TestSettings> {
    Ok(node(scene, name)?
        .set("registry.listen", machine::fixed_port()?)
        .set("pieces.listen", machine::fixed_port()?))
}

/// The settings of `darner up` for the test registry. Every listener has a free port.
pub fn up_settings(scene: &Scene, upstream: &TestUpstream) -> Result<TestSettings> {
    up_settings_at(scene, &upstream.url())
}

/// As [`up_settings`], for the registry at `url` under the test registry's name.
pub fn up_settings_at(scene: &Scene, url: &str) -> Result<TestSettings> {
    let mut settings = node(scene, "up")?;
    for listener in [
        "registry.listen",
        "pieces.listen",
        "scheduler.listen",
        "manager.listen",
        "manager.api_listen",
    ] {
        settings = settings.set(listener, "127.0.0.1:0");
    }
    Ok(with_test_registry(settings, url))
}

/// Starts `darner up` for the test registry.
pub async fn start_up(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    Darner::start(scene, "up", "up", &up_settings(scene, upstream)?).await
}

/// The settings of any process of a scene.
pub fn node(scene: &Scene, name: &str) -> Result<TestSettings> {
    let data = scene.make_directory(format!("data-{name}"))?;
    // Beside a kubelet or a runtime, the default would make tests depend on how full the machine's
    // disk is.
    Ok(TestSettings::new(&data)
        .set("node.id", name)
        .set("store.keep_free", 0))
}
