//! What a keep-alive must know of a job, so that it reads only the items of its own node. Pure.

use std::collections::HashMap;

use darner_api::jobs::{ItemState, JobItem};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ItemIndex {
    /// The positions of each node's items in the job.
    positions: HashMap<String, Vec<usize>>,
    has_mirrors: bool,
    running_on_mirrors: isize,
    /// By the index of the image.
    images: HashMap<u32, ImageCounts>,
}

/// The items of one image. An *untried* one has yet to end its first attempt to resolve the image.
#[derive(Debug, Default, PartialEq, Eq)]
struct ImageCounts {
    resolved: isize,
    untried_seeds: isize,
    untried_mirrors: isize,
    downloading_seeds: isize,
    seeds_not_failed_for_good: isize,
    /// The position of the first seed's item.
    first_seed: Option<usize>,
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
                index
                    .images
                    .entry(item.image)
                    .or_default()
                    .first_seed
                    .get_or_insert(at);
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
        let counts = self.images.entry(item.image).or_default();
        let untried = step_if(item.needs_download() && !item.is_resolved() && !item.is_retrying());
        counts.resolved += step_if(item.is_resolved());
        if item.seed {
            counts.untried_seeds += untried;
            counts.downloading_seeds += step_if(item.needs_download() && item.is_resolved());
            counts.seeds_not_failed_for_good += step_if(!matches!(
                item.state,
                ItemState::Failed { for_good: true, .. }
            ));
        } else {
            counts.untried_mirrors += untried;
            self.running_on_mirrors += step_if(item.state == ItemState::Running);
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

    /// Whether an item waits for nodes of the other role; [`super`] has the rules.
    pub(super) fn must_wait(&self, item: &JobItem, is_rate_limited: bool) -> bool {
        self.images.get(&item.image).is_some_and(|counts| {
            if item.seed {
                item.is_retrying() && counts.resolved == 0 && counts.untried_mirrors > 0
            } else if is_rate_limited {
                counts.untried_seeds + counts.downloading_seeds > 0
            } else {
                counts.resolved == 0 && counts.untried_seeds > 0
            }
        })
    }

    /// The position of a seed's item, if the image has failed for good on all seeds.
    pub(super) fn failure_of_seeds(&self, image: u32) -> Option<usize> {
        let counts = self.images.get(&image)?;
        counts
            .first_seed
            .filter(|_| counts.seeds_not_failed_for_good == 0)
    }
}
