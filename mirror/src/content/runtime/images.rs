//! Images that the runtime had before it pulled through this node: `darner setup runtime-images` lists their
//! repositories. The registry is asked about each, so a wrong entry costs a request and makes nothing public.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Source;
use darner_service::shutdown::ProcessShutdown;

use super::{BLOBS, open};
use crate::content::names::{LearnImageOutcome, MAX_MANIFEST, Resolver};

/// The list's name in the data directory.
const LIST: &str = "runtime-images";
/// More than any node has.
const MAX_ENTRIES: usize = 100_000;
/// Between requests, since all nodes of a new cluster start at the same time.
const PAUSE: Duration = Duration::from_millis(100);
/// The minimum and maximum backoff for requests that got no response.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

#[derive(Debug)]
pub(crate) struct RuntimeImageList {
    list: PathBuf,
    folder: PathBuf,
    resolver: Resolver,
}

impl RuntimeImageList {
    /// `folder` is that of the runtime's content.
    pub(crate) fn new(data_dir: &Path, folder: &Path, resolver: Resolver) -> Self {
        Self {
            list: data_dir.join(LIST),
            folder: folder.join(BLOBS),
            resolver,
        }
    }

    /// Asks the registries which of the images are public, until each has answered or the process drains.
    pub(crate) async fn learn(self, shutdown: ProcessShutdown) {
        tokio::select! {
            () = self.ask_about_all() => {}
            () = shutdown.draining() => {}
        }
    }

    async fn ask_about_all(&self) {
        let Ok(list) = tokio::fs::read_to_string(&self.list).await else {
            return;
        };
        let mut pending: Vec<_> = list.lines().filter_map(entry).take(MAX_ENTRIES).collect();
        let mut pause = RETRY_BACKOFF.0;
        loop {
            let mut unanswered = Vec::new();
            for (digest, source) in pending {
                let Some(manifest) = manifest(&self.folder, digest).await else {
                    continue;
                };
                match self.resolver.learn_image(&source, &digest, &manifest).await {
                    LearnImageOutcome::Unanswered => unanswered.push((digest, source)),
                    LearnImageOutcome::Answered => tokio::time::sleep(PAUSE).await,
                    LearnImageOutcome::Known => {}
                }
            }
            if unanswered.is_empty() {
                return;
            }
            pending = unanswered;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_BACKOFF.1);
        }
    }
}

fn entry(line: &str) -> Option<(Digest, Source)> {
    let (digest, source) = line.split_once(' ')?;
    let (registry, repository) = source.split_once('/')?;
    let source = Source {
        registry: registry.parse().ok()?,
        repository: repository.parse().ok()?,
    };
    Some((digest.parse().ok()?, source))
}

/// Reads the runtime's file if it could be a manifest.
async fn manifest(folder: &Path, digest: Digest) -> Option<Bytes> {
    let path = folder.join(digest.hex());
    let read = tokio::task::spawn_blocking(move || {
        let file = open(&path).ok()?;
        let size = file.metadata().ok()?.len();
        if size > MAX_MANIFEST {
            return None;
        }
        let mut bytes = Vec::new();
        file.take(size).read_to_end(&mut bytes).ok()?;
        digest.matches(&bytes).then(|| Bytes::from(bytes))
    });
    read.await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_entries_are_skipped() {
        let digest = Digest::sha256(b"");
        let (found, source) = entry(&format!("{digest} r.example:5000/team/app")).unwrap();
        assert_eq!(
            (found, source.to_string()),
            (digest, "r.example:5000/team/app".to_owned())
        );
        for wrong in [
            "",
            "x",
            "x y/z",
            &digest.to_string(),
            &format!("{digest} app"),
        ] {
            assert!(entry(wrong).is_none(), "{wrong}");
        }
    }
}
