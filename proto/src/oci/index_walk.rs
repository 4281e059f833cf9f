//! The order in which the manifests below an index are read. The caller fetches them.

use super::{Descriptor, Manifest, Platform};
use crate::invalid::Invalid;

/// Indexes may be nested, but no real image nests deeper.
pub const MAX_DEPTH: usize = 4;
/// Manifests of one image; the largest indexes that are in use have some tens.
pub const MAX_MANIFESTS: usize = 512;
/// Platforms that a message lists.
const MAX_OFFERED: usize = 32;

/// Yields the manifests to read, depth first. For one platform, the first image among them is the
/// one to take.
#[derive(Debug)]
pub struct IndexWalk {
    /// `None` for all platforms.
    machine: Option<Platform>,
    /// A stack, with the depth of each entry.
    pending: Vec<(Descriptor, usize)>,
    /// The depth of the manifest that was yielded last; the first has 1.
    depth: usize,
    /// Entries so far, including those already yielded.
    count: usize,
    offered: Vec<String>,
}

impl IndexWalk {
    /// A walk to the image that containerd takes on `machine`.
    pub fn for_platform(machine: Platform) -> Self {
        Self {
            machine: Some(machine),
            ..Self::all()
        }
    }

    pub fn all() -> Self {
        Self {
            machine: None,
            pending: Vec::new(),
            depth: 1,
            count: 0,
            offered: Vec::new(),
        }
    }

    /// Adds the entries of `index`, which is the first manifest or the one that was yielded last.
    pub fn enter(&mut self, index: &Manifest) -> Result<(), Invalid> {
        if self.depth > MAX_DEPTH {
            let why = format!("its indexes are nested more than {MAX_DEPTH} deep");
            return Err(Invalid::new("index", why));
        }
        let entries = match &self.machine {
            Some(machine) => candidates(index, machine),
            None => index.manifests().collect(),
        };
        self.count += entries.len();
        if self.count > MAX_MANIFESTS {
            let why = format!("its indexes name more than {MAX_MANIFESTS} manifests");
            return Err(Invalid::new("index", why));
        }
        let below = self.depth + 1;
        let entries = entries.into_iter().rev();
        self.pending
            .extend(entries.map(|entry| (entry.clone(), below)));
        let platforms = index.manifests().filter_map(|it| it.platform.as_ref());
        for platform in platforms.filter(|it| !it.is_attestation()) {
            let platform = platform.to_string();
            if self.offered.len() < MAX_OFFERED && !self.offered.contains(&platform) {
                self.offered.push(platform);
            }
        }
        Ok(())
    }

    /// The next manifest to read.
    pub fn next_entry(&mut self) -> Option<Descriptor> {
        let (entry, depth) = self.pending.pop()?;
        self.depth = depth;
        Some(entry)
    }

    /// The remaining entries for the same machines as `taken`. An index may list a platform with
    /// gzip, zstd and EROFS: containerd reads all those manifests, and each runtime takes the
    /// layers of another.
    pub fn alternatives_to(&self, taken: &Platform) -> Vec<Descriptor> {
        let entries = self.pending.iter().rev().map(|it| &it.0);
        let alike = entries.filter(|it| it.platform.as_ref().is_some_and(|it| it.is_alike(taken)));
        alike.cloned().collect()
    }

    /// The platforms of the indexes so far, for a message; `None` if they name none.
    pub fn offered(&self) -> Option<String> {
        (!self.offered.is_empty()).then(|| self.offered.join(", "))
    }
}

/// The entries that run on `machine`, the best first, and then those without a platform. Equals
/// keep their order.
fn candidates<'a>(index: &'a Manifest, machine: &Platform) -> Vec<&'a Descriptor> {
    let ranked = index.manifests().filter_map(|entry| match &entry.platform {
        Some(platform) => Some((platform.rank_on(machine)?, entry)),
        None => Some(((usize::MAX, false), entry)),
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, entry)| entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::Digest;
    use crate::oci::DescriptorKind;

    /// An index whose entries have their position as their size.
    fn index(platforms: &[&str]) -> Manifest {
        let entry = |(size, platform): (u64, &&str)| Descriptor {
            kind: DescriptorKind::Manifest,
            media_type: String::new(),
            digest: Digest::sha256(platform.as_bytes()),
            size,
            platform: platform.parse().ok(),
        };
        Manifest {
            is_index: true,
            entries: (0..).zip(platforms).map(entry).collect(),
            left_out: None,
        }
    }

    fn amd64() -> IndexWalk {
        IndexWalk::for_platform("linux/amd64".parse().unwrap())
    }

    fn rest(walk: &mut IndexWalk) -> Vec<u64> {
        std::iter::from_fn(|| Some(walk.next_entry()?.size)).collect()
    }

    #[test]
    fn the_best_platform_comes_first_and_entries_without_one_last() {
        let listed = index(&[
            "",
            "linux/amd64/v3",
            "linux/386",
            "linux/amd64",
            "linux/amd64",
            "unknown/unknown",
        ]);
        let (mut one, mut all) = (amd64(), IndexWalk::all());
        one.enter(&listed).unwrap();
        all.enter(&listed).unwrap();
        assert_eq!(rest(&mut one), [3, 4, 2, 0]);
        assert_eq!(rest(&mut all), [0, 1, 2, 3, 4, 5]);
        let offered = "linux/amd64/v3, linux/386, linux/amd64";
        assert_eq!(one.offered().as_deref(), Some(offered));
    }

    #[test]
    fn only_entries_for_the_same_machines_are_alternatives() {
        let mut walk = amd64();
        walk.enter(&index(&[
            "linux/386",
            "linux/amd64",
            "",
            "linux/amd64/v1",
            "linux/amd64/v3",
            "linux/amd64",
        ]))
        .unwrap();
        let taken = walk.next_entry().unwrap().platform.unwrap();
        assert_eq!(
            Vec::from_iter(walk.alternatives_to(&taken).iter().map(|it| it.size)),
            [3, 5]
        );
    }

    #[test]
    fn an_inner_index_without_the_platform_is_left_for_the_next() {
        let mut walk = amd64();
        walk.enter(&index(&["", ""])).unwrap();
        assert_eq!(walk.next_entry().unwrap().size, 0);
        walk.enter(&index(&["linux/s390x"])).unwrap();
        assert_eq!(rest(&mut walk), [1]);
    }

    #[test]
    fn depth_and_breadth_are_bounded() {
        let mut walk = amd64();
        for _ in 0..MAX_DEPTH {
            walk.enter(&index(&[""])).unwrap();
            walk.next_entry().unwrap();
        }
        assert!(walk.enter(&index(&[""])).is_err());
        assert!(amd64().enter(&index(&[""; MAX_MANIFESTS + 1])).is_err());
    }
}
