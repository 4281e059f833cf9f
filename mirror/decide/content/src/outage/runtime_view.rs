//! What containerd's content folder has, with the names and source labels that containerd had when
//! this process started. Pure.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use darner_mirror_store::TagRecord;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::oci::ImageName;

use crate::held_manifest::HeldManifest;

/// One name of an image in containerd.
#[derive(Debug, Clone)]
pub struct RuntimeImage {
    /// That of its index or manifest.
    pub digest: Digest,
    pub name: ImageName,
    /// When containerd last pulled it under this name, in Unix milliseconds.
    pub pulled_ms: Option<u64>,
}

/// The default one is that of a node which reads no such folder.
#[derive(Debug, Default)]
pub struct RuntimeView {
    folder: Option<PathBuf>,
    files: HashSet<Digest>,
    pub(super) manifests: HashMap<Digest, HeldManifest>,
    labels: Arc<HashMap<Digest, Vec<Repository>>>,
    /// The images that are still there; `None` for a name that differs between containerd's
    /// namespaces. An unknown time is 0.
    pub(super) names: HashMap<(Repository, Reference), Option<TagRecord>>,
    /// For each file, the repositories of the named images that have listed it.
    pub(super) listed_by: HashMap<Digest, Vec<Arc<Repository>>>,
    /// The images that containerd has under no name, such as a host's earlier builds of a tag.
    pub(super) dangling: Arc<HashSet<Digest>>,
}

impl RuntimeView {
    /// The view that follows this one. `labels` must lack each file whose labels are not all known.
    pub fn updated(
        &self,
        (folder, files): (PathBuf, HashSet<Digest>),
        manifests: HashMap<Digest, HeldManifest>,
        labels: Arc<HashMap<Digest, Vec<Repository>>>,
        names: &[RuntimeImage],
    ) -> Self {
        // A base layer outlasts the image that named it, and the runtime does not request it for
        // later ones.
        let mut listed_by = self.listed_by.clone();
        listed_by.retain(|digest, _| files.contains(digest));
        let mut view = Self {
            folder: Some(folder),
            files,
            manifests,
            labels,
            names: HashMap::new(),
            listed_by,
            dangling: Arc::default(),
        };
        for image in names {
            view.add_name(image);
        }
        view
    }

    pub fn with_dangling(self, dangling: Arc<HashSet<Digest>>) -> Self {
        Self { dangling, ..self }
    }

    fn add_name(&mut self, image: &RuntimeImage) {
        let (root, name) = (image.digest, &image.name);
        if !self.manifests.contains_key(&root) {
            return;
        }
        let named = self
            .names
            .entry((name.repository.clone(), name.reference.clone()));
        let named = named.or_insert(Some(TagRecord {
            digest: root,
            checked_ms: 0,
        }));
        named.take_if(|other| other.digest != root);
        if let Some(named) = named {
            named.checked_ms = named.checked_ms.max(image.pulled_ms.unwrap_or(0));
        }
        let (repository, mut unvisited, mut visited) = (
            Arc::new(name.repository.clone()),
            vec![root],
            HashSet::new(),
        );
        while let Some(digest) = unvisited.pop() {
            if !self.files.contains(&digest) || !visited.insert(digest) {
                continue;
            }
            let repositories = self.listed_by.entry(digest).or_default();
            if !repositories.contains(&repository) {
                repositories.push(repository.clone());
            }
            match self.manifests.get(&digest) {
                Some(HeldManifest::Index(entries)) => {
                    unvisited.extend(entries.iter().map(|entry| entry.0))
                }
                Some(HeldManifest::Image(image)) => {
                    unvisited.extend(image.blobs.iter().map(|blob| blob.digest))
                }
                Some(HeldManifest::Other) | None => {}
            }
        }
    }

    pub fn has_folder(&self) -> bool {
        self.folder.is_some()
    }

    pub(super) fn has(&self, digest: &Digest) -> bool {
        self.files.contains(digest)
    }

    pub(crate) fn path(&self, digest: &Digest) -> Option<PathBuf> {
        Some(self.folder.as_ref()?.join(digest.hex()))
    }

    pub(super) fn labels(&self, digest: &Digest) -> &[Repository] {
        self.labels.get(digest).map_or(&[], Vec::as_slice)
    }

    /// containerd's record of a tag, if it stands in for the mirror's `stored` one. Its time is the
    /// end of a pull, which may have got a held tag. So it replaces no record of the same image.
    pub(super) fn newer_tag(
        &self,
        (repository, tag): (&Repository, &Tag),
        stored: Option<&TagRecord>,
    ) -> Option<TagRecord> {
        let name = (repository.clone(), Reference::Tag(tag.clone()));
        self.names.get(&name)?.clone().filter(|named| {
            stored.is_none_or(|stored| {
                stored.checked_ms == 0
                    || stored.digest != named.digest && stored.checked_ms < named.checked_ms
            })
        })
    }

    /// Whether a named image of a repository that is `wanted` lists the file, and all its labels
    /// are `listed`.
    pub(super) fn vouches_for(
        &self,
        digest: &Digest,
        wanted: impl Fn(&Repository) -> bool,
        listed: impl Fn(&Repository) -> bool,
    ) -> bool {
        let (labels, named) = (self.labels(digest), self.listed_by.get(digest));
        named.is_some_and(|all| all.iter().any(|it| wanted(it)))
            && !labels.is_empty()
            && labels.iter().all(listed)
    }
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::holdings::{HeldImageBlob, ImageFacts};

    use super::*;

    fn digest(name: &str) -> Digest {
        Digest::sha256(name.as_bytes())
    }

    fn name(text: &str) -> ImageName {
        format!("r.test/{text}").parse().unwrap()
    }

    /// Has an image `team:1` with three layers, unless it is removed, and a layer that no image
    /// lists.
    fn view(before: &RuntimeView, has_image: bool) -> RuntimeView {
        let blob = |it| HeldImageBlob {
            digest: digest(it),
            size: 1,
            config: false,
        };
        let image = HeldManifest::Image(Arc::new(ImageFacts {
            digest: digest("manifest"),
            platform: String::new(),
            blobs: ["own", "shared", "unlabelled"].map(blob).into(),
        }));
        let (team, bank) = (name("team").repository, name("bank").repository);
        let labels = [
            ("own", vec![team.clone()]),
            ("shared", vec![team.clone(), bank]),
            ("stray", vec![team]),
        ];
        let files = ["own", "shared", "unlabelled", "stray"]
            .into_iter()
            .chain(has_image.then_some("manifest"));
        before.updated(
            (PathBuf::new(), files.map(digest).collect()),
            has_image
                .then_some((digest("manifest"), image))
                .into_iter()
                .collect(),
            Arc::new(labels.map(|(blob, labels)| (digest(blob), labels)).into()),
            &[RuntimeImage {
                digest: digest("manifest"),
                name: name("team:1"),
                pulled_ms: Some(5),
            }],
        )
    }

    fn opens(view: &RuntimeView, blob: &str) -> bool {
        let is_team = |it: &Repository| *it == name("team").repository;
        view.vouches_for(&digest(blob), is_team, is_team)
    }

    #[test]
    fn a_layer_needs_a_named_image_and_only_listed_labels() {
        let view = view(&RuntimeView::default(), true);
        let opened = ["own", "shared", "unlabelled", "stray"].map(|blob| opens(&view, blob));
        assert_eq!(opened, [true, false, false, false]);
    }

    #[test]
    fn a_removed_image_loses_its_name_and_its_remaining_layers_stay_open() {
        let (before, team) = (view(&RuntimeView::default(), true), name("team").repository);
        let (after, tag) = (view(&before, false), "1".parse().unwrap());
        let named = [&before, &after].map(|it| it.newer_tag((&team, &tag), None).is_some());
        assert_eq!(named, [true, false]);
        assert!(opens(&after, "own"));
    }

    #[test]
    fn a_name_replaces_only_an_older_record_of_another_image() {
        let (view, team) = (view(&RuntimeView::default(), true), name("team").repository);
        for (image, checked_ms, expected) in [
            ("other", 4, Some(5)),
            ("other", 6, None),
            ("manifest", 4, None),
        ] {
            let stored = TagRecord {
                digest: digest(image),
                checked_ms,
            };
            let named = view.newer_tag((&team, &"1".parse().unwrap()), Some(&stored));
            assert_eq!(named.map(|it| it.checked_ms), expected, "{stored:?}");
        }
    }
}
