//! The parents of a task, sorted by id.
//!
//! There are about fourteen, and every event looks one up. The ids are contiguous and mostly clones of the one looked
//! up, so a lookup rarely compares strings.

use darner_proto::id::HostId;

use super::ParentLink;

/// All parents of one task.
#[derive(Debug, Default)]
pub(in super::super) struct ParentLinks {
    ids: Vec<HostId>,
    links: Vec<ParentLink>,
}

impl ParentLinks {
    fn index_of(&self, id: &HostId) -> Option<usize> {
        let clone = self.ids.iter().position(|one| one.is_clone_of(id));
        clone.or_else(|| self.ids.binary_search(id).ok())
    }

    pub(in super::super) fn len(&self) -> usize {
        self.links.len()
    }

    pub(in super::super) fn get(&self, id: &HostId) -> Option<&ParentLink> {
        self.index_of(id).map(|at| &self.links[at])
    }

    pub(in super::super) fn get_mut(&mut self, id: &HostId) -> Option<&mut ParentLink> {
        self.index_of(id).map(|at| &mut self.links[at])
    }

    pub(super) fn contains(&self, id: &HostId) -> bool {
        self.index_of(id).is_some()
    }

    pub(in super::super) fn values(&self) -> impl Iterator<Item = &ParentLink> {
        self.links.iter()
    }

    pub(in super::super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ParentLink> {
        self.links.iter_mut()
    }

    /// Replaces any link with the same id.
    pub(super) fn insert(&mut self, id: HostId, link: ParentLink) {
        match self.ids.binary_search(&id) {
            Ok(at) => self.links[at] = link,
            Err(at) => {
                self.ids.insert(at, id);
                self.links.insert(at, link);
            }
        }
    }

    pub(super) fn remove(&mut self, id: &HostId) {
        if let Some(at) = self.index_of(id) {
            self.ids.remove(at);
            self.links.remove(at);
        }
    }

    /// Removes all links and returns their ids.
    pub(in super::super) fn take_ids(&mut self) -> Vec<HostId> {
        self.links = Vec::new();
        std::mem::take(&mut self.ids)
    }
}
