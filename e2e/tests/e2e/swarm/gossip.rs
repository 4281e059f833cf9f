//! A deployment without servers: mirrors find each other by gossip and share the table of holders.
//! Also the same mirrors in a cluster that loses all its schedulers.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::raw;
use darner_e2e::cluster::interrupted_pull::{pull_while, wait_for_partial_pull};
use darner_e2e::cluster::{TestCluster, add_scheduler, join_with, members, mirror_settings, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::wait::check_time;
use darner_e2e::{machine, scene, wait};
use darner_service_gossip::members::KEEPERS;
use futures_util::future::try_join_all;
use tokio::time::Instant;

/// Mirrors must use a restarted scheduler again within this time.
const HAND_BACK_LIMIT: Duration = Duration::from_secs(10);
/// Mirrors that lose their schedulers.
const MIRRORS: usize = 8;
/// The number of sessions while the mirrors keep the table of holders themselves.
const SESSIONS: f64 = (MIRRORS * KEEPERS) as f64;
/// The default number of members and duration of the idle measurement. Set DARNER_MEMBERS=30 for a
/// full one.
const IDLE_MEMBERS: usize = 6;
const IDLE_TIME: Duration = Duration::from_secs(4);
/// The largest CPU share of an idle member in a debug build.
const MAX_CPU_SHARE: f64 = 0.05;
/// In bytes per second; slow enough to inject a failure in the middle of a pull, and for two cores
/// to serve all mirrors.
const SLOW_RATE: u64 = 2 << 20;

async fn wait_for_full_membership(mirrors: &[Darner]) -> Result<()> {
    for mirror in mirrors {
        wait::until("every mirror knows all others", async || {
            let metrics = mirror.metrics().await.ok()?;
            (metrics.sum("darner_gossip_members", "") == mirrors.len() as f64).then_some(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until these processes' schedulers have `hosts` sessions in total.
async fn wait_for_sessions(processes: &[&Darner], hosts: f64) -> Result<()> {
    wait::until("the expected number of scheduler sessions", async || {
        let mut sessions = 0.0;
        for process in processes {
            let metrics = process.metrics().await.ok()?;
            sessions += metrics.sum("darner_scheduler_hosts", "");
        }
        (sessions == hosts).then_some(())
    })
    .await
}

#[test]
fn a_non_member_gets_nothing_from_any_port_of_a_member() {
    scene::run("gossip_stranger", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let members = members::start(scene, &upstream, 2).await?;
        let image = &upstream.images.tiny;
        members::pull_everywhere(&members, image).await?;
        for listener in ["pieces", "scheduler"] {
            let address = members[0].address(listener)?;
            for path in ["/v1/gossip", "/v1/resolve"] {
                let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
                let response = raw::exchange(address, request.as_bytes()).await?;
                ensure!(
                    !response.starts_with(b"HTTP/"),
                    "{listener}{path} answered in plain text"
                );
            }
        }
        // A node with a different key stays isolated.
        let key = scene.path("other.key");
        std::fs::write(&key, "0".repeat(64))?;
        let settings = members::settings(scene, &upstream, "stranger", Some(&members[0]))?
            .set("identity.cluster_key_file", key.display().to_string());
        let stranger = Darner::start(scene, "stranger", "mirror", &settings).await?;
        wait::until("the stranger was refused", async || {
            let metrics = members[0].metrics().await.ok()?;
            let refused = metrics.sum("darner_identity_handshakes_refused_total", "handshake");
            (refused > 2.0).then_some(())
        })
        .await?;
        for (process, expected) in [(&members[0], 2.0), (&members[1], 2.0), (&stranger, 1.0)] {
            let known = process.metrics().await?.require("darner_gossip_members")?;
            ensure!(known == expected, "{} knows {known}", process.name());
        }
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn members_take_over_when_all_schedulers_die_and_hand_back_when_they_return() {
        scene::run("gossip_take_over", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            upstream.throttle(Some(SLOW_RATE));
            let cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
            let mut mirrors = Vec::new();
            for number in 1..=MIRRORS {
                let name = format!("mirror-{number}");
                let settings = mirror_settings(scene, &upstream, &name)?;
                let settings = members::gossiping(settings, mirrors.first())?;
                mirrors.push(join_with(scene, &cluster.manager, settings, "mirror", &name).await?);
            }
            wait_for_full_membership(&mirrors).await?;
            let TestCluster {
                mut scheduler,
                manager,
                ..
            } = cluster;
            let mut second = add_scheduler(scene, &manager, "scheduler-2").await?;
            wait_for_sessions(&[&scheduler], MIRRORS as f64).await?;
            wait_for_sessions(&[&second], MIRRORS as f64).await?;
            let all: Vec<_> = mirrors.iter().collect();
            wait_for_sessions(&all, 0.0).await?;
            let image = &upstream.images.middle;
            let clients = members::clients(&mirrors)?;
            pull_while(&clients, image, async {
                wait_for_partial_pull(&upstream, image).await?;
                scheduler.kill()?;
                second.kill()
            })
            .await?;
            let ratio = upstream.request_log().ratio(image);
            ensure!(
                ratio <= 1.05,
                "{ratio}:\n{}",
                upstream.request_log().describe()
            );
            // A pull that begins without any scheduler.
            upstream.throttle(None);
            wait_for_sessions(&all, SESSIONS).await?;
            let image = &upstream.images.multi;
            members::pull_everywhere(&mirrors, image).await?;
            upstream.check_read_once(image)?;
            let restarted = Instant::now();
            scheduler.restart().await?;
            wait_for_sessions(&[&scheduler], MIRRORS as f64).await?;
            wait_for_sessions(&all, 0.0).await?;
            let took = restarted.elapsed();
            check_time(took, HAND_BACK_LIMIT)?;
            second.restart().await?;
            wait_for_sessions(&[&second], MIRRORS as f64).await?;
            members::pull_everywhere(&mirrors, &upstream.images.tiny).await?;
            upstream.check_read_once(&upstream.images.tiny)?;
            drop(manager);
            Ok(())
        });
    }

    #[test]
    fn idle_members_use_little_cpu() {
        let (count, time) = match machine::setting("DARNER_MEMBERS") {
            Some(count) => (count.parse().expect("a number"), Duration::from_secs(40)),
            None => (IDLE_MEMBERS, IDLE_TIME),
        };
        scene::run("gossip_idle", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let members = members::start(scene, &upstream, count).await?;
            // Let the work of joining finish before measuring.
            tokio::time::sleep(time / 4).await;
            let cpu_seconds = async || {
                let cpu_seconds = members.iter().map(async |member| {
                    let metrics = member.metrics().await?;
                    metrics.require("process_cpu_seconds_total")
                });
                try_join_all(cpu_seconds).await
            };
            let (before, started) = (cpu_seconds().await?, Instant::now());
            tokio::time::sleep(time).await;
            let (after, took) = (cpu_seconds().await?, started.elapsed().as_secs_f64());
            let shares = before.iter().zip(&after);
            let mut shares: Vec<_> = shares.map(|(old, new)| (new - old) / took).collect();
            shares.sort_by(f64::total_cmp);
            let percent = |index: usize| 100.0 * shares[index];
            println!(
                "{count} members over {took:.0} s: {:.2} to {:.2} % of a core each, the median {:.2} %; \
                 those that keep the table from {:.2} %",
                percent(0),
                percent(count - 1),
                percent(count / 2),
                percent(count.saturating_sub(KEEPERS))
            );
            ensure!(shares[count - 1] < MAX_CPU_SHARE, "{shares:?}");
            Ok(())
        });
    }

    #[test]
    fn six_members_read_a_cold_image_once_and_a_seventh_needs_no_upstream() {
        scene::run("gossip_cold_image", async |scene| {
            let mut upstream = TestUpstream::start(scene).await?;
            let members = members::start(scene, &upstream, 6).await?;
            let image = upstream.images.middle.clone();
            members::pull_everywhere(&members, &image).await?;
            upstream.check_read_once(&image)?;
            upstream.off();
            let sent = upstream.request_log().blob_bytes(&image);
            let seventh = members::join(scene, &upstream, "member-7", Some(&members[3])).await?;
            let all: Vec<_> = members.iter().chain([&seventh]).collect();
            members::settled(&all).await?;
            let client = TestClient::new(&seventh, NAME)?;
            client.pull(&image).await?;
            client.pull_by_digest(&image).await?;
            ensure!(upstream.request_log().blob_bytes(&image) == sent);
            Ok(())
        });
    }
}
