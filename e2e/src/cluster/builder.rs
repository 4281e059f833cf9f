//! Starts the clusters of all tests.

use std::fmt;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use super::{ClusterShape, TestCluster};
use crate::cluster::members;
use crate::darner::{Darner, TestSettings};
use crate::registry::upstream::TestUpstream;
use crate::scene::Scene;

type SettingsChange<'a> = Box<dyn Fn(&str, TestSettings) -> TestSettings + 'a>;

/// A cluster that is not running yet. A node is a seed if its name starts with `seed`.
pub struct ClusterBuilder<'a> {
    scene: &'a Scene,
    names: Vec<String>,
    is_plain: bool,
    manager: Option<TestSettings>,
    changes: Vec<SettingsChange<'a>>,
}

impl fmt::Debug for ClusterBuilder<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.names.fmt(out)
    }
}

impl<'a> ClusterBuilder<'a> {
    pub(super) fn new(scene: &'a Scene, shape: ClusterShape) -> Self {
        let named = |role, count| (1..=count).map(move |number| format!("{role}-{number}"));
        Self {
            scene,
            names: named("seed", shape.seeds)
                .chain(named("mirror", shape.mirrors))
                .collect(),
            is_plain: shape.plain,
            manager: None,
            changes: Vec::new(),
        }
    }

    /// Adds nodes with these names.
    pub fn nodes(mut self, names: impl IntoIterator<Item = impl ToString>) -> Self {
        self.names
            .extend(names.into_iter().map(|name| name.to_string()));
        self
    }

    /// Changes the settings of each seed and mirror, after the earlier changes. `change` also gets
    /// the node's name.
    pub fn settings(mut self, change: impl Fn(&str, TestSettings) -> TestSettings + 'a) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// The nodes mirror the test registry.
    pub fn upstream(self, upstream: &'a TestUpstream) -> Self {
        self.settings(|_, settings| super::with_test_registry(settings, &upstream.url()))
    }

    /// The nodes share the files of this host, also as forward proxies.
    pub fn route(self, host: String) -> Self {
        self.settings(move |_, settings| settings.route(&host).set("proxy.listen", "127.0.0.1:0"))
    }

    /// Replaces [`super::manager_settings`].
    pub fn manager(mut self, settings: TestSettings) -> Self {
        self.manager = Some(settings);
        self
    }

    /// Starts a manager, a scheduler, the seeds and the mirrors, and waits until the scheduler
    /// knows all nodes.
    pub async fn start(mut self) -> Result<TestCluster> {
        let scene = self.scene;
        let mut settings = self
            .manager
            .take()
            .map_or_else(|| super::manager_settings(scene), Ok)?;
        if self.is_plain {
            settings = super::in_plain_text(settings);
        }
        let manager = Darner::start(scene, "manager", "manager", &settings).await?;
        let (seeds, mirrors): (Vec<_>, _) =
            self.names.iter().partition(|name| name.starts_with("seed"));
        let join = async |role: &str, name: &str| {
            super::join_with(scene, &manager, self.settings_of(name)?, role, name).await
        };
        let cluster = TestCluster {
            scheduler: super::add_scheduler(scene, &manager, "scheduler").await?,
            seeds: try_join_all(seeds.iter().map(|name| join("seed", name))).await?,
            mirrors: try_join_all(mirrors.iter().map(|name| join("mirror", name))).await?,
            manager,
        };
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }

    /// Starts only mirrors, which join the first one by gossip, and waits until they know each
    /// other.
    pub async fn start_without_servers(self) -> Result<Vec<Darner>> {
        let join = async |name: &str, contact: Option<&Darner>| {
            let settings = members::with_key(self.scene, self.settings_of(name)?)?;
            let settings = members::gossiping(settings, contact)?;
            Darner::start(self.scene, name, "mirror", &settings).await
        };
        let (first, others) = self.names.split_first().context("no nodes")?;
        let first = join(first, None).await?;
        let mut all = try_join_all(others.iter().map(|name| join(name, Some(&first)))).await?;
        all.insert(0, first);
        members::settled(&Vec::from_iter(&all)).await?;
        Ok(all)
    }

    fn settings_of(&self, name: &str) -> Result<TestSettings> {
        let default = super::settings_without_upstream(self.scene, name)?;
        Ok(self
            .changes
            .iter()
            .fold(default, |settings, change| change(name, settings)))
    }
}
