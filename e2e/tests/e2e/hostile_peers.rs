//! Peers that lie: no wrong byte reaches a client, and the pull succeeds.

use std::time::{Duration, Instant};

use anyhow::ensure;
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::hostile::{MaliciousPeer, PeerFault};
use darner_e2e::scene;
use darner_e2e::upstream::{NAME, TestUpstream};

/// A pull past a lying peer may take this long: a late piece is asked of another peer after two
/// seconds, and the liar is soon left alone.
const IN_TIME: Duration = Duration::from_secs(20);

/// A seed holds the image, a liar says it does too, and a mirror pulls it from both. `counted` is
/// what the mirror calls the failure, when it has to see one.
fn pull_beside(name: &str, lie: PeerFault, counted: Option<&str>) {
    scene::run(name, async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let shape = seeds(1).mirrors(2).plain();
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        let image = &upstream.images.middle;
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(image)
            .await?;
        let honest = cluster.seeds[0].address("pieces")?;
        let scheduler = cluster.scheduler.url("scheduler")?;
        let liar = MaliciousPeer::start(lie, &scheduler, honest, &image.blobs).await?;
        let started = Instant::now();
        let pulled = TestClient::new(&cluster.mirrors[1], NAME)?
            .pull(image)
            .await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        ensure!(started.elapsed() < IN_TIME, "took {:?}", started.elapsed());
        ensure!(
            liar.asked() > 0,
            "the liar was never asked: this test shows nothing"
        );
        let metrics = cluster.mirrors[1].metrics().await?;
        if let Some(kind) = counted {
            let label = format!("kind=\"{kind}\"");
            let failures = metrics.sum("darner_piece_failures_total", &label);
            ensure!(failures > 0.0, "no {kind} counted:\n{}", metrics.text);
        }
        // The lie causes no extra upstream read.
        upstream.read_once(image)?;
        Ok(())
    });
}

#[test]
fn wrong_bytes() {
    pull_beside(
        "peer_wrong_bytes",
        PeerFault::WrongBytes,
        Some("wrong_bytes"),
    );
}

#[test]
fn too_few_bytes() {
    pull_beside("peer_too_few", PeerFault::TooFew, Some("wrong_length"));
}

#[test]
fn too_many_bytes() {
    pull_beside("peer_too_many", PeerFault::TooMany, None);
}

#[test]
fn a_trickle() {
    pull_beside("peer_trickle", PeerFault::Trickle, None);
}

#[test]
fn none_of_the_announced_bytes() {
    pull_beside("peer_not_held", PeerFault::NotHeld, None);
}

#[test]
fn a_lying_peer_as_only_holder_does_not_block_a_cold_pull() {
    scene::run("peer_alone", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let shape = seeds(1).mirrors(1).plain();
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        let image = &upstream.images.middle;
        let honest = cluster.seeds[0].address("pieces")?;
        let scheduler = cluster.scheduler.url("scheduler")?;
        let _liar =
            MaliciousPeer::start(PeerFault::WrongBytes, &scheduler, honest, &image.blobs).await?;
        let started = Instant::now();
        cluster.pull_everywhere(image).await?;
        ensure!(started.elapsed() < IN_TIME, "took {:?}", started.elapsed());
        Ok(())
    });
}
