//! A 30-minute soak test with mixed requests and a store that is too small for the content. It
//! fails if memory, open files or threads leak. Runs only when named; `BENCH_SCALE` shortens it.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_proto::digest::Digest;
use tokio::time::Instant;

use crate::content::Blob;
use crate::load::{self, Target};
use crate::plot::Series;
use crate::report::{Figure, Report};
use crate::standalone::{Node, StandaloneNode};
use crate::{MIB, scale};

/// Sizes of blobs in KiB, and how many of each there are: 876 MiB in all.
const SIZES_KIB: [u64; 4] = [64, 1024, 8 << 10, 64 << 10];
const BLOBS_PER_SIZE: u64 = 12;
/// Less than the content, so that the store evicts all the time.
const CAPACITY: &str = "400MiB";
const CLIENTS: u64 = 4;
/// The pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const MINUTES: u64 = 30;
/// A resource leaks if it grows by more than this factor, and [`NOISE`]. Healthy runs stay within a
/// tenth.
const MAX_GROWTH: f64 = 1.5;
/// In MiB, files or threads: what the requests in flight may hold.
const NOISE: f64 = 16.0;

#[derive(Clone, Copy)]
struct ProcessUsageSample {
    minute: f64,
    anonymous: f64,
    files: f64,
    threads: f64,
}

pub(crate) fn run(directory: &Path, report: &mut Report) -> Result<()> {
    let duration = Duration::from_secs(60 * MINUTES / scale());
    let sizes = (0..BLOBS_PER_SIZE)
        .flat_map(|_| SIZES_KIB)
        .map(|kib| kib << 10);
    let sizes: Vec<_> = sizes.collect();
    let standalone =
        StandaloneNode::start_with(directory, "mixed", Node::Mirror, &sizes, |settings| {
            settings.set("store.capacity", CAPACITY)
        })?;
    let deadline = Instant::now() + duration;
    let (requests, failed) = (AtomicU64::new(0), AtomicBool::new(false));
    let samples = std::thread::scope(|scope| {
        let (standalone, requests, failed) = (&standalone, &requests, &failed);
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                scope.spawn(move || client(standalone, number, deadline, requests, failed))
            })
            .collect();
        let samples = sample_usage(standalone, deadline, failed);
        for client in clients {
            client
                .join()
                .map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        samples
    })?;
    report_growth(&standalone, &samples, requests.into_inner(), report)
}

fn report_growth(
    standalone: &StandaloneNode,
    samples: &[ProcessUsageSample],
    requests: u64,
    report: &mut Report,
) -> Result<()> {
    let last = samples.last().context("no samples were taken")?.minute;
    let name = format!("{last:.0} minutes of mixed load, the last sixth beside the second");
    let mean = |from: f64, value_of: fn(&ProcessUsageSample) -> f64| {
        let sixth = last / 6.0;
        let within = samples
            .iter()
            .filter(|sample| (from..from + 1.0).contains(&(sample.minute / sixth)));
        let values: Vec<_> = within.map(value_of).collect();
        values.iter().sum::<f64>() / values.len().max(1) as f64
    };
    let mut leaks = Vec::new();
    for (unit, value_of) in [
        (
            "MiB anonymous",
            (|sample| sample.anonymous) as fn(&ProcessUsageSample) -> f64,
        ),
        ("open files", |sample| sample.files),
        ("threads", |sample| sample.threads),
    ] {
        let (early, late) = (mean(1.0, value_of), mean(5.0, value_of));
        report.add_comparison(&name, "then", unit, early, late);
        // In a shortened run, the mirror is still filling its buffers and caches.
        if scale() == 1 && late > MAX_GROWTH * early + NOISE {
            leaks.push(format!("from {early:.0} to {late:.0} {unit}"));
        }
    }
    report.add_figure(&name, Figure::new("requests", requests as f64));
    let evictions = standalone.metric("darner_store_evictions_total")?;
    report.add_figure(&name, Figure::new("contents evicted", evictions));
    report.add_series(Series {
        name: "memory under mixed load".to_owned(),
        x_label: "minutes",
        unit: "MiB anonymous",
        points: samples
            .iter()
            .map(|sample| (sample.minute.max(0.01), sample.anonymous))
            .collect(),
    });
    ensure!(leaks.is_empty(), "the mirror grew {}", leaks.join(", "));
    Ok(())
}

/// Samples the mirror's resource use until the deadline, or until a client fails.
fn sample_usage(
    standalone: &StandaloneNode,
    deadline: Instant,
    failed: &AtomicBool,
) -> Result<Vec<ProcessUsageSample>> {
    let started = Instant::now();
    let mut samples = Vec::new();
    while Instant::now() < deadline && !failed.load(Ordering::Relaxed) {
        std::thread::sleep(SAMPLE_INTERVAL);
        let pid = standalone.mirror.pids.first().context("no process")?;
        samples.push(ProcessUsageSample {
            minute: started.elapsed().as_secs_f64() / 60.0,
            anonymous: standalone.mirror.memory("RssAnon")? as f64 / MIB as f64,
            files: std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64,
            threads: std::fs::read_dir(format!("/proc/{pid}/task"))?.count() as f64,
        });
    }
    Ok(samples)
}

fn client(
    standalone: &StandaloneNode,
    number: u64,
    deadline: Instant,
    requests: &AtomicU64,
    failed: &AtomicBool,
) -> Result<()> {
    let mut random_state = number + 1;
    while Instant::now() < deadline && !failed.load(Ordering::Relaxed) {
        if let Err(error) = random_request(standalone, &mut random_state) {
            failed.store(true, Ordering::Relaxed);
            return Err(error);
        }
        requests.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Sends one request of a random kind.
fn random_request(standalone: &StandaloneNode, random_state: &mut u64) -> Result<()> {
    let mut random_below = |bound: u64| {
        *random_state = random_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (*random_state >> 33) % bound
    };
    // Half of the requests go to a few popular blobs.
    let count = standalone.blobs.len() as u64;
    let popular = if random_below(2) == 0 {
        count / 6
    } else {
        count
    };
    let blob = &standalone.blobs[usize::try_from(random_below(popular))?];
    let target = |path: &str| Target::file(standalone.mirror.address, path);
    let whole = target(&blob.path());
    match random_below(8) {
        0 => load::read(&target(&standalone.manifest)).map(drop),
        1 => {
            let start = random_below(blob.size);
            range(&whole, blob, start..blob.size.min(start + MIB))
        }
        2 => {
            // The client disconnects after the first bytes.
            let mut stream = whole.connect()?;
            stream.write_all(whole.whole().as_bytes())?;
            let received = stream.read(&mut [0; 512])?;
            ensure!(received > 0, "no response for {}", blob.digest);
            Ok(())
        }
        3 => {
            let unknown = Digest::sha256(&random_below(1 << 20).to_be_bytes());
            let path = blob
                .path()
                .replace(&blob.digest.to_string(), &unknown.to_string());
            let status = status(&target(&path))?;
            ensure!(
                status.contains(" 404 "),
                "expected 404 for an unknown blob: {status}"
            );
            Ok(())
        }
        _ => load::pull(&whole, blob).map(drop),
    }
}

fn range(target: &Target, blob: &Blob, bytes: std::ops::Range<u64>) -> Result<()> {
    let mut stream = target.connect()?;
    stream.write_all(target.request(bytes.start, bytes.end).as_bytes())?;
    let got = load::read_body(&mut stream, &mut vec![0; 64 << 10], |_| Ok(()))?;
    let length = bytes.end - bytes.start;
    ensure!(got == length, "{got} of {length} bytes of {}", blob.digest);
    Ok(())
}

fn status(target: &Target) -> Result<String> {
    let mut stream = target.connect()?;
    stream.write_all(target.whole().as_bytes())?;
    let mut response = [0; 64];
    let length = stream.read(&mut response)?;
    Ok(String::from_utf8_lossy(&response[..length]).into_owned())
}
