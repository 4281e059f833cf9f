//! A cluster of separate processes on this machine.

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use crate::client::{PullStats, TestClient};
use crate::darner::{Darner, TestSettings};
use crate::image::TestImage;
use crate::machine;
use crate::members;
use crate::scene::Scene;
use crate::upstream::{NAME, TestUpstream};
use crate::wait;
use crate::web::Web;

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

/// How processes join a cluster.
#[derive(Debug)]
struct Joining<'a> {
    scene: &'a Scene,
    manager: &'a Darner,
    plain: bool,
    /// A host whose files are shared.
    web: Option<String>,
}

impl Joining<'_> {
    /// Adds the settings of a member in `role`.
    fn member(&self, settings: TestSettings, role: &str) -> Result<TestSettings> {
        let address = self.manager.address("manager")?;
        if self.plain {
            let settings = settings.set("manager.address", format!("http://{address}"));
            return Ok(in_plain_text(settings));
        }
        let token = self.scene.path(format!("{role}.token"));
        if !token.exists() {
            self.manager.join_token(role)?;
        }
        Ok(settings
            .set("manager.address", format!("https://{address}"))
            .set("identity.token_file", token.display().to_string()))
    }

    async fn scheduler(&self, name: &str) -> Result<Darner> {
        let settings = node(self.scene, name)?.set("scheduler.listen", machine::fixed_port()?);
        let settings = self.member(settings, "scheduler")?;
        Darner::start(self.scene, name, "scheduler", &settings).await
    }

    async fn nodes(
        &self,
        upstream: &TestUpstream,
        shape: ClusterShape,
    ) -> Result<(Vec<Darner>, Vec<Darner>)> {
        let start = |role: &'static str, count: usize| {
            let names = (1..=count).map(move |number| format!("{role}-{number}"));
            try_join_all(names.map(|name| self.mirror(upstream, role, name)))
        };
        let seeds = start("seed", shape.seeds).await?;
        Ok((seeds, start("mirror", shape.mirrors).await?))
    }

    async fn mirror(&self, upstream: &TestUpstream, role: &str, name: String) -> Result<Darner> {
        let mut settings = mirror_settings(self.scene, upstream, &name)?;
        if let Some(host) = &self.web {
            settings = settings.route(host).set("proxy.listen", "127.0.0.1:0");
        }
        self.mirror_with(settings, role, name).await
    }

    async fn mirror_with(
        &self,
        settings: TestSettings,
        role: &str,
        name: String,
    ) -> Result<Darner> {
        let settings = self.member(settings.set("mirror.role", role), role)?;
        Darner::start(self.scene, &name, "mirror", &settings).await
    }
}

impl TestCluster {
    /// Starts all processes, first the manager. The others join with its tokens.
    pub async fn start(
        scene: &Scene,
        upstream: &TestUpstream,
        shape: ClusterShape,
    ) -> Result<Self> {
        let mut settings = manager_settings(scene)?;
        if shape.plain {
            settings = in_plain_text(settings);
        }
        Self::start_with(scene, upstream, shape, &settings).await
    }

    /// As [`TestCluster::start`], with a web server whose files are shared.
    pub async fn start_with_web(
        scene: &Scene,
        upstream: &TestUpstream,
        shape: ClusterShape,
        web: &Web,
    ) -> Result<Self> {
        Self::start_with_route(scene, upstream, shape, web.host()).await
    }

    /// As [`TestCluster::start`], with a host whose files are shared.
    pub async fn start_with_route(
        scene: &Scene,
        upstream: &TestUpstream,
        shape: ClusterShape,
        host: String,
    ) -> Result<Self> {
        let settings = manager_settings(scene)?;
        let manager = Darner::start(scene, "manager", "manager", &settings).await?;
        let joining = Joining {
            scene,
            manager: &manager,
            plain: shape.plain,
            web: Some(host),
        };
        let scheduler = joining.scheduler("scheduler").await?;
        let (seeds, mirrors) = joining.nodes(upstream, shape).await?;
        let cluster = Self {
            seeds,
            mirrors,
            scheduler,
            manager,
        };
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }

    /// As [`TestCluster::start`], with these settings for the manager.
    pub async fn start_with(
        scene: &Scene,
        upstream: &TestUpstream,
        shape: ClusterShape,
        manager: &TestSettings,
    ) -> Result<Self> {
        let manager = Darner::start(scene, "manager", "manager", manager).await?;
        let joining = Joining {
            scene,
            manager: &manager,
            plain: shape.plain,
            web: None,
        };
        let scheduler = joining.scheduler("scheduler").await?;
        let (seeds, mirrors) = joining.nodes(upstream, shape).await?;
        let cluster = Self {
            seeds,
            mirrors,
            scheduler,
            manager,
        };
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }

    /// Starts another mirror, which uses gossip in addition to the manager.
    pub async fn gossiping_mirror(
        &self,
        scene: &Scene,
        upstream: &TestUpstream,
        name: &str,
        contact: Option<&Darner>,
    ) -> Result<Darner> {
        let joining = Joining {
            scene,
            manager: &self.manager,
            plain: false,
            web: None,
        };
        let settings = mirror_settings(scene, upstream, name)?.set("mirror.role", "mirror");
        let settings = joining.member(members::gossiping(settings, contact)?, "mirror")?;
        Darner::start(scene, name, "mirror", &settings).await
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

/// Starts another scheduler in the cluster of `manager`.
pub async fn add_scheduler(scene: &Scene, manager: &Darner, name: &str) -> Result<Darner> {
    let joining = Joining {
        scene,
        manager,
        plain: false,
        web: None,
    };
    joining.scheduler(name).await
}

/// Starts another mirror in the cluster of `manager`.
pub async fn join_mirror(
    scene: &Scene,
    upstream: &TestUpstream,
    manager: &Darner,
    name: &str,
) -> Result<Darner> {
    let joining = Joining {
        scene,
        manager,
        plain: false,
        web: None,
    };
    joining.mirror(upstream, "mirror", name.to_owned()).await
}

/// Starts another node in the cluster of `manager`, in `role`, with these settings.
pub async fn join_with(
    scene: &Scene,
    manager: &Darner,
    settings: TestSettings,
    role: &str,
    name: &str,
) -> Result<Darner> {
    join_by(scene, manager, false, settings, role, name).await
}

/// As [`join_with`], for a cluster with or without certificates (`plain`).
pub async fn join_by(
    scene: &Scene,
    manager: &Darner,
    plain: bool,
    settings: TestSettings,
    role: &str,
    name: &str,
) -> Result<Darner> {
    let joining = Joining {
        scene,
        manager,
        plain,
        web: None,
    };
    joining.mirror_with(settings, role, name.to_owned()).await
}

/// Adds the settings of a member in `role`, for a process that the test starts itself.
pub fn member_settings(
    scene: &Scene,
    manager: &Darner,
    settings: TestSettings,
    role: &str,
) -> Result<TestSettings> {
    let joining = Joining {
        scene,
        manager,
        plain: false,
        web: None,
    };
    joining.member(settings, role)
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
    let settings = settings_without_upstream(scene, name)?.set("registry.default_upstream", NAME);
    Ok(settings.upstream(NAME, &upstream.url()))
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
    Ok(settings
        .set("registry.default_upstream", NAME)
        .upstream(NAME, url))
}

/// Starts `darner up` for the test registry.
pub async fn start_up(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    Darner::start(scene, "up", "up", &up_settings(scene, upstream)?).await
}

/// The settings of any process of a scene.
pub fn node(scene: &Scene, name: &str) -> Result<TestSettings> {
    let data = scene.make_directory(format!("data-{name}"))?;
    Ok(TestSettings::new(&data).set("node.id", name))
}
