//! What a keep-alive must know of a job, so that it reads only the items of its own node. Pure.

use std::collections::BTreeMap;

use darner_api::jobs::{ItemState, JobItem};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ItemIndex {
    /// The positions of each node's items in the job.
    positions: BTreeMap<String, Vec<usize>>,
    has_mirrors: bool,
    running_on_mirrors: isize,
    /// By the index of the image.
    seeds: BTreeMap<u32, SeedCounts>,
}

/// The seeds' items of one image.
#[derive(Debug, Default, PartialEq, Eq)]
struct SeedCounts {
    downloading: isize,
    not_failed_for_good: isize,
    /// The position of the first one.
    first: usize,
}

impl ItemIndex {
    pub(super) fn of(items: &[JobItem]) -> Self {
        let mut index = Self::default();
        for (at, item) in items.iter().enumerate() {
            index
                .positions
                .entry(item.node.clone())
                .or_default()
                .push(at);
            index.has_mirrors |= !item.seed;
            if item.seed {
                let counts = SeedCounts {
                    first: at,
                    ..SeedCounts::default()
                };
                index.seeds.entry(item.image).or_insert(counts);
            }
            index.count(item, 1);
        }
        index
    }

    /// Changes one item, and keeps the counts right.
    pub(super) fn change<T>(
        &mut self,
        item: &mut JobItem,
        change: impl FnOnce(&mut JobItem) -> T,
    ) -> T {
        self.count(item, -1);
        let result = change(item);
        self.count(item, 1);
        result
    }

    fn count(&mut self, item: &JobItem, step: isize) {
        let step_if = |applies: bool| step * isize::from(applies);
        if !item.seed {
            self.running_on_mirrors += step_if(item.state == ItemState::Running);
        } else if let Some(seeds) = self.seeds.get_mut(&item.image) {
            seeds.downloading += step_if(!item.state.is_ended() && !item.is_past_download());
            seeds.not_failed_for_good += step_if(!matches!(
                item.state,
                ItemState::Failed { for_good: true, .. }
            ));
        }
    }

    pub(super) fn positions_of(&self, node: &str) -> &[usize] {
        self.positions.get(node).map_or(&[], Vec::as_slice)
    }

    pub(super) fn find(&self, items: &[JobItem], node: &str, image: u32) -> Option<usize> {
        self.positions_of(node)
            .iter()
            .copied()
            .find(|at| items[*at].image == image)
    }

    pub(super) fn has_mirrors(&self) -> bool {
        self.has_mirrors
    }

    pub(super) fn running_on_mirrors(&self) -> usize {
        self.running_on_mirrors.unsigned_abs()
    }

    pub(super) fn is_seeding(&self, image: u32) -> bool {
        self.seeds
            .get(&image)
            .is_some_and(|seeds| seeds.downloading > 0)
    }

    /// The position of a seed's item, if the image has failed for good on all seeds.
    pub(super) fn failure_of_seeds(&self, image: u32) -> Option<usize> {
        let seeds = self.seeds.get(&image)?;
        (seeds.not_failed_for_good == 0).then_some(seeds.first)
    }
}
