//! The scrub finds corrupt content in both stores, and the mirror restores it unnoticed by clients.

use std::path::Path;

use anyhow::{Context as _, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::clients::runtime::{PASSWORD, USER};
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::data::damage::flip_bit;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::{scene, wait};
use darner_proto::digest::Digest;

/// [`USER`] and [`PASSWORD`].
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LW9mLWFsaWNl";

fn is_intact(path: &Path, digest: &Digest) -> bool {
    std::fs::read(path).is_ok_and(|bytes| digest.matches(&bytes))
}

#[test]
fn corrupt_content_is_restored_from_another_node() {
    scene::run("scrub", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
        let settings = mirror_settings(scene, &upstream, "scrubbed")?
            .set("store.scrub_every", "1s")
            .set("store.scrub_share", 50);
        let mirror = join_with(scene, &cluster.manager, settings, "mirror", "scrubbed").await?;
        let client = TestClient::new(&mirror, NAME)?;
        let image = upstream.images.middle.clone();
        client.pull(&image).await?;
        let blob = image.largest()?;
        let store = scene.path("data-scrubbed/store");
        let path = |digest: &Digest| store.join("blobs/sha256").join(digest.hex());
        wait::until_true("the blob to be stored", || path(&blob.digest).exists()).await?;

        // A layer, and the manifest itself.
        upstream.off();
        for digest in [&blob.digest, &image.digest] {
            let path = path(digest);
            flip_bit(&path).with_context(|| path.display().to_string())?;
            ensure!(!is_intact(&path, digest));
            wait::until_true("the blob to be repaired", || is_intact(&path, digest)).await?;
            let quarantined = store.join(format!("quarantine/sha256-{}", digest.hex()));
            ensure!(
                quarantined.exists(),
                "{} is not quarantined",
                quarantined.display()
            );
        }
        let metrics = mirror.metrics().await?;
        let repaired = metrics.sum("darner_store_repairs_total", "outcome=\"repaired\"");
        ensure!(repaired >= 1.0, "{repaired} repaired");
        ensure!(metrics.require("darner_store_quarantined_total")? == 2.0);
        ensure!(metrics.require("darner_store_scrubbed_bytes_total")? >= image.bytes() as f64);
        let path = format!("{}/blobs/{}", image.repository, blob.digest);
        let response = client.get(&path).await?;
        let source = response.headers.get(SOURCE).context("no source")?;
        ensure!(source == "store", "{source:?}");
        ensure!(blob.digest.matches(&response.body));
        Ok(())
    });
}

#[test]
fn corrupt_private_content_is_restored_only_with_the_operators_credentials() {
    scene::run("scrub_private", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let image = &upstream.images.tiny;
        let (layer, password) = (image.largest()?, scene.path("password"));
        std::fs::write(&password, PASSWORD)?;
        let without = up_settings(scene, &upstream)?.set("store.scrub_every", "1s");
        let with = without.clone().of_upstream("username", USER);
        let with = with.of_upstream("password_file", password.display().to_string());
        for (settings, outcome) in [(with, "repaired"), (without, "failed")] {
            let mut up = Darner::start(scene, outcome, "up", &settings).await?;
            let stranger = TestClient::new(&up, NAME)?;
            stranger
                .with_credentials(USER, PASSWORD)
                .pull(image)
                .await?;
            let label = format!("outcome=\"{outcome}\"");
            for (count, digest) in [(1.0, &layer.digest), (2.0, &image.digest)] {
                let path =
                    |store| scene.path(format!("data-up/{store}/blobs/sha256/{}", digest.hex()));
                wait::until_true("the blob to be stored", || path("private").exists()).await?;
                flip_bit(&path("private"))?;
                wait::until("the repair to end", async || {
                    let metrics = up.metrics().await.ok()?;
                    (metrics.sum("darner_store_repairs_total", &label) == count).then_some(())
                })
                .await?;
                ensure!(
                    up.metrics()
                        .await?
                        .require("darner_store_quarantined_total")?
                        == count
                );
                ensure!(is_intact(&path("private"), digest) == (outcome == "repaired"));
                ensure!(!path("store").exists(), "{digest} is in the public store");
            }
            let refused = stranger.get(&image.blob_path(layer)).await?;
            ensure!(refused.status == 401, "{}", refused.describe());
            up.stop().await?;
        }
        Ok(())
    });
}
