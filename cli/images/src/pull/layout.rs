//! The OCI image-layout directory: what it holds, how blobs get into it, what `index.json` names.
//!
//! Files are written under a temporary name and renamed, so they are always complete. Existing
//! blobs are still verified before reuse, in case of a crash. Interrupted blobs are kept in
//! `.partial` until they are complete.
//!
//! A layout has one entry for each name, so a pull for another platform replaces the first. Until a
//! pull has all its images, the layout has a file `unfinished`, about which `darner import` warns.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use darner_cli_client::created::CreatedPaths;
use darner_cli_client::transfer::{
    ContentVersion, ExpectedContent, Received, TransferSink, blocking,
};
use darner_proto::digest::Digest;
use darner_proto::oci::ImageName;
use darner_service::file_lock::FileLock;
use serde_json::{Value, json};

use super::PullError;
use super::import_index::{self, IMPORT_INDEX};
use super::locked_directory::LockedDirectory;
use super::manifests::RootDescriptor;
use crate::import::layout::UNFINISHED;

/// The version of the layout that this is, by the image specification.
const VERSION: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;
const VERSION_FILE: &str = "oci-layout";
pub(super) const INDEX_FILE: &str = "index.json";
const PARTIAL_DIR: &str = ".partial";
/// Names the image within the layout.
const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// Names the image everywhere; Docker and containerd write and read it.
const FULL_NAME: &str = "io.containerd.image.name";

/// A layout that this process alone writes to.
#[derive(Debug)]
pub(super) struct Layout {
    root: PathBuf,
    /// Runs every change, and cleans up after a pull of an image that does not exist.
    directory: LockedDirectory,
}

/// A blob on its way into the layout.
#[derive(Debug)]
pub(super) struct PartialLayoutBlob<'a> {
    directory: &'a LockedDirectory,
    file: Arc<File>,
    path: PathBuf,
    target: PathBuf,
    received: Received,
}

impl Layout {
    /// Opens the layout in `root`, or makes one where there is nothing.
    pub(super) async fn open(root: &Path) -> Result<Self, PullError> {
        let root = root.to_owned();
        blocking(move || open(root)).await
    }

    /// Keeps the files for a later pull. Called once the image's manifests are known.
    pub(super) fn keep(&self) {
        self.directory.keep_files();
    }

    /// Returns when the next pull can open the layout.
    pub(super) async fn close(self) {
        self.directory.close().await;
    }

    /// Whether the layout has the blob. Reads it to verify the digest.
    pub(super) async fn holds(&self, digest: &Digest, size: u64) -> Result<bool, PullError> {
        let path = self.blob(digest);
        let digest = *digest;
        blocking(move || match fs::metadata(&path) {
            Ok(found) if found.len() == size => {
                let expected = ExpectedContent::exactly(digest, size);
                let read = File::open(&path).and_then(|file| Received::read(file, expected));
                Ok(read.map_err(PullError::file(&path, "read"))?.digest() == digest)
            }
            Ok(_) => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(PullError::file(&path, "read")(error)),
        })
        .await
    }

    /// A small blob that is there and no larger than `limit`, or nothing.
    pub(super) async fn read(&self, digest: &Digest, limit: u64) -> Option<Vec<u8>> {
        let path = self.blob(digest);
        let digest = *digest;
        // On any error the blob is fetched and written again.
        let read = move || {
            let length = fs::metadata(&path).ok()?.len();
            let bytes = (length <= limit).then(|| fs::read(&path).ok()).flatten()?;
            digest.matches(&bytes).then_some(bytes)
        };
        blocking(read).await
    }

    /// Takes a small blob whose bytes have been checked.
    pub(super) async fn put(&self, digest: &Digest, bytes: &[u8]) -> Result<(), PullError> {
        let (path, bytes) = (self.blob(digest), bytes.to_owned());
        let partial = self.partial(digest);
        let written = self.directory.spawn(move |created| {
            make_dir_of(&partial, created)?;
            make_dir_of(&path, created)?;
            if !path.exists() {
                created.file(&path);
            }
            replace(&path, &partial, &bytes)
        });
        written.await
    }

    /// Starts a blob, or resumes what an earlier pull has left of it.
    pub(super) async fn begin(
        &self,
        digest: &Digest,
        size: u64,
    ) -> Result<PartialLayoutBlob<'_>, PullError> {
        let (path, target) = (self.partial(digest), self.blob(digest));
        let opened = self.directory.spawn(move |created| {
            make_dir_of(&path, created)?;
            make_dir_of(&target, created)?;
            for file in [&path, &target] {
                if !file.exists() {
                    created.file(file);
                }
            }
            let failed = |error| PullError::file(&path, "written")(error);
            let mut options = File::options();
            let opened = options
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path);
            let file = opened.map_err(failed)?;
            if file.metadata().map_err(failed)?.len() > size {
                file.set_len(0).map_err(failed)?;
            }
            Ok::<_, PullError>((Arc::new(file), path, target))
        });
        let (file, path, target) = opened.await?;
        // Where reading ends, writing goes on.
        let (reader, expected) = (file.clone(), ExpectedContent::exactly(*digest, size));
        let received = blocking(move || Received::read(&*reader, expected)).await;
        Ok(PartialLayoutBlob {
            directory: &self.directory,
            received: received.map_err(PullError::file(&path, "read"))?,
            file,
            path,
            target,
        })
    }

    /// Adds the image to `index.json`, replacing any entry of the same name. `imported` has the
    /// entries of its [`import_index`], if it needs one.
    pub(super) async fn name(
        &self,
        top: &RootDescriptor,
        image: &ImageName,
        imported: &[Value],
    ) -> Result<(), PullError> {
        let path = self.root.join(INDEX_FILE);
        let partial = self.root.join(PARTIAL_DIR).join(INDEX_FILE);
        let mut entry = entry(top, Some(image));
        if !imported.is_empty() {
            let index = import_index::of(imported).to_string();
            let digest = Digest::sha256(index.as_bytes());
            self.put(&digest, index.as_bytes()).await?;
            entry["annotations"][IMPORT_INDEX] = json!(digest);
        }
        let named = self.directory.spawn(move |created| {
            let mut index = read_index(&path)?;
            let Some(manifests) = manifests(&mut index) else {
                let why = "it has no list of manifests".to_owned();
                return Err(PullError::Damaged { path, why });
            };
            manifests.retain(|other| !same_name(other, &entry));
            manifests.push(entry);
            make_dir_of(&partial, created)?;
            replace(&path, &partial, index.to_string().as_bytes())?;
            // Fails, as intended, while it holds other partial blobs.
            if let Some(dir) = partial.parent() {
                let _ = fs::remove_dir(dir);
            }
            Ok(())
        });
        named.await
    }

    /// The full names in `index.json`, each with its platform or `null`.
    pub(super) async fn platforms_by_name(&self) -> Result<BTreeMap<String, Value>, PullError> {
        let path = self.root.join(INDEX_FILE);
        let mut index = blocking(move || read_index(&path)).await?;
        let entries = manifests(&mut index).into_iter().flatten();
        let named = entries.filter_map(|entry| {
            let name = entry["annotations"][FULL_NAME].as_str()?.to_owned();
            Some((name, entry["platform"].clone()))
        });
        Ok(named.collect())
    }

    /// Marks the layout as lacking images of a list, until [`Self::finish_list`].
    pub(super) async fn begin_list(&self) -> Result<(), PullError> {
        let path = self.root.join(UNFINISHED);
        let marked = self.directory.spawn(move |created| {
            if !path.exists() {
                created.file(&path);
            }
            fs::write(&path, "").map_err(PullError::file(&path, "written"))
        });
        marked.await
    }

    pub(super) async fn finish_list(&self) -> Result<(), PullError> {
        let path = self.root.join(UNFINISHED);
        let remove = move |_: &_| fs::remove_file(&path).map_err(PullError::file(&path, "removed"));
        self.directory.spawn(remove).await
    }

    fn blob(&self, digest: &Digest) -> PathBuf {
        blob_path(&self.root, digest)
    }

    fn partial(&self, digest: &Digest) -> PathBuf {
        let name = format!("{}-{}", digest.algorithm(), digest.hex());
        self.root.join(PARTIAL_DIR).join(name)
    }
}

impl PartialLayoutBlob<'_> {
    /// Moves the blob into the layout. The caller has checked its digest.
    pub(super) async fn finish(self) -> Result<(), PullError> {
        let (path, target) = (self.path, self.target.clone());
        let renamed = self.directory.spawn(|_| fs::rename(path, target)).await;
        renamed.map_err(PullError::file(&self.target, "written"))
    }

    pub(super) async fn discard(self) -> Result<(), PullError> {
        let path = self.path.clone();
        let removed = self.directory.spawn(|_| fs::remove_file(path)).await;
        removed.map_err(PullError::file(&self.path, "removed"))
    }
}

impl TransferSink for PartialLayoutBlob<'_> {
    type Error = PullError;

    fn received(&self) -> &Received {
        &self.received
    }

    async fn restart(&mut self, version: ContentVersion) -> Result<(), PullError> {
        let was_empty = self.received.len() == 0;
        self.received.clear(version);
        // ext4 writes out a truncated file when it is closed.
        if was_empty {
            return Ok(());
        }
        let mut file = self.file.clone();
        let empty = move |_: &_| file.set_len(0).and_then(|()| file.rewind());
        let emptied = self.directory.spawn(empty).await;
        emptied.map_err(PullError::file(&self.path, "emptied"))
    }

    async fn write(&mut self, bytes: &Bytes) -> Result<(), PullError> {
        let (mut file, chunk) = (self.file.clone(), bytes.clone());
        let writing = self.directory.spawn(move |_| file.write_all(&chunk));
        // Hashes during the write. After a failed write the pull ends, so the hash is not used.
        self.received.add(bytes);
        let written = writing.await;
        written.map_err(PullError::file(&self.path, "written"))
    }
}

pub(super) fn blob_path(root: &Path, digest: &Digest) -> PathBuf {
    root.join("blobs")
        .join(digest.algorithm())
        .join(digest.hex())
}

fn open(root: PathBuf) -> Result<Layout, PullError> {
    let created = CreatedPaths::default();
    created
        .directory(&root)
        .map_err(PullError::file(&root, "made"))?;
    let path = root.join(VERSION_FILE);
    let read = |error| PullError::file(&path, "read")(error);
    let is_new = !path.try_exists().map_err(read)?;
    if is_new && fs::read_dir(&root).map_err(read)?.next().is_some() {
        return Err(PullError::NotLayout(root));
    }
    let mut options = File::options();
    let opened = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path);
    let mut file = opened.map_err(PullError::file(&path, "written"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(PullError::InUse(root)),
        Err(TryLockError::Error(error)) => return Err(PullError::file(&path, "locked")(error)),
    }
    let mut text = String::new();
    file.read_to_string(&mut text).map_err(read)?;
    if text.is_empty() {
        created.file(&path);
        let written = file.write_all(VERSION.as_bytes());
        written.map_err(PullError::file(&path, "written"))?;
    } else {
        check_version(&path, &text)?;
    }
    Ok(Layout {
        root,
        directory: LockedDirectory::new(created, FileLock(file)),
    })
}

/// Whether a pull into `root` has left parts of blobs for the next one.
pub(super) fn has_partials(root: &Path) -> bool {
    let entries = fs::read_dir(root.join(PARTIAL_DIR));
    entries.is_ok_and(|mut entries| entries.next().is_some())
}

/// Layouts of a later major version are left as they are.
fn check_version(path: &Path, text: &str) -> Result<(), PullError> {
    let damaged = |why| PullError::Damaged {
        path: path.to_owned(),
        why,
    };
    let value: Value = serde_json::from_str(text).map_err(|error| damaged(error.to_string()))?;
    let version = value["imageLayoutVersion"].as_str().unwrap_or_default();
    if !version.starts_with("1.") {
        let why = format!("it is of version {version:?}, and this binary knows 1.0.0");
        return Err(damaged(why));
    }
    Ok(())
}

fn read_index(path: &Path) -> Result<Value, PullError> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| PullError::Damaged {
            path: path.to_owned(),
            why: error.to_string(),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(import_index::of(&[])),
        Err(error) => Err(PullError::file(path, "read")(error)),
    }
}

fn manifests(index: &mut Value) -> Option<&mut Vec<Value>> {
    index.get_mut("manifests")?.as_array_mut()
}

/// The descriptor of `top`. A referrer has no name.
pub(super) fn entry(top: &RootDescriptor, image: Option<&ImageName>) -> Value {
    let mut entry = json!({
        "mediaType": top.media_type,
        "digest": top.digest.to_string(),
        "size": top.size,
    });
    if let Some(image) = image {
        entry["annotations"] =
            json!({ REF_NAME: image.short_name(), FULL_NAME: image.to_string() });
    }
    if let Some(platform) = &top.platform {
        entry["platform"] = platform.clone();
    }
    entry
}

/// Whether two entries are called the same. One that another tool made has only the short name.
fn same_name(one: &Value, other: &Value) -> bool {
    let annotation =
        |entry: &Value, key: &str| entry["annotations"][key].as_str().map(str::to_owned);
    let (full, others) = (annotation(one, FULL_NAME), annotation(other, FULL_NAME));
    match (full, others) {
        (Some(full), Some(others)) => full == others,
        _ => annotation(one, REF_NAME) == annotation(other, REF_NAME),
    }
}

fn make_dir_of(path: &Path, created: &CreatedPaths) -> Result<(), PullError> {
    match path.parent() {
        Some(dir) => created.directory(dir).map_err(PullError::file(dir, "made")),
        None => Ok(()),
    }
}

fn replace(path: &Path, partial: &Path, bytes: &[u8]) -> Result<(), PullError> {
    let written = fs::write(partial, bytes).and_then(|()| fs::rename(partial, path));
    written.map_err(PullError::file(path, "written"))
}
