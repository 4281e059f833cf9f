//! Tracks the files and directories that a command creates, to clean up if it fails.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// On drop, removes the files (unless [`CreatedPaths::keep_files`] was called), then the empty
/// directories.
#[derive(Debug, Default)]
pub struct CreatedPaths {
    /// In the order in which they were made.
    paths: Mutex<Vec<PathBuf>>,
    keeps_files: AtomicBool,
}

impl CreatedPaths {
    /// Makes a directory with its parents.
    pub fn directory(&self, path: &Path) -> io::Result<()> {
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let missing = path.ancestors().take_while(is_missing).map(Path::to_owned);
        let missing: Vec<_> = missing.collect();
        fs::create_dir_all(path)?;
        self.paths.lock().extend(missing.into_iter().rev());
        Ok(())
    }

    /// Notes a new file.
    pub fn file(&self, path: &Path) {
        self.paths.lock().push(path.to_owned());
    }

    /// Keeps the files on drop, as results or for a later run to resume.
    pub fn keep_files(&self) {
        self.keeps_files.store(true, Ordering::Relaxed);
    }
}

impl Drop for CreatedPaths {
    fn drop(&mut self) {
        let keeps_files = self.keeps_files.load(Ordering::Relaxed);
        for path in self.paths.lock().iter().rev() {
            // A directory that another process has written to is not empty, and stays.
            let _ = if path.is_dir() {
                fs::remove_dir(path)
            } else if keeps_files {
                Ok(())
            } else {
                fs::remove_file(path)
            };
        }
    }
}

/// A directory that is removed on drop. Falls back to `/dev/shm`, because container images have no
/// `/tmp`.
pub fn temporary_directory() -> io::Result<tempfile::TempDir> {
    tempfile::tempdir().or_else(|error| tempfile::tempdir_in("/dev/shm").map_err(|_| error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_paths_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("a");
        for keeps in [true, false] {
            let created = CreatedPaths::default();
            created.directory(&root.join("b")).unwrap();
            created.directory(&root.join("c/d")).unwrap();
            let file = root.join("b/file");
            created.file(&file);
            fs::write(&file, "x").unwrap();
            if keeps {
                created.keep_files();
            }
            drop(created);
            assert_eq!(file.exists(), keeps);
            assert!(!root.join("c").exists());
            fs::remove_dir_all(&root).ok();
        }
        assert!(directory.path().exists());
    }
}
