//! The entries that a process trusts, beside those that it has only heard of from nodes.
//!
//! A manager that is restored or new lacks entries, and so do the nodes that join it. They learn
//! those from the other nodes, as *unconfirmed* entries. A node keeps the content of such an entry,
//! but serves no name of it. So no image is lost before an administrator has confirmed it, and a
//! node that forges an entry changes no pull.

use std::collections::BTreeSet;

use darner_proto::invalid::Invalid;

use super::{
    ImportExchange, ImportList, ImportRow, ImportSelector, ImportedImage, MAX_IMAGE_CONTENTS,
    TagChange,
};

/// No clock reaches this time. An entry beyond it could leave no time for later changes.
const MAX_CHANGED_MS: u64 = 1 << 50;

#[derive(Debug, Clone, Default)]
pub struct ImportLists {
    confirmed: ImportList,
    /// Only entries that would change `confirmed`.
    unconfirmed: ImportList,
}

impl ImportLists {
    pub fn confirmed(&self) -> &ImportList {
        &self.confirmed
    }

    pub fn unconfirmed(&self) -> &ImportList {
        &self.unconfirmed
    }

    /// The same for two processes that know the same entries, confirmed or not.
    pub fn summary(&self) -> u64 {
        self.confirmed.summary() ^ self.unconfirmed.summary()
    }

    /// The images whose content is kept, the confirmed ones first.
    pub fn images(&self) -> impl Iterator<Item = &ImportedImage> {
        self.confirmed.images().chain(self.unconfirmed.images())
    }

    /// The unconfirmed entries that would change what clients get.
    pub fn differences(&self) -> impl Iterator<Item = &ImportedImage> {
        let is_served = |image| {
            self.confirmed
                .version_of(image)
                .is_some_and(|it| !it.is_removed())
        };
        self.unconfirmed
            .entries()
            .filter(move |image| !image.is_removed() || is_served(image))
    }

    /// Takes entries from a trusted source. Goes on after one that is refused, and returns the last
    /// error.
    pub fn confirm(&mut self, images: Vec<ImportedImage>) -> Result<(), Invalid> {
        let mut outcome = Ok(());
        for image in images {
            outcome = self.confirmed.merge(image).and(outcome);
        }
        self.unconfirmed
            .retain(|image| self.confirmed.joined(image.clone()).is_some());
        outcome
    }

    /// The same for entries from a node.
    pub fn take_unconfirmed(&mut self, images: Vec<ImportedImage>) -> Result<(), Invalid> {
        let mut outcome = Ok(());
        for image in images {
            if image.changed_ms <= MAX_CHANGED_MS && self.confirmed.joined(image.clone()).is_some()
            {
                outcome = self.unconfirmed.merge(image).and(outcome);
            }
        }
        outcome
    }

    /// Imports images, all or none. Returns them as they are listed now.
    pub fn add(
        &mut self,
        images: Vec<ImportedImage>,
        tags: TagChange,
        now_ms: u64,
    ) -> Result<Vec<ImportRow>, Invalid> {
        // Nodes that serve unconfirmed entries must get a later change, which takes no platform
        // from them either.
        let for_nodes = self.unconfirmed.additions(images.clone(), tags, now_ms)?;
        let now_ms = for_nodes.first().map_or(now_ms, |it| it.changed_ms);
        let entries = self.confirmed.additions(images, tags, now_ms)?;
        let rows = entries.iter().map(ImportedImage::row).collect();
        self.confirm_all(entries).map(|()| rows)
    }

    /// Removes images, confirmed or not. Returns them as they were listed.
    pub fn remove(&mut self, selector: &ImportSelector) -> Result<Vec<ImportRow>, Invalid> {
        let mut both = self.confirmed.clone();
        for image in self.unconfirmed.selected(selector) {
            both.merge(image.clone())?;
        }
        let row = |image: &ImportedImage| ImportRow {
            state: super::ImportState::Removed,
            ..image.row()
        };
        let rows = both.selected(selector).map(row).collect();
        self.confirm_all(both.removals(selector)?).map(|()| rows)
    }

    fn confirm_all(&mut self, entries: Vec<ImportedImage>) -> Result<(), Invalid> {
        let mut changed = self.clone();
        changed.confirm(entries)?;
        *self = changed;
        Ok(())
    }

    /// A message with the ids of all entries.
    pub fn inventory(&self) -> ImportExchange {
        ImportExchange {
            ids: Some(self.confirmed.ids()),
            unconfirmed: Some(self.unconfirmed.ids()),
            ..self.confirmed.greeting()
        }
    }

    /// The entries that the sender of `theirs` lacks, in batches that each fit a message.
    pub fn offers(&self, theirs: &ImportExchange) -> Vec<Vec<&ImportedImage>> {
        let Some(unconfirmed) = &theirs.unconfirmed else {
            return Vec::new();
        };
        let mut known: BTreeSet<_> = theirs.ids.clone().unwrap_or_else(|| self.confirmed.ids());
        known.extend(unconfirmed);
        let entries = self.confirmed.entries().chain(self.unconfirmed.entries());
        let mut batches: Vec<Vec<_>> = Vec::new();
        let mut weight = 0;
        for image in entries.filter(|image| !known.contains(&image.id())) {
            weight += image.contents.len() + 1;
            match batches.last_mut() {
                Some(batch) if weight <= MAX_IMAGE_CONTENTS => batch.push(image),
                _ => {
                    weight = image.contents.len() + 1;
                    batches.push(vec![image]);
                }
            }
        }
        batches
    }
}
