//! Nodes that mirror simulated registries. A registry records each node under its name.

use anyhow::Result;
use futures_util::future::try_join_all;

use super::registry::SimulatedRegistry;
use crate::cluster::{
    add_scheduler, in_plain_text, join_with, manager_settings, settings_without_upstream,
    wait_for_nodes,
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
    let mut settings = settings_without_upstream(scene, name)?;
    for registry in registries {
        settings = settings.upstream(&registry.name, &registry.url(name));
        if let Some(is_public) = registry.public_registry {
            settings = settings.of_upstream("public_registry", is_public);
        }
    }
    Ok(settings)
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
        let manager = Darner::start(scene, "manager", "manager", &manager_settings(scene)?).await?;
        let scheduler = add_scheduler(scene, &manager, "scheduler").await?;
        let mirrors = (1..=shape.mirrors()).map(|number| ("mirror", format!("mirror-{number}")));
        let seed = matches!(shape, NodesShape::WithSeed(_)).then(|| ("seed", "seed".to_owned()));
        let nodes = try_join_all(mirrors.chain(seed).map(async |(role, name)| {
            let settings = node_settings(scene, &name, registries)?;
            join_with(scene, &manager, settings, role, &name).await
        }));
        let nodes = nodes.await?;
        wait_for_nodes(&scheduler, nodes.len()).await?;
        Ok(Self {
            nodes,
            shape,
            scheduler: Some(scheduler),
            _manager: Some(manager),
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
