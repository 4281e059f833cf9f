//! The list of imported images, and the exchange by which two lists come to agree.
//!
//! Two imports of the same name and digest join their contents.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::peer::ResolveTarget;
use serde::{Deserialize, Serialize};

use super::{
    ImportRow, ImportSelector, ImportState, ImportedContent, ImportedImage, MAX_CONTENTS,
    MAX_IMAGE_CONTENTS, MAX_IMAGES, some_names,
};

/// How far a change is at least after the entries that it has seen, in ms. So of two changes that
/// have not seen each other, an import outranks a removal, and that outranks the joining of two
/// versions.
const IMPORT_STEP: u64 = 16;
const REMOVAL_STEP: u64 = 8;
const JOIN_STEP: u64 = 1;

/// What an import may do to a tag that means another image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagChange {
    KeepPlatforms,
    Replace,
}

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

/// A message between two holders of a list. Each answers the other's last one with
/// [`ImportList::answer`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportExchange {
    /// The sender's [`ImportList::summary`].
    pub summary: u64,
    /// The ids of its entries; `None` until the summaries are known to differ.
    pub ids: Option<BTreeSet<u64>>,
    /// Some of the entries that the receiver lacks.
    pub images: Vec<ImportedImage>,
    /// The ids of the sender's unconfirmed entries; `None` if it takes no such entries.
    pub unconfirmed: Option<BTreeSet<u64>>,
    /// Set in messages to the manager.
    pub node: Option<ImportSender>,
    /// For the manager: the ids of entries, each with the copies that the sender has counted.
    pub copies: Vec<(u64, usize)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSender {
    pub id: String,
    pub is_seed: bool,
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

    /// The same, each with its [`ImportedImage::id`].
    pub fn images_by_id(&self) -> impl Iterator<Item = (u64, &ImportedImage)> {
        let all = self.all().map(|entry| (entry.id, &*entry.image));
        all.filter(|(_, image)| !image.is_removed())
    }

    /// The images for an operator. `copies` takes an id.
    pub fn rows(&self, copies: impl Fn(u64) -> Option<usize>) -> Vec<ImportRow> {
        let meanings = self.meanings();
        let row = |(id, image): (u64, &ImportedImage)| {
            let mut row = image.row();
            row.copies = copies(id);
            let meaning = image
                .tag
                .as_ref()
                .and_then(|tag| meanings.get(&(&image.repository, tag)));
            if meaning.is_some_and(|it| it.digest != image.digest) {
                row.state = ImportState::Replaced;
            }
            row
        };
        self.images_by_id().map(row).collect()
    }

    /// The image that each tag means.
    fn meanings(&self) -> HashMap<(&Repository, &Tag), &ImportedImage> {
        let mut images = Vec::from_iter(self.images());
        images.sort_by_key(|image| image.changed_ms);
        let tagged = images
            .into_iter()
            .filter_map(|it| Some(((&it.repository, it.tag.as_ref()?), it)));
        tagged.collect()
    }

    /// The images that would lose their tags to `images`, each with its successor as it would be
    /// listed.
    pub fn replaced_by(&self, images: &[ImportedImage]) -> Vec<(&ImportedImage, ImportedImage)> {
        let meanings = self.meanings();
        let replaced = images.iter().filter_map(|image| {
            let meaning = *meanings.get(&(&image.repository, image.tag.as_ref()?))?;
            let meaning = &*self.entry(meaning)?.image;
            (meaning.digest != image.digest).then(|| (meaning, self.completed(image.clone())))
        });
        replaced.collect()
    }

    pub fn images_of(&self, repository: &Repository) -> impl Iterator<Item = &ImportedImage> {
        let entries = self.entries.get(repository).into_iter().flatten();
        let images = entries.map(|(_, entry)| &*entry.image);
        images.filter(|image| !image.is_removed())
    }

    pub fn has_registry(&self, registry: &RegistryName) -> bool {
        self.images().any(|it| it.repository.registry == *registry)
    }

    /// The imported content that a request names. A tag means the image that was imported last
    /// under it.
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

    /// The entries that import `images`. They are later than all that this list has, whatever the
    /// clock says.
    pub(super) fn additions(
        &self,
        images: Vec<ImportedImage>,
        tags: TagChange,
        now_ms: u64,
    ) -> Result<Vec<ImportedImage>, Invalid> {
        for image in &images {
            image.check()?;
            if image.is_removed() {
                let why = format!("{image} has no contents");
                return Err(Invalid::new("imported image", why));
            }
        }
        for (replaced, successor) in self.replaced_by(&images) {
            // An artifact has no platforms.
            if tags == TagChange::KeepPlatforms && !successor.platforms().is_empty() {
                replaced.check_successor(&successor)?;
            }
        }
        let changed_ms = after(self.entries(), IMPORT_STEP).max(now_ms);
        let entry = |image| ImportedImage {
            changed_ms,
            ..self.completed(image)
        };
        Ok(images.into_iter().map(entry).collect())
    }

    /// The image, with all that was imported under its name and digest before.
    fn completed(&self, mut image: ImportedImage) -> ImportedImage {
        image.removed_ms = None;
        if let Some(ImportEntry { image: known, .. }) = self.entry(&image) {
            image.absorb(known);
            image.removed_ms = known
                .is_removed()
                .then_some(known.changed_ms)
                .or(known.removed_ms);
        }
        image
    }

    /// The images that `selector` names.
    pub fn selected(&self, selector: &ImportSelector) -> impl Iterator<Item = &ImportedImage> {
        self.images().filter(|image| selector.selects(image))
    }

    /// The entries that remove images. They take no time from the clock, or one that is ahead would
    /// undo later imports.
    pub(super) fn removals(
        &self,
        selector: &ImportSelector,
    ) -> Result<Vec<ImportedImage>, Invalid> {
        let repositories: BTreeSet<_> = self.selected(selector).map(|it| &it.repository).collect();
        if repositories.len() > 1 {
            let names = some_names(self.selected(selector));
            let why = format!("is imported as {names}; name the one to remove");
            return Err(Invalid::new("digest", why));
        }
        let changed_ms = after(self.images(), REMOVAL_STEP);
        let removal = |image: &ImportedImage| ImportedImage {
            changed_ms,
            contents: Vec::new(),
            ..image.clone()
        };
        Ok(self.selected(selector).map(removal).collect())
    }

    /// This list's version of an entry.
    pub fn version_of(&self, image: &ImportedImage) -> Option<&ImportedImage> {
        Some(&self.entry(image)?.image)
    }

    fn entry(&self, image: &ImportedImage) -> Option<&ImportEntry> {
        let entries = self.entries.get(&image.repository)?;
        entries.get(&(image.tag.clone(), image.digest))
    }

    /// What an entry becomes when it meets this list's version; `None` if that version stays.
    pub(super) fn joined(&self, image: ImportedImage) -> Option<ImportedImage> {
        let Some(known) = self.entry(&image) else {
            return Some(image);
        };
        let is_later = (image.changed_ms, image.id()) > (known.image.changed_ms, known.id);
        let (earlier, later) = if is_later {
            (&*known.image, &image)
        } else {
            (&image, &*known.image)
        };
        // The later import may not have known of the earlier one, as at a restored manager.
        let is_removed = later.is_removed() || later.removed_ms >= Some(earlier.changed_ms);
        let mut both = later.clone();
        if !is_removed && both.absorb(earlier) && both.contents.len() <= MAX_IMAGE_CONTENTS {
            both.changed_ms = both.changed_ms.saturating_add(JOIN_STEP);
            return Some(both);
        }
        is_later.then_some(image)
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&ImportedImage) -> bool) {
        let dropped = Vec::from_iter(self.all().filter(|it| !keeps(&it.image)).cloned());
        dropped.iter().for_each(|entry| self.forget(entry));
    }

    /// The entries whose ids are not among `ids`.
    pub fn others_than<'a>(
        &'a self,
        ids: &'a BTreeSet<u64>,
    ) -> impl Iterator<Item = &'a ImportedImage> {
        let others = self.all().filter(|entry| !ids.contains(&entry.id));
        others.map(|entry| &*entry.image)
    }

    /// Takes an entry of another list. Fails if it is invalid, or the list is full.
    pub fn merge(&mut self, image: ImportedImage) -> Result<(), Invalid> {
        image.check()?;
        let Some(image) = self.joined(image) else {
            return Ok(());
        };
        let id = image.id();
        let name = (image.tag.clone(), image.digest);
        let known = self.entry(&image).cloned();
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
            ..ImportExchange::default()
        }
    }

    fn all(&self) -> impl Iterator<Item = &ImportEntry> {
        self.entries.values().flat_map(BTreeMap::values)
    }
}

fn after<'a>(entries: impl Iterator<Item = &'a ImportedImage>, step: u64) -> u64 {
    let latest = entries.map(|it| it.changed_ms).max();
    latest.map_or(0, |ms| ms.saturating_add(step))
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
