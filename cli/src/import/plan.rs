//! Finds the images of a layout, with their names, platforms and referrers, and checks that each is whole.

use std::collections::{BTreeMap, BTreeSet};

use darner_proto::digest::Digest;
use darner_proto::imports::{
    ImportLists, ImportedContent, ImportedImage, MAX_IMAGE_CONTENTS, MAX_IMAGES, TagChange,
    platform_of_config,
};
use darner_proto::invalid::Invalid;
use darner_proto::name::{Repository, Tag};
use darner_proto::oci::{ImageName, MAX_MANIFEST, Manifest, ManifestShape};
use serde::Deserialize;

use super::LayoutError;
use super::layout::{Layout, LayoutName};

/// Has the whole name, in the layouts of Docker and containerd.
const FULL_NAME: &str = "io.containerd.image.name";
/// Has a tag or the whole name.
const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// `cosign save` names its entries only by their kind. In a registry they have tags with these endings.
const COSIGN_KINDS: [(&str, &str); 2] = [
    ("dev.cosignproject.cosign/sigs", "sig"),
    ("dev.cosignproject.cosign/atts", "att"),
];

/// The value of `--name`: a repository, and a tag if one was written.
#[derive(Debug, Clone)]
pub(crate) struct GivenName(Repository, Option<Tag>);

#[derive(Deserialize)]
struct IndexJson {
    manifests: Option<Vec<IndexEntryJson>>,
}

#[derive(Deserialize)]
struct IndexEntryJson {
    digest: Digest,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct SubjectJson {
    subject: Option<DigestJson>,
}

#[derive(Deserialize)]
struct DigestJson {
    digest: Digest,
}

/// The manifests and blobs below one entry of the index.
type ContentTree = BTreeMap<Digest, ImportedContent>;

impl std::str::FromStr for GivenName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let name: ImageName = text.parse()?;
        let last = text.split('@').next().and_then(|it| it.rsplit('/').next());
        let tag = last.and_then(|it| it.split_once(':')?.1.parse().ok());
        Ok(Self(name.repository, tag))
    }
}

/// `given` replaces the repository of every image, and the tag too if it has one. Blocks.
pub(crate) fn images(
    layout: &Layout,
    given: Option<&GivenName>,
) -> Result<Vec<ImportedImage>, LayoutError> {
    let entries = index(layout)?;
    let mut trees = BTreeMap::new();
    for IndexEntryJson { digest, .. } in &entries {
        if !trees.contains_key(digest) {
            trees.insert(*digest, tree(layout, digest)?);
        }
    }
    // Some programs also list the platforms and referrers of an image, without names.
    let below = |(root, tree): (&Digest, &ContentTree)| {
        Vec::from_iter(tree.keys().copied().filter(|it| it != root))
    };
    let listed: BTreeSet<_> = trees.iter().flat_map(below).collect();
    let mut referrers: BTreeMap<Digest, Vec<&ContentTree>> = BTreeMap::new();
    for (root, tree) in &trees {
        if let Some(subject) = tree[root].subject {
            referrers.entry(subject).or_default().push(tree);
        }
    }
    let mut images: BTreeMap<String, ImportedImage> = BTreeMap::new();
    for entry in &entries {
        let (digest, tree) = (entry.digest, &trees[&entry.digest]);
        let is_part = |digest: &Digest| listed.contains(digest) || trees.contains_key(digest);
        let belongs_to_another =
            listed.contains(&digest) || tree[&digest].subject.is_some_and(|it| is_part(&it));
        if belongs_to_another && entry.written_name().is_none() {
            continue;
        }
        let GivenName(repository, tag) = entry.name(given, &entries[0].digest)?;
        let image = ImportedImage {
            repository,
            tag,
            digest,
            changed_ms: 0,
            removed_ms: None,
            contents: with_referrers(tree, &referrers),
        };
        let name = image.to_string();
        if images
            .insert(name.clone(), image)
            .is_some_and(|other| other.digest != digest)
        {
            return Err(LayoutError::SameName(name));
        }
    }
    let images = Vec::from_iter(images.into_values());
    // The limits are known before any byte is sent.
    ImportLists::default()
        .add(images.clone(), TagChange::Replace, 0)
        .map_err(invalid("image"))?;
    if images.is_empty() {
        return Err(LayoutError::NoImages);
    }
    Ok(images)
}

fn index(layout: &Layout) -> Result<Vec<IndexEntryJson>, LayoutError> {
    let Some(file) = layout.file(LayoutName::Index)? else {
        return Err(match layout.file(LayoutName::DockerManifest)? {
            Some(_) => LayoutError::OldDockerFormat,
            None => LayoutError::NoIndex,
        });
    };
    let wrong = |why: String| invalid("index.json")(Invalid::new("index", why));
    let parsed = serde_json::from_slice::<IndexJson>(&file.read(0, 2 * MAX_MANIFEST)?);
    let entries = parsed.map_err(|error| {
        wrong(format!(
            "it is no index at line {}, column {}",
            error.line(),
            error.column()
        ))
    })?;
    match entries.manifests.unwrap_or_default() {
        entries if entries.len() > MAX_IMAGES => {
            Err(wrong(format!("it has more than {MAX_IMAGES} entries")))
        }
        entries => Ok(entries),
    }
}

fn invalid(name: impl ToString) -> impl FnOnce(Invalid) -> LayoutError {
    move |cause| LayoutError::Invalid {
        name: name.to_string(),
        cause,
    }
}

impl IndexEntryJson {
    fn written_name(&self) -> Option<&str> {
        let name = self.annotations.get(FULL_NAME);
        name.or(self.annotations.get(REF_NAME)).map(String::as_str)
    }

    fn name(&self, given: Option<&GivenName>, first: &Digest) -> Result<GivenName, LayoutError> {
        let written = self.written_name();
        let own = written
            .filter(|it| it.contains(['/', ':']))
            .map(str::parse::<GivenName>);
        let own = own.transpose().map_err(invalid("name of an image"))?;
        let own_tag = own
            .as_ref()
            .map_or_else(|| written?.parse().ok(), |it| it.1.clone());
        let kind = COSIGN_KINDS
            .iter()
            .find(|(kind, _)| self.annotations.get("kind").is_some_and(|it| it == kind));
        let cosign_tag =
            kind.and_then(|(_, end)| format!("sha256-{}.{end}", first.hex()).parse().ok());
        let signature_tag = cosign_tag.or(own_tag
            .clone()
            .filter(|it: &Tag| it.as_str().starts_with("sha256-")));
        let unnamed = || {
            LayoutError::Unnamed(
                written.map_or(self.digest.to_string(), |it| format!("the image {it:?}")),
            )
        };
        let GivenName(repository, tag) = given.cloned().or(own).ok_or_else(unnamed)?;
        Ok(GivenName(repository, signature_tag.or(tag).or(own_tag)))
    }
}

/// An index may list platforms that the layout lacks, as the export of a node's images does. It must have one.
fn tree(layout: &Layout, root: &Digest) -> Result<ContentTree, LayoutError> {
    let missing = |missing: &Digest, needed_by: &Digest| LayoutError::Missing {
        missing: Box::new(*missing),
        needed_by: needed_by.to_string(),
    };
    let (mut tree, mut pending, mut seen) = (ContentTree::new(), vec![*root], BTreeSet::new());
    let (mut has_image, mut absent) = (false, None);
    while let Some(digest) = pending.pop() {
        // Too many are refused later, with the image's name.
        if !seen.insert(digest) || tree.len() > MAX_IMAGE_CONTENTS {
            continue;
        }
        let Some((mut content, manifest)) = read_manifest(layout, &digest)? else {
            absent = Some(missing(&digest, root));
            continue;
        };
        if let Some(config) = manifest.config() {
            let Some(file) = layout.file(LayoutName::Blob(config.digest))? else {
                absent = Some(missing(&config.digest, &digest));
                continue;
            };
            content.platform = platform_of_config(&file.read(0, MAX_MANIFEST)?);
        }
        for blob in manifest.blobs() {
            let file = layout.file(LayoutName::Blob(blob.digest))?;
            if file.ok_or_else(|| missing(&blob.digest, &digest))?.size != blob.size {
                return Err(LayoutError::WrongDigest(Box::new(blob.digest)));
            }
            tree.entry(blob.digest).or_insert(ImportedContent {
                digest: blob.digest,
                size: blob.size,
                media_type: None,
                subject: None,
                platform: None,
            });
        }
        has_image |= manifest.manifests().next().is_none();
        pending.extend(manifest.manifests().map(|entry| entry.digest));
        tree.insert(digest, content);
    }
    match absent {
        Some(error) if !has_image => Err(error),
        _ => Ok(tree),
    }
}

fn read_manifest(
    layout: &Layout,
    digest: &Digest,
) -> Result<Option<(ImportedContent, Manifest)>, LayoutError> {
    let Some(file) = layout.file(LayoutName::Blob(*digest))? else {
        return Ok(None);
    };
    let bytes = file.read(0, MAX_MANIFEST + 1)?;
    if bytes.len() <= MAX_MANIFEST && !digest.matches(&bytes) {
        return Err(LayoutError::WrongDigest(Box::new(*digest)));
    }
    let name = format!("manifest {digest}");
    let mut manifest = Manifest::parse(&bytes).map_err(invalid(&name))?;
    if let Some(left_out) = manifest.left_out.take() {
        return Err(invalid(name)(left_out));
    }
    let shape = ManifestShape::of(&bytes);
    let media_type = shape.as_ref().and_then(ManifestShape::media_type);
    let untyped = || invalid(name)(Invalid::new("media type", "is missing"));
    let subject = serde_json::from_slice::<SubjectJson>(&bytes).ok();
    let content = ImportedContent {
        digest: *digest,
        size: file.size,
        media_type: Some(media_type.ok_or_else(untyped)?.to_owned()),
        subject: subject.and_then(|it| Some(it.subject?.digest)),
        platform: None,
    };
    Ok(Some((content, manifest)))
}

/// A referrer may have referrers of its own, such as the signature of a bill of materials.
fn with_referrers(
    tree: &ContentTree,
    referrers: &BTreeMap<Digest, Vec<&ContentTree>>,
) -> Vec<ImportedContent> {
    let (mut all, mut pending) = (BTreeMap::new(), vec![tree]);
    while let Some(tree) = pending.pop() {
        for (digest, content) in tree {
            if all.insert(digest, content).is_none() {
                pending.extend(referrers.get(digest).into_iter().flatten());
            }
        }
    }
    all.into_values().cloned().collect()
}
