//! Peers that lie: no wrong byte reaches a client, and the pull succeeds.

use std::time::Duration;

use anyhow::ensure;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::peers::hostile::{MaliciousPeer, PeerFault};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene;
use darner_e2e::wait::check_time;
use tokio::time::Instant;

/// The time limit for a pull despite a lying peer: a late piece is requested from another peer
/// after two seconds, and the mirror soon backs off from the liar.
const PULL_LIMIT: Duration = Duration::from_secs(20);

/// A mirror pulls an image from a seed and from a lying peer that claims to hold it. If
/// `failure_kind` is given, the mirror's metrics must count such a failure.
fn pull_with_lying_peer(name: &str, lie: PeerFault, failure_kind: Option<&str>) {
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
        check_time(started.elapsed(), PULL_LIMIT)?;
        ensure!(
            liar.request_count() > 0,
            "the liar got no request, so this test proves nothing"
        );
        let metrics = cluster.mirrors[1].metrics().await?;
        if let Some(kind) = failure_kind {
            let label = format!("kind=\"{kind}\"");
            let failures = metrics.sum("darner_piece_failures_total", &label);
            ensure!(failures > 0.0, "no {kind} counted:\n{}", metrics.text);
        }
        // The lie causes no extra upstream read.
        upstream.check_read_once(image)?;
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn a_pull_survives_a_peer_that_sends_wrong_bytes() {
        pull_with_lying_peer(
            "peer_wrong_bytes",
            PeerFault::WrongBytes,
            Some("wrong_bytes"),
        );
    }

    #[test]
    fn a_pull_survives_a_peer_that_sends_too_few_bytes() {
        pull_with_lying_peer("peer_too_few", PeerFault::TooFew, Some("wrong_length"));
    }

    #[test]
    fn a_pull_survives_a_peer_that_sends_too_many_bytes() {
        pull_with_lying_peer("peer_too_many", PeerFault::TooMany, None);
    }

    #[test]
    fn a_pull_survives_a_peer_that_sends_very_slowly() {
        pull_with_lying_peer("peer_trickle", PeerFault::Trickle, None);
    }

    #[test]
    fn a_pull_survives_a_peer_that_lacks_what_it_announced() {
        pull_with_lying_peer("peer_not_held", PeerFault::NotHeld, None);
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
                MaliciousPeer::start(PeerFault::WrongBytes, &scheduler, honest, &image.blobs)
                    .await?;
            let started = Instant::now();
            cluster.pull_everywhere(image).await?;
            check_time(started.elapsed(), PULL_LIMIT)?;
            Ok(())
        });
    }
}
