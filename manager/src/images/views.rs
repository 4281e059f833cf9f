//! Queries on the catalog: filtered lists, one image, and the nodes that hold it.
//!
//! Private images are included only for users with [`Visibility::All`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound::{Excluded, Unbounded};

use darner_proto::blocked::{Blocked, RepositorySpellings};
use darner_proto::digest::Digest;
use darner_proto::id::{HostId, Role};
use darner_proto::name::{Reference, RegistryName, Repository, RepositoryName, Tag};
use darner_proto::oci::ImageName;
use darner_proto_reports::holdings::{HeldImageBlob, ImageFacts, ImageKey};
use darner_proto_reports::pulls::display_name;

use super::DigestPrefix;
use super::catalog::{Catalog, CatalogImage, NodeId};
use crate::membership::MemberKey;

/// Which images a user can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    All,
    Public,
}

#[derive(Debug, Clone, Default)]
pub struct ImageFilter {
    /// Part of `registry/repository:tag`, or any other form of a whole name.
    pub name: Option<String>,
    /// Digests that must all match: of the manifest, of a blob, or of an index that lists the
    /// image.
    pub digests: Vec<Digest>,
    /// The same for digests that a user has typed, and may have shortened.
    pub prefixes: Vec<DigestPrefix>,
    /// A node that holds at least a part of it.
    pub node: Option<HostId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageCursor {
    repository: Repository,
    key: ImageKey,
}

/// A row of the list: an image in one repository.
#[derive(Debug, Clone)]
pub struct ImageRow {
    /// The repository and the image.
    pub at: ImageCursor,
    pub tags: Vec<String>,
    /// Its blobs and platform, if known.
    pub facts: Option<std::sync::Arc<ImageFacts>>,
    /// Number of nodes that hold at least a part of it.
    pub nodes: usize,
    /// Number of nodes that hold all of it.
    pub complete: usize,
    /// The seeds among them.
    pub complete_seeds: usize,
}

/// An image with all its names.
#[derive(Debug, Clone)]
pub struct CatalogImageView {
    /// The digest of its manifest.
    pub digest: Digest,
    pub names: Vec<CatalogNameView>,
    /// `os/architecture[/variant]`, or empty if not known.
    pub platform: String,
    /// Its blobs, if known.
    pub blobs: Vec<CatalogBlobView>,
    /// Number of nodes that hold at least a part of it.
    pub nodes: usize,
    /// Number of nodes that hold all of it.
    pub complete: usize,
}

/// The name of an image in one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogNameView {
    pub repository: Repository,
    pub tags: Vec<String>,
    pub private: bool,
}

/// A blob and the number of nodes that hold it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogBlobView {
    pub blob: HeldImageBlob,
    pub nodes: usize,
}

/// A node that holds at least a part of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogHolderView {
    pub node: HostId,
    pub seed: bool,
    /// Which of the image's blobs it holds, in their order.
    pub blob_mask: Vec<bool>,
}

impl Catalog {
    fn shows(&self, visibility: Visibility, image: &CatalogImage) -> bool {
        let is_hidden = |repository| self.hides(visibility, repository);
        visibility == Visibility::All
            || !image.key.private && (image.names.is_empty() || !image.names.keys().all(is_hidden))
    }

    fn shows_in(&self, visibility: Visibility, image: &CatalogImage, name: &Repository) -> bool {
        image.names.contains_key(name)
            && (visibility == Visibility::All || !image.key.private)
            && !self.hides(visibility, name)
    }

    /// Lists at most `limit` images that match `filter`, by name, starting behind `after`.
    pub fn list(
        &self,
        visibility: Visibility,
        filter: &ImageFilter,
        after: Option<&ImageCursor>,
        limit: usize,
    ) -> Vec<ImageRow> {
        let from = after.map_or(Unbounded, |after| {
            Excluded((after.repository.clone(), after.key))
        });
        // A block takes the same names, and covers all tags if it names none.
        let whole_name = filter.name.as_ref().and_then(|name| name.parse().ok());
        let seeds = self
            .node_ids
            .iter()
            .filter(|(key, _)| key.role == Role::Seed);
        let seeds = Vec::from_iter(seeds.map(|(_, id)| *id));
        let rows = self.by_name.range((from, Unbounded));
        let rows = rows.filter_map(|((repository, _), id)| {
            let image = self
                .images
                .get(id)
                .filter(|image| self.shows_in(visibility, image, repository))?;
            let tags = self.tags_of(image, repository);
            let is_named = filter.name.as_ref().is_none_or(|part| {
                contains(repository, &tags, part)
                    || whole_name
                        .as_ref()
                        .is_some_and(|name| covers(name, repository, &tags))
            });
            (is_named && self.matches_filter(filter, image)).then(|| ImageRow {
                at: ImageCursor {
                    repository: repository.clone(),
                    key: image.key,
                },
                tags,
                facts: image.facts.clone(),
                nodes: image.holders().len(),
                complete: image.complete(),
                complete_seeds: seeds.iter().filter(|id| image.is_complete_on(**id)).count(),
            })
        });
        rows.take(limit).collect()
    }

    /// The digests of the images of a repository, and of their indexes.
    pub(super) fn digests_in<'a>(
        &'a self,
        visibility: Visibility,
        repository: &'a Repository,
    ) -> impl Iterator<Item = Digest> + 'a {
        let images = self
            .images
            .values()
            .filter(move |image| self.shows_in(visibility, image, repository));
        images.flat_map(|image| image.indexes.iter().copied().chain([image.key.digest]))
    }

    pub fn holds_any_of(&self, visibility: Visibility, repository: &Repository) -> bool {
        self.digests_in(visibility, repository).next().is_some()
    }

    /// Whether nodes hold an image that the tag meant earlier.
    pub(super) fn has_moved(
        &self,
        visibility: Visibility,
        repository: &Repository,
        tag: &Tag,
    ) -> bool {
        self.images
            .values()
            .filter(|image| self.shows_in(visibility, image, repository))
            .filter_map(|image| image.names.get(repository)?.get(tag))
            .any(|target| !self.is_current(repository, tag, target))
    }

    /// Finds an image by the digest of its manifest.
    pub fn image(&self, visibility: Visibility, digest: &Digest) -> Option<CatalogImageView> {
        let images = self.visible_entries(visibility, digest);
        if images.is_empty() {
            return None;
        }
        let names = images.iter().flat_map(|image| {
            let names = image.names.keys().filter(|it| !self.hides(visibility, it));
            names.map(|repository| CatalogNameView {
                repository: repository.clone(),
                tags: self.tags_of(image, repository),
                private: image.key.private,
            })
        });
        let facts = images.iter().find_map(|image| image.facts.as_ref());
        let holders = self.holders(visibility, digest);
        let blobs = facts.map_or(&[][..], |facts| &facts.blobs);
        let copies = self.copies(visibility, blobs);

        Some(CatalogImageView {
            digest: *digest,
            names: names.collect(),
            platform: facts
                .map(|facts| facts.platform.clone())
                .unwrap_or_default(),
            blobs: blobs
                .iter()
                .map(|blob| CatalogBlobView {
                    blob: *blob,
                    nodes: copies.get(&blob.digest).map_or(0, HashSet::len),
                })
                .collect(),
            nodes: holders.len(),
            complete: holders.iter().filter(|one| one.is_complete()).count(),
        })
    }

    /// The nodes that hold each blob, as a part of any image.
    fn copies(
        &self,
        visibility: Visibility,
        blobs: &[HeldImageBlob],
    ) -> HashMap<Digest, HashSet<NodeId>> {
        let mut copies =
            HashMap::<_, HashSet<_>>::from_iter(blobs.iter().map(|it| (it.digest, HashSet::new())));
        for image in self.images.values().filter(|it| self.shows(visibility, it)) {
            for (at, blob) in image.facts.iter().flat_map(|it| &it.blobs).enumerate() {
                if let Some(nodes) = copies.get_mut(&blob.digest) {
                    nodes.extend(image.holders().iter().filter(|id| image.has_blob(**id, at)));
                }
            }
        }
        copies
    }

    /// The blobs of a public or private image, if a node has reported them.
    pub(crate) fn blobs_of(&self, digest: &Digest) -> Option<&[HeldImageBlob]> {
        let mut images = self.visible_entries(Visibility::All, digest).into_iter();
        images.find_map(|image| Some(&image.facts.as_ref()?.blobs[..]))
    }

    /// The images of an index that nodes hold.
    pub fn of_index(&self, visibility: Visibility, index: &Digest) -> Vec<CatalogImageView> {
        let images = self.images.values();
        let listed =
            images.filter(|image| image.indexes.contains(index) && self.shows(visibility, image));
        let digests: BTreeSet<_> = listed.map(|image| image.key.digest).collect();
        let seen = digests.iter().map(|digest| self.image(visibility, digest));
        seen.flatten().collect()
    }

    /// The nodes that hold an image, by name.
    pub fn holders(&self, visibility: Visibility, digest: &Digest) -> Vec<CatalogHolderView> {
        let mut holders = BTreeMap::new();
        for image in self.visible_entries(visibility, digest) {
            let blobs = image.facts.as_ref().map_or(0, |facts| facts.blobs.len());
            for id in image.holders() {
                let Some(node) = self.nodes.get(id) else {
                    continue;
                };
                let holder = holders
                    .entry(&node.key)
                    .or_insert_with(|| CatalogHolderView {
                        node: node.key.id.clone(),
                        seed: node.key.role == Role::Seed,
                        blob_mask: vec![false; blobs],
                    });
                for (at, held) in holder.blob_mask.iter_mut().enumerate() {
                    *held |= image.has_blob(*id, at);
                }
            }
        }
        holders.into_values().collect()
    }

    /// Whether the user must not see the name, even in records and images from the time when it was
    /// public.
    pub fn hides(&self, visibility: Visibility, repository: &Repository) -> bool {
        visibility == Visibility::Public && self.privacy.is_private(repository)
    }

    /// The same for a name as a record has it, with or without a tag or digest.
    pub fn hides_name(&self, visibility: Visibility, name: &str) -> bool {
        name.parse()
            .is_ok_and(|name: ImageName| self.hides(visibility, &name.repository))
    }

    /// Whether a node holds a public image of this repository, and if `reference` is given, with
    /// that tag or digest.
    pub fn is_public(&self, repository: &Repository, reference: Option<&Reference>) -> bool {
        let is_shown = |it: &&CatalogImage| self.shows_in(Visibility::Public, it, repository);
        let mut public = self.images_of(repository).filter(is_shown);
        public.any(|image| match reference {
            Some(Reference::Tag(tag)) => image
                .names
                .get(repository)
                .is_some_and(|tags| tags.contains_key(tag)),
            Some(Reference::Digest(digest)) => {
                image.key.digest == *digest || image.indexes.contains(digest)
            }
            None => true,
        })
    }

    /// The bytes of the image of this name, if a node holds all of it. Without `architecture`, any
    /// platform counts.
    pub fn size_if_held(
        &self,
        name: &ImageName,
        architecture: Option<&str>,
        must_be_private: bool,
    ) -> Option<u64> {
        let repository = &name.repository;
        let is_named = |image: &&CatalogImage| match &name.reference {
            Reference::Tag(tag) => self.tags_of(image, repository).contains(&tag.to_string()),
            Reference::Digest(digest) => {
                image.key.digest == *digest || image.indexes.contains(digest)
            }
        };
        let held = self.images_of(repository).filter(|it| it.complete() > 0);
        let held = held.filter(|it| it.key.private || !must_be_private);
        let facts = held.filter(is_named).filter_map(|it| it.facts.as_ref());
        // An image outside an index runs wherever it is pulled, and may name no platform.
        let fitting = facts.filter(|facts| {
            let own = facts.platform.split('/').nth(1);
            own.zip(architecture).is_none_or(|(own, it)| own == it)
        });
        let sizes = fitting.map(|facts| facts.blobs.iter().map(|blob| blob.size));
        sizes.map(|it| it.fold(0, u64::saturating_add)).max()
    }

    pub(super) fn images_of<'a>(
        &'a self,
        repository: &'a Repository,
    ) -> impl Iterator<Item = &'a CatalogImage> {
        // A repository's images are adjacent, on both sides of any key.
        let key = ImageKey {
            digest: Digest::sha256(&[]),
            private: false,
        };
        let middle = (repository.clone(), key);
        let is_own = move |((name, _), _): &(&(Repository, ImageKey), _)| name == repository;
        let before = self.by_name.range(..&middle).rev().take_while(is_own);
        let all = before.chain(self.by_name.range(&middle..).take_while(is_own));
        all.filter_map(|(_, id)| self.images.get(id))
    }

    /// Whether the node reports its images to this manager.
    pub fn has_report_of(&self, node: &MemberKey) -> bool {
        let node = self.node_ids.get(node).and_then(|id| self.nodes.get(id));
        node.is_some_and(|node| node.is_listed)
    }

    /// For each blob, the name of a public image that has it. One that some nodes hold only in part
    /// goes first.
    pub fn names_of_blobs(
        &self,
        visibility: Visibility,
        blobs: &BTreeSet<Digest>,
    ) -> HashMap<Digest, String> {
        let mut found = HashMap::new();
        let public = self.by_name.iter().filter(|((_, key), _)| !key.private);
        let public = public.filter(|((repository, _), _)| !self.hides(visibility, repository));
        for (repository, image) in
            public.filter_map(|((repository, _), id)| Some((repository, self.images.get(id)?)))
        {
            let own = image.facts.iter().flat_map(|facts| &facts.blobs);
            for blob in own.filter(|blob| blobs.contains(&blob.digest)) {
                if image.complete() < image.holders().len() || !found.contains_key(&blob.digest) {
                    found.insert(blob.digest, (repository, image));
                }
            }
        }
        let names = found.into_iter().map(|(blob, (repository, image))| {
            let tag = self
                .tags_of(image, repository)
                .first()
                .and_then(|tag| tag.parse().ok());
            (blob, display_name(repository, tag.as_ref(), None))
        });
        names.collect()
    }

    /// The image's entries: the public and the private one, as far as they exist and are visible.
    fn visible_entries(&self, visibility: Visibility, digest: &Digest) -> Vec<&CatalogImage> {
        let keys = [false, true].map(|private| ImageKey {
            digest: *digest,
            private,
        });
        let ids = keys.iter().filter_map(|key| self.ids.get(key));
        let images = ids.filter_map(|id| self.images.get(id));
        images
            .filter(|image| self.shows(visibility, image))
            .collect()
    }

    fn tags_of(&self, image: &CatalogImage, repository: &Repository) -> Vec<String> {
        let tags = image.names.get(repository).into_iter().flatten();
        let tags = tags.filter(|(tag, target)| self.is_current(repository, tag, target));
        tags.map(|(tag, _)| tag.to_string()).collect()
    }

    fn matches_filter(&self, filter: &ImageFilter, image: &CatalogImage) -> bool {
        let own = || {
            let blobs = image.facts.iter().flat_map(|facts| &facts.blobs);
            blobs
                .map(|blob| &blob.digest)
                .chain(&image.indexes)
                .chain([&image.key.digest])
        };
        let digested = filter
            .digests
            .iter()
            .all(|wanted| own().any(|it| it == wanted))
            && filter
                .prefixes
                .iter()
                .all(|wanted| own().any(|it| wanted.matches(it)));
        let held = filter.node.as_ref().is_none_or(|wanted| {
            let mut holders = image.holders().iter().filter_map(|id| self.nodes.get(id));
            holders.any(|node| node.key.id.as_str().eq_ignore_ascii_case(wanted.as_str()))
        });
        digested && held
    }
}

fn contains(repository: &Repository, tags: &[String], part: &str) -> bool {
    let (name, part) = (repository.to_string().to_lowercase(), &part.to_lowercase());
    let mut names = tags
        .iter()
        .map(|tag| format!("{name}:{}", tag.to_lowercase()));
    name.contains(part) || names.any(|name| name.contains(part))
}

fn covers(name: &Blocked, repository: &Repository, tags: &[String]) -> bool {
    let spellings = RepositorySpellings::of(repository);
    let mut tags = tags.iter().filter_map(|tag| tag.parse().ok());
    name.covers(&spellings, None) || tags.any(|tag| name.covers(&spellings, Some(&tag)))
}

impl CatalogHolderView {
    /// Whether it holds all blobs.
    pub fn is_complete(&self) -> bool {
        self.blob_mask.iter().all(|held| *held)
    }
}

impl ImageRow {
    pub fn digest(&self) -> Digest {
        self.at.key.digest
    }

    pub fn repository(&self) -> &Repository {
        &self.at.repository
    }

    pub fn private(&self) -> bool {
        self.at.key.private
    }
}

impl std::fmt::Display for ImageCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mark = if self.key.private { "!" } else { "" };
        write!(f, "{}@{}{mark}", self.repository, self.key.digest)
    }
}

impl std::str::FromStr for ImageCursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (text, private) = match text.strip_suffix('!') {
            Some(text) => (text, true),
            None => (text, false),
        };
        let (name, digest) = text.split_once('@').ok_or(())?;
        let (registry, name) = name.split_once('/').ok_or(())?;
        let registry: RegistryName = registry.parse().map_err(|_| ())?;
        let name: RepositoryName = name.parse().map_err(|_| ())?;
        let digest = digest.parse().map_err(|_| ())?;
        Ok(Self {
            repository: Repository { registry, name },
            key: ImageKey { digest, private },
        })
    }
}
