//! A node with no room for a layer streams it from peers, without another upstream read.

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::cluster::{ClusterShape, TestCluster, join_with, mirror_settings, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use futures_util::future::try_join_all;
use http::Method;

/// Smaller than the largest layer.
const CAPACITY: &str = "8MiB";

/// Starts a cluster, plus `count` mirrors that have no room for the image's largest layer.
async fn start(
    scene: &Scene,
    upstream: &TestUpstream,
    shape: ClusterShape,
    count: usize,
) -> Result<(TestCluster, Vec<Darner>)> {
    let mut cluster = TestCluster::builder(scene, shape)
        .nodes((1..=count).map(|number| format!("small-{number}")))
        .upstream(upstream)
        .settings(|name, settings| {
            if name.starts_with("small") {
                settings.set("store.capacity", CAPACITY)
            } else {
                settings
            }
        })
        .start()
        .await?;
    let small = cluster.mirrors.split_off(shape.mirrors);
    Ok((cluster, small))
}

#[test]
fn a_blob_on_a_seed_is_pulled_without_upstream() {
    scene::run("no_room_and_upstream_off", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let (cluster, small) = start(scene, &upstream, seeds(1).mirrors(1), 1).await?;
        let image = upstream.images.middle.clone();
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(&image)
            .await?;
        upstream.off();
        let sent = upstream.request_log().blob_bytes(&image);
        let client = TestClient::new(&small[0], NAME)?;
        let pulled = client.pull(&image).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        let layer = image.largest()?;
        let path = image.blob_path(layer);
        let whole = client.get(&path).await?;
        ensure!(
            ["seed", "peer"].contains(&whole.header(SOURCE)?),
            "{}",
            whole.describe()
        );
        // A range that starts and ends inside pieces, then a request for two ranges.
        let part = client.range(&path, "300000-900000").await?;
        ensure!(part.status == 206, "{}", part.describe());
        ensure!(part.body == whole.body.slice(300_000..900_001));
        let parts = client.range(&path, "5-9,5000000-5000004").await?;
        for bytes in [5..10, 5_000_000..5_000_005] {
            let is_present = parts
                .body
                .windows(5)
                .any(|window| window == &whole.body[bytes.clone()]);
            ensure!(is_present, "{bytes:?}: {}", parts.describe());
        }
        ensure!(upstream.request_log().blob_bytes(&image) == sent);
        Ok(())
    });
}

#[test]
fn a_cold_blob_is_read_from_upstream_once() {
    scene::run("no_room_anywhere_but_at_seeds", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (_cluster, small) = start(scene, &upstream, seeds(2), 3).await?;
        let image = &upstream.images.middle;
        let clients: Vec<_> = small
            .iter()
            .map(|mirror| TestClient::new(mirror, NAME))
            .collect::<Result<_>>()?;
        try_join_all(clients.iter().map(|client| client.pull(image))).await?;
        upstream.check_read_once(image)
    });
}

/// Passes a layer through from holders with these limits on their uploads, and returns each one's
/// share of it.
async fn shares_of_holders(scene: &Scene, limits: &[&str]) -> Result<Vec<f64>> {
    let upstream = TestUpstream::start(scene).await?;
    let (cluster, small) = start(scene, &upstream, seeds(0), 1).await?;
    let image = &upstream.images.middle;
    let layer = image.largest()?;
    let mut holders = Vec::new();
    for (number, limit) in limits.iter().enumerate() {
        let name = format!("holder-{number}");
        let settings = mirror_settings(scene, &upstream, &name)?.set("limits.upload", *limit);
        let holder = join_with(scene, &cluster.manager, settings, "mirror", &name).await?;
        TestClient::new(&holder, NAME)?.blob(image, layer).await?;
        holders.push(holder);
    }
    let url = format!("{}/holders/{}", small[0].url("registry")?, layer.digest);
    wait::until("all holders to be known", async || {
        let body = reqwest::get(&url).await.ok()?.text().await.ok()?;
        holders
            .iter()
            .all(|holder| body.contains(holder.name()))
            .then_some(())
    })
    .await?;
    let uploaded = async |holder: &Darner| {
        anyhow::Ok(
            holder
                .metrics()
                .await?
                .sum("darner_uploaded_bytes_total", ""),
        )
    };
    let before = try_join_all(holders.iter().map(&uploaded)).await?;
    TestClient::new(&small[0], NAME)?.blob(image, layer).await?;
    let after = try_join_all(holders.iter().map(&uploaded)).await?;
    let sent = after
        .iter()
        .zip(before)
        .map(|(after, before)| after - before);
    Ok(sent.map(|bytes| bytes / layer.size as f64).collect())
}

#[test]
fn a_slow_holder_sends_little_of_a_passed_layer() {
    scene::run("no_room_slow_holder", async |scene| {
        let shares = shares_of_holders(scene, &["1 GB", "500 kB"]).await?;
        ensure!(shares[0] > 0.75 && shares[1] < 0.25, "{shares:?}");
        Ok(())
    });
}

#[test]
fn all_equal_holders_send_a_part_of_a_passed_layer() {
    scene::run("no_room_equal_holders", async |scene| {
        let shares = shares_of_holders(scene, &["16 MB"; 4]).await?;
        println!("{shares:?}");
        // On a busy machine holders are not equal. The state machine's tests check even shares.
        ensure!(shares.iter().all(|share| *share > 0.0), "{shares:?}");
        Ok(())
    });
}

#[test]
fn a_passed_layer_is_resumed_when_the_registry_cuts_connections() {
    scene::run("no_room_resumes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (_cluster, small) = start(scene, &upstream, seeds(0), 1).await?;
        upstream
            .rule(InjectionRule::new("/blobs/", InjectedFault::Cut(3_000_000)).method(Method::GET));
        let pulled = TestClient::new(&small[0], NAME)?
            .pull(&upstream.images.middle)
            .await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        Ok(())
    });
}

#[test]
fn a_download_fails_over_to_the_next_node_and_then_to_upstream() {
    scene::run("no_room_and_nodes_go", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (mut cluster, _) = start(scene, &upstream, seeds(1).mirrors(1), 0).await?;
        // Without a limit, the window and the sockets' buffers can take the whole layer before the
        // client kills a holder.
        let settings = mirror_settings(scene, &upstream, "small")?
            .set("store.capacity", CAPACITY)
            .set("limits.download", "2MiB/s");
        let small = join_with(scene, &cluster.manager, settings, "mirror", "small").await?;
        let image = &upstream.images.middle;
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(image)
            .await?;
        let sent = upstream.request_log().blob_bytes(image);
        let layer = image.largest()?;
        let holders = format!("{}/holders/{}", small.url("registry")?, layer.digest);
        wait::until("the seed and the mirror hold it", async || {
            let body = reqwest::get(&holders).await.ok()?.text().await.ok()?;
            (body.contains("seed-1") && body.contains("mirror-1")).then_some(())
        })
        .await?;
        let request = TestClient::new(&small, NAME)?.request(Method::GET, &image.blob_path(layer));
        let mut response = request.send().await?;
        let (mut hash, mut length) = (layer.digest.hasher(), 0);
        while let Some(chunk) = response.chunk().await? {
            if length == 0 {
                cluster.seeds[0].kill()?;
            }
            hash.update(&chunk);
            length += chunk.len() as u64;
            if length > layer.size / 2 && cluster.mirrors[0].is_running() {
                cluster.mirrors[0].kill()?;
            }
        }
        ensure!(hash.finish() == layer.digest, "after {length} bytes");
        let reread_bytes = upstream.request_log().blob_bytes(image) - sent;
        ensure!(
            reread_bytes > 0 && reread_bytes < layer.size * 3 / 4,
            "{reread_bytes} of {}",
            layer.size
        );
        let fetched = small.metrics().await?;
        for source in ["seed", "peer"] {
            let label = format!("source=\"{source}\"");
            let bytes = fetched.sum("darner_fetched_bytes_total", &label);
            ensure!(bytes > 0.0, "nothing came from a {source}");
        }
        Ok(())
    });
}

#[test]
fn nodes_without_room_share_a_layer_beside_a_stalled_client() {
    scene::run("no_room_anywhere", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (_cluster, small) = start(scene, &upstream, seeds(0), 3).await?;
        let image = &upstream.images.middle;
        let clients: Vec<_> = small
            .iter()
            .map(|mirror| TestClient::new(mirror, NAME))
            .collect::<Result<_>>()?;
        let _stalled = clients[0]
            .request(Method::GET, &image.blob_path(image.largest()?))
            .send()
            .await?;
        try_join_all(clients[1..].iter().map(|client| client.pull(image))).await?;
        upstream.check_read_once(image)
    });
}

#[test]
fn a_seed_signs_what_only_a_mirror_holds_for_a_node_without_room() {
    scene::run("no_room_untrusted_hashes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (cluster, small) = start(scene, &upstream, seeds(0).mirrors(1), 1).await?;
        let image = &upstream.images.middle;
        let layer = image.largest()?;
        TestClient::new(&cluster.mirrors[0], NAME)?
            .blob(image, layer)
            .await?;
        let settings = mirror_settings(scene, &upstream, "seed")?.set("mirror.role", "seed");
        let seed = join_with(scene, &cluster.manager, settings, "seed", "seed").await?;
        let fetched = async |source: &str| {
            anyhow::Ok(
                seed.metrics()
                    .await?
                    .sum("darner_fetched_bytes_total", source),
            )
        };
        let (client, sent) = (
            TestClient::new(&small[0], NAME)?,
            upstream.request_log().blob_bytes(image),
        );
        // Until the node has heard of the seed, it trusts the mirror.
        wait::until("the seed to fetch the layer from the mirror", async || {
            client.blob(image, layer).await.ok()?;
            (fetched("peer").await.ok()? >= layer.size as f64).then_some(())
        })
        .await?;
        // The seed looks the layer up with a request for one byte.
        ensure!(upstream.request_log().blob_bytes(image) <= sent + 1);
        Ok(())
    });
}
