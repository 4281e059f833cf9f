//! How CPU cost grows with blob size and client count, and whether many concurrent clients are
//! served fairly.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use crate::load::{self, Load, Target};
use crate::plot::Series;
use crate::report::{Figure, Report};
use crate::servers::Servers;
use crate::{GIB, MIB};

/// The number of clients that request one blob at the same time.
const CROWD: usize = 1000;
/// The read buffer of each of those clients.
const SMALL_READ: usize = 16 << 10;
/// Bytes of cached content to transfer per measurement.
const LOAD: u64 = 2 << 30;

/// The mirror's CPU time per GiB for cold pulls of blobs of several sizes.
pub(crate) fn sizes(servers: &Servers, report: &mut Report) -> Result<()> {
    let mut points = Vec::new();
    for (size, blobs) in &servers.sizes {
        let bytes: u64 = blobs.iter().map(|blob| blob.size).sum();
        servers.warm_memory(bytes)?;
        let before = servers.mirror.processor_time()?;
        for blob in blobs {
            load::read(&Target::file(servers.mirror.address, &blob.path()))?;
        }
        for blob in blobs {
            servers.wait_held(&servers.mirror, blob)?;
        }
        let used = servers.mirror.processor_time()? - before;
        let cost = used.as_secs_f64() / (bytes as f64 / GIB);
        points.push(((*size / MIB) as f64, cost));
    }
    let series = Series {
        name: "a cold pull through one mirror".to_owned(),
        x_label: "MiB of a blob",
        unit: "CPU s/GiB",
        points,
    };
    report.add_series(series);
    Ok(())
}

/// Serves a cached blob to a growing number of clients.
pub(crate) fn clients(servers: &Servers, report: &mut Report) -> Result<()> {
    let blob = &servers.served;
    let target = Target::file(servers.mirror.address, &blob.path());
    let mut points = Vec::new();
    for connections in [1, 4, 16, 64, 256] {
        let load = Load {
            connections,
            bytes: LOAD,
            request: 4 * MIB,
            size: blob.size,
        };
        load.warm(&target)?;
        let before = servers.mirror.processor_time()?;
        load.run(&target)?;
        let used = servers.mirror.processor_time()? - before;
        points.push((connections as f64, used.as_secs_f64() / (LOAD as f64 / GIB)));
    }
    let series = Series {
        name: "a cached blob to clients".to_owned(),
        x_label: "clients",
        unit: "CPU s/GiB",
        points,
    };
    report.add_series(series);
    Ok(())
}

/// One of many clients. It yields after each small read, to simulate clients on separate machines.
async fn client(
    target: &Target,
    mut stream: tokio::net::TcpStream,
    started: Instant,
) -> Result<Duration> {
    stream.write_all(target.whole().as_bytes()).await?;
    let (mut buffer, mut received) = ([0; SMALL_READ], Vec::new());
    let mut left = None;
    while left != Some(0) {
        let read = stream.read(&mut buffer).await?;
        ensure!(read > 0, "the connection ended early");
        match &mut left {
            Some(left) => *left -= read,
            None => {
                received.extend_from_slice(&buffer[..read]);
                left = load::body_left(&received)?;
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(started.elapsed())
}

/// A thousand clients ask one node for one cached blob of 10 MiB, all at once.
pub(crate) fn crowd(servers: &Servers, report: &mut Report) -> Result<()> {
    let target = Target::file(servers.mirror.address, &servers.small.path());
    load::pull(&target, &servers.small)?;
    servers.wait_held(&servers.mirror, &servers.small)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let times = runtime.block_on(async {
        let mut clients = Vec::new();
        for _ in 0..CROWD {
            clients.push(tokio::net::TcpStream::connect(target.address()).await?);
        }
        let started = Instant::now();
        let clients = clients
            .into_iter()
            .map(|stream| client(&target, stream, started));
        futures_util::future::try_join_all(clients).await
    })?;
    let fastest = times.iter().min().context("clients")?.as_secs_f64();
    let slowest = times.iter().max().context("clients")?.as_secs_f64();
    let name = "10 MiB to 1,000 clients at once";
    report.add_figure(name, Figure::new("s, the slowest", slowest));
    report.add_figure(name, Figure::new("slowest over fastest", slowest / fastest));
    Ok(())
}
