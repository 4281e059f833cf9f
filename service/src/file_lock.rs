//! Releases a file's lock at a known moment.

use std::fs::File;

/// Holds a locked file, and unlocks it when dropped. Closing is not enough: a child process that
/// another thread has just forked shares the lock until it runs its program.
#[derive(Debug)]
pub struct FileLock(pub File);

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ends_although_a_copy_of_the_descriptor_is_open() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let locked = file.reopen().unwrap();
        locked.try_lock().unwrap();
        let _in_child = locked.try_clone().unwrap();
        let lock = FileLock(locked);
        assert!(file.reopen().unwrap().try_lock().is_err());
        drop(lock);
        file.reopen().unwrap().try_lock().unwrap();
    }
}
