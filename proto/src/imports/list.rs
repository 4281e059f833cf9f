//! The list of imported images, and the exchange by which two lists come to agree.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ImportSelector, ImportedContent, ImportedImage, MAX_CONTENTS, MAX_IMAGE_CONTENTS, MAX_IMAGES,
};
use crate::digest::Digest;
use crate::invalid::Invalid;
use crate::name::{Reference, RegistryName, Repository, Tag};
use crate::peer::ResolveTarget;

/// A clone is cheap: it shares the images.
#[derive(Debug, Clone, Default)]
pub struct ImportList {
    entries: BTreeMap<Repository, BTreeMap<(Option<Tag>, Digest), ImportEntry>>,
    count: usize,
    contents: usize,
    summary: u64,
}

#[derive(Debug, Clone)]
struct ImportEntry {
    /// A hash of this version.
    id: u64,
    image: Arc<ImportedImage>,
}

/// A message between two holders of a list. Each answers the other's last one with [`ImportList::answer`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportExchange {
    /// The sender's [`ImportList::summary`].
    pub summary: u64,
    /// The ids of its entries; `None` until the summaries are known to differ.
    pub ids: Option<BTreeSet<u64>>,
    /// Some of the entries that the receiver lacks.
    pub images: Vec<ImportedImage>,
}

impl ImportedImage {
    /// A hash of this version of the entry.
    pub fn id(&self) -> u64 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{self} {} {}", self.digest, self.changed_ms).as_bytes());
        for content in &self.contents {
            hasher.update(content.digest.hash());
        }
        let mut first = [0; 8];
        hasher.finalize_xof().fill(&mut first);
        u64::from_be_bytes(first)
    }
}

impl ImportList {
    /// The same for two lists with the same entries; 0 for an empty one.
    pub fn summary(&self) -> u64 {
        self.summary
    }

    /// All entries, also those of removed images.
    pub fn entries(&self) -> impl Iterator<Item = &ImportedImage> {
        self.all().map(|entry| &*entry.image)
    }

    pub fn ids(&self) -> BTreeSet<u64> {
        self.all().map(|entry| entry.id).collect()
    }

    /// The images that are not removed, by name.
    pub fn images(&self) -> impl Iterator<Item = &ImportedImage> {
        self.entries().filter(|image| !image.is_removed())
    }

    pub fn images_of(&self, repository: &Repository) -> impl Iterator<Item = &ImportedImage> {
        let entries = self.entries.get(repository).into_iter().flatten();
        let images = entries.map(|(_, entry)| &*entry.image);
        images.filter(|image| !image.is_removed())
    }

    pub fn has_registry(&self, registry: &RegistryName) -> bool {
        self.images().any(|it| it.repository.registry == *registry)
    }

    /// The digests of all manifests and blobs.
    pub fn digests(&self) -> HashSet<Digest> {
        let contents = self.images().flat_map(|image| &image.contents);
        contents.map(|content| content.digest).collect()
    }

    /// The imported content that a request names. A tag means the image that was imported last under it.
    pub fn find(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<&ImportedContent> {
        let mut images = self.images_of(repository);
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => {
                let tagged = images.filter(|image| image.tag.as_ref() == Some(tag));
                let last = tagged.max_by_key(|image| image.changed_ms)?;
                last.content(&last.digest)
            }
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                images.find_map(|image| image.content(digest).filter(|it| it.is_manifest()))
            }
            ResolveTarget::Blob(digest) => images.find_map(|image| image.content(digest)),
        }
    }

    /// Imports images, all or none. Returns their entries.
    pub fn add(
        &mut self,
        images: Vec<ImportedImage>,
        now_ms: u64,
    ) -> Result<Vec<ImportedImage>, Invalid> {
        if let Some(empty) = images.iter().find(|image| image.is_removed()) {
            let why = format!("{empty} has no contents");
            return Err(Invalid::new("imported image", why));
        }
        self.change(images, now_ms)
    }

    /// The images that `selector` names.
    pub fn selected(&self, selector: &ImportSelector) -> impl Iterator<Item = &ImportedImage> {
        self.images().filter(|image| selector.selects(image))
    }

    /// Removes images. Returns the entries that record it.
    pub fn remove(
        &mut self,
        selector: &ImportSelector,
        now_ms: u64,
    ) -> Result<Vec<ImportedImage>, Invalid> {
        let removals = self.selected(selector).map(|image| ImportedImage {
            contents: Vec::new(),
            ..image.clone()
        });
        self.change(removals.collect(), now_ms)
    }

    /// A change is later than all that this list has, whatever the clock says.
    fn change(
        &mut self,
        mut images: Vec<ImportedImage>,
        now_ms: u64,
    ) -> Result<Vec<ImportedImage>, Invalid> {
        let after = self.entries().map(|it| it.changed_ms.saturating_add(1));
        let changed_ms = after.fold(now_ms, u64::max);
        let mut changed = self.clone();
        for image in &mut images {
            image.changed_ms = changed_ms;
            changed.merge(image.clone())?;
        }
        *self = changed;
        Ok(images)
    }

    /// Takes an entry of another list, unless this one has a later version. Fails if it is invalid, or the list is full.
    pub fn merge(&mut self, image: ImportedImage) -> Result<(), Invalid> {
        image.check()?;
        let (id, name) = (image.id(), (image.tag.clone(), image.digest));
        let known = self.entries.get(&image.repository);
        let known = known.and_then(|entries| entries.get(&name)).cloned();
        if known
            .as_ref()
            .is_some_and(|it| (it.image.changed_ms, it.id) >= (image.changed_ms, id))
        {
            return Ok(());
        }
        let freed = known.as_ref().map_or(0, |it| it.image.contents.len());
        let full = || {
            let why = format!(
                "are limited to {MAX_IMAGES}, with {MAX_CONTENTS} manifests and blobs in all; remove some with darner images rm"
            );
            Invalid::new("imported images", why)
        };
        if self.contents - freed + image.contents.len() > MAX_CONTENTS {
            return Err(full());
        }
        // In a full list, the oldest record of a removal makes room.
        let replaced = match known {
            None if self.count >= MAX_IMAGES => {
                let removed = self.all().filter(|entry| entry.image.is_removed());
                let oldest = removed.min_by_key(|entry| (entry.image.changed_ms, entry.id));
                Some(oldest.cloned().ok_or_else(full)?)
            }
            known => known,
        };
        replaced.inspect(|entry| self.forget(entry));
        self.count += 1;
        self.contents += image.contents.len();
        self.summary ^= id;
        let entries = self.entries.entry(image.repository.clone()).or_default();
        let image = Arc::new(image);
        entries.insert(name, ImportEntry { id, image });
        Ok(())
    }

    fn forget(&mut self, ImportEntry { id, image }: &ImportEntry) {
        self.count -= 1;
        self.contents -= image.contents.len();
        self.summary ^= id;
        if let Some(entries) = self.entries.get_mut(&image.repository) {
            entries.remove(&(image.tag.clone(), image.digest));
            if entries.is_empty() {
                self.entries.remove(&image.repository);
            }
        }
    }

    /// The first message of an exchange.
    pub fn greeting(&self) -> ImportExchange {
        ImportExchange {
            summary: self.summary,
            ..ImportExchange::default()
        }
    }

    /// The next message, after the images of `theirs` were merged.
    pub fn answer(&self, theirs: &ImportExchange) -> ImportExchange {
        if theirs.summary == self.summary {
            return self.greeting();
        }
        let is_lacking = |entry: &&ImportEntry| {
            let ids = theirs.ids.as_ref();
            ids.is_some_and(|ids| !ids.contains(&entry.id))
        };
        // The latest first, since the other list may have later versions of the old ones.
        let mut lacking: Vec<_> = self.all().filter(is_lacking).collect();
        lacking.sort_by_key(|entry| std::cmp::Reverse(entry.image.changed_ms));
        let mut sent = 0;
        let fitting = lacking.into_iter().take_while(|entry| {
            sent += entry.image.contents.len() + 1;
            sent <= MAX_IMAGE_CONTENTS + 1
        });
        ImportExchange {
            summary: self.summary,
            ids: Some(self.ids()),
            images: fitting.map(|entry| (*entry.image).clone()).collect(),
        }
    }

    fn all(&self) -> impl Iterator<Item = &ImportEntry> {
        self.entries.values().flat_map(BTreeMap::values)
    }
}

impl ImportExchange {
    pub fn parse(json: &[u8]) -> Result<Self, Invalid> {
        let parsed = serde_json::from_slice(json);
        parsed.map_err(|_| Invalid::new("list of imports", "is not valid JSON of its format"))
    }

    pub fn to_json(&self) -> Vec<u8> {
        // Only maps with keys that are no strings can fail.
        serde_json::to_vec(self).unwrap_or_default()
    }
}
