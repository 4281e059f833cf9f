//! Compares the files on the host with those wanted, and plans the changes. Only reads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::ca_file;
use crate::choices::{SetupChoices, from_files};
use crate::edit::{EditError, hosts, json, line_endings, yaml};
use crate::file_kind::FileKind;
use crate::host::{FileState, HostError, HostRoot};
use crate::host_list::HOSTS_FILE;
use crate::journal::{
    Backup, JournalDirectory, JournalEntry, JournalError, RecordedChange, SetupJournal, digest,
};

/// The beginning of the first line of every file that darner creates; the rest differs between
/// versions.
pub(crate) const OURS: &str = "# Written by `darner setup";

/// The files that a runtime needs.
#[derive(Debug, Default)]
pub(crate) struct RuntimePlan {
    pub(crate) files: Vec<TargetFile>,
    pub(crate) notes: Vec<String>,
    /// What does not work as the user expects, and what to do.
    pub(crate) warnings: Vec<String>,
    /// Registries for which settings of other programs or people bypass the mirror.
    pub(crate) not_mirrored: Vec<String>,
    /// Registries for which the existing settings name the mirror already.
    pub(crate) mirrored: Vec<String>,
}

/// How a file is to be changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Edit {
    /// Create the file with this text.
    Own(String),
    /// Make this text the contents of a copy of the mirror's CA certificate.
    Authority(String),
    /// Add these tables around the other hosts.
    Hosts(hosts::AddedTables),
    /// Add these entries of the mirror at this URL to `registry-mirrors`.
    DaemonJson(json::DockerEntries, String),
    /// Replace containerd's configuration by this text, which has the key for the directory of host
    /// files.
    ContainerdConfig(String),
    /// The same for nerdctl.
    NerdctlConfig(String),
    /// Replace `registries.conf` by this text, which has the mirror's tables.
    RegistriesConf(String),
    /// Add the mirror for these registries. With TLS, the path is that of the mirror's certificate
    /// authority.
    RegistriesYaml(yaml::RegistryEndpoints, Option<PathBuf>),
}

/// A file that has to name the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TargetFile {
    pub(crate) path: PathBuf,
    pub(crate) edit: Edit,
}

/// Reads the host's files with and without darner's changes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostView<'a> {
    pub(crate) host: &'a HostRoot,
    pub(crate) records: &'a JournalDirectory,
    pub(crate) journal: &'a SetupJournal,
}

/// Changes of files, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FilePlan {
    pub(crate) changes: Vec<PlannedChange>,
    /// New and updated entries of the journal.
    pub(crate) files: BTreeMap<PathBuf, JournalEntry>,
    /// Entries to remove from the journal.
    pub(crate) forget: Vec<PathBuf>,
    /// Contents to add to the backups.
    pub(crate) keep: Vec<Vec<u8>>,
    /// The journal's new choices; `None` if they stay.
    pub(crate) choices: Option<SetupChoices>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedChange {
    pub(crate) runtime: String,
    pub(crate) path: PathBuf,
    pub(crate) before: Option<FileState>,
    pub(crate) after: Option<FileState>,
    /// See [`RecordedChange`].
    pub(crate) makes: Vec<PathBuf>,
    pub(crate) drops: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    HostRoot(#[from] HostError),
    #[error(transparent)]
    SetupJournal(#[from] JournalError),
    #[error("{path}: {why}")]
    Edit { path: PathBuf, why: EditError },
}

impl Edit {
    fn kind(&self) -> FileKind {
        match self {
            Self::Own(_) | Self::Authority(_) => FileKind::Own,
            Self::Hosts(_) => FileKind::Hosts,
            Self::DaemonJson(..) => FileKind::DaemonJson,
            Self::NerdctlConfig(_) => FileKind::NerdctlConfig,
            Self::RegistriesConf(_) => FileKind::RegistriesConf,
            Self::ContainerdConfig(_) => FileKind::ContainerdConfig,
            Self::RegistriesYaml(..) => FileKind::RegistriesYaml,
        }
    }

    pub(crate) fn apply(&self, base: Option<&str>, mirror: &str) -> Result<String, EditError> {
        match (self, base) {
            (Self::Own(text), None) => Ok(text.clone()),
            (Self::Own(text), Some(_)) => Err(EditError::Shape(format!(
                "it was not written by darner, and was left as it is. Add this to it, or for a \
                 hosts.toml run this with --adopt:\n{}",
                without_comments(text)
            ))),
            (Self::Hosts(added), base) => hosts::adopt(base.unwrap_or_default(), mirror, added),
            // An operator's own entry stays, at whichever address it names the mirror.
            (Self::DaemonJson(..), Some(base)) if json::names(base, mirror) => Ok(base.to_owned()),
            (Self::DaemonJson(entries, url), base) => json::add(base, url, *entries),
            (
                Self::Authority(text)
                | Self::ContainerdConfig(text)
                | Self::NerdctlConfig(text)
                | Self::RegistriesConf(text),
                _,
            ) => Ok(text.clone()),
            (Self::RegistriesYaml(registries, ca), base) => {
                let base = base.unwrap_or_default();
                yaml::add(base, registries, mirror, ca.as_deref())
            }
        }
    }
}

fn without_comments(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| format!("{line}\n")).collect()
}

impl HostView<'_> {
    /// The flags of earlier runs.
    pub(crate) fn choices(&self) -> SetupChoices {
        let stored = self.journal.choices.clone();
        stored.unwrap_or_else(|| from_files::derive(*self))
    }

    /// The file without darner's changes.
    pub(crate) fn base(&self, path: &Path) -> Result<Option<FileState>, PlanError> {
        let Some(now) = self.host.read(path)? else {
            return Ok(None);
        };
        match self.journal.files.get(path) {
            // Written by another version of darner, or in a pod without journal.
            None if now.bytes.starts_with(OURS.as_bytes()) => Ok(None),
            None if ca_file::is_damaged(path, &now.bytes) => Ok(None),
            None => Ok(Some(now)),
            Some(entry) if digest(&now.bytes) == entry.written => {
                let original = entry.original.as_ref();
                Ok(original
                    .map(|backup| self.records.restore(backup))
                    .transpose()?)
            }
            // An operator or a tool has written its own file in place of darner's.
            Some(entry) if entry.kind == FileKind::Own && is_foreign_hosts_file(path, &now) => {
                Ok(Some(now))
            }
            Some(entry) if entry.kind == FileKind::Own => Ok(None),
            Some(entry) => {
                let left = entry.kind.strip(text(path, &now)?, &entry.mirror);
                let left = left.map_err(|why| edit_error(path, why))?;
                Ok(left.map(|text| now.with_text(&text)))
            }
        }
    }

    /// The text of [`Self::base`] in the form that editors use.
    pub(crate) fn base_text(&self, path: &Path) -> Result<Option<String>, PlanError> {
        let base = self.base(path)?;
        base.map(|base| Ok(line_endings::plain(text(path, &base)?)))
            .transpose()
    }

    /// Plans the changes that `targets` need, and reverts all other changes that were made for
    /// `runtime`.
    pub(crate) fn plan(
        &self,
        runtime: &str,
        targets: &[TargetFile],
        mirror: &str,
    ) -> Result<FilePlan, Vec<PlanError>> {
        let mut plan = FilePlan::default();
        let mut faults = Vec::new();
        for target in targets {
            if let Err(fault) = self.plan_target(runtime, target, mirror, &mut plan) {
                faults.push(fault);
            }
        }
        // A runtime may read the files at any moment, so settings go before the hosts.toml files
        // that they refer to.
        let entries = self.journal.files.iter().rev();
        for (path, entry) in entries.filter(|(_, entry)| entry.runtime == runtime) {
            if targets.iter().any(|target| target.path == *path) {
                continue;
            }
            if let Err(fault) = self.revert(path, entry, &mut plan) {
                faults.push(fault);
            }
        }
        if faults.is_empty() {
            Ok(plan)
        } else {
            Err(faults)
        }
    }

    fn plan_target(
        &self,
        runtime: &str,
        target: &TargetFile,
        mirror: &str,
        plan: &mut FilePlan,
    ) -> Result<(), PlanError> {
        let path = &target.path;
        let entry = self.journal.files.get(path);
        let base = self.base(path)?;
        let base_text = base.as_ref().map(|base| text(path, base)).transpose()?;
        let plain = base_text.map(line_endings::plain);
        let wanted = target.edit.apply(plain.as_deref(), mirror);
        let wanted = wanted.map_err(|why| edit_error(path, why))?;
        let wanted = match base_text {
            Some(text) => line_endings::saved_as(text, &wanted),
            None => wanted,
        };
        if base_text == Some(wanted.as_str()) {
            // The file names the mirror without darner's changes: there is nothing to do, and later
            // nothing to revert.
            return match entry {
                Some(entry) => self.revert(path, entry, plan),
                None => Ok(()),
            };
        }
        let after = match &base {
            Some(base) => base.with_text(&wanted),
            None => FileState::new(&wanted),
        };
        let before = self.host.read(path)?;
        let makes = self.missing_directories(path);
        let mut directories = self.created_directories(path, &makes);
        // A mirror's pod has made the directory for its file. Left empty, it would hide `_default`.
        if entry.is_none() && base.is_none() && before.is_some() && path.ends_with(HOSTS_FILE) {
            directories.extend(path.parent().map(Path::to_owned));
        }
        let new = JournalEntry {
            runtime: runtime.to_owned(),
            kind: target.edit.kind(),
            mirror: mirror.to_owned(),
            original: base.as_ref().map(Backup::of),
            written: digest(wanted.as_bytes()),
            directories,
        };
        let is_as_wanted = before.as_ref() == Some(&after);
        if entry == Some(&new) && is_as_wanted {
            return Ok(());
        }
        plan.keep.extend(base.map(|base| base.bytes));
        if new.kind == FileKind::Own {
            // Needed by `HostEditor::restore`.
            plan.keep.push(after.bytes.clone());
        }
        plan.files.insert(path.clone(), new);
        if !is_as_wanted {
            plan.changes.push(PlannedChange {
                runtime: runtime.to_owned(),
                path: path.clone(),
                before,
                after: Some(after),
                makes,
                drops: Vec::new(),
            });
        }
        Ok(())
    }

    /// Plans to restore the file without darner's changes.
    pub(crate) fn revert(
        &self,
        path: &Path,
        entry: &JournalEntry,
        plan: &mut FilePlan,
    ) -> Result<(), PlanError> {
        let before = self.host.read(path)?;
        let after = self.base(path)?;
        plan.forget.push(path.to_owned());
        if before != after {
            plan.changes.push(PlannedChange {
                runtime: entry.runtime.clone(),
                path: path.to_owned(),
                drops: match after {
                    Some(_) => Vec::new(),
                    None => entry.directories.clone(),
                },
                before,
                after,
                makes: Vec::new(),
            });
        }
        Ok(())
    }

    /// The parent directories that exist only for files that darner created, outermost first. They
    /// are removed with the last of these files.
    fn created_directories(&self, path: &Path, makes: &[PathBuf]) -> Vec<PathBuf> {
        let before = self.journal.files.values();
        let before: Vec<_> = before.flat_map(|entry| &entry.directories).collect();
        let ancestors = path.ancestors().skip(1).map(Path::to_owned);
        let mut made: Vec<_> = ancestors
            .filter(|directory| makes.contains(directory) || before.contains(&directory))
            .collect();
        made.reverse();
        made
    }

    /// The parent directories that do not exist, outermost first.
    pub(crate) fn missing_directories(&self, path: &Path) -> Vec<PathBuf> {
        let mut missing: Vec<_> = path
            .ancestors()
            .skip(1)
            .take_while(|directory| !self.host.exists(directory))
            .map(Path::to_owned)
            .collect();
        missing.reverse();
        missing
    }
}

impl FilePlan {
    pub(crate) fn is_empty(&self) -> bool {
        let has_no_files = self.files.is_empty() && self.forget.is_empty();
        self.changes.is_empty() && has_no_files && self.choices.is_none()
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.changes.extend(other.changes);
        self.files.extend(other.files);
        self.forget.extend(other.forget);
        self.keep.extend(other.keep);
    }
}

impl PlannedChange {
    pub(crate) fn change(&self) -> RecordedChange {
        RecordedChange {
            path: self.path.clone(),
            before: self.before.as_ref().map(Backup::of),
            after: self.after.as_ref().map(Backup::of),
            makes: self.makes.clone(),
            drops: self.drops.clone(),
        }
    }
}

/// An empty file has nothing to keep.
fn is_foreign_hosts_file(path: &Path, file: &FileState) -> bool {
    path.ends_with(HOSTS_FILE) && !file.bytes.is_empty() && !file.bytes.starts_with(OURS.as_bytes())
}

fn text<'a>(path: &Path, file: &'a FileState) -> Result<&'a str, HostError> {
    std::str::from_utf8(&file.bytes).map_err(|_| HostError::NotText(path.to_owned()))
}

fn edit_error(path: &Path, why: EditError) -> PlanError {
    PlanError::Edit {
        path: path.to_owned(),
        why,
    }
}
