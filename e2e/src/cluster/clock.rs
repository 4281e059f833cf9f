//! A clock for single processes that can be set forward, with Debian's libfaketime, to test what
//! takes an hour.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::scene::Scene;

/// Below `/usr/lib`, for programs with several threads.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// A fake clock, which starts at the real time.
#[derive(Debug)]
pub struct Clock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl Clock {
    /// Creates a clock whose offset is stored in a file of the scene.
    pub fn new(scene: &Scene, name: &str) -> Result<Self> {
        crate::machine::check_may_need("faketime")?;
        let candidates = std::fs::read_dir("/usr/lib")?.flatten();
        let mut candidates = candidates.map(|entry| entry.path().join(LIBRARY));
        let library = candidates.find(|path| path.is_file());
        let clock = Self {
            library: library.context("faketime is not installed; run e2e/install as root")?,
            offset_file: scene.path(format!("{name}.time")),
        };
        clock.set_ahead(Duration::ZERO)?;
        Ok(clock)
    }

    pub fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
        command.env("FAKETIME_TIMESTAMP_FILE", &self.offset_file);
        // Reads the file at each call, so that changes apply at once.
        command.env("FAKETIME_NO_CACHE", "1");
    }

    /// Sets the clock ahead of the real time.
    pub fn set_ahead(&self, by: Duration) -> Result<()> {
        let new = self.offset_file.with_extension("new");
        std::fs::write(&new, format!("+{}\n", by.as_secs()))?;
        Ok(std::fs::rename(new, &self.offset_file)?)
    }
}
