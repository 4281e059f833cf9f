//! Chooses the old images against whose layers a new layer is patched. Pure.
//!
//! The relay finds what the layers have in common, so a needless one costs only its time. A
//! repository may have several programs or platforms under different tags. So two orders take
//! turns: the images that share most layers with the new one, and those that have a layer of about
//! the new one's size. Sites with the same images choose the same base, and so share a patch.

use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};

use darner_mirror_limits::relay::{MAX_BASE_BYTES, MAX_BASES};
use darner_proto::digest::Digest;

use super::held::{SiteImage, SizedLayer};

const MAX_CHOSEN_IMAGES: usize = 3;
const MAX_EXAMINED_IMAGES: usize = 6;
/// Unchanged layers and those of further images seldom help, and are added only up to this size of
/// the base.
const SMALL_BASE: u64 = 512 << 20;

#[derive(Debug)]
pub(super) struct BaseSelection {
    size: u64,
    /// The layers of the images that have the new layer.
    of_new_image: HashSet<Digest>,
    candidates: VecDeque<Vec<SizedLayer>>,
    last_resort: Option<Vec<SizedLayer>>,
    examined: HashSet<Digest>,
    /// For each chosen image, the held layers that the new image lacks.
    replaced: Vec<Vec<SizedLayer>>,
    unchanged: Vec<SizedLayer>,
}

impl BaseSelection {
    /// `images` has the newest first. `stored` are this node's layers of the repository, whose
    /// manifests it may have evicted.
    pub(super) fn new(
        (digest, size): SizedLayer,
        images: &[SiteImage],
        stored: Vec<SizedLayer>,
    ) -> Self {
        let images = images
            .iter()
            .map(|it| &it.layers)
            .filter(|it| !it.is_empty());
        let (new, mut by_shared): (Vec<_>, Vec<_>) =
            images.partition(|layers| layers.iter().any(|it| it.0 == digest));
        let of_new_image: HashSet<_> = new.into_iter().flatten().map(|it| it.0).collect();
        let mut by_size = by_shared.clone();
        by_shared.sort_by_key(|layers| {
            Reverse(
                layers
                    .iter()
                    .filter(|it| of_new_image.contains(&it.0))
                    .count(),
            )
        });
        by_size.sort_by_key(|layers| {
            let replaced = layers.iter().filter(|it| !of_new_image.contains(&it.0));
            replaced
                .map(|it| 16 * it.1.abs_diff(size) / it.1.max(size))
                .min()
                .unwrap_or(u64::MAX)
        });
        let mut seen = HashSet::new();
        let in_turns = by_size.into_iter().zip(by_shared).flat_map(<[_; 2]>::from);
        let candidates = in_turns
            .filter(|it| seen.insert(*it))
            .take(MAX_EXAMINED_IMAGES);
        Self {
            size,
            candidates: candidates.cloned().collect(),
            last_resort: Some(
                stored
                    .into_iter()
                    .filter(|it| !of_new_image.contains(&it.0))
                    .collect(),
            ),
            of_new_image,
            examined: HashSet::from([digest]),
            replaced: Vec::new(),
            unchanged: Vec::new(),
        }
    }

    /// The layers to look for in the site; `None` when the choice is made.
    pub(super) fn next_image(&mut self) -> Option<Vec<SizedLayer>> {
        let image = self
            .candidates
            .pop_front()
            .filter(|_| self.replaced.len() < MAX_CHOSEN_IMAGES);
        let mut layers =
            image.or_else(|| self.last_resort.take_if(|_| self.replaced.is_empty()))?;
        layers.retain(|it| self.examined.insert(it.0));
        Some(layers)
    }

    /// The site holds these layers of the last [`Self::next_image`].
    pub(super) fn site_holds(&mut self, mut layers: Vec<SizedLayer>) {
        layers.sort_by_key(|it| (it.1.abs_diff(self.size), it.0));
        self.unchanged
            .extend(layers.extract_if(.., |it| self.of_new_image.contains(&it.0)));
        if !layers.is_empty() {
            self.replaced.push(layers);
        }
    }

    /// The likeliest layer comes first.
    pub(super) fn base(self) -> Vec<Digest> {
        let (mut base, mut bytes) = (Vec::new(), 0);
        // A small layer does not wait for the relay to index gigabytes.
        let mut limit = (32 * self.size).clamp(2 * SMALL_BASE, MAX_BASE_BYTES);
        for layers in self.replaced.iter().chain([&self.unchanged]) {
            for (digest, size) in layers {
                if bytes + size <= limit && base.len() < MAX_BASES {
                    bytes += size;
                    base.push(*digest);
                }
            }
            limit = SMALL_BASE;
        }
        base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Layers are named by their MiB. The new one is the last of the first image, and the site
    /// lacks those in `missing`.
    fn base_of(images: &[&[u64]], stored: &[u64], missing: &[u64]) -> Vec<u64> {
        let layer = |mib: &u64| (Digest::sha256(&mib.to_be_bytes()), mib << 20);
        let image = |layers: &&[u64]| SiteImage {
            manifest: layer(&0).0,
            stored_ms: 0,
            layers: layers.iter().map(layer).collect(),
        };
        let known = Vec::from_iter(images.iter().map(image));
        let mut selection = BaseSelection::new(
            layer(images[0].last().unwrap()),
            &known,
            stored.iter().map(layer).collect(),
        );
        while let Some(mut layers) = selection.next_image() {
            layers.retain(|it| !missing.contains(&(it.1 >> 20)));
            selection.site_holds(layers);
        }
        let name = |digest| (0..5000).find(|it| layer(it).0 == digest).unwrap();
        selection.base().into_iter().map(name).collect()
    }

    #[test]
    fn all_layers_of_the_old_image_count_whatever_their_size() {
        assert_eq!(
            base_of(&[&[30, 2, 100], &[30, 1, 3, 99]], &[7], &[]),
            [99, 3, 1, 30]
        );
        // The new image only adds a layer.
        assert_eq!(base_of(&[&[30, 700, 701], &[30, 700]], &[], &[]), [700, 30]);
    }

    #[test]
    fn huge_unchanged_layers_and_releases_that_were_skipped_are_left_out() {
        let images: [&[u64]; 4] = [&[3000, 903], &[3000, 902], &[3000, 901], &[3000, 900]];
        assert_eq!(base_of(&images, &[], &[902]), [901]);
    }

    #[test]
    fn the_predecessor_is_found_among_other_programs_of_the_repository() {
        let images: [&[u64]; 6] = [
            &[31, 101],
            &[31, 5],
            &[31, 10],
            &[31, 20],
            &[31, 50],
            &[30, 100],
        ];
        assert_eq!(base_of(&images, &[], &[])[0], 100);
    }

    #[test]
    fn layers_count_without_their_manifest() {
        assert_eq!(base_of(&[&[5, 100]], &[5, 7, 99, 100], &[]), [99, 7]);
    }
}
