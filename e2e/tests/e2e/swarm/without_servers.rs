//! Mirrors without any server, and the runtime that pulls through them: containerd on each node.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::interrupted_pull::wait_for_partial_pull;
use darner_e2e::cluster::{TestCluster, members, seeds};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::peers::lookup::MemberQueries;
use darner_e2e::peers::test_member::TestMember;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use futures_util::future::try_join_all;
use tokio::time::Instant;

/// After this time no lookup may return a killed member.
const REMOVAL_LIMIT: Duration = Duration::from_secs(5);
/// In bytes per second; slow enough to inject a failure in the middle of a pull.
const SLOW_RATE: u64 = 8 << 20;

async fn runtimes(scene: &Scene, members: &[Darner]) -> Result<Vec<Containerd>> {
    let start = async |member: &Darner| {
        let name = format!("containerd-{}", member.name());
        Containerd::start(scene, &name, &member.url("registry")?).await
    };
    try_join_all(members.iter().map(start)).await
}

/// The number of members in the churn test, and how many of them hold the images.
const MEMBER_COUNT: usize = 30;
const HOLDERS: usize = 4;
/// A member leaves or dies after this many pulls: ten times a churn of 10 % a minute.
const PULLS_PER_DEPARTURE: usize = 3;

mod timed {
    use super::*;

    #[test]
    fn a_node_killed_during_a_pull_disappears_from_lookups_and_no_runtime_fails() {
        scene::run("members_killed", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let mut members = members::start(scene, &upstream, 6).await?;
            let guest = TestMember::by_key(scene, &members::key(scene)?, "guest").await?;
            // An image that the member to be killed is known to hold.
            let held = &upstream.images.tiny;
            members::pull_everywhere(&members, held).await?;
            let mut victim = members.remove(5);
            upstream.throttle(Some(SLOW_RATE));
            let image = &upstream.images.middle;
            let reference = image.reference(NAME);
            let runtimes = runtimes(scene, &members).await?;
            let survivors: Vec<_> = members.iter().collect();
            let mut queries = MemberQueries::start(guest, &survivors).await?;
            let doomed = TestClient::new(&victim, NAME)?;
            let pulls = try_join_all(runtimes.iter().map(|runtime| runtime.pull(&reference)));
            let killed = async {
                wait_for_partial_pull(&upstream, image).await?;
                victim.kill()?;
                let killed = Instant::now();
                let key = held.largest()?.digest;
                let victim_id = "member-6".parse()?;
                let last = queries.wait_until_unlisted(&victim_id, key).await?;
                let listed_for = last.saturating_duration_since(killed);
                Ok::<_, anyhow::Error>((listed_for, queries.slowest()))
            };
            let (_, pulled, took) = tokio::join!(doomed.pull(image), pulls, killed);
            pulled?;
            let (took, slowest) = took?;
            println!("out of all answers after {took:?}; the slowest answer took {slowest:?}");
            // A machine that delays lookups delays the member's own steps as much: detecting the
            // closed port, waiting, and checking again.
            let limit = REMOVAL_LIMIT + 3 * slowest;
            ensure!(
                took < limit,
                "the dead member was listed for {took:?}; the slowest lookup took {slowest:?}"
            );
            for runtime in &runtimes {
                runtime.check_blobs(&image.blobs)?;
            }
            let ratio = upstream.request_log().ratio(image);
            // A killed lease holder may take with it bytes that only it had read.
            ensure!(ratio <= 1.5, "{ratio}");
            Ok(())
        });
    }

    #[test]
    fn containerd_on_six_nodes_pulls_a_cold_image_at_once_and_on_a_seventh_without_upstream() {
        scene::run_alone("members_containerd", async |scene| {
            let mut upstream = TestUpstream::start(scene).await?;
            let image = upstream.images.big.clone();
            let (tag, digest) = (image.reference(NAME), image.digest_reference(NAME));
            let members = members::start(scene, &upstream, 6).await?;
            let runtimes = runtimes(scene, &members).await?;
            try_join_all(runtimes.iter().map(|runtime| runtime.pull(&tag))).await?;
            for runtime in &runtimes {
                runtime.check_blobs(&image.blobs)?;
                runtime.unpacked_layers(&image)?;
            }
            drop(runtimes);
            upstream.check_read_once(&image)?;
            upstream.off();
            let sent = upstream.request_log().blob_bytes(&image);
            let seventh = members::join(scene, &upstream, "member-7", Some(&members[3])).await?;
            let all: Vec<_> = members.iter().chain([&seventh]).collect();
            members::settled(&all).await?;
            let mirror = seventh.url("registry")?;
            for (name, reference) in [("by-tag", &tag), ("by-digest", &digest)] {
                let runtime = Containerd::start(scene, name, &mirror).await?;
                runtime.pull(reference).await?;
                runtime.check_blobs(&image.blobs)?;
            }
            ensure!(upstream.request_log().blob_bytes(&image) == sent);
            Ok(())
        });
    }

    #[test]
    fn lookups_of_held_content_succeed_while_members_leave_and_die() {
        scene::run_alone("members_churn", async |scene| {
            let mut upstream = TestUpstream::start(scene).await?;
            // Each member's first pull would wait a quarter of a minute to see the registry stay
            // down, and the churn would be as slow.
            let at_once = |it: TestSettings| it.set("registry.assume_down", vec![NAME]);
            let mut members = TestCluster::builder(scene, seeds(0))
                .nodes((1..=MEMBER_COUNT).map(|number| format!("member-{number}")))
                .upstream(&upstream)
                .settings(|_, settings| at_once(settings))
                .start_without_servers()
                .await?;
            let held = [upstream.images.tiny.clone(), upstream.images.multi.clone()];
            for image in &held {
                members::pull_everywhere(&members[..HOLDERS], image).await?;
            }
            upstream.off();
            let started = Instant::now();
            let mut pulls = 0;
            let mut departures = 0;
            // Non-holders pull images from the holders, while members leave one by one.
            while members.len() > HOLDERS + MEMBER_COUNT / 2 {
                for _ in 0..PULLS_PER_DEPARTURE {
                    let number = HOLDERS + pulls % (members.len() - HOLDERS - 1);
                    let client = TestClient::new(&members[number], NAME)?;
                    client.pull(&held[pulls % held.len()]).await?;
                    pulls += 1;
                }
                let mut leaving = members.pop().context("no members left")?;
                match departures % 2 {
                    0 => leaving.kill()?,
                    _ => leaving.stop().await?,
                }
                departures += 1;
                if departures % 3 == 0 {
                    let name = format!("late-{departures}");
                    let settings = members::settings(scene, &upstream, &name, Some(&members[0]))?;
                    let late = Darner::start(scene, &name, "mirror", &at_once(settings)).await?;
                    TestClient::new(&late, NAME)?.pull(&held[1]).await?;
                    members.insert(HOLDERS, late);
                    pulls += 1;
                }
            }
            println!(
                "{pulls} pulls and {departures} departures in {:?}",
                started.elapsed()
            );
            Ok(())
        });
    }
}
