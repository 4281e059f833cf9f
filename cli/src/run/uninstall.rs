//! Removes a mirror's data from its Kubernetes node, once its DaemonSet was deleted. Imported
//! images stay, since no registry has them.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;
use std::pin::pin;

use darner_mirror_imports::{IMPORTS_FILE, ImportsFile};
use darner_service_kubernetes::DaemonSet;
use darner_service_settings::Settings;
use darner_service_settings::config::ProcessCommand;

/// What a mirror or a seed keeps in its data directory. The directory may also hold a manager's
/// database, or the files of other programs.
const MIRROR_FILES: [&str; 17] = [
    "store",
    "private",
    "registry-tls",
    "runtime-images",
    "runtime-public",
    "answered-registries",
    "piece-signing.key",
    "identity-mirror.pem",
    "identity-seed.pem",
    "authorities-mirror.pem",
    "authorities-seed.pem",
    "membership-mirror.json",
    "membership-seed.json",
    "mirror.pid",
    "node-authorities",
    IMPORTS_FILE,
    darner_proto_reports::pulls::TOKEN_FILE,
];
/// Extensions of those files while they are written.
const PARTIAL: [&str; 2] = [".new", ".darner-new"];

/// Runs `process` to its end. Then removes the mirror's data, if `[mirror] daemon_set` was deleted
/// meanwhile.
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
            Ok(images @ 1..) => {
                tracing::warn!(%path, images, "the DaemonSet was deleted: the mirror's cache is removed, and imported images stay for the next installation; delete this directory to remove them")
            }
            Ok(0) => {
                tracing::info!(%path, "the DaemonSet was deleted: the mirror's data is removed")
            }
            Err(error) => tracing::error!(%path, %error, "the mirror's data cannot be removed"),
        }
    }
    outcome
}

/// Returns the number of imported images, which stay. Removes nothing if their list cannot be read.
fn remove_mirror_files(data_dir: &Path) -> io::Result<usize> {
    let lists = ImportsFile::new(data_dir)
        .read()
        .map_err(io::Error::other)?;
    let contents = lists.images().flat_map(|image| &image.contents);
    let imported: HashSet<_> = contents.map(|content| content.digest.hex()).collect();
    let stays = |name: &str| !imported.is_empty() && ["store", IMPORTS_FILE].contains(&name);
    remove_entries(data_dir, |name| is_mirror_file(name) && !stays(name))?;
    // The store is an OCI layout.
    for algorithm in fs::read_dir(data_dir.join("store/blobs"))
        .into_iter()
        .flatten()
    {
        remove_entries(&algorithm?.path(), |name| !imported.contains(name))?;
    }
    Ok(lists.images().count())
}

/// Goes on after a failure, and returns the last one.
fn remove_entries(directory: &Path, is_removed: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut outcome = Ok(());
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_removed) {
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

#[cfg(test)]
mod tests {
    use darner_proto::digest::Digest;
    use serde_json::json;

    use super::*;

    #[test]
    fn imported_images_outlast_an_uninstall_until_they_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let digest = Digest::sha256(b"{}");
        let imported = format!("store/blobs/sha256/{}", digest.hex());
        let files = [
            &*imported,
            IMPORTS_FILE,
            "store/blobs/sha256/cached",
            "piece-signing.key",
        ];
        let manifest = json!({"digest": digest, "size": 2, "media_type": "a/b"});
        for (contents, expected) in [
            (json!([manifest]), [true, true, false, false]),
            (json!([]), [false; 4]),
        ] {
            let image = json!({"repository": "r.example/app", "tag": "1", "digest": digest, "contents": contents});
            fs::create_dir_all(path("store/blobs/sha256")).unwrap();
            for file in files {
                fs::write(
                    path(file),
                    json!({"format": 1, "images": [image]}).to_string(),
                )
                .unwrap();
            }
            remove_mirror_files(directory.path()).unwrap();
            assert_eq!(files.map(|file| path(file).exists()), expected);
        }
    }
}
