//! Public and private content share one capacity, and the operator sees both.

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds};
use darner_e2e::commands::operator::{self, run_json};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{NAME, TOKEN, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;

/// The number of the image's blobs in a folder of the mirror.
fn stored(scene: &Scene, folder: &str, image: &TestImage) -> Result<usize> {
    let blobs = scene.path(format!("data-mirror/{folder}/blobs/sha256"));
    let own = image.own_blobs()?;
    let paths = own.iter().map(|blob| blobs.join(blob.digest.hex()));
    Ok(paths.filter(|path| path.exists()).count())
}

#[test]
fn a_private_image_may_fill_the_capacity_and_is_counted() {
    scene::run("one_capacity", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (public, private) = (&upstream.images.big, &upstream.images.middle);
        let cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
        operator::set_up(scene, &cluster.manager)?;
        // Either image fits, but not both.
        let capacity = public.bytes().max(private.bytes()) + (1 << 20);
        let settings = mirror_settings(scene, &upstream, "mirror")?
            .set("store.capacity", i64::try_from(capacity)?);
        let mirror = join_with(scene, &cluster.manager, settings, "mirror", "mirror").await?;
        let client = TestClient::new(&mirror, NAME)?;
        let until_stored = async |folder, image: &TestImage| {
            let is_whole = || stored(scene, folder, image).is_ok_and(|n| n == image.blobs.len());
            wait::until_true("the image to be stored", is_whole).await
        };
        client.pull(public).await?;
        until_stored("store", public).await?;

        upstream.guard(TestUpstreamAuth::Bearer(Some("Basic dTpw".to_owned())));
        let alice = client.with_token(TOKEN);
        alice.pull(private).await?;
        until_stored("private", private).await?;
        ensure!(stored(scene, "store", public)? < public.blobs.len());
        let path = private.blob_path(private.largest()?);
        let sent = upstream.request_log().blob_bytes(private);
        // The file has its name a moment before the download ends.
        wait::until("the layer to come from the store", async || {
            let again = alice.get(&path).await.ok()?;
            (again.header(SOURCE).ok()? == "store").then_some(())
        })
        .await?;
        ensure!(upstream.request_log().blob_bytes(private) == sent);

        let metrics = mirror.metrics().await?;
        ensure!(metrics.require("darner_store_capacity_bytes")? == capacity as f64);
        let held = metrics.require("darner_store_bytes")? as u64;
        ensure!((private.bytes()..=capacity).contains(&held), "{held}");
        wait::until("status and images to count the private image", async || {
            let status = run_json(scene, &["status"]).ok()?;
            let images = run_json(scene, &["images", &private.reference(NAME)]).ok()?;
            let is_counted = status["held_bytes"] == held && status["capacity_bytes"] == capacity;
            let is_listed = images[0]["private"] == true && images[0]["complete_nodes"] == 1;
            (is_counted && is_listed).then_some(())
        })
        .await
    });
}
