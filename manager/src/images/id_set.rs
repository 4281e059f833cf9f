//! A set of the catalog's ids. Pure.

/// A sorted list: thousands of nodes with hundreds of images make millions of entries, and a tree
/// takes twice the memory.
#[derive(Debug, Clone, Default)]
pub(super) struct IdSet(Vec<u32>);

impl IdSet {
    pub(super) fn insert(&mut self, id: u32) {
        if let Err(at) = self.0.binary_search(&id) {
            self.0.insert(at, id);
        }
    }

    pub(super) fn remove(&mut self, id: u32) {
        if let Ok(at) = self.0.binary_search(&id) {
            self.0.remove(at);
        }
    }

    pub(super) fn contains(&self, id: u32) -> bool {
        self.0.binary_search(&id).is_ok()
    }

    pub(super) fn as_slice(&self) -> &[u32] {
        &self.0
    }
}
