//! The matrix of quirks along the axis "state of the cluster": whatever is wrong with other nodes,
//! a mirror that can reach the registry serves the same content as the registry, as fresh, and not
//! much later. Operators learn of closed ports before any pull.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{join_with, settings_without_upstream};
use darner_e2e::commands::operator;
use darner_e2e::darner::{self, Darner};
use darner_e2e::registry::quirks::cluster::{
    BreakableCluster, ClosedPorts, ClusterFault, ClusterLayout, ContentKind, Origin, Packets,
    SchedulerLie, SeedsWay,
};
use darner_e2e::registry::quirks::{PullTimes, RecordedWaits, time_of};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use futures_util::future::try_join_all;

/// Pulls directly, then through all mirrors at once. Returns the times, the waits, and the copies
/// that the mirrors have read.
async fn compare(
    scene: &Scene,
    layout: ClusterLayout,
    fault: ClusterFault,
    kind: ContentKind,
) -> Result<(PullTimes, RecordedWaits, f64)> {
    let origin = Origin::start(kind)?;
    let mut cluster = BreakableCluster::start(scene, layout, &origin).await?;
    if !matches!(layout, ClusterLayout::Lying(_)) {
        origin.warm_up(&cluster.mirrors[0]).await?;
    }
    let image = origin.push();
    let mirrors = 0..cluster.mirrors.len();
    let direct = time_of(try_join_all(mirrors.map(|_| origin.pull(&image, None)))).await?;
    origin.take_blob_bytes();
    cluster.inject(fault, &origin).await?;
    let mirrors: Vec<_> = cluster.mirrors.iter().collect();
    let scheduler = cluster.servers.iter().map(|(_, scheduler)| scheduler);
    let others: Vec<_> = cluster.seeds.iter().chain(scheduler).collect();
    let pulls = try_join_all(mirrors.iter().map(|it| origin.pull(&image, Some(it))));
    let (mirrored, waits) = RecordedWaits::during(&mirrors, &others, time_of(pulls)).await?;
    let mirrored = mirrored?;
    let copies = origin.take_blob_bytes() as f64 / image.bytes() as f64;
    println!("{layout:?} {fault:?} {kind:?}: {mirrored:.1?} for {direct:.1?}, {copies:.2} copies");
    Ok((PullTimes { direct, mirrored }, waits, copies))
}

#[test]
#[ignore = "./test extended: slow"]
fn a_healthy_cluster_reads_one_copy() {
    for (name, layout, kind) in [
        ("seeds", ClusterLayout::Seeds(2), ContentKind::Image),
        ("gossip", ClusterLayout::Gossip, ContentKind::Image),
        ("no_room", ClusterLayout::Seeds(1), ContentKind::WithoutRoom),
    ] {
        scene::run(&format!("state_healthy_{name}"), async |scene| {
            let (times, waits, copies) = compare(scene, layout, ClusterFault::None, kind).await?;
            ensure!(copies == 1.0, "{copies} copies");
            waits.check(times.direct)
        });
    }
}

/// Waits until the problems that `darner status` prints are as `expected` wants them.
async fn wait_for_status(scene: &Scene, expected: impl Fn(&str) -> bool) -> Result<()> {
    let mut last = String::new();
    let waited = wait::until("the status", async || {
        let output = operator::run_darner(scene, &["status"], "").ok()?;
        last = String::from_utf8_lossy(&output.stdout).into_owned();
        expected(&last).then_some(())
    })
    .await;
    println!("{last}");
    waited.context(last)
}

async fn doctor(scene: &Scene, node: &Darner) -> Result<String> {
    let mut command = darner::command()?;
    command.args(["doctor", "mirror", "--offline", "--config"]);
    command.arg(scene.path(format!("{}.toml", node.name())));
    command.args(["--set", &format!("admin.listen={}", node.address("admin")?)]);
    command.arg("--root").arg(scene.make_directory("root")?);
    Ok(String::from_utf8(process::finish(command).await?.stdout)?)
}

#[test]
#[ignore = "./test extended: needs iptables"]
fn closed_ports_and_shared_addresses_are_reported_before_any_pull() {
    scene::run("state_reported", async |scene| {
        let origin = Origin::start(ContentKind::Image)?;
        let cluster = BreakableCluster::start(scene, ClusterLayout::Seeds(1), &origin).await?;
        let (manager, _) = cluster.servers.as_ref().context("no manager")?;
        operator::set_up(scene, manager)?;
        let (seed, mirror) = (&cluster.seeds[0], &cluster.mirrors[1]);
        let closed = [
            ClosedPorts::of([seed], Packets::Dropped)?,
            ClosedPorts::of([mirror], Packets::Refused)?,
        ];
        let mut lines = Vec::new();
        for (node, why) in [(seed, "no answer"), (mirror, "no connection")] {
            let (name, address) = (node.name(), node.address("pieces")?);
            let port = address.port();
            lines.push(format!(
                "{name}: cannot be reached by other nodes at port {port} ({why})"
            ));
            lines.push(format!("{name} at {address} ({why})"));
        }
        wait_for_status(scene, |status| {
            lines.iter().all(|line| status.contains(line))
        })
        .await?;
        let found = doctor(scene, mirror).await?;
        let own_port = format!("at port {}", mirror.address("pieces")?.port());
        for expected in [&own_port, &lines[1]] {
            let mut broken = found.lines().filter(|line| line.starts_with("BROKEN"));
            ensure!(broken.any(|line| line.contains(expected)), "{found}");
        }
        drop(closed);
        wait_for_status(scene, |status| !status.contains("degraded")).await?;

        let address = mirror.address("pieces")?.to_string();
        let settings = settings_without_upstream(scene, "clone")?;
        let settings = settings.set("pieces.advertise", address.as_str());
        let _clone = join_with(scene, manager, settings, "mirror", "clone").await?;
        let line = format!("clone, mirror-2: several nodes advertise the same address, {address}");
        wait_for_status(scene, |status| status.contains(&line)).await
    });
}

mod timed {
    use ClusterFault::{Ports, SeedPorts, SilentScheduler, SilentSeeds};
    use ClusterLayout::{Gossip, Lying, Seeds};
    use ContentKind::{Files, Image, Model, PrivateImage, WithoutRoom};
    use Packets::{Dropped, Refused};
    use SeedsWay::{NoConnection, NoResponse, NoResponseForBlobs, Status, StatusForBlobs};

    use super::*;

    /// Each row has the seconds that a mirror may need to notice the fault, once for all layers. A
    /// seed that gets no response costs a trial for each layer too, and the client requests 25
    /// layers, three at a time.
    macro_rules! matrix {
        ($($name:ident: $layout:expr, $fault:expr, $kind:expr, $detection:expr;)*) => {$(
            #[test]
            fn $name() {
                scene::run(concat!("state_", stringify!($name)), async |scene| {
                    let (times, waits, _) = compare(scene, $layout, $fault, $kind).await?;
                    let detection = Duration::from_secs($detection);
                    // Files have no records. A long detection is a chain of timers, each of which
                    // ends a little late.
                    if $kind != Files {
                        waits.check(times.direct + detection * 5 / 4)?;
                    }
                    times.check(detection + waits.busy)
                });
            }
        )*};
    }

    matrix! {
        refused_ports: Seeds(1), Ports(Refused), Image, 2;
        dropped_ports: Seeds(2), Ports(Dropped), Image, 4;
        refused_ports_without_seeds: Seeds(0), Ports(Refused), Image, 2;
        dropped_ports_without_seeds: Seeds(0), Ports(Dropped), Image, 4;
        refused_ports_with_gossip: Gossip, Ports(Refused), Image, 2;
        dropped_ports_with_gossip: Gossip, Ports(Dropped), Image, 4;
        dropped_ports_of_seeds: Seeds(3), SeedPorts(Dropped), Image, 9;
        silent_seeds: Seeds(2), SilentSeeds, Image, 2;
        many_silent_seeds: Seeds(5), SilentSeeds, Image, 5;
        silent_scheduler: Seeds(1), SilentScheduler, Image, 6;
        scheduler_that_says_nothing: Lying(SchedulerLie::Nothing), ClusterFault::None, Image, 6;
        scheduler_that_says_no_source: Lying(SchedulerLie::NoSource), ClusterFault::None, Image, 1;
        scheduler_with_false_parents: Lying(SchedulerLie::Parents), ClusterFault::None, Image, 8;
        scheduler_with_empty_leases: Lying(SchedulerLie::Leases), ClusterFault::None, Image, 8;
        seeds_without_a_connection: Seeds(2), ClusterFault::Seeds(NoConnection), Image, 6;
        seeds_without_a_response: Seeds(2), ClusterFault::Seeds(NoResponse), Image, 11;
        seeds_without_a_response_for_blobs: Seeds(1), ClusterFault::Seeds(NoResponseForBlobs), Image, 10;
        seeds_that_are_refused: Seeds(2), ClusterFault::Seeds(Status(403)), Image, 1;
        seeds_that_find_nothing: Seeds(2), ClusterFault::Seeds(Status(404)), Image, 1;
        seeds_that_are_refused_blobs: Seeds(2), ClusterFault::Seeds(StatusForBlobs(403)), Image, 1;
        no_room_and_dropped_ports: Seeds(2), Ports(Dropped), WithoutRoom, 5;
        no_room_and_seeds_without_a_response: Seeds(1), ClusterFault::Seeds(NoResponse), WithoutRoom, 9;
        files_and_dropped_ports: Seeds(1), Ports(Dropped), Files, 5;
        model_and_silent_seeds: Seeds(2), SilentSeeds, Model, 5;
        private_image_and_refused_ports: Seeds(1), Ports(Refused), PrivateImage, 2;
        private_image_and_dropped_ports: Seeds(1), Ports(Dropped), PrivateImage, 5;
        private_image_and_silent_seeds: Seeds(2), SilentSeeds, PrivateImage, 5;
        private_image_and_silent_scheduler: Seeds(1), SilentScheduler, PrivateImage, 6;
    }
}
