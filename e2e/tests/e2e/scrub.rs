//! The scrub finds corrupt content and restores it from another node, without upstream and unnoticed by clients.

use std::path::Path;

use anyhow::{Context as _, ensure};
use darner_e2e::client::{SOURCE, TestClient};
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds};
use darner_e2e::damage::flip_bit;
use darner_e2e::upstream::{NAME, TestUpstream};
use darner_e2e::{scene, wait};
use darner_proto::digest::Digest;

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
