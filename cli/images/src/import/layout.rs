//! The layouts in all paths of the command. They share their blobs, so one may leave out what
//! another has.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::oci::MAX_MANIFEST;
use darner_proto_reports::imports::MAX_IMAGES;
use serde::{Deserialize, Deserializer};

use super::archive::SpoolRoom;
use super::docker::{self, DockerBlob};
use super::files::{
    DOCKER_LIST, FileTree, INDEX, LayoutFile, MAX_LAYOUTS, MAX_LIST, blob_path, joined,
};
use super::names::IndexEntry;
use super::{BundleError, LayoutError};

/// Beside one of these files, an invalid list is damaged. Elsewhere it may be another program's
/// file of the same name.
const MARKERS: [&str; 2] = ["oci-layout", "repositories"];
/// The file that `darner pull` keeps in a layout until it has all images of a list.
pub(crate) const UNFINISHED: &str = "unfinished";

#[derive(Debug, Default)]
pub struct Bundle {
    pub(super) layouts: Vec<Layout>,
    pub(super) warnings: Vec<String>,
    /// The positions in `layouts` of those that have a file for each blob.
    holders: HashMap<Digest, Vec<usize>>,
    /// The folders whose blobs are in `holders`.
    listed: BTreeSet<PathBuf>,
}

/// An OCI image layout, or Docker's archive with the manifests that Darner has made for it.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) path: Arc<str>,
    pub(super) entries: Vec<IndexEntry>,
    files: Arc<FileTree>,
    folder: String,
    /// `None` for an OCI layout.
    docker_blobs: Option<HashMap<Digest, DockerBlob>>,
}

#[derive(Deserialize)]
struct IndexJson {
    #[serde(deserialize_with = "null_as_empty")]
    manifests: Vec<IndexEntry>,
}

/// Go writes an empty list or map as `null`.
pub(super) fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    json: D,
) -> Result<T, D::Error> {
    Option::deserialize(json).map(Option::unwrap_or_default)
}

impl Bundle {
    pub fn open(paths: &[PathBuf], mut room: SpoolRoom) -> Result<Self, BundleError> {
        let mut bundle = Self::default();
        for path in paths {
            let shown = path.to_string_lossy().into();
            bundle
                .add(path, &shown, &mut room)
                .map_err(|cause| cause.at(&shown))?;
        }
        Ok(bundle)
    }

    fn add(
        &mut self,
        path: &Path,
        shown: &Arc<str>,
        room: &mut SpoolRoom,
    ) -> Result<(), LayoutError> {
        let (before, mut skipped) = (self.layouts.len(), Vec::new());
        for files in FileTree::open(path, room, &mut self.warnings)? {
            let (files, earlier) = (Arc::new(files), self.layouts.len());
            for folder in files.folders_with_lists() {
                let is_marked = MARKERS.iter().any(|name| files.has(&folder, name));
                match Layout::read(shown, &files, &folder)? {
                    Ok(layout) => self.push(layout)?,
                    Err(error) if is_marked => return Err(error),
                    Err(error) => skipped.push(error),
                }
                // A layout at the top is all that the folder or archive means.
                if folder.is_empty() && self.layouts.len() > earlier {
                    break;
                }
            }
        }
        match &self.layouts[before..] {
            [] => Err(skipped.into_iter().next().unwrap_or(LayoutError::NoIndex)),
            added if added.iter().all(|it| it.entries.is_empty()) => Err(LayoutError::NoImages),
            _ => {
                self.warnings.extend(
                    skipped
                        .iter()
                        .map(|it| format!("{shown} {it}. That folder is left out")),
                );
                Ok(())
            }
        }
    }

    fn push(&mut self, mut layout: Layout) -> Result<(), LayoutError> {
        if layout.files.has(&layout.folder, UNFINISHED) {
            self.warnings.push(format!(
                "the darner pull that wrote {} did not finish, so images of its list are missing. Run it again",
                layout.path
            ));
        }
        layout.expand_entries(&mut self.warnings)?;
        let digests = match &layout.docker_blobs {
            Some(blobs) => blobs.keys().copied().collect(),
            None => layout.files.blobs_in(&layout.folder, &mut self.listed)?,
        };
        for digest in digests {
            self.holders
                .entry(digest)
                .or_default()
                .push(self.layouts.len());
        }
        self.layouts.push(layout);
        if self.layouts.len() > MAX_LAYOUTS {
            return Err(LayoutError::TooMany(MAX_LAYOUTS, "layouts"));
        }
        if self
            .layouts
            .iter()
            .map(|it| it.entries.len())
            .sum::<usize>()
            > MAX_IMAGES
        {
            return Err(LayoutError::TooMany(MAX_IMAGES, "images"));
        }
        Ok(())
    }

    /// A blob's file, and the path that has it.
    pub fn blob(&self, digest: &Digest) -> Result<Option<(LayoutFile, &Arc<str>)>, BundleError> {
        let in_oci_layout = blob_path(digest);
        for holder in self.holders.get(digest).into_iter().flatten() {
            let Layout {
                path,
                files,
                folder,
                docker_blobs,
                ..
            } = &self.layouts[*holder];
            let name = match docker_blobs.as_ref().map(|blobs| blobs.get(digest)) {
                None => &in_oci_layout,
                Some(Some(DockerBlob::File(name))) => name,
                Some(Some(DockerBlob::Manifest(file))) => return Ok(Some((file.clone(), path))),
                Some(None) => continue,
            };
            if let Some(file) = files.file(folder, name).map_err(|cause| cause.at(path))? {
                return Ok(Some((file, path)));
            }
        }
        Ok(None)
    }
}

impl Layout {
    /// The inner error says why the folder has no list of images. The index comes first, since it
    /// has the registry's digests.
    fn read(
        path: &Arc<str>,
        files: &Arc<FileTree>,
        folder: &str,
    ) -> Result<Result<Self, LayoutError>, LayoutError> {
        let layout = |entries, docker_blobs| Self {
            path: path.clone(),
            entries,
            files: files.clone(),
            folder: folder.to_owned(),
            docker_blobs,
        };
        if let Some(index) = files.file(folder, INDEX)? {
            match index.json::<IndexJson>(&joined(folder, INDEX)?, MAX_LIST) {
                Ok(index) if index.manifests.is_empty() && files.has(folder, DOCKER_LIST) => {}
                index => return Ok(index.map(|it| layout(it.manifests, None))),
            }
        }
        let Some(list) = files.file(folder, DOCKER_LIST)? else {
            return Ok(Err(LayoutError::NoIndex));
        };
        match list.json(&joined(folder, DOCKER_LIST)?, MAX_LIST) {
            Ok(images) => docker::convert(files, folder, images)
                .map(|(entries, blobs)| Ok(layout(entries, Some(blobs)))),
            Err(_) if files.has(folder, "version") => Ok(Err(LayoutError::SkopeoDirectory)),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Replaces each entry that has an [`IndexEntry::import_index`]. A tool that copies the entry
    /// leaves that index behind.
    fn expand_entries(&mut self, warnings: &mut Vec<String>) -> Result<(), LayoutError> {
        let mut bytes = 0;
        for entry in std::mem::take(&mut self.entries) {
            let Some(index) = entry.import_index() else {
                self.entries.push(entry);
                continue;
            };
            let name = blob_path(&index);
            let Some(file) = self.files.file(&self.folder, &name)? else {
                warnings.push(format!(
                    "{} lacks {name}, so {} is imported without its index and signatures",
                    self.path, entry.digest
                ));
                self.entries.push(entry);
                continue;
            };
            if !index.matches(&file.read_at(0, MAX_MANIFEST)?) {
                return Err(LayoutError::WrongDigest(index.to_string()));
            }
            bytes += file.size;
            if bytes > MAX_LIST as u64 {
                return Err(LayoutError::TooMany(
                    MAX_LIST >> 20,
                    "MiB for lists of images",
                ));
            }
            self.entries
                .extend(file.json::<IndexJson>(&name, MAX_MANIFEST)?.manifests);
        }
        Ok(())
    }

    pub(super) fn has_made_manifests(&self) -> bool {
        self.docker_blobs.is_some()
    }

    pub(super) fn is_of_zarf(&self) -> bool {
        self.files.has(&self.folder, "../zarf.yaml")
    }
}
