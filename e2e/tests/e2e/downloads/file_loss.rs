//! `darner get` while the file's server or the local mirror goes down and comes back.

use anyhow::ensure;
use darner_e2e::cluster::{TestCluster, in_plain_text, mirror_settings, seeds};
use darner_e2e::commands::file_commands::{digest_of, get};
use darner_e2e::darner::Darner;
use darner_e2e::origins::web::Web;
use darner_e2e::process::{self, TestProcess, run};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;
use darner_e2e::wait;

const MIB: u64 = 1 << 20;
const FROM_SERVER: &str = "reading from the file's own server";

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_cached_file_is_served_by_digest_whatever_its_server_responds() {
    scene::run("file_loss_server", async |scene| {
        let mut web = Web::start(scene, "0").await?;
        let shape = seeds(1).mirrors(3);
        let cluster = TestCluster::builder(scene, shape)
            .route(web.host())
            .start()
            .await?;
        let digest = web.put("open/file", 5 * MIB + 7, 1, 200)?;
        let url = web.url("open/file");
        let get_and_check = async |node: &Darner, name: &str| {
            let output = scene.path(name);
            let mut command = get(node, &url, &output)?;
            command.arg("--digest").arg(digest.to_string());
            run(command).await?;
            ensure!(digest_of(&output)? == digest, "{name}");
            Ok(())
        };
        get_and_check(&cluster.mirrors[0], "first").await?;
        web.put("open/file", 3 * MIB, 2, 100)?;
        for node in &cluster.mirrors[..2] {
            get_and_check(node, &format!("changed-{}", node.name())).await?;
        }
        web.stop()?;
        for node in &cluster.mirrors {
            get_and_check(node, &format!("gone-{}", node.name())).await?;
        }
        let without_digest = get(&cluster.mirrors[0], &url, &scene.path("none"))?;
        let failed = process::finish(without_digest).await?;
        ensure!(failed.status.code() == Some(4), "{failed:?}");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_download_finishes_after_the_mirror_restarts() {
    scene::run("file_loss_mirror", async |scene| {
        // Slow enough that the server alone would take long.
        let web = Web::start(scene, "3m").await?;
        let digest = web.put("open/file", 150 * MIB, 1, 100)?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "mirror")?);
        let settings = settings.route(&web.host());
        let mut mirror = Darner::start(scene, "mirror", "mirror", &settings).await?;
        let (output, part) = (scene.path("got"), scene.path(".got.darner-part"));
        let command = get(&mirror, &web.url("open/file"), &output)?;
        let mut download = TestProcess::start("get", command, &scene.path("get.log"))?;
        let wait_for_length = async |length: u64| {
            let is_longer = || std::fs::metadata(&part).is_ok_and(|part| part.len() > length);
            wait::until_true("more of the file", is_longer).await
        };
        wait_for_length(MIB).await?;
        mirror.kill()?;
        let length = std::fs::metadata(&part)?.len();
        mirror.restart().await?;
        wait_for_length(length + MIB).await?;
        ensure!(
            !download.output().contains(FROM_SERVER),
            "the command fell back to the server without waiting for the mirror"
        );

        mirror.kill()?;
        let fell_back = |output: &str| output.contains(FROM_SERVER).then_some(());
        download.wait_output(FROM_SERVER, fell_back).await?;
        mirror.restart().await?;
        ensure!(download.wait().await?.success(), "{}", download.output());
        ensure!(digest_of(&output)? == digest);
        let served = mirror
            .metrics()
            .await?
            .sum("darner_file_served_bytes_total", "");
        ensure!(
            served > MIB as f64,
            "the command did not return to the mirror"
        );
        Ok(())
    });
}
