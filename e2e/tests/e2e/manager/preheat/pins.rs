//! Pins keep images on nodes.

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::cluster::{TestCluster, join_with, manager_settings, mirror_settings, seeds};
use darner_e2e::commands::operator::{run_darner, run_json};
use darner_e2e::commands::preheating::log_in_and_wait_for_nodes;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::{BLOB, RegistryContent};
use darner_proto::digest::Digest;

use super::push;

async fn wait_until_done(scene: &Scene, pin: &str, nodes: usize) -> Result<()> {
    wait::until_true("the pin to be on its nodes", || {
        run_json(scene, &["pin", "show", pin])
            .is_ok_and(|pin| pin["done"] == nodes && pin["total"] == nodes)
    })
    .await
}

#[test]
fn a_pin_reaches_late_nodes_follows_its_tag_and_is_evicted_last() {
    scene::run("pins", async |scene| {
        let registry = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &registry).await?;
        push(&registry, "team/app", "one");
        push(&registry, "team/tool", "tool");
        let pin = format!(
            "name = 'app'\nimages = ['{NAME}/team/app']\nto = 'gpu=yes'\ncheck_every = '1s'"
        );
        let settings = manager_settings(scene)?.set("pin", vec![pin.parse::<toml::Table>()?]);
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(1))
            .upstream(&upstream)
            .manager(settings)
            .start()
            .await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        wait_until_done(scene, "app", 1).await?;
        let refused = run_darner(scene, &["pin", "remove", "app"], "")?;
        ensure!(
            String::from_utf8_lossy(&refused.stderr).contains("settings"),
            "{refused:?}"
        );
        // Not checked again during the test, so only the pin keeps it in a store.
        push(&registry, "team/base", "base");
        run_json(
            scene,
            &["pin", "create", "base", &format!("{NAME}/team/base")],
        )?;
        let list = format!("\u{feff}# tools\r\n{NAME}/team/tool\r\n");
        let created = run_darner(scene, &["pin", "create", "tool", "--from", "-"], &list)?;
        ensure!(created.status.success(), "{created:?}");
        let base = format!("{NAME}/team/base");
        for command in [
            &["pin", "create", "gpu", &base, "--to", "gpu=true"][..],
            &["pin", "show", "gpu"],
        ] {
            let warned = run_darner(scene, command, "")?;
            let warning = String::from_utf8_lossy(&warned.stderr);
            ensure!(
                warning.contains("no node has the label gpu=true"),
                "{warned:?}"
            );
        }
        run_darner(scene, &["pin", "remove", "gpu"], "")?;

        let settings = mirror_settings(scene, &upstream, "late")?
            .set("node.labels", "gpu = 'yes'".parse::<toml::Table>()?)
            .set("store.capacity", "4 MiB");
        let late = join_with(scene, &cluster.manager, settings, "mirror", "late").await?;
        wait_until_done(scene, "app", 2).await?;
        wait_until_done(scene, "tool", 3).await?;
        wait_until_done(scene, "base", 3).await?;
        let client = TestClient::new(&late, NAME)?;
        let holds = async |repository: &str, layer: &str| {
            let path = format!(
                "team/{repository}/blobs/{}",
                Digest::sha256(layer.as_bytes())
            );
            let response = client.head(&path).await.ok()?;
            Some(
                response
                    .header(SOURCE)
                    .is_ok_and(|source| source == "store"),
            )
        };
        ensure!(
            holds("app", "one").await == Some(true) && holds("tool", "tool").await == Some(true)
        );

        ensure!(
            run_darner(scene, &["pin", "remove", "tool"], "")?
                .status
                .success()
        );
        push(&registry, "team/app", "two");
        wait::until("the moved tag", async || {
            holds("app", "two").await?.then_some(())
        })
        .await?;

        // The node learns of the removal with a keep-alive, so one round may not be enough.
        for round in 0..20 {
            for number in 0..6 {
                let digest = registry.put("team/other", BLOB, &vec![6 * round + number; 1 << 20]);
                client.get(&format!("team/other/blobs/{digest}")).await?;
            }
            ensure!(
                holds("base", "base").await == Some(true),
                "the pinned layer was evicted"
            );
            if holds("app", "one").await == Some(false)
                && holds("tool", "tool").await == Some(false)
            {
                return Ok(());
            }
        }
        anyhow::bail!("layers that are no longer pinned are not evicted")
    });
}
