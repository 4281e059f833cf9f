//! Nodes that mirror simulated registries. A registry records each node under its name.

use anyhow::Result;

use super::registry::SimulatedRegistry;
use crate::cluster::{
    TestCluster, in_plain_text, seeds, settings_without_upstream, wait_for_nodes,
};
use crate::darner::{Darner, TestSettings};
use crate::scene::Scene;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodesShape {
    /// One mirror without manager and scheduler.
    Lone,
    /// This many mirrors and a seed.
    WithSeed(usize),
    WithoutSeed(usize),
}

impl NodesShape {
    pub fn mirrors(self) -> usize {
        match self {
            Self::Lone => 1,
            Self::WithSeed(mirrors) | Self::WithoutSeed(mirrors) => mirrors,
        }
    }
}

#[derive(Debug)]
pub struct ComparedNodes {
    /// `mirror-1` and so on, and last `seed`, if there is one.
    pub nodes: Vec<Darner>,
    shape: NodesShape,
    scheduler: Option<Darner>,
    _manager: Option<Darner>,
}

/// The settings of a node that mirrors these registries.
pub fn node_settings(
    scene: &Scene,
    name: &str,
    registries: &[&SimulatedRegistry],
) -> Result<TestSettings> {
    let settings = settings_without_upstream(scene, name)?;
    Ok(with_registries(settings, name, registries))
}

fn with_registries(
    mut settings: TestSettings,
    name: &str,
    registries: &[&SimulatedRegistry],
) -> TestSettings {
    for registry in registries {
        settings = settings.upstream(&registry.name, &registry.url(name));
        if let Some(is_public) = registry.public_registry {
            settings = settings.of_upstream("public_registry", is_public);
        }
    }
    settings
}

/// Starts a mirror without manager and scheduler.
pub async fn lone_mirror(scene: &Scene, name: &str, settings: TestSettings) -> Result<Darner> {
    Darner::start(scene, name, "mirror", &in_plain_text(settings)).await
}

impl ComparedNodes {
    pub async fn start(
        scene: &Scene,
        shape: NodesShape,
        registries: &[&SimulatedRegistry],
    ) -> Result<Self> {
        if shape == NodesShape::Lone {
            let settings = node_settings(scene, "mirror-1", registries)?;
            return Ok(Self {
                nodes: vec![lone_mirror(scene, "mirror-1", settings).await?],
                shape,
                scheduler: None,
                _manager: None,
            });
        }
        let cluster = TestCluster::builder(scene, seeds(0).mirrors(shape.mirrors()))
            .nodes(matches!(shape, NodesShape::WithSeed(_)).then_some("seed"))
            .settings(|name, settings| with_registries(settings, name, registries))
            .start()
            .await?;
        Ok(Self {
            nodes: cluster.mirrors.into_iter().chain(cluster.seeds).collect(),
            shape,
            scheduler: Some(cluster.scheduler),
            _manager: Some(cluster.manager),
        })
    }

    pub fn mirrors(&self) -> &[Darner] {
        &self.nodes[..self.shape.mirrors()]
    }

    /// Stops a node, starts it again, and waits until it has joined the others.
    pub async fn restart(&mut self, node: usize) -> Result<()> {
        self.nodes[node].stop().await?;
        self.wait_for(self.nodes.len() - 1).await?;
        self.nodes[node].restart().await?;
        self.wait_for(self.nodes.len()).await
    }

    async fn wait_for(&self, nodes: usize) -> Result<()> {
        match &self.scheduler {
            Some(scheduler) => wait_for_nodes(scheduler, nodes).await,
            None => Ok(()),
        }
    }
}
