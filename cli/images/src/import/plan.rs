//! Decides which entries of a bundle become images, and under which names.
//!
//! Many entries only belong to another one: its platforms, its referrers, its signatures, or the
//! index that it is from. They need no name. Any other entry without a name is reported, and fails
//! the import only if no entry has one.
//!
//! A name without a registry is Docker Hub's. An entry with only containerd's note of its
//! repository is imported by its digest, and so is one whose tag a later entry has too.
//! `app:1@sha256:…` also gets the tag, unless another entry is named `app:1`. A second import of an
//! index adds its platforms and signatures to those that the cluster has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::{Repository, Tag};
use darner_proto_reports::imports::{
    ImportLists, ImportedContent, ImportedImage, MAX_CONTENTS, TagChange, some_names,
};

use super::contents::{ContentSources, ContentTree};
use super::layout::Layout;
use super::names::{self, EntryName, GivenName};
use super::{BundleError, LayoutError};

#[derive(Debug, Default)]
pub struct ImportPlan {
    pub images: Vec<ImportedImage>,
    pub warnings: Vec<String>,
}

struct PlannedEntry<'a> {
    layout: &'a Layout,
    digest: Digest,
    name: EntryName,
    is_renamed: bool,
}

struct ImportPlanner<'a> {
    sources: &'a ContentSources<'a>,
    tags: TagChange,
    /// By the digests of the entries.
    trees: BTreeMap<Digest, ContentTree>,
    /// The entries that refer to each manifest.
    referrers: BTreeMap<Digest, Vec<Digest>>,
    /// By name, each with whether `--name` has given it.
    images: BTreeMap<String, (ImportedImage, bool)>,
    /// The repositories in which `images` have each manifest.
    repositories: BTreeMap<Digest, BTreeSet<Repository>>,
    /// The contents of `trees` and `images`.
    contents: usize,
    warnings: Vec<String>,
}

pub fn plan(
    sources: &ContentSources<'_>,
    given: Option<&GivenName>,
    tags: TagChange,
) -> Result<ImportPlan, BundleError> {
    let mut planner = ImportPlanner {
        sources,
        tags,
        trees: BTreeMap::new(),
        referrers: BTreeMap::new(),
        images: BTreeMap::new(),
        repositories: BTreeMap::new(),
        contents: 0,
        warnings: sources.bundle.warnings.clone(),
    };
    let mut entries = planner.read_entries(given.is_some())?;
    if let Some(given) = given {
        planner.rename(&mut entries, given);
    }
    // The last entry gets the tag. A pinned name may be of an image that the tag has meant long
    // ago.
    entries.sort_by_key(|it| it.name.pinned.is_none());
    for entry in &entries {
        if let Some(repository) = &entry.name.repository
            && (entry.name.tag.is_some() || entry.name.pinned.is_some() || entry.is_renamed)
        {
            planner.add(entry, repository.clone(), entry.name.tag.clone())?;
        }
    }
    // Signatures come last, since their subjects may be among the others.
    entries.sort_by_key(|it| (it.name.subject().is_some(), it.name.pulled_from.is_none()));
    for entry in &entries {
        planner.add_by_relation(entry)?;
    }
    planner.finish(&entries)
}

impl<'a> ImportPlanner<'a> {
    /// An entry that is not whole fails the import if it has a name. Otherwise it gets no tree.
    fn read_entries(&mut self, has_given_name: bool) -> Result<Vec<PlannedEntry<'a>>, BundleError> {
        let mut entries = Vec::new();
        for layout in &self.sources.bundle.layouts {
            let path = &layout.path;
            for (entry, name) in layout
                .entries
                .iter()
                .zip(names::of_entries(&layout.entries, layout.is_of_zarf()))
            {
                let digest = entry.digest;
                if let Some(missing) = self.read_tree(digest, path)?
                    && (name.repository.is_some() || name.tag.is_some() || has_given_name)
                {
                    return Err(LayoutError::Missing {
                        missing: missing.to_string(),
                        needed_by: name.label,
                    }
                    .at(path));
                }
                entries.push(PlannedEntry {
                    layout,
                    digest,
                    name,
                    is_renamed: false,
                });
            }
        }
        Ok(entries)
    }

    /// Returns the digest that is missing for it.
    fn read_tree(&mut self, root: Digest, path: &Arc<str>) -> Result<Option<Digest>, BundleError> {
        if self.trees.contains_key(&root) {
            return Ok(None);
        }
        let tree = match self.sources.tree(&root, path)? {
            Ok(tree) => tree,
            Err(missing) => return Ok(Some(missing)),
        };
        self.count(tree.len(), path)?;
        if let Some(subject) = tree[&root].subject {
            self.referrers.entry(subject).or_default().push(root);
        }
        self.trees.insert(root, tree);
        Ok(None)
    }

    /// Bounds the memory. A content may be in the tree of its platform, in that of its index, and
    /// in an image.
    fn count(&mut self, contents: usize, path: &Arc<str>) -> Result<(), BundleError> {
        self.contents += contents;
        if self.contents > 3 * MAX_CONTENTS {
            return Err(LayoutError::TooMany(MAX_CONTENTS, "manifests and blobs").at(path));
        }
        Ok(())
    }

    /// Gives the name to the only image. Of several images, it gives it to those without a
    /// repository.
    fn rename(&mut self, entries: &mut [PlannedEntry<'_>], GivenName(repository, tag): &GivenName) {
        let below = self
            .trees
            .iter()
            .flat_map(|(root, tree)| tree.keys().filter(move |it| *it != root));
        let below: BTreeSet<_> = below.collect();
        let is_attached = |entry: &PlannedEntry<'_>| {
            let refers_to = self
                .trees
                .get(&entry.digest)
                .and_then(|tree| tree[&entry.digest].subject);
            entry.name.subject().is_some()
                || refers_to.is_some_and(|it| below.contains(&it) || self.trees.contains_key(&it))
        };
        let is_image =
            |entry: &PlannedEntry<'_>| !is_attached(entry) && !below.contains(&entry.digest);
        let is_alone =
            BTreeSet::from_iter(entries.iter().filter(|it| is_image(it)).map(|it| it.digest)).len()
                <= 1;
        for entry in entries.iter_mut() {
            let is_named = entry.name.tag.is_some() || entry.name.pinned.is_some();
            // Among several images, a signature follows its subject.
            let is_open =
                is_alone || (entry.name.repository.is_none() && entry.name.subject().is_none());
            if is_open && (is_named || is_image(entry)) {
                entry.is_renamed = true;
                entry.name.repository = Some(repository.clone());
                if tag.is_some() && is_image(entry) {
                    entry.name.tag.clone_from(tag);
                }
            }
        }
        if !entries.iter().any(|it| it.is_renamed) {
            self.warnings.push(
                "--name is not used: there are several images, and each has a name of its own"
                    .to_owned(),
            );
        }
    }

    /// Puts a signature where its subject is, and an index where its platforms are.
    fn add_by_relation(&mut self, entry: &PlannedEntry<'_>) -> Result<(), BundleError> {
        let (name, Some(tree)) = (&entry.name, self.trees.get(&entry.digest)) else {
            return Ok(());
        };
        let of = |digest: &Digest| self.repositories.get(digest).cloned().unwrap_or_default();
        let repositories = match (
            name.subject(),
            name.repository.as_ref().or(name.pulled_from.as_ref()),
        ) {
            (Some(subject), None) => of(&subject),
            _ if name.tag.is_some() || self.repositories.contains_key(&entry.digest) => {
                return Ok(());
            }
            (_, Some(own)) => BTreeSet::from([own.clone()]),
            (None, None) => tree.keys().flat_map(of).collect(),
        };
        repositories
            .into_iter()
            .try_for_each(|it| self.add(entry, it, name.tag.clone()))
    }

    fn add(
        &mut self,
        entry: &PlannedEntry<'_>,
        repository: Repository,
        tag: Option<Tag>,
    ) -> Result<(), BundleError> {
        let (path, digest) = (&entry.layout.path, entry.digest);
        let contents = self.with_referrers(&digest);
        self.count(contents.len(), path)?;
        for manifest in contents.iter().filter(|it| it.is_manifest()) {
            self.repositories
                .entry(manifest.digest)
                .or_default()
                .insert(repository.clone());
        }
        let image = ImportedImage {
            repository,
            tag,
            digest,
            changed_ms: 0,
            removed_ms: None,
            contents,
        };
        let name = image.to_string();
        if let Some((mut earlier, was_renamed)) =
            self.images.remove(&name).filter(|it| it.0.digest != digest)
        {
            if was_renamed || entry.is_renamed {
                return Err(LayoutError::SameName(name).at(path));
            }
            if self.tags == TagChange::KeepPlatforms {
                earlier
                    .check_successor(&image)
                    .map_err(|cause| LayoutError::invalid("image", cause).at(path))?;
            }
            earlier.tag = None;
            self.warnings.push(format!("two images are named {name}. The tag resolves to {digest}, and the other is imported as {earlier}"));
            self.images.insert(earlier.to_string(), (earlier, false));
        }
        self.images.insert(name, (image, entry.is_renamed));
        Ok(())
    }

    /// A referrer may have referrers of its own, such as the signature of a bill of materials.
    fn with_referrers(&self, root: &Digest) -> Vec<ImportedContent> {
        let (mut all, mut pending) = (BTreeMap::new(), vec![root]);
        while let Some(root) = pending.pop() {
            for (digest, content) in self.trees.get(root).into_iter().flatten() {
                if all.insert(digest, content).is_none() {
                    pending.extend(self.referrers.get(digest).into_iter().flatten());
                }
            }
        }
        all.into_values().cloned().collect()
    }

    fn finish(mut self, entries: &[PlannedEntry<'_>]) -> Result<ImportPlan, BundleError> {
        let images = Vec::from_iter(self.images.into_values().map(|it| it.0));
        for PlannedEntry {
            layout,
            digest,
            name,
            ..
        } in entries
        {
            if name
                .pinned
                .is_some_and(|it| !self.repositories.contains_key(&it))
            {
                self.warnings.push(format!(
                    "{} has {} only as {digest}, so a pull by the pinned digest will fail",
                    layout.path, name.label
                ));
            }
            let has_lost_tag =
                name.repository.is_none() && name.tag.is_some() && name.subject().is_none();
            if has_lost_tag || !self.repositories.contains_key(digest) {
                let unnamed = LayoutError::Unnamed(name.label.clone()).at(&layout.path);
                if images.is_empty() {
                    return Err(unnamed);
                }
                self.warnings
                    .push(format!("{unnamed}. That entry is left out"));
            }
        }
        let made = BTreeSet::from_iter(
            entries
                .iter()
                .filter(|it| it.layout.has_made_manifests())
                .map(|it| it.digest),
        );
        let made = some_names(images.iter().filter(|it| made.contains(&it.digest)));
        if !made.is_empty() {
            self.warnings.push(format!("Docker's archive has no manifest for {made}, so Darner has made one. Pinned digests and signatures do not match it: its digest is not the registry's"));
        }
        // The limits are known before any byte is sent.
        if let Err(cause) = ImportLists::default().add(images.clone(), TagChange::Replace, 0) {
            let paths = BTreeSet::from_iter(entries.iter().map(|it| &it.layout.path));
            return Err(LayoutError::invalid("image", cause).at(&some_names(paths).into()));
        }
        Ok(ImportPlan {
            images,
            warnings: self.warnings,
        })
    }
}
