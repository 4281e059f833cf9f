//! What `darner get` does when a file's server or this node's mirror goes away, and comes back.

use anyhow::ensure;
use darner_e2e::cluster::{TestCluster, in_plain_text, mirror_settings, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::getting::{digest_of, get};
use darner_e2e::process::{self, TestProcess, run};
use darner_e2e::scene;
use darner_e2e::upstream::TestUpstream;
use darner_e2e::wait;
use darner_e2e::web::Web;

const MIB: u64 = 1 << 20;
const FROM_SERVER: &str = "reading from the file's own server";

#[test]
fn a_cached_file_is_served_by_digest_whatever_its_server_responds() {
    scene::run("file_loss_server", async |scene| {
        let mut web = Web::start(scene, "0").await?;
        let upstream = TestUpstream::start(scene).await?;
        let shape = seeds(1).mirrors(3);
        let cluster = TestCluster::start_beside(scene, &upstream, shape, &web).await?;
        let digest = web.put("open/file", 5 * MIB + 7, (1, 200))?;
        let url = web.url("open/file");
        let got = async |node: &Darner, name: &str| {
            let output = scene.path(name);
            let mut command = get(node, &url, &output)?;
            command.arg("--digest").arg(digest.to_string());
            run(command).await?;
            ensure!(digest_of(&output)? == digest, "{name}");
            Ok(())
        };
        got(&cluster.mirrors[0], "first").await?;
        web.put("open/file", 3 * MIB, (2, 100))?;
        for node in &cluster.mirrors[..2] {
            got(node, &format!("changed-{}", node.name())).await?;
        }
        web.stop()?;
        for node in &cluster.mirrors {
            got(node, &format!("gone-{}", node.name())).await?;
        }
        let without = get(&cluster.mirrors[0], &url, &scene.path("none"))?;
        let failed = process::finish(without).await?;
        ensure!(failed.status.code() == Some(4), "{failed:?}");
        Ok(())
    });
}

#[test]
fn a_download_finishes_after_the_mirror_restarts() {
    scene::run("file_loss_mirror", async |scene| {
        // Slow enough that the server alone would take long.
        let web = Web::start(scene, "3m").await?;
        let digest = web.put("open/file", 150 * MIB, (1, 100))?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "mirror")?);
        let settings = settings.route(&web.host());
        let mut mirror = Darner::start(scene, "mirror", "mirror", &settings).await?;
        let (output, part) = (scene.path("got"), scene.path(".got.darner-part"));
        let command = get(&mirror, &web.url("open/file"), &output)?;
        let mut getting = TestProcess::start("get", command, &scene.path("get.log"))?;
        let beyond = async |length: u64| {
            let there = || std::fs::metadata(&part).is_ok_and(|part| part.len() > length);
            wait::until_true("more of the file", there).await
        };
        beyond(MIB).await?;
        mirror.kill()?;
        let length = std::fs::metadata(&part)?.len();
        mirror.restart().await?;
        beyond(length + MIB).await?;
        ensure!(!getting.output().contains(FROM_SERVER), "not waited for");

        mirror.kill()?;
        let given_up = |output: &str| output.contains(FROM_SERVER).then_some(());
        getting.wait_output(FROM_SERVER, given_up).await?;
        mirror.restart().await?;
        ensure!(getting.wait().await?.success(), "{}", getting.output());
        ensure!(digest_of(&output)? == digest);
        let served = mirror
            .metrics()
            .await?
            .sum("darner_file_served_bytes_total", "");
        ensure!(served > MIB as f64, "the mirror was not asked again");
        Ok(())
    });
}
