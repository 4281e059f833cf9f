//! Compares Darner's data path with nginx, Debian's registry and a minimal program in one run.
//! `e2e/bench` builds this benchmark and runs it in a network namespace.
//!
//! The programs take turns, so that background load affects all alike, and the median round is
//! reported. CPU time comes from the kernel's accounting. This process is the client; it discards
//! what it reads unless a part says that it verifies.

#[path = "datapath/caches.rs"]
mod caches;
#[path = "datapath/cluster.rs"]
mod cluster;
#[path = "datapath/content.rs"]
mod content;
#[path = "datapath/fast.rs"]
mod fast;
#[path = "datapath/floor.rs"]
mod floor;
#[path = "datapath/growth.rs"]
mod growth;
#[path = "datapath/held.rs"]
mod held;
#[path = "datapath/load.rs"]
mod load;
#[path = "datapath/mixed.rs"]
mod mixed;
#[path = "datapath/plot.rs"]
mod plot;
#[path = "datapath/processors.rs"]
mod processors;
#[path = "datapath/report.rs"]
mod report;
#[path = "datapath/secured.rs"]
mod secured;
#[path = "datapath/servers.rs"]
mod servers;
#[path = "datapath/shaped.rs"]
mod shaped;
#[path = "datapath/small.rs"]
mod small;
#[path = "datapath/standalone.rs"]
mod standalone;
#[path = "datapath/swarm.rs"]
mod swarm;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use content::Blob;
use darner_e2e::machine;
use load::{Load, Target};
use processors::Processors;
use report::{Figure, Report};
use rustix::fs::{Advice, fadvise};
use servers::{Server, Servers};
use shaped::Shaped;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
const GIB: f64 = (1u64 << 30) as f64;
/// Rounds of each comparison.
const ROUNDS: usize = 3;
/// Bytes per load: enough to make the 10 ms resolution of CPU accounting negligible.
const LOAD: u64 = 6 << 30;
/// Bytes per request.
const REQUEST: u64 = 64 * MIB;
/// The duration of each manifest load test.
const MANIFEST_LOAD_TIME: Duration = Duration::from_secs(3);
/// CPU use during a pull: near 100 %, the machine is the bottleneck.
const BUSY: &str = "% of all CPUs busy";
/// CPU time of the server and the clients together.
const TOTAL_CPU: &str = "CPU s/GiB of server and clients";
/// The number of blobs that are pulled cold, once each.
const COLD: usize = 6;

/// A benchmark that uses the shared servers.
type Part = fn(&Servers, &mut Report) -> Result<()>;

/// The benchmarks by their command-line names. Those that need cold caches come first.
const PARTS: [(&str, Part); 13] = [
    ("idle", idle),
    ("cold", cold),
    ("cold-gigabit", cold_gigabit),
    ("one-parent", from_one_parent),
    ("four-parents", from_four_parents),
    ("cached", cached),
    ("pieces", pieces),
    ("pieces-tls", pieces_under_tls),
    ("manifests", manifests),
    ("caches", caches::compare),
    ("crowd", growth::crowd),
    ("sizes", growth::sizes),
    ("clients", growth::clients),
];

/// A benchmark that starts its own servers in a directory.
type StandalonePart = fn(&Path, &mut Report) -> Result<()>;

const STANDALONE: [(&str, StandalonePart); 5] = [
    ("fast", fast::compare),
    ("small", small::compare),
    ("swarm", swarm::compare),
    ("held", held::grow),
    ("memory", held::memory),
];

/// Slow benchmarks, which run only when named on the command line.
const SLOW: [(&str, StandalonePart); 1] = [("mixed", mixed::run)];

fn main() -> Result<()> {
    let usage = || {
        let names = PARTS.map(|(name, _)| name).join(" ");
        let standalone = [
            STANDALONE.map(|(name, _)| name).join(" "),
            SLOW.map(|(name, _)| name).join(" "),
        ];
        let names = format!("{names} {}", standalone.join(" "));
        format!("usage: datapath JSON [PART...] (run e2e/bench); the parts: {names}")
    };
    let mut arguments = std::env::args().skip(1).filter(|one| one != "--bench");
    let json = arguments.next().filter(|path| !path.starts_with("--"));
    let json = PathBuf::from(json.with_context(usage)?);
    let chosen: Vec<_> = arguments.collect();
    let known = |name: &String| {
        let parts = PARTS.iter().map(|(part, _)| part);
        let standalone = STANDALONE.iter().chain(&SLOW).map(|(part, _)| part);
        parts.chain(standalone).any(|part| part == name)
    };
    ensure!(chosen.iter().all(known), usage());
    let directory = json
        .parent()
        .context("a file in a directory")?
        .join("scene");
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    std::fs::create_dir_all(&directory)?;
    if is_wanted(&chosen, "memory") {
        held::check_free_space(&directory)?;
    }
    evict_from_page_cache(&machine::darner()?)?;
    let mut report = Report::default();
    let outcome = run_parts(&directory, &chosen, &mut report);
    // A part that fails does not discard the results of the earlier ones.
    report.write(&json)?;
    outcome?;
    Ok(std::fs::remove_dir_all(&directory)?)
}

/// Whether a part that runs by default is to run.
fn is_wanted(chosen: &[String], name: &str) -> bool {
    chosen.is_empty() || chosen.iter().any(|one| one == name)
}

fn run_parts(directory: &Path, chosen: &[String], report: &mut Report) -> Result<()> {
    let wanted = |name: &str| is_wanted(chosen, name);
    if PARTS.iter().any(|(name, _)| wanted(name)) {
        in_new_directory(&directory.join("shared"), |directory| {
            let runtime = tokio::runtime::Runtime::new()?;
            let servers = runtime.block_on(Servers::start(directory))?;
            for (name, part) in PARTS.iter().filter(|(name, _)| wanted(name)) {
                part(&servers, report).with_context(|| format!("the part {name}"))?;
            }
            Ok(())
        })?;
    }
    let named = |name: &str| chosen.iter().any(|one| one == name);
    let standalone = STANDALONE.iter().filter(|(name, _)| wanted(name));
    for (name, part) in standalone.chain(SLOW.iter().filter(|(name, _)| named(name))) {
        in_new_directory(&directory.join(name), |directory| part(directory, report))
            .with_context(|| format!("the part {name}"))?;
    }
    Ok(())
}

/// Runs `work` in a directory of its own, so that waiting for a log line cannot match another
/// part's. Only a failed part's files are kept, since the parts together would fill more than 50
/// GB.
fn in_new_directory(directory: &Path, work: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    std::fs::create_dir(directory)?;
    work(directory)
        .with_context(|| format!("logs and data are kept in {}", directory.display()))?;
    Ok(std::fs::remove_dir_all(directory)?)
}

/// Makes the kernel read a program from disk again, as after a boot. A freshly linked file is
/// cached in folios of up to 2 MiB, and since Linux 6.18 a process that touches one byte is charged
/// for the whole folio.
fn evict_from_page_cache(program: &Path) -> Result<()> {
    let file = std::fs::File::open(program)?;
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

fn idle(servers: &Servers, report: &mut Report) -> Result<()> {
    for (name, server) in [
        ("mirror, idle", &servers.child),
        ("all roles in one process, idle", &servers.mirror),
    ] {
        let resident = server.memory("VmRSS")? as f64 / MIB as f64;
        report.add_figure(name, Figure::new("MiB resident", resident));
    }
    Ok(())
}

/// Serving a cached blob to a container runtime.
fn cached(servers: &Servers, report: &mut Report) -> Result<()> {
    let blob = &servers.served;
    for connections in [1, 4, 64] {
        let name = format!("cached blob, {connections} connections");
        let contenders = [
            (
                &servers.nginx,
                Target::file(servers.nginx.address, &blob.file_path()),
            ),
            (
                &servers.mirror,
                Target::file(servers.mirror.address, &blob.path()),
            ),
        ];
        let load = Load {
            connections,
            bytes: LOAD,
            request: REQUEST,
            size: blob.size,
        };
        compare(report, &name, &contenders, &load)?;
    }
    Ok(())
}

/// Serving a cached blob to a peer, four pieces per request.
fn pieces(servers: &Servers, report: &mut Report) -> Result<()> {
    let blob = &servers.served;
    load::pull(&Target::file(servers.mirror.address, &blob.path()), blob)?;
    servers.wait_held(&servers.mirror, blob)?;
    for connections in [1, 4] {
        let name = format!("pieces to peers, {connections} connections");
        let contenders = [
            (
                &servers.nginx,
                Target::file(servers.nginx.address, &blob.file_path()),
            ),
            (&servers.mirror, Target::pieces(servers.mirror_pieces, blob)),
        ];
        let request = 4 * MIB;
        let load = Load {
            connections,
            bytes: LOAD,
            request,
            size: blob.size,
        };
        compare(report, &name, &contenders, &load)?;
    }
    Ok(())
}

/// As [`pieces`], over TLS 1.3 as between nodes. Neither server uses kernel TLS.
fn pieces_under_tls(servers: &Servers, report: &mut Report) -> Result<()> {
    let blob = &servers.served;
    let seed = Target::file(servers.seed.address, &blob.path());
    load::pull(&seed, blob)?;
    servers.wait_held(&servers.seed, blob)?;
    let member = servers.member()?;
    for connections in [1, 4] {
        let name = format!("pieces to peers under TLS, {connections} connections");
        let contenders = [
            (
                &servers.nginx,
                Target::file(servers.nginx_tls, &blob.file_path()).secured(&member),
            ),
            (
                &servers.seed,
                Target::pieces(servers.seed_pieces, blob).secured(&member),
            ),
        ];
        let load = Load {
            connections,
            bytes: LOAD / 2,
            request: 4 * MIB,
            size: blob.size,
        };
        compare(report, &name, &contenders, &load)?;
    }
    Ok(())
}

fn compare(
    report: &mut Report,
    name: &str,
    contenders: &[(&Server, Target); 2],
    load: &Load,
) -> Result<()> {
    for (_, target) in contenders {
        load.warm(target)?;
    }
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (round, (server, target)) in rounds.iter_mut().zip(contenders) {
            let (before, all) = (server.processor_time()?, Processors::now()?);
            let took = load.run(target)?;
            let used = server.processor_time()? - before;
            let size = load.bytes as f64 / GIB;
            let rate = size / took.as_secs_f64();
            let cpu = [used, all.spent_since()?].map(|time| time.as_secs_f64() / size);
            round.push([cpu[0], cpu[1], rate]);
        }
    }
    for (at, unit) in ["CPU s/GiB", TOTAL_CPU, "GiB/s"].into_iter().enumerate() {
        let median_of =
            |round: &[[f64; 3]]| report::median(round.iter().map(|one| one[at]).collect());
        let [nginx, mirror] = rounds.each_ref().map(|round| median_of(round));
        report.add_comparison(name, "nginx", unit, nginx, mirror);
    }
    Ok(())
}

/// Cold blobs through one mirror and straight from the registry, with a verifying client. Also
/// compares the mirror's CPU time with the bare program's.
fn cold(servers: &Servers, report: &mut Report) -> Result<()> {
    let (mut cpu, mut floor) = (Vec::new(), Vec::new());
    let mut pulls = Pulls::default();
    let (blobs, _) = servers.cold.split_at(COLD / 2);
    for blob in blobs {
        let size = blob.size as f64 / GIB;
        // The pull straight from the registry costs the mirror nothing.
        let before = servers.mirror.processor_time()?;
        pulls.cold(servers, blob)?;
        servers.wait_held(&servers.mirror, blob)?;
        cpu.push((servers.mirror.processor_time()? - before).as_secs_f64() / size);
        let registry = Target::file(servers.registry.address, &blob.path());
        servers.warm_memory(blob.size)?;
        let used = floor::forward(&registry, blob, &servers.directory.join("floor"))?;
        floor.push(used.as_secs_f64() / size);
    }
    pulls.report(report, "cold pull through one mirror");
    let name = "receive from upstream, verify, store, serve once";
    let (floor, cpu) = (report::median(floor), report::median(cpu));
    report.add_comparison(name, "bare program", "CPU s/GiB", floor, cpu);
    let peak = servers.mirror.memory("VmHWM")? as f64 / MIB as f64;
    report.add_figure(
        "mirror, after cold pulls",
        Figure::new("MiB resident at most", peak),
    );
    Ok(())
}

/// Cold pulls from a registry that is limited to 1 Gbit/s.
fn cold_gigabit(servers: &Servers, report: &mut Report) -> Result<()> {
    let mut pulls = Pulls::default();
    let (_, blobs) = servers.cold.split_at(COLD / 2);
    let shaped = Shaped::begin(servers.registry.address.port(), "1gbit")?;
    for blob in blobs {
        pulls.cold(servers, blob)?;
        servers.wait_held(&servers.mirror, blob)?;
    }
    drop(shaped);
    pulls.report(report, "cold pull through one mirror, registry at 1 Gbit/s");
    Ok(())
}

/// Timings of the same blobs, pulled directly from the registry and through the mirror.
#[derive(Default)]
struct Pulls {
    direct: Vec<load::Pulled>,
    mirrored: Vec<load::Pulled>,
}

impl Pulls {
    fn cold(&mut self, servers: &Servers, blob: &Blob) -> Result<()> {
        // Warm the page cache: the registry's disk is not being measured.
        let registry = Target::file(servers.registry.address, &blob.path());
        load::pull(&registry, blob)?;
        self.direct.push(load::pull(&registry, blob)?);
        let mirror = Target::file(servers.mirror.address, &blob.path());
        servers.warm_memory(blob.size)?;
        self.mirrored.push(load::pull(&mirror, blob)?);
        Ok(())
    }

    fn report(&self, report: &mut Report, name: &str) {
        let pair = |of: fn(&load::Pulled) -> f64| {
            let median = |pulls: &[load::Pulled]| report::median(pulls.iter().map(of).collect());
            (median(&self.direct), median(&self.mirrored))
        };
        let (theirs, ours) = pair(|pull| pull.took.as_secs_f64());
        report.add_comparison(name, "straight", "s", theirs, ours);
        let (theirs, ours) = pair(|pull| pull.first_byte.as_secs_f64() * 1000.0);
        report.add_comparison(name, "straight", "ms to first byte", theirs, ours);
        let (theirs, ours) = pair(|pull| pull.busy);
        report.add_comparison(name, "straight", BUSY, theirs, ours);
    }
}

/// A mirror downloads blobs from one seed.
fn from_one_parent(servers: &Servers, report: &mut Report) -> Result<()> {
    let (blobs, _) = servers.cold.split_at(COLD / 2);
    from_parents(servers, report, "one parent", &[&servers.seed], blobs)
}

/// A mirror downloads blobs from a seed and three other mirrors.
fn from_four_parents(servers: &Servers, report: &mut Report) -> Result<()> {
    let (_, blobs) = servers.cold.split_at(COLD / 2);
    let [first, second, third] = &servers.parents;
    let parents = [&servers.seed, first, second, third];
    from_parents(servers, report, "four parents", &parents, blobs)
}

/// The client does not verify the blobs: on a machine with few cores, its hashing would dominate
/// the result.
fn from_parents(
    servers: &Servers,
    report: &mut Report,
    from: &str,
    parents: &[&Server],
    blobs: &[Blob],
) -> Result<()> {
    let (mut cpu, mut floor, mut rates) = (Vec::new(), Vec::new(), Vec::new());
    let (mut first, mut parent_costs, mut busy) = (Vec::new(), Vec::new(), Vec::new());
    for blob in blobs {
        let size = blob.size as f64 / GIB;
        for parent in parents {
            load::pull(&Target::file(parent.address, &blob.path()), blob)?;
            servers.wait_held(parent, blob)?;
        }
        let parents_cpu = || {
            let times = parents.iter().map(|parent| parent.processor_time());
            times.sum::<Result<Duration>>()
        };
        servers.warm_memory(blob.size)?;
        let (before, parents_cpu_before) = (servers.child.processor_time()?, parents_cpu()?);
        let pulled = load::read(&Target::file(servers.child.address, &blob.path()))?;
        servers.wait_held(&servers.child, blob)?;
        cpu.push((servers.child.processor_time()? - before).as_secs_f64() / size);
        parent_costs.push((parents_cpu()? - parents_cpu_before).as_secs_f64() / size);
        rates.push(size / pulled.took.as_secs_f64());
        first.push(pulled.first_byte.as_secs_f64() * 1000.0);
        busy.push(pulled.busy);
        let seed = Target::pieces(servers.seed_pieces, blob).secured(&servers.member()?);
        servers.warm_memory(blob.size)?;
        let used = floor::forward(&seed, blob, &servers.directory.join("floor"))?;
        floor.push(used.as_secs_f64() / size);
    }
    let name = format!("receive from {from} under TLS, verify, store, serve once");
    let floor = report::median(floor);
    let cpu = report::median(cpu);
    report.add_comparison(&name, "bare program", "CPU s/GiB", floor, cpu);
    let first = Figure::new("ms to first byte", report::median(first));
    report.add_figure(&name, first);
    let parent_costs = Figure::new("CPU s/GiB of all parents", report::median(parent_costs));
    report.add_figure(&name, parent_costs);
    report.add_figure(&name, Figure::new(BUSY, report::median(busy)));
    let one_core = 1.0 / floor::sha256_seconds_per_gib()?;
    let rate = report::median(rates);
    report.add_comparison(&name, "sha256 of one core", "GiB/s", one_core, rate);
    Ok(())
}

/// Requests a cached manifest by digest, as fast as possible.
fn manifests(servers: &Servers, report: &mut Report) -> Result<()> {
    let target = Target::file(servers.mirror.address, &servers.manifest);
    let mut rounds = Vec::new();
    let mut slowest = Vec::new();
    for _ in 0..ROUNDS {
        let before = servers.mirror.processor_time()?;
        let results = load::small_requests(&target, 16, MANIFEST_LOAD_TIME, None)?;
        let used = servers.mirror.processor_time()? - before;
        rounds.push(results.count as f64 / used.as_secs_f64());
        // Measure latency at half of the request rate just reached.
        let pause = MANIFEST_LOAD_TIME * 2 * 16 / u32::try_from(results.count)?.max(1);
        let results = load::small_requests(&target, 16, MANIFEST_LOAD_TIME, Some(pause))?;
        slowest.push(results.p99.as_secs_f64() * 1000.0);
    }
    let name = "manifests from cache, 16 connections";
    report.add_figure(
        name,
        Figure::new("requests per CPU s", report::median(rounds)),
    );
    report.add_figure(
        name,
        Figure::new(
            "ms, 99 of 100 within, at half the load",
            report::median(slowest),
        ),
    );
    Ok(())
}

/// `BENCH_SCALE`: the factor by which the largest benchmarks shrink, for busy machines.
fn scale() -> u64 {
    let scale = darner_e2e::machine::setting("BENCH_SCALE").and_then(|scale| scale.parse().ok());
    scale.unwrap_or(1).max(1)
}

/// Polls `done` until it returns true, for at most a minute.
fn wait(what: &str, mut done: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !done()? {
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "waited a minute for {what}"
        );
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

/// A loopback address. Fixed ports are safe, since the benchmark has its own network namespace.
fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| path.display().to_string())
}
