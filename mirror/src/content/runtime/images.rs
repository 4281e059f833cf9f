//! Images that the runtime had before it pulled through this node: `darner setup runtime-images` lists their
//! repositories. The registry is asked about each, so a wrong entry costs a request and makes nothing public.

use std::collections::HashSet;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Notify;

use super::{RuntimeContent, open};
use crate::content::names::{LearnImageOutcome, MAX_MANIFEST, Resolver};

/// Only these configurations name the content of every layer. That of an artifact is often empty, and the same in
/// public and private repositories.
const IMAGE_CONFIGS: [&str; 2] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
];
/// Between requests, since all nodes of a new cluster start at the same time.
const PAUSE: Duration = Duration::from_millis(100);
/// The minimum and maximum backoff for requests that got no response.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

#[derive(Debug)]
pub(crate) struct RuntimeImageList {
    labels: Vec<(Digest, Repository)>,
    folder: PathBuf,
    confirmed: Arc<Notify>,
    not_public: Arc<Mutex<HashSet<Repository>>>,
    resolver: Resolver,
}

#[derive(Deserialize)]
struct RuntimeManifestJson {
    config: RuntimeConfigJson,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfigJson {
    media_type: String,
}

impl RuntimeImageList {
    pub(crate) fn new(content: &RuntimeContent, resolver: Resolver) -> Self {
        Self {
            labels: content.origins.labels(),
            folder: content.folder.blobs(),
            confirmed: content.confirmed.clone(),
            not_public: content.not_public.clone(),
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

    async fn ask_about_all(self) {
        let mut pending = self.labels;
        let mut pause = RETRY_BACKOFF.0;
        loop {
            let (mut unanswered, mut not_public) = (Vec::new(), Vec::new());
            for (digest, repository) in pending {
                let Some(manifest) = manifest(&self.folder, digest).await else {
                    continue;
                };
                match self
                    .resolver
                    .learn_image(&repository, &digest, &manifest)
                    .await
                {
                    LearnImageOutcome::Unanswered => unanswered.push((digest, repository)),
                    LearnImageOutcome::NotPublic => {
                        not_public.push(repository);
                        tokio::time::sleep(PAUSE).await;
                    }
                    LearnImageOutcome::Public => {
                        self.confirmed.notify_one();
                        tokio::time::sleep(PAUSE).await;
                    }
                    LearnImageOutcome::Known => {}
                }
            }
            // Only now, so that a layer that a public image has too is offered as public.
            self.not_public.lock().extend(not_public);
            self.confirmed.notify_one();
            if unanswered.is_empty() {
                return;
            }
            pending = unanswered;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_BACKOFF.1);
        }
    }
}

/// Reads the runtime's file if it is the manifest of an image. Of a layer it reads one byte.
async fn manifest(folder: &Path, digest: Digest) -> Option<Bytes> {
    let path = folder.join(digest.hex());
    let read = tokio::task::spawn_blocking(move || {
        let file = open(&path).ok()?;
        let size = file.metadata().ok()?.len();
        let mut first = [0];
        file.read_exact_at(&mut first, 0).ok()?;
        if size > MAX_MANIFEST || first != *b"{" {
            return None;
        }
        let mut bytes = vec![0; usize::try_from(size).ok()?];
        file.read_exact_at(&mut bytes, 0).ok()?;
        let parsed: RuntimeManifestJson = serde_json::from_slice(&bytes).ok()?;
        let is_image = IMAGE_CONFIGS.contains(&parsed.config.media_type.as_str());
        (is_image && digest.matches(&bytes)).then(|| Bytes::from(bytes))
    });
    read.await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_manifests_of_images_are_asked_about() {
        let folder = tempfile::tempdir().unwrap();
        let with = |config| format!(r#"{{"config":{{"mediaType":"{config}"}},"layers":[]}}"#);
        for (text, is_image) in [
            (with(IMAGE_CONFIGS[0]), true),
            (with(IMAGE_CONFIGS[1]), true),
            (with("application/vnd.oci.empty.v1+json"), false),
            ("{}".to_owned(), false),
            (String::new(), false),
        ] {
            let digest = Digest::sha256(text.as_bytes());
            std::fs::write(folder.path().join(digest.hex()), &text).unwrap();
            let found = manifest(folder.path(), digest).await;
            assert_eq!(found.is_some(), is_image, "{text}");
        }
    }
}
