//! Eight mirrors, a seed and two registries, each in its own network namespace behind a slow link.
//! Measures pulls of a large cold image from the open registry, and of another from the registry
//! with passwords. Then it measures small images, through the cluster and straight from the
//! registry.
//!
//! On slow links the kernel takes about two fifths of a node's CPU time, and hashes, TLS,
//! signatures and copies one fifth. Larger pieces save CPU time, but delay the last node.

use std::path::Path;

use anyhow::Result;
use darner_e2e::registry::distribution::{DistributionRegistry, Pusher};

use crate::cluster::{Cluster, Image, MIRROR_PORT, REGISTRY_PORT, Shape, Upstream, push_image};
use crate::processors::Processors;
use crate::report::{Figure, Report};
use crate::{BUSY, scale};

const MIRRORS: u8 = 8;
/// The bandwidth of each link in bit/s, in each direction.
const LINK: u64 = 200_000_000;
/// The share of a full Ethernet frame that is TCP payload, with timestamps.
const GOODPUT: f64 = 1448.0 / 1514.0;
/// Layers of each large image.
const LAYERS: u64 = 5;
const LAYER: u64 = 100_000_000;
/// The number of small images.
const SMALL_IMAGES: u64 = 16;
const SMALL_BLOBS: u64 = 30;

struct Images {
    public: Image,
    private: Image,
    small: Vec<Image>,
}

pub(crate) fn compare(directory: &Path, report: &mut Report) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let storage = directory.join("swarm-registry");
    std::fs::create_dir_all(&storage)?;
    let images = runtime.block_on(async {
        let registry = DistributionRegistry::start(directory, &storage, false).await?;
        push(&registry.pusher()).await
    })?;
    let cluster = Cluster::start(
        directory,
        &storage,
        Shape {
            mirrors: MIRRORS,
            link: Some(LINK / scale()),
            has_tls: true,
        },
    )?;
    let size = images.public.bytes / 1_000_000;
    let name = format!(
        "8 mirrors and a seed at {} Mbit/s each, cold image of {size} MB, all at once",
        LINK / scale() / 1_000_000,
    );
    let public = measure_large(&cluster, &images.public, &name, report)?;
    let name = format!("{name}, private, a password for each node");
    let private = measure_large(&cluster, &images.private, &name, report)?;
    report.add_comparison(&name, "public", "s", public, private);
    cluster.check_refused_without_password(&images.private)?;
    measure_small(&cluster, &images.small, report)
}

/// Returns the seconds until the last node has the image.
fn measure_large(cluster: &Cluster, image: &Image, name: &str, report: &mut Report) -> Result<f64> {
    let before = cluster.sent(image.upstream)?;
    let processors = Processors::now()?;
    let used = cluster.processor_time()?;
    let took = cluster.pull_all(std::slice::from_ref(image), MIRROR_PORT)?;
    let busy = processors.busy_since()?;
    let after = cluster.sent(image.upstream)?;
    let cost = cluster.cost_since(used, image.bytes)?;
    // The theoretical lower bound: the whole image passes each node's link.
    let bound = image.bytes as f64 / ((LINK / scale()) as f64 / 8.0 * GOODPUT);
    report.add_comparison(name, "bound", "s", bound, took.as_secs_f64());
    // The link counters include packet headers and ACKs.
    let times = |sent: u64| sent as f64 / image.bytes as f64;
    for (what, after, before) in [
        ("bytes from upstream over the image's", after.0, before.0),
        ("bytes from the seed over the image's", after.1, before.1),
    ] {
        report.add_figure(name, Figure::new(what, times(after - before)));
    }
    report.add_figure(name, Figure::new(BUSY, busy));
    report.add_figure(name, cost);
    Ok(took.as_secs_f64())
}

fn measure_small(cluster: &Cluster, small: &[Image], report: &mut Report) -> Result<()> {
    let bytes: u64 = small.iter().map(|image| image.bytes).sum();
    let name = format!(
        "{} small images, {} MB in all, 8 mirrors at once",
        small.len(),
        bytes / 1_000_000
    );
    let used = cluster.processor_time()?;
    let mirrored = cluster.pull_all(small, MIRROR_PORT)?;
    let cost = cluster.cost_since(used, bytes)?;
    let direct = cluster.pull_all(small, REGISTRY_PORT)?;
    let (direct, mirrored) = (direct.as_secs_f64(), mirrored.as_secs_f64());
    report.add_comparison(&name, "straight", "s", direct, mirrored);
    report.add_figure(&name, cost);
    Ok(())
}

async fn push(pusher: &Pusher) -> Result<Images> {
    let mut seed = 1 << 32;
    let mut blob = move |size: u64| {
        seed += 1;
        crate::content::random(seed, size)
    };
    let layers = (0..LAYERS).map(|_| blob(LAYER / scale())).collect();
    let public = push_image(pusher, Upstream::Open, "large", layers).await?;
    let layers = (0..LAYERS).map(|_| blob(LAYER / scale())).collect();
    let private = push_image(pusher, Upstream::WithPasswords, "large", layers).await?;
    let mut small = Vec::new();
    for image in 0..SMALL_IMAGES.div_ceil(scale()) {
        // From 10 to 500 KB.
        let size = |number| 10_000 + 490_000 * number / (SMALL_BLOBS - 1);
        let layers = (0..SMALL_BLOBS).map(|number| blob(size(number))).collect();
        small.push(push_image(pusher, Upstream::Open, &format!("small-{image}"), layers).await?);
    }
    Ok(Images {
        public,
        private,
        small,
    })
}
