//! The requests of a task by number. They are few and numbers only grow, so a sorted vector suffices.

use super::ParentRequest;

/// All requests under way.
#[derive(Debug, Default)]
pub(in super::super) struct ParentRequests(Vec<(u64, ParentRequest)>);

impl ParentRequests {
    fn index_of(&self, number: u64) -> Option<usize> {
        self.0.binary_search_by_key(&number, |(one, _)| *one).ok()
    }

    pub(in super::super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in super::super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut ParentRequest> {
        self.index_of(number).map(|at| &mut self.0[at].1)
    }

    pub(in super::super) fn values(&self) -> impl Iterator<Item = &ParentRequest> {
        self.0.iter().map(|(_, request)| request)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ParentRequest> {
        self.0.iter_mut().map(|(_, request)| request)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut ParentRequest)> {
        self.0
            .iter_mut()
            .map(|(number, request)| (*number, request))
    }

    /// `number` must be greater than all earlier ones.
    pub(in super::super) fn add(&mut self, number: u64, request: ParentRequest) {
        self.0.push((number, request));
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<ParentRequest> {
        self.index_of(number).map(|at| self.0.remove(at).1)
    }

    /// Removes all requests and returns their numbers.
    pub(in super::super) fn take_numbers(&mut self) -> impl Iterator<Item = u64> {
        std::mem::take(&mut self.0)
            .into_iter()
            .map(|(number, _)| number)
    }
}
