//! Finds the parts of the base that resemble a part of the target, wherever they have moved. Pure.
//!
//! An *anchor* is a place where the hash of the last 32 bytes of tokens begins with zeros. So equal tokens have equal anchors.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::blocks::BlockReader;
use crate::segment::{BaseRegion, MAX_DICTIONARY, MAX_REGIONS};
use crate::{Blob, PatchError};

/// The base is chosen in regions of about this many bytes of tokens.
const REGION: usize = 128 << 10;
/// A large base has its anchors further apart, so that it has half as many as this.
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

#[derive(Debug)]
pub(crate) struct BaseIndex {
    zeros: u32,
    regions: Vec<BaseRegion>,
    /// Each with the number of its region, in order.
    anchors: Vec<(u32, u32)>,
}

impl BaseIndex {
    pub(crate) fn of(base: &(impl Blob + ?Sized)) -> Result<Self, PatchError> {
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
            let room = MAX_ANCHORS - anchors.len();
            anchors.extend(found.map(|anchor| (anchor, number)).take(room));
            let length = tokens.len();
            regions.push(BaseRegion { first_bit, length });
        }
        anchors.sort_unstable();
        anchors.dedup();
        Ok(Self {
            zeros,
            regions,
            anchors,
        })
    }

    /// The regions that together have most of the anchors of `tokens`, in the order of the base.
    pub(crate) fn regions_like(&self, tokens: &[u8]) -> Vec<BaseRegion> {
        if self.regions.iter().map(|it| it.length).sum::<usize>() <= 2 * REGION {
            return self.regions.clone();
        }
        let wanted = anchors_in(tokens, self.zeros);
        let mut common = BTreeMap::<u32, Vec<usize>>::new();
        for (index, anchor) in wanted.iter().enumerate() {
            let from = &self.anchors[self.anchors.partition_point(|it| it.0 < *anchor)..];
            let places = from.iter().take_while(|it| it.0 == *anchor);
            if places.clone().nth(MAX_PLACES).is_none() {
                places.for_each(|it| common.entry(it.1).or_default().push(index));
            }
        }
        let mut ranked = Vec::from_iter(common);
        ranked.sort_by_key(|(_, anchors)| Reverse(anchors.len()));
        let (mut chosen, mut room) = (Vec::new(), MAX_DICTIONARY);
        let mut is_covered = vec![false; wanted.len()];
        for (number, anchors) in ranked {
            let region = self.regions[number as usize];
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
