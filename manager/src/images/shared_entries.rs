//! Stores equal entries of the nodes' reports once. Pure.
//!
//! Thousands of nodes hold the same few thousand images, and say the same about most of them.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto_reports::holdings::RuntimeImages;
use darner_proto_reports::outage::report::{ImageStanding, RepositoryStanding, TagStanding};

/// Further forms of one entry, such as the states of a running download, are not shared.
const MAX_FORMS: usize = 16;

#[derive(Debug, Default)]
pub struct SharedEntries {
    pub(super) repositories: EntryPool<Repository, RepositoryStanding>,
    pub(super) tags: EntryPool<Digest, TagStanding>,
    pub(super) images: EntryPool<Digest, ImageStanding>,
    digests: EntryPool<Digest, Digest>,
}

#[derive(Debug)]
pub(super) struct EntryPool<K, T>(HashMap<K, Vec<Arc<T>>>);

/// The images of a node's containerd.
#[derive(Debug, Default)]
pub(super) struct KeptRuntimeImages {
    is_readable: bool,
    /// Those that are whole, and those without layers.
    lists: [Box<[Arc<Digest>]>; 2],
}

impl SharedEntries {
    pub(super) fn drop_unused(&mut self) {
        self.repositories.drop_unused();
        self.tags.drop_unused();
        self.images.drop_unused();
        self.digests.drop_unused();
    }
}

impl<K, T> Default for EntryPool<K, T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Hash + Eq, T: PartialEq> EntryPool<K, T> {
    pub(super) fn share(&mut self, key: K, entry: T) -> Arc<T> {
        let forms = self.0.entry(key).or_default();
        if let Some(equal) = forms.iter().find(|it| ***it == entry) {
            return equal.clone();
        }
        let entry = Arc::new(entry);
        if forms.len() < MAX_FORMS {
            forms.push(entry.clone());
        }
        entry
    }

    fn drop_unused(&mut self) {
        self.0.retain(|_, forms| {
            forms.retain(|it| Arc::strong_count(it) > 1);
            !forms.is_empty()
        });
    }
}

impl KeptRuntimeImages {
    pub(super) fn new(images: RuntimeImages, shared: &mut SharedEntries) -> Self {
        let share = |list: Vec<Digest>| {
            list.into_iter()
                .map(|it| shared.digests.share(it, it))
                .collect()
        };
        Self {
            is_readable: images.is_readable,
            lists: [images.whole, images.without_layers].map(share),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.iter().all(|it| it.is_empty())
    }

    pub(super) fn unpack(&self) -> RuntimeImages {
        let [whole, without_layers] = self
            .lists
            .each_ref()
            .map(|list| list.iter().map(|it| **it).collect());
        RuntimeImages {
            is_readable: self.is_readable,
            whole,
            without_layers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_entries_are_one_for_as_long_as_a_node_has_them() {
        let mut pool = EntryPool::default();
        let [one, equal, other] = ["a", "a", "b"].map(|it| pool.share(1, it));
        assert!(Arc::ptr_eq(&one, &equal) && *other == "b");
        drop((one, equal));
        pool.drop_unused();
        assert_eq!(pool.0[&1], [other]);
        pool.drop_unused();
        assert!(pool.0.is_empty());
    }
}
