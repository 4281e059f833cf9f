//! A slow registry: clients of the reading node get bytes as they arrive, before a piece is
//! complete. Clients of other nodes get headers meanwhile.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::cluster::{
    TestCluster, in_plain_text, mirror_settings, seeds, start_up, up_settings,
};
use darner_e2e::darner::Darner;
use darner_e2e::registry::quirks::{time_of, with_busy_time};
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene;
use darner_e2e::wait::check_time;
use darner_proto::geometry::MIN_PIECE_LENGTH;
use futures_util::future::try_join_all;
use http::Method;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

/// A piece takes eight seconds at this rate.
const RATE: u64 = MIN_PIECE_LENGTH / 8;
/// A piece takes half a minute at this rate, longer than the mirror lets a client wait for headers.
const TRICKLE_RATE: u64 = MIN_PIECE_LENGTH / 32;
/// Much shorter than a piece takes, but enough for all other work on a busy machine.
const FIRST_BYTE_LIMIT: Duration = Duration::from_secs(4);
/// A mirror that waited for peers would be idle for longer, for each blob.
const SMALL_BLOB_LIMIT: Duration = Duration::from_millis(200);

/// A delay in seconds that must not make the registry count as down.
const DELAY_SECS: u64 = 6;
const LONG_DELAY_SECS: u64 = 18;
/// The time that a small registry takes to restart.
const DOWNTIME: Duration = Duration::from_secs(6);

/// The download time of all layers together: longer than any idle timeout.
const ALL_LAYERS_TIME: Duration = Duration::from_secs(20);

/// Layers queued at a slow registry keep both their clients and their leases.
#[test]
#[ignore = "./test extended: slow"]
fn layers_queue_at_a_slow_registry() {
    scene::run("first_byte_turn", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?.of_upstream("max_connections", 1);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &upstream.images.middle;
        client
            .get(&format!("{}/manifests/{}", image.repository, image.tag))
            .await?;
        let layers = image.own_layers()?;
        let bytes: u64 = layers.iter().map(|layer| layer.size).sum();
        upstream.throttle(Some(bytes / ALL_LAYERS_TIME.as_secs()));
        let pulls = layers.iter().map(|layer| client.blob(image, layer));
        let cuts: u32 = try_join_all(pulls)
            .await?
            .iter()
            .map(|pulled| pulled.cuts)
            .sum();
        ensure!(cuts == 0, "{cuts} bodies were cut");
        upstream.check_read_once(image)
    });
}

/// Some registries are slow to send the first byte, such as caches that fetch the layer first.
#[test]
fn the_mirror_waits_for_a_registry_with_a_late_first_byte() {
    scene::run("first_byte_late", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        upstream.rule(
            InjectionRule::new("/blobs/", InjectedFault::Late(DELAY_SECS)).method(Method::GET),
        );
        let image = &upstream.images.middle;
        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        let pulled = client.blob(image, image.largest()?).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        upstream.check_read_once(image)
    });
}

/// One node resolves the tag, and the other nodes wait for its result.
#[test]
fn a_slow_tag_lookup_is_sent_upstream_once() {
    scene::run("first_byte_tag", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        upstream.rule(
            InjectionRule::new("/manifests/", InjectedFault::Late(DELAY_SECS)).method(Method::HEAD),
        );
        let image = &upstream.images.tiny;
        cluster.pull_everywhere(image).await?;
        upstream.check_read_once(image)
    });
}

/// Some caches fetch a whole layer before sending a byte, which takes longer than clients wait for
/// headers. The mirror sends its headers first.
#[test]
#[ignore = "./test extended: slow"]
fn a_pull_survives_a_registry_slower_than_the_client_timeout() {
    scene::run("first_byte_very_late", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        upstream.rule(
            InjectionRule::new("/blobs/", InjectedFault::Late(LONG_DELAY_SECS)).method(Method::GET),
        );
        let image = &upstream.images.tiny;
        for pulled in cluster.pull_everywhere(image).await? {
            ensure!(pulled.cuts == 0, "{pulled:?}");
        }
        upstream.check_read_once(image)
    });
}

/// A download in one request is not affected when the registry briefly refuses new ones.
#[test]
fn a_download_survives_a_registry_restart() {
    scene::run("first_byte_restart", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let image = upstream.images.middle.clone();
        let blob = image.largest()?;
        upstream.throttle(Some(blob.size / 4));
        let client = TestClient::new(&up, NAME)?;
        let mut response = client
            .request(Method::GET, &image.blob_path(blob))
            .send()
            .await?;
        ensure!(response.status() == 200, "{}", response.status());
        let mut length = response.chunk().await?.context("no bytes")?.len();
        upstream.off();
        tokio::time::sleep(DOWNTIME).await;
        upstream.on().await?;
        upstream.throttle(None);
        while let Some(chunk) = response.chunk().await? {
            length += chunk.len();
        }
        ensure!(
            length as u64 == blob.size,
            "{length} bytes of {}",
            blob.size
        );
        Ok(())
    });
}

/// A piece takes longer than the stall timeout. The seed's progress must keep the mirror waiting: a
/// second upstream read would slow the link for all nodes.
#[test]
fn a_mirror_waiting_for_its_seed_does_not_also_read_a_slow_registry() {
    scene::run("slow_registry", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        let image = &upstream.images.middle;
        let blob = image.largest()?;
        let path = format!("{}/blobs/{}", image.repository, blob.digest);
        let clients = cluster
            .mirrors
            .iter()
            .map(|mirror| TestClient::new(mirror, NAME));
        let clients: Vec<_> = clients.collect::<Result<_, _>>()?;
        let manifest = format!("{}/manifests/{}", image.repository, image.tag);
        try_join_all(clients.iter().map(|client| client.get(&manifest))).await?;

        upstream.throttle(Some(TRICKLE_RATE));
        let requests = clients.iter();
        let responses = requests.map(|client| client.request(Method::GET, &path).send());
        let responses = try_join_all(responses).await?;
        upstream.throttle(None);
        for response in responses {
            ensure!(response.status() == 200, "{}", response.status());
            let body = response.bytes().await?;
            ensure!(
                Sha256::digest(&body)[..] == *blob.digest.hash(),
                "wrong bytes"
            );
        }
        let requests = upstream.request_log().of_blob(&blob.digest);
        let sent: u64 = requests.iter().map(|request| request.bytes).sum();
        // The pieces of a trial may be on their way to the seed too, once the registry is fast
        // again.
        let most = blob.size + 2 * MIN_PIECE_LENGTH;
        ensure!(sent <= most, "{}", upstream.request_log().describe());
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn the_first_byte_does_not_wait_for_a_piece() {
        scene::run("first_byte", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let up = start_up(scene, &upstream).await?;
            let client = TestClient::new(&up, NAME)?;
            let image = &upstream.images.middle;
            client
                .get(&format!("{}/manifests/{}", image.repository, image.tag))
                .await?;
            let blob = image.largest()?;
            let path = format!("{}/blobs/{}", image.repository, blob.digest);

            upstream.throttle(Some(RATE));
            let started = Instant::now();
            let mut response = client.request(Method::GET, &path).send().await?;
            ensure!(response.status() == 200, "{}", response.status());
            let source = response.headers().get(SOURCE).context("no source")?;
            ensure!(source == "upstream", "{source:?}");
            let first = response.chunk().await?.context("no bytes")?;
            let took = started.elapsed();
            check_time(took, FIRST_BYTE_LIMIT)?;
            ensure!(
                (first.len() as u64) < MIN_PIECE_LENGTH,
                "{} bytes at once",
                first.len()
            );

            upstream.throttle(None);
            let mut whole = Sha256::new();
            whole.update(&first);
            let mut length = first.len() as u64;
            while let Some(chunk) = response.chunk().await? {
                whole.update(&chunk);
                length += chunk.len() as u64;
            }
            ensure!(length == blob.size, "{length} bytes of {}", blob.size);
            ensure!(whole.finalize()[..] == *blob.digest.hash(), "wrong bytes");
            upstream.check_read_once(image)
        });
    }

    /// Readers of archives, tables and lazily pulled layers start at the end, and must not wait for
    /// the preceding bytes.
    #[test]
    fn the_last_bytes_do_not_wait_for_the_whole() {
        scene::run("first_byte_last", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let up = start_up(scene, &upstream).await?;
            let client = TestClient::new(&up, NAME)?;
            let image = &upstream.images.big;
            let blob = image.largest()?;
            upstream.throttle(Some(blob.size / (10 * FIRST_BYTE_LIMIT.as_secs())));
            let started = Instant::now();
            let tail = client
                .request(Method::GET, &image.blob_path(blob))
                .header(http::header::RANGE, "bytes=-8")
                .send()
                .await?;
            ensure!(tail.status() == 206, "{}", tail.status());
            let tail = tail.bytes().await?;
            let took = started.elapsed();
            check_time(took, FIRST_BYTE_LIMIT)?;

            upstream.throttle(None);
            let whole = client.request(Method::GET, &image.blob_path(blob));
            let whole = whole.send().await?.bytes().await?;
            ensure!(
                tail.len() == 8 && whole.ends_with(&tail),
                "the last bytes are wrong"
            );
            client.pull(image).await?;
            upstream.check_read_once(image)
        });
    }

    /// Without a scheduler there is no lease to wait for.
    #[test]
    fn a_standalone_mirror_reads_upstream_at_once() {
        scene::run("first_byte_alone", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let settings = in_plain_text(mirror_settings(scene, &upstream, "mirror")?);
            let mirror = Darner::start(scene, "mirror", "mirror", &settings).await?;
            let client = TestClient::new(&mirror, NAME)?;
            let image = &upstream.images.multi;
            let pull = async {
                for blob in &image.blobs {
                    client.blob(image, blob).await?;
                }
                anyhow::Ok(())
            };
            let (took, busy) = with_busy_time(&[mirror.id()], time_of(pull)).await;
            let idle = took?.saturating_sub(busy);
            check_time(idle, SMALL_BLOB_LIMIT * image.blobs.len() as u32)?;
            upstream.check_read_once(image)
        });
    }
}
