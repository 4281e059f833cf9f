//! How a node's CPU cost depends on the size of its store, and its memory use during many large
//! concurrent pulls.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_proto::digest::Digest;

use crate::content::Blob;
use crate::load::{self, Load, Target};
use crate::plot::Series;
use crate::report::{Figure, Report, median};
use crate::servers::Server;
use crate::standalone::{Node, StandaloneNode};
use crate::{GIB, MIB, scale, wait};

/// The numbers of filler blobs in the stores, besides those that are requested.
const FILLER_BLOBS: [u32; 3] = [1, 1000, 100_000];
/// Each node pulls one blob of this size cold, and then serves it repeatedly.
const SERVED_SIZE: u64 = 256 * MIB;
const ROUNDS: usize = 5;
/// A node counts as idle if it uses at most this CPU time in this period.
const IDLE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));
/// Bytes to transfer per measurement.
const LOAD: u64 = 2 << 30;

/// The number of concurrent pulls in the memory benchmark.
const CONCURRENT_PULLS: u64 = 16;
const LARGE_BLOB_SIZE: u64 = 1024 * MIB;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Measures cold and cached pulls on nodes with stores of different sizes. The nodes take turns, so
/// that background load affects all alike.
pub(crate) fn grow(directory: &Path, report: &mut Report) -> Result<()> {
    let nodes = FILLER_BLOBS.map(|held| node_with_blobs(directory, held));
    let nodes = nodes.into_iter().collect::<Result<Vec<_>>>()?;
    let mut costs = FILLER_BLOBS.map(|_| (Vec::new(), Vec::new()));
    for round in 0..ROUNDS {
        for (node, (cold, cached)) in nodes.iter().zip(&mut costs) {
            let blob = node.blobs.get(round).context("a blob for each round")?;
            let target = Target::file(node.mirror.address, &blob.path());
            cold.push(cost(&node.mirror, blob.size, || {
                load::read(&target)?;
                node.wait_held(blob)
            })?);
            let load = Load {
                connections: 4,
                bytes: LOAD,
                request: 4 * MIB,
                size: blob.size,
            };
            load.warm(&target)?;
            cached.push(cost(&node.mirror, LOAD, || load.run(&target).map(drop))?);
        }
    }
    let (cold, cached): (Vec<_>, Vec<_>) = costs.into_iter().unzip();
    for (name, costs) in [("a cold pull", cold), ("a cached blob", cached)] {
        let medians = costs.into_iter().map(median);
        report.add_series(Series {
            name: name.to_owned(),
            x_label: "blobs in the store",
            unit: "CPU s/GiB",
            points: FILLER_BLOBS
                .map(f64::from)
                .into_iter()
                .zip(medians)
                .collect(),
        });
    }
    Ok(())
}

/// An idle node with `held` blobs in its store.
fn node_with_blobs(directory: &Path, held: u32) -> Result<StandaloneNode> {
    // A separate name, so that waiting for a log line cannot match another run's.
    let name = format!("held-{held}");
    let directory = directory.join(&name);
    fill(&directory.join(format!("data-{name}/store")), held)?;
    let standalone =
        StandaloneNode::start(&directory, &name, Node::AllRoles, &[SERVED_SIZE; ROUNDS])?;
    wait("the store to index its blobs", || {
        Ok(standalone.metric("darner_store_blobs")? >= f64::from(held))
    })?;
    // At startup the node announces its whole store to the scheduler.
    wait("the node to become idle", || {
        let before = standalone.mirror.processor_time()?;
        std::thread::sleep(IDLE.0);
        Ok(standalone.mirror.processor_time()? - before <= IDLE.1)
    })?;
    Ok(standalone)
}

/// The server's CPU seconds per GiB, where `work` transfers `bytes`.
fn cost(server: &Server, bytes: u64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let before = server.processor_time()?;
    work()?;
    let used = server.processor_time()? - before;
    Ok(used.as_secs_f64() / (bytes as f64 / GIB))
}

/// Fills a new store with small blobs. The node would refuse a store without the `format` file.
fn fill(store: &Path, count: u32) -> Result<()> {
    let blobs = store.join("blobs/sha256");
    std::fs::create_dir_all(&blobs)?;
    std::fs::write(store.join("format"), "darner-store 1\n")?;
    for number in 0..count {
        let bytes = number.to_be_bytes().repeat(64);
        let path = blobs.join(Digest::sha256(&bytes).hex());
        let mut file = std::fs::File::create(&path).context("a blob")?;
        file.write_all(&bytes)?;
        file.set_permissions(std::fs::Permissions::from_mode(0o400))?;
    }
    Ok(())
}

/// A store size with room for all blobs of [`memory`]. The default capacity depends on the
/// machine's free space.
fn store_capacity() -> u64 {
    (CONCURRENT_PULLS + 2) * LARGE_BLOB_SIZE / scale()
}

/// Fails unless the disk has room for the registry's and the mirror's blobs in [`memory`], the
/// largest part.
pub(crate) fn check_free_space(directory: &Path) -> Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    let (free, needed) = (disk.f_bavail * disk.f_frsize, 2 * store_capacity());
    ensure!(
        free >= needed,
        "the part memory needs {:.1} GiB in {}, which has {:.1} GiB free; raise BENCH_SCALE, or name other parts",
        needed as f64 / GIB,
        directory.display(),
        free as f64 / GIB
    );
    Ok(())
}

/// Measures memory while sixteen clients each pull a different cold blob.
pub(crate) fn memory(directory: &Path, report: &mut Report) -> Result<()> {
    let size = LARGE_BLOB_SIZE / scale();
    let sizes = vec![size; CONCURRENT_PULLS as usize];
    let standalone =
        StandaloneNode::start_with(directory, "memory", Node::Mirror, &sizes, |settings| {
            settings
                .set("store.capacity", format!("{} MiB", store_capacity() / MIB))
                .set("store.keep_free", 0)
        })?;
    let idle = standalone.mirror.memory("RssAnon")?;
    let finished = AtomicBool::new(false);
    let peak = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak = 0;
            while !finished.load(Ordering::Relaxed) {
                peak = peak.max(standalone.mirror.memory("RssAnon")?);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
            Ok::<_, anyhow::Error>(peak)
        });
        let read = |blob: &Blob| load::read(&Target::file(standalone.mirror.address, &blob.path()));
        let clients: Vec<_> = standalone
            .blobs
            .iter()
            .map(|blob| scope.spawn(move || read(blob)))
            .collect();
        let results: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        finished.store(true, Ordering::Relaxed);
        let panicked = |_| anyhow::anyhow!("a thread panicked");
        let peak = sampler.join().map_err(panicked)??;
        for client in results {
            client.map_err(panicked)??;
        }
        Ok::<_, anyhow::Error>(peak)
    })?;
    let name = format!("mirror, 16 blobs of {} MiB in and out at once", size / MIB);
    let figure = |bytes: u64| Figure::new("MiB anonymous", bytes as f64 / MIB as f64);
    report.add_figure("mirror, before that", figure(idle));
    report.add_figure(&name, figure(peak));
    for blob in &standalone.blobs {
        standalone.wait_held(blob)?;
    }
    // The node frees its reusable buffers after a short delay.
    std::thread::sleep(Duration::from_secs(2));
    let after = standalone.mirror.memory("RssAnon")?;
    report.add_figure("the same, 2 s afterwards", figure(after));
    Ok(())
}
