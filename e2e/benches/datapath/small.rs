//! The latency that a node adds to sequential pulls of small blobs. Each costs an upstream request,
//! a lease and a synced file: about a millisecond. In a swarm it also costs an availability stream
//! from every neighbour.

use std::path::Path;

use anyhow::Result;

use crate::load::{self, Target};
use crate::report::{Report, median};
use crate::standalone::{Node, StandaloneNode};

/// Most layers of most images have some tens of kilobytes.
const SIZE: u64 = 20_000;
const BLOBS: usize = 40;

/// Reads each blob through the node, cold, and then directly from the registry.
pub(crate) fn compare(directory: &Path, report: &mut Report) -> Result<()> {
    for (node, name, what) in [
        (Node::Mirror, "small-mirror", "a mirror by itself"),
        (Node::AllRoles, "small-all", "a node with all roles"),
    ] {
        // A separate directory, so that waiting for a log line cannot match another run's.
        let standalone = StandaloneNode::start(&directory.join(name), name, node, &[SIZE; BLOBS])?;
        let (mut mirrored, mut direct) = (Vec::new(), Vec::new());
        for blob in &standalone.blobs {
            for (address, times) in [
                (standalone.mirror.address, &mut mirrored),
                (standalone.registry.address(), &mut direct),
            ] {
                let pulled = load::read(&Target::file(address, &blob.path()))?;
                times.push(pulled.took.as_secs_f64() * 1e3);
            }
        }
        let name = format!("cold blob of {} KB through {what}", SIZE / 1000);
        let (theirs, ours) = (median(direct), median(mirrored));
        report.add_comparison(&name, "straight", "ms", theirs, ours);
    }
    Ok(())
}
