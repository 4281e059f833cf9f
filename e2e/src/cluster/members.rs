//! Mirrors that find each other by gossip, without scheduler, manager or seeds.

use std::path::PathBuf;

use anyhow::Result;
use darner_service_gossip::members::KEEPERS;
use futures_util::future::try_join_all;

use crate::clients::http::TestClient;
use crate::cluster::{TestCluster, mirror_settings, seeds};
use crate::darner::{Darner, TestSettings};
use crate::data::image::TestImage;
use crate::registry::upstream::{NAME, TestUpstream};
use crate::scene::Scene;
use crate::{machine, wait};

/// The cluster key: 64 hexadecimal digits.
const KEY: &str = "6e6f7420612073656372657420627574206f6620612074657374206f6e6c7921";

/// Starts `member-1` and so on, which all join through the first one.
pub async fn start(scene: &Scene, upstream: &TestUpstream, count: usize) -> Result<Vec<Darner>> {
    let names = (1..=count).map(|number| format!("member-{number}"));
    let cluster = TestCluster::builder(scene, seeds(0)).nodes(names);
    cluster.upstream(upstream).start_without_servers().await
}

/// Starts a member that joins through `contact`.
pub async fn join(
    scene: &Scene,
    upstream: &TestUpstream,
    name: &str,
    contact: Option<&Darner>,
) -> Result<Darner> {
    let settings = settings(scene, upstream, name, contact)?;
    Darner::start(scene, name, "mirror", &settings).await
}

pub fn settings(
    scene: &Scene,
    upstream: &TestUpstream,
    name: &str,
    contact: Option<&Darner>,
) -> Result<TestSettings> {
    let settings = mirror_settings(scene, upstream, name)?;
    gossiping(with_key(scene, settings)?, contact)
}

/// Adds the scene's cluster key.
pub fn with_key(scene: &Scene, settings: TestSettings) -> Result<TestSettings> {
    let file = key(scene)?.display().to_string();
    Ok(settings.set("identity.cluster_key_file", file))
}

/// The file with the cluster key of a scene.
pub fn key(scene: &Scene) -> Result<PathBuf> {
    let key = scene.path("cluster.key");
    if !key.exists() {
        std::fs::write(&key, KEY)?;
    }
    Ok(key)
}

/// Adds to a mirror's `settings` what a member that joins through `contact` needs.
pub fn gossiping(settings: TestSettings, contact: Option<&Darner>) -> Result<TestSettings> {
    let contact: Vec<toml::Value> = match contact {
        Some(other) => vec![other.address("pieces")?.to_string().into()],
        None => Vec::new(),
    };
    Ok(settings
        .set("scheduler.listen", machine::fixed_port()?)
        .set("gossip.enabled", true)
        .set("gossip.join", contact))
}

/// Waits until all members know each other and have sessions with the keepers, the members that
/// track which node holds which content.
pub async fn settled(members: &[&Darner]) -> Result<()> {
    let keepers = members.len().min(KEEPERS);
    let sessions = (keepers * members.len()) as f64;
    wait::until(
        "members know each other and are connected to the keepers",
        async || {
            let mut open_sessions = 0.0;
            for member in members {
                let metrics = member.metrics().await.ok()?;
                if metrics.sum("darner_gossip_members", "") != members.len() as f64 {
                    return None;
                }
                open_sessions += metrics.sum("darner_scheduler_hosts", "");
            }
            (open_sessions == sessions).then_some(())
        },
    )
    .await
}

pub fn clients(members: &[Darner]) -> Result<Vec<TestClient>> {
    let clients = members.iter().map(|member| TestClient::new(member, NAME));
    clients.collect()
}

/// All members pull at the same time.
pub async fn pull_everywhere(members: &[Darner], image: &TestImage) -> Result<()> {
    let clients = clients(members)?;
    try_join_all(clients.iter().map(|client| client.pull(image))).await?;
    Ok(())
}
