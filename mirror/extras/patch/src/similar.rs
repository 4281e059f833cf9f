//! Finds the parts of the base that resemble a part of the target, wherever they have moved. Pure.
//!
//! An *anchor* is a place where the hash of the last 32 bytes of tokens begins with zeros. So equal
//! tokens have equal anchors.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::blocks::BlockReader;
use crate::segment::{BaseRegion, MAX_DICTIONARY, MAX_REGIONS};
use crate::{Blob, PatchError};

/// The base is chosen in regions of about this many bytes of tokens.
const REGION: usize = 128 << 10;
/// A large layer has its anchors further apart, so that it has half as many as this.
const MAX_ANCHORS: usize = 2 << 20;
const MIN_ZEROS: u32 = 9;
/// Repeated tokens would have an anchor at each repetition.
const MIN_DISTANCE: usize = 64;
/// An anchor that more regions have tells nothing.
const MAX_PLACES: usize = 8;
/// One common anchor may be chance.
const MIN_COMMON: usize = 2;

/// A random number for each byte, from SplitMix64.
static GEAR: [u64; 256] = {
    let (mut table, mut byte) = ([0; 256], 0);
    while byte < 256 {
        let mut mixed = (byte as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[byte] = mixed ^ (mixed >> 31);
        byte += 1;
    }
    table
};

/// The anchors of one file of a base.
#[derive(Debug)]
pub struct LayerIndex {
    size: u64,
    zeros: u32,
    regions: Vec<BaseRegion>,
    /// Each with the number of its region, in order.
    anchors: Vec<(u32, u32)>,
}

impl LayerIndex {
    pub fn of(base: &dyn Blob) -> Result<Self, PatchError> {
        // Tokens take about twice the room of their blocks.
        let distance = 4 * base.size() / MAX_ANCHORS as u64;
        let zeros = distance.next_power_of_two().ilog2().max(MIN_ZEROS);
        let (mut regions, mut anchors) = (Vec::new(), Vec::new());
        let (mut blocks, mut tokens) = (BlockReader::at_first_block(base)?, Vec::new());
        while !blocks.is_at_end() {
            let (first_bit, number) = (blocks.position, regions.len() as u32);
            tokens.clear();
            blocks.read(&mut tokens, REGION)?;
            let found = anchors_in(&tokens, zeros).into_iter();
            let room = max_anchors(base.size()) - anchors.len();
            anchors.extend(found.map(|anchor| (anchor, number)).take(room));
            let length = tokens.len();
            regions.push(BaseRegion { first_bit, length });
        }
        anchors.sort_unstable();
        anchors.dedup();
        anchors.shrink_to_fit();
        Ok(Self {
            size: base.size(),
            zeros,
            regions,
            anchors,
        })
    }

    /// Its bytes.
    pub fn memory(&self) -> usize {
        size_of_val(&self.anchors[..]) + size_of_val(&self.regions[..])
    }

    /// The most bytes that the anchors of a file of this size take.
    pub fn max_memory(size: u64) -> usize {
        max_anchors(size) * size_of::<(u32, u32)>()
    }
}

fn max_anchors(size: u64) -> usize {
    MAX_ANCHORS.min(1024 + (size / 128) as usize)
}

/// The regions that together have most of the anchors of `tokens`, in the order of the base. Of
/// equally good ones the first is chosen.
pub(crate) fn regions_like(base: &[&LayerIndex], tokens: &[u8]) -> Vec<BaseRegion> {
    if let [only] = base
        && only.regions.iter().map(|it| it.length).sum::<usize>() <= 2 * REGION
    {
        return only.regions.clone();
    }
    // An anchor with more zeros is also one with fewer.
    let zeros = base.iter().map(|it| it.zeros).min().unwrap_or(MIN_ZEROS);
    let wanted = anchors_in(tokens, zeros);
    let (mut ranked, mut start) = (Vec::new(), 0);
    for layer in base {
        let mut common = BTreeMap::<u32, Vec<usize>>::new();
        for (index, anchor) in wanted.iter().enumerate() {
            let from = &layer.anchors[layer.anchors.partition_point(|it| it.0 < *anchor)..];
            let places = from.iter().take_while(|it| it.0 == *anchor);
            if places.clone().nth(MAX_PLACES).is_none() {
                places.for_each(|it| common.entry(it.1).or_default().push(index));
            }
        }
        for (number, anchors) in common {
            let mut region = layer.regions[number as usize];
            region.first_bit += start;
            ranked.push((anchors.len() << (layer.zeros - zeros), region, anchors));
        }
        start += 8 * layer.size;
    }
    ranked.sort_by_key(|(likeness, ..)| Reverse(*likeness));
    let (mut chosen, mut room) = (Vec::new(), MAX_DICTIONARY);
    let mut is_covered = vec![false; wanted.len()];
    for (_, region, anchors) in ranked {
        let new = anchors.iter().filter(|it| !is_covered[**it]).count();
        if new >= MIN_COMMON && region.length <= room && chosen.len() < MAX_REGIONS {
            anchors.iter().for_each(|it| is_covered[*it] = true);
            room -= region.length;
            chosen.push(region);
        }
    }
    chosen.sort_by_key(|region| region.first_bit);
    chosen
}

fn anchors_in(tokens: &[u8], zeros: u32) -> Vec<u32> {
    let (mut anchors, mut hash, mut next) = (Vec::new(), 0_u64, 0);
    let below = u64::MAX >> zeros;
    for (index, byte) in tokens.iter().enumerate() {
        hash = (hash << 2).wrapping_add(GEAR[usize::from(*byte)]);
        if hash <= below && index >= next {
            anchors.push((hash >> 16) as u32);
            next = index + MIN_DISTANCE;
        }
    }
    anchors
}
