//! Follows the files in `[registry] outage_directory`, with which an operator opens private images
//! without a restart.
//!
//! The [entries](darner_proto_reports::outage::entries) are always those of the settings and of the
//! files as they are now. So a file that is deleted, or cannot be read, opens nothing. Nothing ends
//! the entries by itself, so they degrade the node's health.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::outage::OutageCover;
use darner_mirror_upstream::Upstreams;
use darner_proto_reports::outage::entries::{ASSUME_DOWN, OPEN_IN_OUTAGE, OutageEntries, some_of};
use darner_proto_reports::pulls::bounded_text;
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use darner_service::{beat, text_file};
use darner_service_settings::Settings;
use parking_lot::Mutex;
use rustix::fs::OFlags;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_FILE_BYTES: u64 = 128 << 10;
const MAX_LISTED_FILES: usize = 64;

#[derive(Debug)]
struct OutageFiles {
    directory: PathBuf,
    of_settings: OutageEntries,
    has_private_store: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct FileReading {
    /// With those of the settings, which come first.
    entries: OutageEntries,
    /// The first thing that is ignored, and why.
    fault: Option<String>,
}

/// Applies the entries now, and whenever the files change.
pub(super) fn follow(
    settings: &Settings,
    (cover, upstreams): (OutageCover, Upstreams),
    health: &ProcessHealth,
    shutdown: &ProcessShutdown,
) {
    let files = Arc::new(OutageFiles {
        directory: settings.registry.outage_directory.clone(),
        of_settings: OutageEntries {
            open_in_outage: settings.registry.open_in_outage.clone(),
            assume_down: settings.registry.assume_down.clone(),
        },
        has_private_store: settings.store.private_capacity != Some(0),
    });
    let last = Arc::new(Mutex::new(FileReading::default()));
    let (described, reading) = (files.clone(), last.clone());
    health.add_check("outage_files", move || described.describe(&reading.lock()));
    let apply = move || {
        let reading = files.read();
        if *last.lock() != reading {
            if let Some(finding) = files.describe(&reading) {
                tracing::warn!(finding, "the files for outages have changed");
            }
            upstreams.assume_down(&reading.entries.assume_down);
            cover.set_entries(reading.entries.clone());
            *last.lock() = reading;
        }
    };
    apply();
    let ending = shutdown.clone();
    shutdown.spawn(async move {
        loop {
            tokio::select! {
                () = beat::sleep_within(CHECK_INTERVAL) => apply(),
                () = ending.draining() => return,
            }
        }
    });
}

impl OutageFiles {
    fn read(&self) -> FileReading {
        let mut entries = self.of_settings.clone();
        let mut faults = Vec::new();
        for name in [OPEN_IN_OUTAGE, ASSUME_DOWN] {
            let fault = match read_trusted(&self.directory.join(name)) {
                Ok(_) if name == OPEN_IN_OUTAGE && !self.has_private_store => {
                    Some("has no effect with [store] private_capacity = 0".to_owned())
                }
                Ok(text) => entries.add_file(name, &text),
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => Some(format!("is ignored: {error}")),
            };
            faults.extend(fault.map(|fault| format!("{name} {fault}")));
        }
        let other = self.other_file();
        faults.extend(other.and_then(|name| {
            Some(bounded_text(&format!(
                "{name} {}",
                entries.add_file(&name, "")?
            )))
        }));
        FileReading {
            entries,
            fault: faults.into_iter().next(),
        }
    }

    /// The kubelet's own entries begin with a dot, as do an editor's.
    fn other_file(&self) -> Option<String> {
        let listed = fs::read_dir(&self.directory)
            .ok()?
            .flatten()
            .take(MAX_LISTED_FILES);
        let names = listed.map(|it| it.file_name().to_string_lossy().into_owned());
        names
            .filter(|it| {
                !it.starts_with('.') && ![OPEN_IN_OUTAGE, ASSUME_DOWN].contains(&it.as_str())
            })
            .min()
    }

    fn describe(&self, reading: &FileReading) -> Option<String> {
        let directory = self.directory.display();
        let opened = reading
            .entries
            .open_in_outage
            .get(self.of_settings.open_in_outage.len()..)
            .unwrap_or_default();
        let assumed = reading
            .entries
            .assume_down
            .get(self.of_settings.assume_down.len()..)
            .unwrap_or_default();
        let effects = [
            // `/readyz` needs no login, so the patterns are only in the log.
            (!opened.is_empty()).then(|| {
                format!(
                    "open private images to every client in an outage (patterns: {})",
                    opened.len()
                )
            }),
            (!assumed.is_empty()).then(|| format!("take {} for down", some_of(assumed))),
        ];
        let effects = Vec::from_iter(effects.into_iter().flatten()).join(", and ");
        let what = if darner_service::kubernetes::is_in_pod() {
            "their ConfigMap"
        } else {
            "them"
        };
        let effects = (!effects.is_empty()).then(|| {
            format!("the files in {directory} {effects}; delete {what} when the outage is over")
        });
        let fault = reading
            .fault
            .as_ref()
            .map(|fault| format!("{directory}/{fault}"));
        Some(Vec::from_iter(fault.into_iter().chain(effects)).join("; "))
            .filter(|it| !it.is_empty())
    }
}

/// Only root and this process's user may be able to write the file.
fn read_trusted(path: &Path) -> io::Result<String> {
    // A pipe would otherwise block the call.
    let file = File::options()
        .read(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open(path)?;
    let about = file.metadata()?;
    let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&about.uid())
        && about.mode() & 0o022 == 0;
    if !about.is_file() || about.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "it is no regular file of at most {} KiB",
            MAX_FILE_BYTES >> 10
        )));
    }
    if !is_trusted {
        return Err(io::Error::other(
            "other users can write it; give it to root, with mode 0644",
        ));
    }
    text_file::read_from(file).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_a_readable_file_that_no_other_user_can_write_opens_anything() {
        let place = tempfile::tempdir().unwrap();
        let files = OutageFiles {
            directory: place.path().join("outage"),
            of_settings: OutageEntries {
                open_in_outage: vec!["a.example/own".parse().unwrap()],
                assume_down: Vec::new(),
            },
            has_private_store: true,
        };
        let state = || {
            let reading = files.read();
            (
                reading.entries.open_in_outage.len(),
                files.describe(&reading).unwrap_or_default(),
            )
        };
        assert_eq!(state(), (1, String::new()));
        fs::create_dir(&files.directory).unwrap();
        let file = files.directory.join(OPEN_IN_OUTAGE);
        for (content, mode, patterns, said) in [
            (
                &b"a.example/team/*"[..],
                0o644,
                2,
                "to every client in an outage (patterns: 1)",
            ),
            (b"a.example/team/*", 0o664, 1, "other users can write it"),
            (
                b"# ge\xf6ffnet\na.example/team/*",
                0o644,
                2,
                "(patterns: 1)",
            ),
            (b"a.example/team/* team", 0o644, 1, "unclear in line 1"),
        ] {
            fs::write(&file, content).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            let (count, text) = state();
            assert!(
                count == patterns && text.contains(said) && !text.contains("a.example"),
                "{count}: {text}"
            );
        }
        fs::rename(&file, files.directory.join("openInOutage")).unwrap();
        let (count, text) = state();
        assert!(
            count == 1 && text.contains("openInOutage is not named"),
            "{count}: {text}"
        );
    }
}
