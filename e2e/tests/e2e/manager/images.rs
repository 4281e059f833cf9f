//! Which nodes hold which images, as shown by the command and the API.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use serde_json::Value;

/// Waits until the command lists `image` with the given numbers of nodes and of complete copies.
async fn until_listed(
    scene: &Scene,
    image: &TestImage,
    nodes: u64,
    complete: u64,
) -> Result<Value> {
    let what = format!("{} on {nodes} nodes, whole on {complete}", image.repository);
    let name = format!("{NAME}/{}:{}", image.repository, image.tag);
    let found = wait::until(&what, async || {
        let images = run_json(scene, &["images", &name]).ok()?;
        let images = images.as_array()?.clone();
        let mut candidates = images.into_iter();
        candidates.find(|entry| entry["nodes"] == nodes && entry["complete_nodes"] == complete)
    });
    found.await
}

/// `kubectl` and `crictl` show the digest of the index, so lookups by it must work even if no tag
/// points to it.
async fn check_lookup_by_index(
    scene: &Scene,
    client: &TestClient,
    image: &TestImage,
) -> Result<()> {
    let (index, manifest) = (image.digest.to_string(), image.own_manifest()?.digest);
    for digest in [image.digest, manifest] {
        let path = format!("{}/manifests/{digest}", image.repository);
        let response = client.get(&path).await?;
        ensure!(response.status == 200, "{}", response.describe());
    }
    client.blob(image, image.own_config()?).await?;
    let name = format!("{NAME}/{}:any@{index}", image.repository);
    wait::until("the node to be found by the image's index", async || {
        let nodes = run_json(scene, &["images", "nodes", &index]).ok()?;
        let mut nodes = nodes.as_array()?.iter();
        nodes.any(|entry| entry["node"] == "mirror-2").then_some(())
    })
    .await?;
    let details = run_json(scene, &["images", "show", &index])?;
    ensure!(details["digest"] == manifest.to_string(), "{details}");
    let images = run_json(scene, &["images", &name])?;
    ensure!(images[0]["digest"] == manifest.to_string(), "{images}");
    Ok(())
}

#[test]
#[ignore = "./test extended: slow"]
fn the_command_and_api_list_which_nodes_hold_which_images() {
    scene::run("images", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let image = &upstream.images.small;
        let initial = run_json(scene, &["images"])?;
        ensure!(initial.as_array().is_some_and(Vec::is_empty), "{initial}");

        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(image)
            .await?;
        // The seed has read it for the mirror.
        // The manager asks a node for the image's layers after it has listed the image.
        let found = wait::until("the image's size to be known", async || {
            let found = until_listed(scene, image, 2, 2).await.ok()?;
            (!found["size_bytes"].is_null()).then_some(found)
        });
        let found = found.await?;
        ensure!(found["digest"] == image.digest.to_string(), "{found}");
        ensure!(found["size_bytes"] == image.bytes(), "{found}");
        ensure!(found["private"] == false, "{found}");

        // The second mirror pulls only one layer.
        let client = TestClient::new(&cluster.mirrors[1], NAME)?;
        let manifest = format!("{}/manifests/{}", image.repository, image.tag);
        let response = client.get(&manifest).await?;
        ensure!(response.status == 200, "{}", response.describe());
        client.blob(image, image.largest()?).await?;
        let found = until_listed(scene, image, 3, 2).await?;
        let digest = found["digest"].as_str().context("no digest")?;
        let shares = wait::until("the single layer to be reported", async || {
            let nodes = run_json(scene, &["images", "nodes", digest]).ok()?;
            let nodes = nodes.as_array()?.clone();
            let partial = nodes.iter().find(|node| node["complete"] == false)?;
            let held = partial["blobs"]
                .as_array()?
                .iter()
                .filter(|held| **held == true);
            (partial["node"] == "mirror-2" && held.count() == 1).then(|| partial.clone())
        });
        let share = shares.await?;
        ensure!(share["held_bytes"] == image.largest()?.size, "{share}");
        let details = run_json(scene, &["images", "show", digest])?;
        ensure!(
            details["blobs"].as_array().map(Vec::len) == Some(image.blobs.len()),
            "{details}"
        );
        let table = run_darner(scene, &["images", "--node", "mirror-2"], "")?;
        let table = String::from_utf8(table.stdout)?;
        ensure!(
            table.contains(digest) && table.starts_with("IMAGE"),
            "{table}"
        );

        check_lookup_by_index(scene, &client, &upstream.images.multi).await?;

        // Nodes report again to a restarted manager, and a departed node is not listed.
        cluster.manager.stop().await?;
        cluster.manager.restart().await?;
        until_listed(scene, image, 3, 2).await?;
        cluster.mirrors[0].stop().await?;
        until_listed(scene, image, 2, 1).await?;
        Ok(())
    });
}

/// How many of an image's manifests and blobs are in a node's store, by its disk.
fn held(scene: &Scene, node: &Darner, image: &TestImage) -> usize {
    let blobs = scene.path(format!("data-{}/store/blobs/sha256", node.name()));
    let all = image.manifests.iter().chain(&image.blobs);
    all.filter(|blob| blobs.join(blob.digest.hex()).exists())
        .count()
}

/// The seed is down during the removal, and applies it when it returns.
#[test]
#[ignore = "./test extended: slow"]
fn an_image_removed_everywhere_is_read_from_upstream_again() {
    scene::run("images_removed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let (image, other) = (&upstream.images.small, &upstream.images.tiny);
        cluster.pull_everywhere(image).await?;
        cluster.pull_everywhere(other).await?;
        let found = until_listed(scene, image, 3, 3).await?;
        until_listed(scene, other, 3, 3).await?;
        let digest = found["digest"].as_str().context("no digest")?;
        upstream.check_read_once(image)?;

        cluster.seeds[0].stop().await?;
        until_listed(scene, image, 2, 2).await?;
        let all = image.manifests.len() + image.blobs.len();
        for node in &cluster.mirrors {
            let held = held(scene, node, image);
            ensure!(held == all, "{} holds {held} of {all}", node.name());
        }
        let removed = run_json(scene, &["images", "rm", digest, "--wait"])?;
        ensure!(removed["done"] == 2 && removed["nodes"] == 2, "{removed}");
        for node in &cluster.mirrors {
            ensure!(held(scene, node, image) == 0, "{} holds some", node.name());
        }
        // The seed applies the removal that it missed.
        cluster.seeds[0].restart().await?;
        let done = wait::until("the seed to remove it, too", async || {
            let all = run_json(scene, &["images", "removals"]).ok()?;
            let removal = all
                .as_array()?
                .iter()
                .find(|entry| entry["number"] == removed["number"])?
                .clone();
            (removal["done"] == 3 && removal["nodes"] == 3).then_some(())
        });
        done.await?;
        wait::until("no node to hold the image", async || {
            let images = run_json(scene, &["images", "--digest", digest]).ok()?;
            images.as_array()?.is_empty().then_some(())
        })
        .await?;
        until_listed(scene, other, 3, 3).await?;
        let again = run_darner(scene, &["images", "rm", digest], "")?;
        ensure!(again.status.code() == Some(1), "{again:?}");

        // The next pulls read the image from upstream again, once in total.
        let before = upstream.request_log().blob_bytes(image);
        cluster.pull_everywhere(image).await?;
        let read = upstream.request_log().blob_bytes(image) - before;
        ensure!(
            read == image.bytes(),
            "{read} of {} bytes were read again",
            image.bytes()
        );
        until_listed(scene, image, 3, 3).await?;

        // Remove a single layer: the next pull reads only that layer again.
        let layer = image.blobs.last().context("no layer")?;
        let removed = run_json(scene, &["tasks", "rm", &layer.digest.to_string(), "--wait"])?;
        ensure!(removed["done"] == 3, "{removed}");
        for node in cluster.mirrors.iter().chain(&cluster.seeds) {
            ensure!(held(scene, node, image) == all - 1, "{}", node.name());
        }
        cluster.pull_everywhere(image).await?;
        let again = upstream.request_log().blob_bytes(image) - before - read;
        ensure!(again == layer.size, "{again} bytes were read again");
        Ok(())
    });
}

#[test]
fn a_pin_brings_a_removed_image_back_to_every_node() {
    scene::run("images_pinned", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let image = &upstream.images.small;
        let is_done = async || {
            let pin = run_json(scene, &["pin", "show", "base"]).ok()?;
            (pin["done"] == 3 && pin["total"] == 3).then_some(())
        };
        let name = image.reference(NAME).to_string();
        run_json(scene, &["pin", "create", "base", &name, "--to", "nodes"])?;
        wait::until("the pin to be done", is_done).await?;
        let found = until_listed(scene, image, 3, 3).await?;
        let digest = found["digest"].as_str().context("no digest")?;
        let removed = run_json(scene, &["images", "rm", digest, "--wait"])?;
        ensure!(removed["done"] == 3, "{removed}");

        wait::until("the pin to be done again", is_done).await?;
        let all = image.manifests.len() + image.blobs.len();
        for node in cluster.mirrors.iter().chain(&cluster.seeds) {
            let held = held(scene, node, image);
            ensure!(held == all, "{} holds {held} of {all}", node.name());
        }
        Ok(())
    });
}
