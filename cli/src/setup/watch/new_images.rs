//! Finds the images that a node has pulled since its mirror became ready, in the lists of its
//! kubelet. Pure.
//!
//! A list has no times, and a pull that began before the mirror may end long after. So an image is
//! dated by its manifest in containerd's content store, which a pull writes first. Without that
//! store, the first minutes' images count as old.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName};
use darner_proto::oci::ImageName;

/// The pod's sidecar writes the hosts.toml after the mirror has started.
const SIDECAR_TIME: Duration = Duration::from_secs(15);
/// The longest time from a pull's request to the mirror until the runtime has stored the manifest.
const MANIFEST_TIME: Duration = Duration::from_secs(120);
/// How long a pull that began before the mirror is expected to go on.
const PULL_TIME: Duration = Duration::from_secs(180);
/// A kubelet lists only this many images, the largest ones. When one of them is removed, an old
/// image takes its place.
const FULL_LIST: usize = 50;

#[derive(Debug)]
pub(super) struct NewImages {
    ready_at: SystemTime,
    /// The images of the last list, and whether each came after the first minutes.
    listed: HashMap<Digest, bool>,
    /// Whether that list had all images of the first minutes.
    is_complete: bool,
}

impl NewImages {
    pub(super) fn new(ready_at: SystemTime) -> Self {
        Self {
            ready_at,
            listed: HashMap::new(),
            is_complete: false,
        }
    }

    /// Takes the names of each listed image. Returns, for each registry with new images, the
    /// earliest time at which the last of their pulls can have begun.
    pub(super) fn update(
        &mut self,
        images: &[Vec<String>],
        now: SystemTime,
        stored_at: impl Fn(&Digest) -> Option<SystemTime>,
    ) -> BTreeMap<RegistryName, SystemTime> {
        let before = std::mem::take(&mut self.listed);
        let mut pulls = BTreeMap::new();
        for (registry, digest) in images.iter().flatten().filter_map(|name| pulled(name)) {
            let is_late = before.get(&digest).copied().unwrap_or(self.is_complete);
            self.listed.insert(digest, is_late);
            let begun = match stored_at(&digest) {
                Some(time) => (time > self.ready_at + SIDECAR_TIME).then(|| time - MANIFEST_TIME),
                None => is_late.then_some(self.ready_at),
            };
            if let Some(begun) = begun {
                let last = pulls.entry(registry).or_insert(begun);
                *last = begun.max(*last);
            }
        }
        self.is_complete = now >= self.ready_at + PULL_TIME && images.len() < FULL_LIST;
        pulls
    }
}

/// `None` for an image that was built or loaded on the node. It has no name with a digest, or one
/// that the runtime made up.
fn pulled(name: &str) -> Option<(RegistryName, Digest)> {
    let image = of_registry(name).filter(|_| !name.starts_with("docker.io/library/import-"))?;
    match image.reference {
        Reference::Digest(digest) => Some((image.repository.registry, digest)),
        Reference::Tag(_) => None,
    }
}

/// The name, unless it is one that exists only on the node.
pub(super) fn of_registry(name: &str) -> Option<ImageName> {
    name.parse().ok().filter(|_| !name.starts_with("localhost"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn image(name: &str) -> Vec<String> {
        let digest = Digest::sha256(name.as_bytes());
        vec![format!("{name}@{digest}"), format!("{name}:1")]
    }

    #[test]
    fn a_pull_is_dated_by_its_manifest_however_late_it_ends() {
        for (stored, expected) in [(990, None), (1500, Some(at(1380)))] {
            let mut images = NewImages::new(at(1000));
            images.update(&[], at(2000), |_| None);
            let pulls = images.update(&[image("quay.io/a")], at(3000), |_| Some(at(stored)));
            assert_eq!(pulls.into_values().next(), expected);
        }
    }

    #[test]
    fn without_manifests_only_late_additions_to_a_short_list_count() {
        let mut images = NewImages::new(at(0));
        let mut list = Vec::new();
        let mut add = |more: Vec<Vec<String>>, now| {
            list.extend(more);
            let pulls = images.update(&list, at(now), |_| None);
            Vec::from_iter(pulls.keys().map(ToString::to_string))
        };
        assert!(add(vec![image("old.example/a")], 0).is_empty());
        assert!(add(vec![image("slow.example/a")], 200).is_empty());
        let loaded = vec![
            vec!["loaded.example/a:1".to_owned()],
            image("localhost/built"),
            image("docker.io/library/import-2026-01-01"),
        ];
        assert!(add(loaded, 300).is_empty());
        let many = (0..FULL_LIST).map(|it| image(&format!("quay.io/a{it}")));
        assert_eq!(add(many.collect(), 400), ["quay.io"]);
        assert_eq!(add(vec![image("small.example/a")], 500), ["quay.io"]);
    }
}
