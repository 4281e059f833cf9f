//! Removes a mirror's data from its Kubernetes node, once its DaemonSet was deleted.

use std::fs;
use std::io;
use std::path::Path;
use std::pin::pin;

use darner_service::config::ProcessCommand;
use darner_service::kubernetes::DaemonSet;
use darner_service::settings::Settings;

/// What a mirror or a seed keeps in its data directory. The directory may also hold a manager's database, or the files
/// of other programs.
const MIRROR_FILES: [&str; 16] = [
    "store",
    "private",
    "registry-tls",
    "runtime-images",
    "runtime-public",
    "piece-signing.key",
    "identity-mirror.pem",
    "identity-seed.pem",
    "authorities-mirror.pem",
    "authorities-seed.pem",
    "membership-mirror.json",
    "membership-seed.json",
    "mirror.pid",
    "node-authorities",
    darner_mirror::content::imports::IMPORTS_FILE,
    darner_proto::pulls::TOKEN_FILE,
];
/// Extensions of those files while they are written.
const PARTIAL: [&str; 2] = [".new", ".darner-new"];

/// Runs `process` to its end. Then removes the mirror's data, if `[mirror] daemon_set` was deleted meanwhile.
pub(super) async fn around<T>(
    command: ProcessCommand,
    settings: &Settings,
    process: impl Future<Output = T>,
) -> T {
    let has_mirror = matches!(command, ProcessCommand::Mirror | ProcessCommand::Up);
    let Some(daemon_set) = DaemonSet::of(settings).filter(|_| has_mirror) else {
        return process.await;
    };
    let ended = pin!(async { (process.await, daemon_set.is_deleted().await) });
    let (outcome, is_deleted) = tokio::select! {
        ended = ended => ended,
        never = daemon_set.follow() => match never {},
    };
    if is_deleted {
        let path = settings.data_dir.display();
        match remove_mirror_files(&settings.data_dir) {
            Ok(()) => {
                tracing::info!(%path, "the DaemonSet was deleted: the mirror's data is removed")
            }
            Err(error) => tracing::error!(%path, %error, "the mirror's data cannot be removed"),
        }
    }
    outcome
}

/// Goes on after a failure, and returns the last one.
fn remove_mirror_files(data_dir: &Path) -> io::Result<()> {
    let mut outcome = Ok(());
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_mirror_file) {
            let removed = if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            };
            outcome = removed.and(outcome);
        }
    }
    outcome
}

fn is_mirror_file(name: &str) -> bool {
    let whole = PARTIAL.iter().find_map(|end| name.strip_suffix(end));
    MIRROR_FILES.contains(&whole.unwrap_or(name))
}
