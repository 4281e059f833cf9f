//! Links without a limit, where the processor decides: 2 GB in four layers pass one hop or two,
//! with TLS and in plain text. The client does not hash. On a small machine all processes share the
//! cores, so a node's CPU time says more about a real cluster than the time of the pull.

use std::path::Path;
use std::slice::from_ref;

use anyhow::{Result, bail};
use darner_e2e::registry::distribution::DistributionRegistry;

use crate::cluster::{Cluster, Image, MIRROR_PORT, Node, Shape, Upstream, push_image};
use crate::report::{Report, median};
use crate::servers::warm_memory;
use crate::{ROUNDS, content, scale};

const LAYERS: u64 = 4;
const LAYER: u64 = 500_000_000;
/// Each step's name, and the step that it is compared with in plain text. Private layers are shared
/// only under TLS.
const STEPS: [(&str, usize); 5] = [
    ("registry to seed", 0),
    ("seed to node", 1),
    ("registry to seed to node", 2),
    ("private: registry to node", 0),
    ("private: node to node", 1),
];
const UNITS: [&str; 3] = ["s", "CPU s/GB of the receiver", "CPU s/GB of all processes"];

/// The figures of one pull, in the order of [`UNITS`].
type PullCost = [f64; 3];

pub(crate) fn compare(directory: &Path, report: &mut Report) -> Result<()> {
    let storage = directory.join("registry");
    std::fs::create_dir_all(&storage)?;
    let images = tokio::runtime::Runtime::new()?.block_on(push(directory, &storage))?;
    let (mut secured, mut plain) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        secured.push(round(directory, &storage, &images, true)?);
        plain.push(round(directory, &storage, &images, false)?);
    }
    for (step, (name, baseline)) in STEPS.into_iter().enumerate() {
        let name = format!("fast links, {} MB, {name}", images[0].bytes / 1_000_000);
        for (figure, unit) in UNITS.into_iter().enumerate() {
            let ours = median(secured.iter().map(|round| round[step][figure]).collect());
            let theirs = median(plain.iter().map(|round| round[baseline][figure]).collect());
            report.add_comparison(&name, "public, plain", unit, theirs, ours);
        }
    }
    Ok(())
}

/// Two public images and a private one.
async fn push(directory: &Path, storage: &Path) -> Result<[Image; 3]> {
    let registry = DistributionRegistry::start(directory, storage, false).await?;
    let image = async |number: u64, upstream| {
        let layer = |at| content::random((2 << 32) + number * LAYERS + at, LAYER / scale());
        let (tag, layers) = (format!("fast-{number}"), (0..LAYERS).map(layer).collect());
        push_image(&registry.pusher(), upstream, &tag, layers).await
    };
    Ok([
        image(0, Upstream::Open).await?,
        image(1, Upstream::Open).await?,
        image(2, Upstream::WithPasswords).await?,
    ])
}

/// Runs the [`STEPS`] on a new cluster.
fn round(
    directory: &Path,
    storage: &Path,
    images: &[Image; 3],
    has_tls: bool,
) -> Result<Vec<PullCost>> {
    let directory = directory.join("round");
    std::fs::create_dir(&directory)?;
    let shape = Shape {
        mirrors: 2,
        link: None,
        has_tls,
    };
    let cluster = Cluster::start(&directory, storage, shape)?;
    let ([first, second], [held, cold, private]) = (cluster.mirrors.as_slice(), images) else {
        bail!("the cluster does not have two mirrors");
    };
    let mut pulls = vec![(&cluster.seed, held), (first, held), (first, cold)];
    if has_tls {
        pulls.extend([(first, private), (second, private)]);
    }
    let mut costs = Vec::new();
    for (node, image) in pulls {
        warm_memory(&directory, 2 * image.bytes)?;
        costs.push(pull(&cluster, node, image)?);
    }
    drop(cluster);
    std::fs::remove_dir_all(&directory)?;
    Ok(costs)
}

fn pull(cluster: &Cluster, node: &Node, image: &Image) -> Result<PullCost> {
    let before = (node.processor_time()?, cluster.processor_time()?);
    let took = cluster.pull_on(from_ref(node), from_ref(image), MIRROR_PORT)?;
    // A mirror may still write when its client has the last byte.
    rustix::fs::sync();
    let gigabytes = image.bytes as f64 / 1e9;
    Ok([
        took.as_secs_f64(),
        (node.processor_time()? - before.0).as_secs_f64() / gigabytes,
        (cluster.processor_time()? - before.1).as_secs_f64() / gigabytes,
    ])
}
