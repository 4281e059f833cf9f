//! Parts of a cluster fail during a pull, and every surviving client is served.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::interrupted_pull::{pull_while, start, wait_for_partial_pull};
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, wait_for_nodes};
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene;
use darner_e2e::wait::check_time;
use http::Method;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

/// The time limit for a small image of 8 blobs after any failure: a timeout must not repeat for
/// each blob.
const PULL_LIMIT: Duration = Duration::from_secs(6);
/// A local connection that takes longer than this is stuck in the backlog.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Allowance for bytes read between sampling the metrics and the kill.
const SLACK: u64 = 2 << 20;

#[test]
fn a_seed_is_killed_and_only_what_it_alone_held_is_read_again() {
    scene::run("loss_of_a_seed", async |scene| {
        let (upstream, mut cluster) = start(scene, seeds(2).mirrors(3)).await?;
        let image = &upstream.images.middle;
        let clients = cluster.clients()?;
        let (seeds, mirrors) = (&mut cluster.seeds, &cluster.mirrors);
        let lost = RefCell::new(0);
        pull_while(&clients, image, async {
            wait_for_partial_pull(&upstream, image).await?;
            // The seed that has read more is the greater loss.
            let (first, second) = (
                upstream_bytes(&seeds[0]).await?,
                upstream_bytes(&seeds[1]).await?,
            );
            let victim = usize::from(second > first);
            let mut held = upstream_bytes(&seeds[1 - victim]).await?;
            for mirror in mirrors {
                held = held.max(fetched_bytes(mirror).await?);
            }
            seeds[victim].kill()?;
            // Bytes that upstream has sent beyond what one survivor holds may be read again.
            let sent = upstream.request_log().blob_bytes(image);
            *lost.borrow_mut() = sent.saturating_sub(held);
            Ok(())
        })
        .await?;
        let reread_bytes = upstream
            .request_log()
            .blob_bytes(image)
            .saturating_sub(image.bytes());
        let lost = lost.into_inner();
        ensure!(
            reread_bytes <= lost + SLACK,
            "{reread_bytes} bytes read again, {lost} were lost:\n{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

/// A port that neither accepts nor refuses connections, as behind a firewall: its backlog is full.
/// The returned values keep it so until dropped.
async fn silent_port() -> Result<(SocketAddr, TcpListener, Vec<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let address = socket.local_addr()?;
    let listener = socket.listen(0)?;
    let mut waiting = Vec::new();
    while let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        waiting.push(connected?);
    }
    Ok((address, listener, waiting))
}

#[test]
fn another_seed_reads_what_upstream_refuses_to_the_first() {
    scene::run("loss_of_a_seeds_credential", async |scene| {
        let (upstream, cluster) = start(scene, seeds(1).mirrors(1)).await?;
        let refusing = TestUpstream::start(scene).await?;
        refusing
            .rule(InjectionRule::new("/blobs/", InjectedFault::Status(403)).method(Method::GET));
        let settings = mirror_settings(scene, &refusing, "refused")?;
        let _refused = join_with(scene, &cluster.manager, settings, "seed", "refused").await?;
        wait_for_nodes(&cluster.scheduler, 3).await?;
        let image = &upstream.images.multi;
        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        client.pull(image).await?;
        // With this many blobs, each seed ranks first for some.
        let mut requests = refusing.request_log().requests().into_iter();
        ensure!(requests.any(|request| request.status == 403));
        upstream.check_read_once(image)
    });
}

async fn upstream_bytes(node: &Darner) -> Result<u64> {
    let metrics = node.metrics().await?;
    Ok(metrics.sum("darner_fetched_bytes_total", "source=\"upstream\"") as u64)
}

async fn fetched_bytes(node: &Darner) -> Result<u64> {
    Ok(node.metrics().await?.sum("darner_fetched_bytes_total", "") as u64)
}

#[test]
fn the_scheduler_is_killed_and_started_again() {
    scene::run("loss_of_the_scheduler", async |scene| {
        let (upstream, mut cluster) = start(scene, seeds(2).mirrors(3)).await?;
        let image = &upstream.images.middle;
        let clients = cluster.clients()?;
        let scheduler = &mut cluster.scheduler;
        pull_while(&clients, image, async {
            wait_for_partial_pull(&upstream, image).await?;
            scheduler.kill()?;
            scheduler.restart().await
        })
        .await?;
        cluster.wait_for_nodes().await?;
        upstream.check_read_once(image)
    });
}

#[test]
fn a_mirror_is_killed() {
    scene::run("loss_of_a_mirror", async |scene| {
        let (upstream, mut cluster) = start(scene, seeds(2).mirrors(4)).await?;
        let image = &upstream.images.middle;
        let clients = cluster.clients()?;
        let Some((doomed, survivors)) = clients.split_first() else {
            anyhow::bail!("no mirrors");
        };
        let first = &mut cluster.mirrors[0];
        let (doomed_pull, other_pulls) = tokio::join!(
            doomed.pull(image),
            pull_while(survivors, image, async {
                wait_for_partial_pull(&upstream, image).await?;
                first.kill()
            })
        );
        other_pulls?;
        ensure!(doomed_pull.is_err(), "a dead mirror served its client");
        upstream.check_read_once(image)
    });
}

#[test]
fn the_manager_is_down_from_the_start_of_the_pull() {
    scene::run("loss_of_the_manager", async |scene| {
        let (upstream, mut cluster) = start(scene, seeds(2).mirrors(3)).await?;
        cluster.manager.kill()?;
        let image = &upstream.images.small;
        cluster.pull_everywhere(image).await?;
        upstream.check_read_once(image)
    });
}

#[test]
fn a_mirror_that_starts_without_its_manager_uses_the_last_configuration() {
    scene::run("loss_of_the_manager_at_start", async |scene| {
        let (upstream, mut cluster) = start(scene, seeds(1).mirrors(1)).await?;
        cluster.manager.kill()?;
        cluster.mirrors[0].stop().await?;
        cluster.mirrors[0].restart().await?;
        cluster.wait_for_nodes().await?;
        let image = &upstream.images.tiny;
        cluster.pull_everywhere(image).await?;
        let read = upstream_bytes(&cluster.mirrors[0]).await?;
        ensure!(
            read == 0,
            "the mirror bypassed its seed and read {read} bytes from upstream"
        );
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn an_unreachable_seed_costs_one_timeout() {
        scene::run("loss_of_the_way_to_a_seed", async |scene| {
            let (upstream, cluster) = start(scene, seeds(0).mirrors(1)).await?;
            let (address, _listener, _waiting) = silent_port().await?;
            let settings = mirror_settings(scene, &upstream, "far")?;
            let settings = settings.set("pieces.advertise", address.to_string());
            let _unreachable = join_with(scene, &cluster.manager, settings, "seed", "far").await?;
            wait_for_nodes(&cluster.scheduler, 2).await?;
            let client = TestClient::new(&cluster.mirrors[0], NAME)?;
            client.pull(&upstream.images.tiny).await?;
            let started = Instant::now();
            client.pull(&upstream.images.multi).await?;
            let took = started.elapsed();
            check_time(took, PULL_LIMIT)?;
            Ok(())
        });
    }

    #[test]
    fn pulls_succeed_while_the_scheduler_stays_down() {
        scene::run("loss_of_the_scheduler_for_good", async |scene| {
            let (upstream, mut cluster) = start(scene, seeds(2).mirrors(3)).await?;
            cluster.scheduler.kill()?;
            let image = &upstream.images.middle;
            cluster.pull_everywhere(image).await?;
            // The digest's owner seed reads for all.
            upstream.check_read_once(image)?;
            let image = &upstream.images.multi;
            let started = Instant::now();
            cluster.pull_everywhere(image).await?;
            let took = started.elapsed();
            check_time(took, PULL_LIMIT)?;
            upstream.check_read_once(image)
        });
    }

    #[test]
    fn with_everything_else_dead_a_mirror_pulls_from_upstream() {
        scene::run("loss_of_everything", async |scene| {
            let (upstream, mut cluster) = start(scene, seeds(2).mirrors(1)).await?;
            let image = &upstream.images.middle;
            let client = TestClient::new(&cluster.mirrors[0], NAME)?;
            let TestCluster {
                manager,
                scheduler,
                seeds,
                ..
            } = &mut cluster;
            pull_while(&[client], image, async {
                wait_for_partial_pull(&upstream, image).await?;
                for process in [manager, scheduler].into_iter().chain(seeds) {
                    process.kill()?;
                }
                Ok(())
            })
            .await?;
            // A new pull does not wait long for unresponsive hosts either.
            let started = Instant::now();
            let client = TestClient::new(&cluster.mirrors[0], NAME)?;
            client.pull(&upstream.images.multi).await?;
            let took = started.elapsed();
            check_time(took, PULL_LIMIT)?;
            Ok(())
        });
    }
}
