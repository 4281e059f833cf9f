//! Applies a plan completely or not at all. The journal first records the changes; then they are
//! made and tested, and the journal records the end of the run. If a later run finds unfinished
//! changes in the journal, it rolls them back.

use std::io;
use std::path::{Path, PathBuf};

use crate::ca_file;
use crate::host::{FileState, HostError, HostRoot};
use crate::journal::{JournalDirectory, JournalError, RecordedChange, SetupJournal, digest};
use crate::plan::FilePlan;
use crate::step::FileStep;

/// Extension of the copy that keeps the original of a file which another program changed during a
/// run.
const BACKUP_EXTENSION: &str = "darner-before";

/// The host and its journal, locked for this process.
#[derive(Debug)]
pub(crate) struct HostEditor {
    pub(crate) host: HostRoot,
    pub(crate) records: JournalDirectory,
    pub(crate) journal: SetupJournal,
    /// For tests: the number of steps after which the process counts as killed.
    #[cfg(test)]
    pub(crate) steps_left: std::cell::Cell<Option<usize>>,
}

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    SetupJournal(#[from] JournalError),
    #[error(transparent)]
    HostRoot(#[from] HostError),
    #[error("{path} cannot be changed; run this as root")]
    FileStep {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file has neither its old nor its new contents.
    #[error(
        "{0} was changed by another program during the setup, and was left as it is; its original, if there was one, is beside it, with the extension {BACKUP_EXTENSION}"
    )]
    Foreign(PathBuf),
}

impl HostEditor {
    /// Locks and reads the journal.
    pub(crate) fn open(host: HostRoot, directory: &Path) -> Result<Self, ApplyError> {
        let records = JournalDirectory::lock(&host, directory)?;
        records.keep_orphans()?;
        let journal = records.load()?;
        Ok(Self {
            host,
            records,
            journal,
            #[cfg(test)]
            steps_left: std::cell::Cell::default(),
        })
    }

    /// Rolls back the changes of a run that was killed. Returns the files concerned.
    pub(crate) fn recover(&mut self) -> Result<Vec<PathBuf>, ApplyError> {
        let pending = self.journal.pending.clone();
        if !pending.is_empty() {
            self.roll_back()?;
        }
        Ok(pending.into_iter().map(|change| change.path).collect())
    }

    /// Makes the planned changes. They are pending until [`HostEditor::commit`] or
    /// [`HostEditor::roll_back`].
    pub(crate) fn begin(&mut self, plan: &FilePlan) -> Result<(), ApplyError> {
        if !self.records.has_journal() {
            self.perform(&self.records.save(&self.journal))?;
        }
        let before = plan
            .changes
            .iter()
            .filter_map(|planned| planned.before.as_ref());
        for bytes in before.map(|file| &file.bytes).chain(&plan.keep) {
            self.perform(&self.records.keep(bytes))?;
        }
        let mut journal = self.journal.clone();
        journal.pending = plan
            .changes
            .iter()
            .map(|planned| planned.change())
            .collect();
        self.perform(&self.records.save(&journal))?;
        self.journal = journal;
        let first_removal = plan.changes.iter().position(ca_file::is_removed_by);
        for (number, planned) in plan.changes.iter().enumerate() {
            if first_removal == Some(number) && self.host.is_running() {
                std::thread::sleep(ca_file::REMOVAL_DELAY);
            }
            let change = planned.change();
            let steps = self.steps(&change, planned.after.clone(), &change.makes, &change.drops)?;
            self.perform(&steps)?;
        }
        Ok(())
    }

    /// Ends the run and keeps its changes.
    pub(crate) fn commit(&mut self, plan: &FilePlan) -> Result<(), ApplyError> {
        let mut journal = self.journal.clone();
        for change in std::mem::take(&mut journal.pending) {
            journal.files.remove(&change.path);
        }
        for path in &plan.forget {
            journal.files.remove(path);
        }
        journal.files.extend(plan.files.clone());
        if let Some(choices) = &plan.choices {
            journal.set_choices(choices.clone());
        }
        self.finish_run(journal)
    }

    /// Ends the run and restores the original files.
    pub(crate) fn roll_back(&mut self) -> Result<(), ApplyError> {
        let mut journal = self.journal.clone();
        let mut foreign = None;
        for change in std::mem::take(&mut journal.pending).iter().rev() {
            let partial = FileStep::clear(&self.host.resolve_for_write(&change.path)?);
            self.perform(&[partial])?;
            let before = change.before.as_ref();
            let before = before
                .map(|backup| self.records.restore(backup))
                .transpose()?;
            if !self.is_old_or_new(change)? {
                self.save_original(&change.path, before)?;
                foreign.get_or_insert(ApplyError::Foreign(change.path.clone()));
                continue;
            }
            let steps = self.steps(change, before, &change.drops, &change.makes)?;
            self.perform(&steps)?;
        }
        self.finish_run(journal)?;
        foreign.map_or(Ok(()), Err)
    }

    /// Writes files again that darner created and something else removed, and damaged copies of the
    /// CA. Returns their paths.
    pub(crate) fn restore(&self) -> Result<Vec<PathBuf>, ApplyError> {
        let mut restored = Vec::new();
        for (path, entry) in &self.journal.files {
            let Some(file) = self.records.written(entry) else {
                continue;
            };
            let now = self.host.read(path)?;
            if now.is_some_and(|it| !ca_file::is_damaged(path, &it.bytes)) {
                continue;
            }
            let mut steps = Vec::new();
            for directory in &entry.directories {
                steps.push(FileStep::MakeDirectory(
                    self.host.resolve_for_write(directory)?,
                ));
            }
            steps.extend(FileStep::replace(self.host.resolve_for_write(path)?, file));
            self.perform(&steps)?;
            restored.push(path.clone());
        }
        Ok(restored)
    }

    /// Removes what no later run needs, and unlocks the journal.
    pub(crate) fn close(self) -> Result<(), ApplyError> {
        self.perform(&self.records.leave(&self.journal))
    }

    fn finish_run(&mut self, journal: SetupJournal) -> Result<(), ApplyError> {
        self.perform(&self.records.save(&journal))?;
        self.journal = journal;
        self.perform(&self.records.tidy(&self.journal))
    }

    /// Saves the original of `path` beside it.
    fn save_original(&self, path: &Path, before: Option<FileState>) -> Result<(), ApplyError> {
        let mut aside = path.to_owned();
        aside.add_extension(BACKUP_EXTENSION);
        let resolved = self.host.resolve_for_write(&aside)?;
        match before {
            Some(before) => self.perform(&FileStep::replace(resolved, before)),
            None => Ok(()),
        }
    }

    /// Whether the file has its old or its new contents, so that no other program has changed it.
    fn is_old_or_new(&self, change: &RecordedChange) -> Result<bool, ApplyError> {
        let now = self.host.read(&change.path)?;
        let now = now.map(|file| digest(&file.bytes));
        let both = [&change.before, &change.after];
        Ok(both
            .iter()
            .any(|backup| backup.as_ref().map(|backup| &backup.digest) == now.as_ref()))
    }

    /// The steps that give the file of `change` the contents `wanted`.
    fn steps(
        &self,
        change: &RecordedChange,
        wanted: Option<FileState>,
        makes: &[PathBuf],
        drops: &[PathBuf],
    ) -> Result<Vec<FileStep>, ApplyError> {
        let mut steps = Vec::new();
        let resolved = self.host.resolve_for_write(&change.path)?;
        for directory in makes {
            steps.push(FileStep::MakeDirectory(
                self.host.resolve_for_write(directory)?,
            ));
        }
        match wanted {
            Some(file) => steps.extend(FileStep::replace(resolved, file)),
            None => steps.push(FileStep::Remove(resolved)),
        }
        for directory in drops.iter().rev() {
            steps.push(FileStep::RemoveDirectory(
                self.host.resolve_for_write(directory)?,
            ));
        }
        Ok(steps)
    }

    #[cfg(not(test))]
    fn perform(&self, steps: &[FileStep]) -> Result<(), ApplyError> {
        steps.iter().try_for_each(perform)
    }
}

fn perform(step: &FileStep) -> Result<(), ApplyError> {
    step.perform().map_err(|source| ApplyError::FileStep {
        path: step.path().to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests;
