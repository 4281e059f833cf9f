//! Records what was changed on the host, so that it can be undone: the files, their original
//! contents, and the changes in progress.
//!
//! The journal is one file that is replaced atomically; the original contents are in separate files
//! named by their digests. The changes of an unfinished run are `pending`, and the next run rolls
//! them back.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use darner_proto::digest::Digest;
use darner_service::file_lock::FileLock;
use serde::{Deserialize, Serialize};

use crate::choices::SetupChoices;
use crate::file_kind::FileKind;
use crate::host::{FileState, HostRoot};
use crate::step::FileStep;

/// The version of the journal's format. Format 1 has no choices. Journals of a later version are
/// not touched.
const FORMAT: u32 = 2;
const FILE: &str = "journal.json";
const BACKUPS: &str = "backups";
/// Backups whose journal was lost.
const ORPHANS: &str = "backups-without-journal";
const LOCK: &str = "lock";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetupJournal {
    format: u32,
    /// The flags of the runs so far; `None` before the first that has saved them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) choices: Option<SetupChoices>,
    /// The changed files by their path on the host.
    pub(crate) files: BTreeMap<PathBuf, JournalEntry>,
    /// The changes of an unfinished run, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pending: Vec<RecordedChange>,
}

/// A file that darner created or edited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct JournalEntry {
    /// The name of the runtime that reads it.
    pub(crate) runtime: String,
    pub(crate) kind: FileKind,
    /// The URL of the mirror that it names.
    pub(crate) mirror: String,
    /// The contents without darner's changes; `None` if the file did not exist.
    pub(crate) original: Option<Backup>,
    /// The digest of the contents that darner wrote.
    pub(crate) written: String,
    /// Directories that were created for it, outermost first.
    pub(crate) directories: Vec<PathBuf>,
}

/// A reference to a file's contents in the backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Backup {
    /// sha256 in hexadecimal digits.
    pub(crate) digest: String,
    pub(crate) mode: u32,
    pub(crate) user: u32,
    pub(crate) group: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecordedChange {
    pub(crate) path: PathBuf,
    pub(crate) before: Option<Backup>,
    pub(crate) after: Option<Backup>,
    /// Directories to create for it, outermost first.
    pub(crate) makes: Vec<PathBuf>,
    /// Directories to remove with it, outermost first.
    pub(crate) drops: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("{path} cannot be read or written; run this as root")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "{path} is damaged; the original files are in {BACKUPS} beside it. To begin again, remove it; they are then moved to {ORPHANS}"
    )]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error(
        "{path} has format {format}, and this version of darner reads up to {FORMAT}; use the version that wrote it"
    )]
    Format { path: PathBuf, format: u32 },
    #[error("another `darner setup` or `darner teardown` is running; wait until it has ended")]
    Busy,
    #[error("the backup {0} is missing or damaged; nothing was changed")]
    Backup(PathBuf),
}

impl Default for SetupJournal {
    fn default() -> Self {
        Self {
            format: FORMAT,
            choices: None,
            files: BTreeMap::new(),
            pending: Vec::new(),
        }
    }
}

impl SetupJournal {
    pub(crate) fn set_choices(&mut self, choices: SetupChoices) {
        (self.format, self.choices) = (FORMAT, Some(choices));
    }
}

impl JournalError {
    pub(crate) fn needs_root(&self) -> bool {
        matches!(self, Self::File { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }
}

impl Backup {
    pub(crate) fn of(state: &FileState) -> Self {
        Self {
            digest: digest(&state.bytes),
            mode: state.mode,
            user: state.user,
            group: state.group,
        }
    }
}

/// The directory of the journal and the backups.
#[derive(Debug)]
pub(crate) struct JournalDirectory {
    directory: PathBuf,
    /// Held until this is dropped; `None` if opened for reading only.
    _lock: Option<FileLock>,
}

impl JournalDirectory {
    /// Locks the directory for this process, and creates it if it is missing.
    pub(crate) fn lock(host: &HostRoot, directory: &Path) -> Result<Self, JournalError> {
        let directory = host.resolve(directory);
        let failed = |source| JournalError::File {
            path: directory.clone(),
            source,
        };
        let mut builder = fs::DirBuilder::new();
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&directory).map_err(failed)?;
        let file = File::create(directory.join(LOCK)).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Err(JournalError::Busy),
            Err(fs::TryLockError::Error(error)) => return Err(failed(error)),
        }
        // The process that held the lock removes its file at the end, and the next process creates
        // another.
        let mine = file.metadata().map_err(failed)?.ino();
        if fs::metadata(directory.join(LOCK)).is_ok_and(|existing| existing.ino() != mine) {
            return Err(JournalError::Busy);
        }
        Ok(Self {
            directory,
            _lock: Some(FileLock(file)),
        })
    }

    /// Opens the directory for reading only.
    pub(crate) fn open_read_only(host: &HostRoot, directory: &Path) -> Self {
        Self {
            directory: host.resolve(directory),
            _lock: None,
        }
    }

    pub(crate) fn load(&self) -> Result<SetupJournal, JournalError> {
        let path = self.directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(SetupJournal::default());
            }
            Err(source) => return Err(JournalError::File { path, source }),
        };
        let damaged = |path: PathBuf, source| JournalError::Damaged { path, source };
        let value: serde_json::Value =
            serde_json::from_slice(&text).map_err(|source| damaged(path.clone(), source))?;
        let format = value["format"].as_u64().unwrap_or_default();
        if !(1..=u64::from(FORMAT)).contains(&format) {
            let format = u32::try_from(format).unwrap_or(u32::MAX);
            return Err(JournalError::Format { path, format });
        }
        serde_json::from_value(value).map_err(|source| damaged(path, source))
    }

    /// Whether a journal was saved. That happens before the first backup is made.
    pub(crate) fn has_journal(&self) -> bool {
        self.directory.join(FILE).exists()
    }

    /// Moves backups without a journal out of the way of [`Self::tidy`]: they may be the only
    /// originals.
    pub(crate) fn keep_orphans(&self) -> Result<(), JournalError> {
        let backups = self.directory.join(BACKUPS);
        if self.has_journal() || !backups.exists() {
            return Ok(());
        }
        let path = self.directory.join(ORPHANS);
        let moved = fs::read_dir(backups).and_then(|mut files| {
            fs::create_dir_all(&path)?;
            files.try_for_each(|file| {
                file.and_then(|file| fs::rename(file.path(), path.join(file.file_name())))
            })
        });
        moved.map_err(|source| JournalError::File { path, source })
    }

    /// The steps that replace the saved journal.
    pub(crate) fn save(&self, journal: &SetupJournal) -> Vec<FileStep> {
        // Cannot fail, since all keys are paths or strings.
        let text = serde_json::to_vec_pretty(journal).unwrap_or_default();
        let file = FileState {
            mode: 0o600,
            bytes: text,
            ..FileState::new("")
        };
        FileStep::replace(self.directory.join(FILE), file).into()
    }

    /// The steps that add contents to the backups.
    pub(crate) fn keep(&self, bytes: &[u8]) -> Vec<FileStep> {
        let path = self.backup(&digest(bytes));
        if fs::read(&path).is_ok_and(|existing| existing == bytes) {
            return Vec::new();
        }
        let file = FileState {
            mode: 0o600,
            bytes: bytes.to_vec(),
            ..FileState::new("")
        };
        let [write, put] = FileStep::replace(path, file);
        vec![
            FileStep::MakeDirectory(self.directory.join(BACKUPS)),
            write,
            put,
        ]
    }

    /// Reads a file from the backups.
    pub(crate) fn restore(&self, saved: &Backup) -> Result<FileState, JournalError> {
        let path = self.backup(&saved.digest);
        match fs::read(&path) {
            Ok(bytes) if digest(&bytes) == saved.digest => Ok(FileState {
                bytes,
                mode: saved.mode,
                user: saved.user,
                group: saved.group,
            }),
            _ => Err(JournalError::Backup(path)),
        }
    }

    /// The contents of a file that darner created; `None` if an earlier version wrote the journal
    /// and kept no copy.
    pub(crate) fn written(&self, entry: &JournalEntry) -> Option<FileState> {
        let bytes = fs::read(self.backup(&entry.written)).ok()?;
        let is_whole = entry.kind == FileKind::Own && digest(&bytes) == entry.written;
        is_whole.then(|| FileState {
            bytes,
            ..FileState::new("")
        })
    }

    /// The steps that remove backups which the journal no longer refers to.
    pub(crate) fn tidy(&self, journal: &SetupJournal) -> Vec<FileStep> {
        let entries = journal.files.values();
        let digests = entries.flat_map(|entry| {
            let original = entry.original.iter().map(|saved| &saved.digest);
            let written = (entry.kind == FileKind::Own).then_some(&entry.written);
            original.chain(written)
        });
        let pending = journal.pending.iter();
        let digests =
            digests.chain(pending.filter_map(|change| Some(&change.before.as_ref()?.digest)));
        let needed: Vec<_> = digests.map(|digest| self.backup(digest)).collect();
        let backups = self.directory.join(BACKUPS);
        let existing = fs::read_dir(&backups).into_iter().flatten();
        let existing = existing.filter_map(|entry| Some(entry.ok()?.path()));
        let mut steps: Vec<_> = existing
            .filter(|path| !needed.contains(path))
            .map(FileStep::Remove)
            .collect();
        steps.push(FileStep::clear(&self.directory.join(FILE)));
        steps.push(FileStep::RemoveDirectory(backups));
        steps
    }

    /// The steps that remove everything once no file is changed any more.
    pub(crate) fn leave(&self, journal: &SetupJournal) -> Vec<FileStep> {
        let mut steps = self.tidy(journal);
        if journal.files.is_empty() && journal.pending.is_empty() {
            steps.push(FileStep::Remove(self.directory.join(FILE)));
            steps.push(FileStep::Remove(self.directory.join(LOCK)));
            steps.push(FileStep::RemoveDirectory(self.directory.clone()));
        }
        steps
    }

    /// Digests come from the journal, which may be damaged: an invalid one must not become another
    /// path.
    fn backup(&self, digest: &str) -> PathBuf {
        let digits = digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        let name = if digits && !digest.is_empty() {
            digest
        } else {
            "none"
        };
        self.directory.join(BACKUPS).join(name)
    }
}

pub(crate) fn digest(bytes: &[u8]) -> String {
    Digest::sha256(bytes).hex()
}
