//! Prints what a patch between two gzip files takes: `share BASE TARGET`. `e2e/benches/histories`
//! calls it.

#![expect(clippy::disallowed_methods, reason = "it measures real time")]

use std::error::Error;
use std::time::Instant;

use darner_patch::{LayerIndex, PatchMaker, SegmentHeader, rebuild};

fn main() -> Result<(), Box<dyn Error>> {
    let files: Result<Vec<_>, _> = std::env::args().skip(1).map(std::fs::read).collect();
    let [base, target] = &files?[..] else {
        return Err("name two gzip files: the base, and the target".into());
    };
    let (mut patch, began) = (Vec::new(), Instant::now());
    let (base, target) = (base.as_slice(), target.as_slice());
    let (index, mut maker) = (LayerIndex::of(&base)?, PatchMaker::default());
    while let Some(segment) = maker.next_segment(&[(&base, &index)], &target)? {
        patch.extend(segment);
    }
    let (making, began) = (began.elapsed().as_secs_f64(), Instant::now());
    let (mut rest, mut rebuilt) = (&patch[..], Vec::new());
    while let Some((header, after)) = rest.split_first_chunk() {
        let header = SegmentHeader::parse(header)?;
        let (body, after) = after.split_at(header.body_length());
        rebuilt.extend(rebuild(&[&base], &header, body)?);
        rest = after;
    }
    let rebuilding = began.elapsed().as_secs_f64();
    if rebuilt != *target {
        return Err("the rebuilt file differs".into());
    }
    println!(
        "{} {} {making:.3} {rebuilding:.3}",
        target.len(),
        patch.len()
    );
    Ok(())
}
