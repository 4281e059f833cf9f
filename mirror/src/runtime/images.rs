//! Images that the runtime had before it pulled through this node: `darner setup runtime-images`
//! lists their repositories and names. The registry is asked about each, so a wrong entry costs a
//! request and makes nothing public. The layers of each confirmed manifest are then
//! [proved](darner_mirror_content::proofs), one at a time. From then on their names are renewed
//! like those of any held image.
//!
//! That costs the cluster one `GET` for each layer, and one for each manifest unless its registry
//! has `public_registry`. One refusal stands for a private repository. If a client has pulled from
//! it through this node, it is not asked about again.
//!
//! So that installing Darner spends none of Docker Hub's quota, an anonymous `HEAD` proves a
//! manifest that containerd had pulled from a `public_registry` before. Its layers still need their
//! proofs.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use darner_mirror_content::ContentService;
use darner_mirror_content::outage::RuntimeImage;
use darner_mirror_content::proofs::excerpts::ProofFailure;
use darner_mirror_name_lookup::names::{
    LearnImageOutcome, MAX_MANIFEST, RENEWAL_INTERVAL, Resolver, RuntimeManifest, links,
};
use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::media_type::{DOCKER_CONFIG, OCI_CONFIG};
use darner_proto::peer::ResolveTarget;
use darner_service::backoff::Pauses;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::folder::list_blobs;
use super::{RuntimeContent, open};

/// Only these configurations name the content of every layer. That of an artifact is often empty,
/// and the same in public and private repositories.
const IMAGE_CONFIGS: [&str; 2] = [OCI_CONFIG, DOCKER_CONFIG];
/// Between requests, since all nodes of a new cluster start at the same time.
const PAUSE: Duration = Duration::from_millis(100);
/// For requests that got no response.
const RETRY_BACKOFF: Pauses = Pauses::new(Duration::from_secs(60), Duration::from_secs(3600));

#[derive(Debug)]
pub(crate) struct RuntimeImageList {
    labels: HashSet<(Digest, Repository)>,
    names: Vec<RuntimeImage>,
    folder: PathBuf,
    confirmed: Arc<Notify>,
    not_public: Arc<Mutex<HashSet<Repository>>>,
    resolver: Resolver,
    service: ContentService,
    public: ContentStore,
    private: Option<ContentStore>,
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
    pub(crate) fn new(
        content: &RuntimeContent,
        resolver: Resolver,
        service: ContentService,
    ) -> Self {
        Self {
            labels: content.origins.labels().into_iter().collect(),
            names: content.origins.names.clone(),
            folder: content.folder.blobs(),
            confirmed: content.confirmed.clone(),
            not_public: content.not_public.clone(),
            resolver,
            service,
            public: content.public.clone(),
            private: content.private.as_ref().map(|it| it.store().clone()),
        }
    }

    /// Asks the registries which of the images are public, until the process drains.
    pub(crate) async fn learn(self, shutdown: ProcessShutdown) {
        tokio::select! {
            () = self.ask_about_all() => {}
            () = shutdown.draining() => {}
        }
    }

    /// A refusal may be that of an outage, and a repository may turn public. Both are rare, so
    /// refused images are asked about again after ever longer times.
    async fn ask_about_all(&self) {
        self.service.keep_runtime_tags(&self.names, &[]).await;
        let mut refused = Vec::from_iter(self.labels.iter().cloned());
        // All nodes then ask for the same image of a repository first, and a seed's one request
        // serves them all.
        refused.sort();
        let (mut interval, mut private) = (RENEWAL_INTERVAL, HashSet::new());
        while !refused.is_empty() {
            let (mut labels, mut names) = (std::mem::take(&mut refused), self.names.clone());
            let (began, mut pause) = (Instant::now(), RETRY_BACKOFF.first);
            loop {
                labels = self
                    .learn_manifests(labels, &mut refused, &mut private)
                    .await;
                self.service.keep_runtime_tags(&names, &labels).await;
                // A name is asked about only once its image is known to be public.
                let unanswered = self.learn_names(&names).await;
                if labels.is_empty() {
                    names = unanswered;
                }
                if labels.is_empty() && names.is_empty() {
                    break;
                }
                sleep(pause).await;
                pause = RETRY_BACKOFF.after(pause);
            }
            sleep_until(began + interval).await;
            interval *= 2;
        }
    }

    /// The runtime's file, if it may be a manifest.
    async fn manifest(&self, digest: Digest, repository: &Repository) -> Option<RuntimeManifest> {
        let folder = self.folder.clone();
        let read = tokio::task::spawn_blocking(move || {
            let written_at = folder.join(digest.hex()).metadata().ok()?.modified().ok()?;
            Some((
                read_json_blocking(&folder, digest)?,
                written_at.duration_since(UNIX_EPOCH).ok()?,
            ))
        });
        let (bytes, written_at) = read.await.ok()??;
        Some(RuntimeManifest {
            digest,
            bytes,
            pulled_ms: u64::try_from(written_at.as_millis()).ok()?.min(now_ms()),
            is_from_repository: self.labels.contains(&(digest, repository.clone()))
                && !self.service.is_imported_or_private(&digest),
        })
    }

    /// Returns those that got no answer. `private` has the repositories that were refused as a
    /// whole when they were last asked about.
    async fn learn_manifests(
        &self,
        labels: Vec<(Digest, Repository)>,
        refused: &mut Vec<(Digest, Repository)>,
        private: &mut HashSet<Repository>,
    ) -> Vec<(Digest, Repository)> {
        let mut unanswered = Vec::new();
        let mut public = Vec::new();
        let (known_private, mut closed) = (self.known_private(private), HashSet::new());
        for (digest, repository) in labels {
            if known_private.contains(&repository) {
                continue;
            }
            let manifest = self.manifest(digest, &repository).await;
            let Some(manifest) = manifest.filter(|it| is_image(&it.bytes)) else {
                continue;
            };
            if closed.contains(&repository) {
                refused.push((digest, repository));
                continue;
            }
            let outcome = if private.remove(&repository) {
                self.resolver.learn_private_image(&repository, &manifest)
            } else {
                self.resolver.learn_image(&repository, &manifest)
            };
            match outcome.await {
                LearnImageOutcome::Known => continue,
                LearnImageOutcome::Unanswered => unanswered.push((digest, repository)),
                LearnImageOutcome::NotPublic => refused.push((digest, repository)),
                LearnImageOutcome::Private => {
                    private.insert(repository.clone());
                    closed.insert(repository.clone());
                    refused.push((digest, repository));
                }
                LearnImageOutcome::Public => {
                    self.service.protect_in_cluster(
                        &repository,
                        &ResolveTarget::Manifest(Reference::Digest(digest)),
                    );
                    public.push((digest, repository));
                }
            }
            sleep(PAUSE).await;
        }
        let (folder, store) = (self.folder.clone(), self.public.clone());
        let blobs = tokio::task::spawn_blocking(move || private_blobs(&folder, &store)).await;
        let Ok(Ok(blobs)) = blobs else {
            return [unanswered, public].concat();
        };
        self.service.set_private_in_runtime(blobs);
        for (digest, repository) in public {
            if self.prove_blobs(&repository, digest).await == Err(ProofFailure::Unavailable) {
                unanswered.push((digest, repository));
            }
            self.confirmed.notify_one();
        }
        // Only now, so that a layer that a public image has too is offered as public.
        let refused = refused.iter().map(|(_, repository)| repository.clone());
        // A layer may be from two registries, of which one is down now. The store would forget that
        // this one has sent it.
        let pulled = self.private.iter().flat_map(ContentStore::repository_names);
        self.not_public.lock().extend(refused.chain(pulled));
        self.confirmed.notify_one();
        unanswered
    }

    /// The repositories that the registry has given to a client's credentials, and refused to
    /// anonymous clients.
    fn known_private(&self, refused: &HashSet<Repository>) -> HashSet<Repository> {
        let pulled = self.private.iter().flat_map(ContentStore::repository_names);
        pulled
            .filter(|it| refused.contains(it) || self.public.withdrawn_at(it, None).is_some())
            .collect()
    }

    /// Proves those blobs of a public manifest that the runtime has. A refused one does not hold up
    /// the others.
    async fn prove_blobs(
        &self,
        repository: &Repository,
        manifest: Digest,
    ) -> Result<(), ProofFailure> {
        let manifest = read_json(&self.folder, manifest).await.unwrap_or_default();
        for (digest, _) in links(&manifest) {
            let path = self.folder.join(digest.hex());
            let opened = tokio::task::spawn_blocking(move || {
                let file = open(&path).ok()?;
                Some((file.metadata().ok()?.len(), file))
            });
            let Ok(Some((size, file))) = opened.await else {
                continue;
            };
            match self
                .service
                .prove_runtime_file(repository, digest, file, size)
                .await
            {
                Err(ProofFailure::Refused) => {
                    tracing::warn!(source = %repository, %digest, "a layer of the container runtime is not shared as public, because this registry has not sent it")
                }
                proved => proved?,
            }
        }
        Ok(())
    }

    /// Returns those that got no answer.
    async fn learn_names(&self, names: &[RuntimeImage]) -> Vec<RuntimeImage> {
        let mut unanswered = Vec::new();
        for image @ RuntimeImage { digest, name, .. } in names {
            let Some(manifest) = self.manifest(*digest, &name.repository).await else {
                continue;
            };
            match self
                .resolver
                .learn_name(
                    &name.repository,
                    &name.reference,
                    &manifest,
                    image.pulled_ms,
                )
                .await
            {
                LearnImageOutcome::Known => continue,
                LearnImageOutcome::Unanswered => unanswered.push(image.clone()),
                LearnImageOutcome::NotPublic | LearnImageOutcome::Private => {}
                LearnImageOutcome::Public => self.service.protect_in_cluster(
                    &name.repository,
                    &ResolveTarget::Manifest(name.reference.clone()),
                ),
            }
            sleep(PAUSE).await;
        }
        unanswered
    }
}

/// What the runtime's manifests list that are not public, and those manifests themselves. Blocks.
fn private_blobs(folder: &Path, public: &ContentStore) -> io::Result<HashSet<Digest>> {
    let mut private = HashSet::new();
    for digest in list_blobs(folder)?.into_keys() {
        if public.senders(&digest).is_empty()
            && let Some(json) = read_json_blocking(folder, digest)
        {
            private.insert(digest);
            private.extend(links(&json).into_iter().map(|(listed, _)| listed));
        }
    }
    Ok(private)
}

fn is_image(manifest: &[u8]) -> bool {
    let parsed = serde_json::from_slice::<RuntimeManifestJson>(manifest);
    parsed.is_ok_and(|it| IMAGE_CONFIGS.contains(&it.config.media_type.as_str()))
}

/// Reads the runtime's file if it may be a manifest. Of a layer it reads one byte.
async fn read_json(folder: &Path, digest: Digest) -> Option<Bytes> {
    let folder = folder.to_owned();
    let read = tokio::task::spawn_blocking(move || read_json_blocking(&folder, digest));
    read.await.ok()?
}

pub(super) fn read_json_blocking(folder: &Path, digest: Digest) -> Option<Bytes> {
    let file = open(&folder.join(digest.hex())).ok()?;
    let size = file.metadata().ok()?.len();
    let mut first = [0];
    file.read_exact_at(&mut first, 0).ok()?;
    if size > MAX_MANIFEST || first != *b"{" {
        return None;
    }
    let mut bytes = vec![0; usize::try_from(size).ok()?];
    file.read_exact_at(&mut bytes, 0).ok()?;
    digest.matches(&bytes).then(|| Bytes::from(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_manifests_of_images_are_asked_about() {
        let folder = tempfile::tempdir().unwrap();
        let with = |config| format!(r#"{{"config":{{"mediaType":"{config}"}},"layers":[]}}"#);
        for (text, expected) in [
            (with(IMAGE_CONFIGS[0]), true),
            (with(IMAGE_CONFIGS[1]), true),
            (with("application/vnd.oci.empty.v1+json"), false),
            ("{}".to_owned(), false),
            (String::new(), false),
        ] {
            let digest = Digest::sha256(text.as_bytes());
            std::fs::write(folder.path().join(digest.hex()), &text).unwrap();
            let found = read_json(folder.path(), digest).await;
            assert_eq!(found.is_some_and(|it| is_image(&it)), expected, "{text}");
        }
    }
}
