//! Runs a test with a directory and a time limit, and prints the logs if it fails.

mod admission;

use std::collections::HashSet;
use std::fs;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::FutureExt as _;
use memchr::memmem;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::data::image::TestImages;
use crate::wait::WAIT_LIMIT;
use crate::{machine, process};
use admission::ScenePermit;

/// Only tests that hang take this long, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(1200);
/// How long a finished test waits for blocking work that it has left behind.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(2);
/// If a test fails, this many of the last lines of each log are printed, and as many earlier
/// warnings and errors.
const PRINTED_LINES: usize = 30;
/// Longer lines are cut, so that the end of a failed run's output includes everything important.
const PRINTED_WIDTH: usize = 400;

/// The files of a test. Kept if it fails.
#[derive(Debug)]
pub struct Scene {
    directory: PathBuf,
    images: TestImages,
}

/// Runs a test in its own scene.
///
/// # Panics
/// If the test fails or hangs. The output of the scene's processes is printed first.
pub fn run<T>(name: &str, test: impl AsyncFnOnce(&Scene) -> Result<T>) -> T {
    run_for(name, LIMIT, test)
}

/// As [`run`], with another time limit, for benchmarks.
///
/// # Panics
/// As [`run`].
pub fn run_for<T>(name: &str, limit: Duration, test: impl AsyncFnOnce(&Scene) -> Result<T>) -> T {
    run_admitted(&ScenePermit::acquire(), name, limit, test)
}

/// As [`run`], with a scene for each of the `cases`. They run side by side, which suits scenes that
/// mostly wait.
///
/// # Panics
/// As [`run`].
pub fn run_each<C: Send>(
    name: &str,
    cases: impl IntoIterator<Item = C>,
    test: impl AsyncFn(&Scene, C) -> Result<()> + Sync,
) {
    std::thread::scope(|scope| {
        for (number, case) in cases.into_iter().enumerate() {
            let test = &test;
            scope.spawn(move || {
                run(&format!("{name}_{number}"), async |scene| {
                    test(scene, case).await
                })
            });
        }
    });
}

/// As [`run`], while no other scene runs. For a scene that keeps all CPUs busy.
///
/// # Panics
/// As [`run`].
pub fn run_alone<T>(name: &str, test: impl AsyncFnOnce(&Scene) -> Result<T>) -> T {
    run_admitted(&ScenePermit::acquire_alone(), name, LIMIT, test)
}

fn run_admitted<T>(
    _permit: &ScenePermit,
    name: &str,
    limit: Duration,
    test: impl AsyncFnOnce(&Scene) -> Result<T>,
) -> T {
    static CRYPTO: Once = Once::new();
    CRYPTO.call_once(|| {
        // Fails only if a provider is installed already.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    });
    let outcome = prepare(name).and_then(|directory| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        // Not part of the time limit: the first test on a machine creates the images.
        let images = TestImages::shared()?;
        let scene = Scene { directory, images };
        let started = Instant::now();
        let test_result = runtime.block_on(async {
            let limited = tokio::time::timeout(
                limit,
                AssertUnwindSafe(Box::pin(test(&scene))).catch_unwind(),
            )
            .await;
            limited
                .map_err(|_| anyhow!("not done after {limit:?}"))?
                .map_err(|_| anyhow!("the test has panicked"))?
        });
        runtime.shutdown_timeout(SHUTDOWN_LIMIT);
        let seconds = started.elapsed().as_secs();
        let cpu = process::take_cpu_seconds();
        machine::append_line(
            "times.log",
            &format!("{seconds:4} s {cpu:5.1} s of CPU in servers  {name}"),
        )?;
        match test_result {
            Ok(result) => {
                remove(&scene.directory).context("cannot remove the scene's directory")?;
                Ok(result)
            }
            Err(error) => {
                eprintln!("--- {name}: {error:?}");
                scene.show_logs();
                Err(error.context(format!("scene kept in {}", scene.directory.display())))
            }
        }
    });
    outcome.unwrap_or_else(|error| panic!("{name}: {error:?}"))
}

/// A killed process finishes its system call, and the orphans of a daemon end after it. So files
/// may appear for a moment.
fn remove(directory: &Path) -> std::io::Result<()> {
    let started = Instant::now();
    loop {
        match fs::remove_dir_all(directory) {
            Err(_) if started.elapsed() < WAIT_LIMIT => {
                std::thread::sleep(Duration::from_millis(50))
            }
            removed => return removed,
        }
    }
}

fn prepare(name: &str) -> Result<PathBuf> {
    // Tests run in parallel. Two with the same name would use the same directory.
    static NAMES: Mutex<Option<HashSet<String>>> = Mutex::new(None);
    let mut names = NAMES.lock();
    let is_new = names.get_or_insert_default().insert(name.to_owned());
    ensure!(is_new, "two scenes are called {name}");
    drop(names);
    let directory = machine::target()?.join("e2e/scenes").join(name);
    if directory.exists() {
        fs::remove_dir_all(&directory)
            .with_context(|| format!("an earlier scene in {}", directory.display()))?;
    }
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

impl Scene {
    /// The images in the upstream registry.
    pub fn images(&self) -> &TestImages {
        &self.images
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.directory.join(name)
    }

    /// Checks that no file in this directory of the scene contains any of `secrets`.
    pub fn check_no_secrets_in(&self, name: impl AsRef<Path>, secrets: &[&str]) -> Result<()> {
        let mut pending = vec![self.path(name)];
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(directory)? {
                let path = entry?.path();
                if path.is_dir() {
                    pending.push(path);
                    continue;
                }
                // A manager's data directory has a socket, which cannot be read.
                if !path.is_file() {
                    continue;
                }
                let bytes = fs::read(&path)?;
                for secret in secrets.iter().map(|secret| secret.as_bytes()) {
                    let found = memmem::find(&bytes, secret).is_some();
                    ensure!(!found, "a secret is in {}", path.display());
                }
            }
        }
        Ok(())
    }

    /// Creates a directory in the scene.
    pub fn make_directory(&self, name: impl AsRef<Path>) -> Result<PathBuf> {
        let path = self.path(name);
        fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
        Ok(path)
    }

    fn log_files(&self) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }

    fn show_logs(&self) {
        for path in self.log_files().unwrap_or_default() {
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<_> = text.lines().collect();
            let (before, last) = lines.split_at(lines.len().saturating_sub(PRINTED_LINES));
            let problems = before.iter().filter(|line| is_warning_or_error(line));
            let problems: Vec<_> = problems.take(PRINTED_LINES).collect();
            eprintln!("--- {} ({} lines)", path.display(), lines.len());
            for line in problems.into_iter().chain(last) {
                let cut = line.floor_char_boundary(PRINTED_WIDTH);
                eprintln!("{}", &line[..cut]);
            }
        }
    }
}

/// Whether a line of a log is a warning or an error.
fn is_warning_or_error(line: &str) -> bool {
    ["\"WARN\"", "\"ERROR\"", "level=warn", "level=error"]
        .iter()
        .any(|level| line.contains(level))
}
