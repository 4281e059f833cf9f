//! Creates a layer's small files on several threads, since creating them takes longer than
//! inflating them. Blocks.
//!
//! The files appear in any order. So the caller waits for all of them before an entry that may
//! depend on one.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::hash::BuildHasher as _;
use std::io::Write as _;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::thread::{self, Scope, ScopedJoinHandle};

use anyhow::{Context as _, Result, anyhow};
use rustix::fs::{self, Gid, Mode, Uid};
use rustix::io::Errno;

use super::{create_file, has_owner_and_mode, times};
use crate::archive::TarEntry;

pub(super) const MAX_SIZE: u64 = 128 << 10;
/// A batch ends with the file that reaches either number.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_FILES: usize = 256;
/// More threads would mostly wait for the file system's locks.
const MAX_THREADS: usize = 4;
const MAX_NAMES: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct SmallFile {
    /// Its parent is a directory of the tree.
    pub(super) name: PathBuf,
    /// Has no extended attributes.
    pub(super) entry: TarEntry,
    pub(super) content: Vec<u8>,
}

pub(super) struct SmallFileWriters<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    root: &'env File,
    threads: usize,
    batch: Vec<SmallFile>,
    batch_bytes: usize,
    running: VecDeque<ScopedJoinHandle<'scope, Result<Vec<SmallFile>>>>,
    /// Hashes of the names since the last wait.
    names: HashSet<u64>,
    /// Files that an earlier entry is in the way of.
    blocked: Vec<SmallFile>,
}

impl<'scope, 'env> SmallFileWriters<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>, root: &'env File) -> Self {
        Self {
            scope,
            root,
            threads: thread::available_parallelism().map_or(1, |it| it.get().min(MAX_THREADS)),
            batch: Vec::new(),
            batch_bytes: 0,
            running: VecDeque::new(),
            names: HashSet::new(),
            blocked: Vec::new(),
        }
    }

    /// Whether an entry of this name has to wait for the files so far.
    pub(super) fn holds_up(&self, name: &Path) -> bool {
        self.names.contains(&self.hash(name))
            || self.names.len() >= MAX_NAMES
            || !self.blocked.is_empty()
    }

    pub(super) fn add(&mut self, file: SmallFile) -> Result<()> {
        self.names.insert(self.hash(&file.name));
        self.batch_bytes +=
            file.content.len() + file.name.as_os_str().len() + file.entry.link_target.len();
        self.batch.push(file);
        if self.batch_bytes >= BATCH_BYTES || self.batch.len() >= BATCH_FILES {
            self.join(self.threads - 1)?;
            let (root, batch) = (self.root, self.take_batch());
            let thread =
                thread::Builder::new().spawn_scoped(self.scope, move || create_all(root, batch));
            self.running.push_back(thread?);
        }
        Ok(())
    }

    /// Returns the files that have to replace an earlier entry. All others exist then.
    pub(super) fn wait(&mut self) -> Result<Vec<SmallFile>> {
        let mut blocked = create_all(self.root, self.take_batch())?;
        self.join(0)?;
        take(&mut self.names);
        blocked.append(&mut self.blocked);
        Ok(blocked)
    }

    fn hash(&self, name: &Path) -> u64 {
        self.names.hasher().hash_one(name.as_os_str())
    }

    fn take_batch(&mut self) -> Vec<SmallFile> {
        self.batch_bytes = 0;
        take(&mut self.batch)
    }

    fn join(&mut self, may_go_on: usize) -> Result<()> {
        while self.running.len() > may_go_on
            && let Some(oldest) = self.running.pop_front()
        {
            self.blocked.extend(
                oldest
                    .join()
                    .map_err(|_| anyhow!("a thread has panicked"))??,
            );
        }
        Ok(())
    }
}

impl SmallFile {
    pub(super) fn fill(&self, mut file: File) -> Result<()> {
        let entry = &self.entry;
        file.write_all(&self.content)?;
        if !has_owner_and_mode(&fs::fstat(&file)?, entry) {
            fs::fchown(
                &file,
                Some(Uid::from_raw(entry.user)),
                Some(Gid::from_raw(entry.group)),
            )?;
            fs::fchmod(&file, Mode::from_raw_mode(entry.mode))?;
        }
        Ok(fs::futimens(&file, &times(entry))?)
    }
}

/// Returns the files whose names exist.
fn create_all(root: &File, batch: Vec<SmallFile>) -> Result<Vec<SmallFile>> {
    let mut blocked = Vec::new();
    for file in batch {
        match create_file(root, &file.name, &file.entry) {
            Err(Errno::EXIST) => blocked.push(file),
            created => {
                let filled = created
                    .map_err(anyhow::Error::new)
                    .and_then(|it| file.fill(it));
                filled.with_context(|| file.entry.end_of_name())?;
            }
        }
    }
    Ok(blocked)
}
