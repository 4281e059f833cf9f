//! Small blobs, one after the other: what a node adds to the time of each.

use std::path::Path;

use anyhow::Result;

use crate::alone::{Alone, Node};
use crate::load::{self, Target};
use crate::report::{Report, median};

/// Most layers of most images have some tens of kilobytes.
const SIZE: u64 = 20_000;
const BLOBS: usize = 40;

/// Each is read through the node first, cold, and then straight from the registry.
pub(crate) fn compare(directory: &Path, report: &mut Report) -> Result<()> {
    for (node, name, what) in [
        (Node::Mirror, "small-mirror", "a mirror by itself"),
        (Node::AllRoles, "small-all", "a node with all roles"),
    ] {
        // A separate directory, so that waiting for a log line cannot match another run's.
        let alone = Alone::start(&directory.join(name), name, node, &[SIZE; BLOBS])?;
        let (mut through, mut straight) = (Vec::new(), Vec::new());
        for blob in &alone.blobs {
            for (address, times) in [
                (alone.mirror.address, &mut through),
                (alone.registry.address(), &mut straight),
            ] {
                let pulled = load::read(&Target::file(address, &blob.path()))?;
                times.push(pulled.took.as_secs_f64() * 1e3);
            }
        }
        let name = format!("cold blob of {} KB through {what}", SIZE / 1000);
        let (theirs, ours) = (median(straight), median(through));
        report.beside(&name, "straight", "ms", theirs, ours);
    }
    Ok(())
}
