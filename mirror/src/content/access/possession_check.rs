//! Checks whether a registry really has a content that it claims to have, if that is held from
//! another registry: reads it completely once, without storing it. Until then, the registry's own
//! bytes are passed through.

use std::collections::HashSet;
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_service::shutdown::ProcessShutdown;
use futures_util::StreamExt as _;
use http::HeaderValue;
use parking_lot::{Mutex, MutexGuard};

use super::links::{LinkEvidence, PrivateLinks};
use crate::content::store::LinkRecord;
use crate::sources::upstream::Upstreams;

/// Further contents are checked when they are requested again.
const MAX_READS: usize = 2;

/// Clones share the state.
#[derive(Debug, Clone)]
pub(super) struct PossessionCheck {
    links: PrivateLinks,
    upstreams: Upstreams,
    reading: Arc<Mutex<HashSet<Digest>>>,
    shutdown: ProcessShutdown,
}

impl PossessionCheck {
    pub(super) fn new(
        links: PrivateLinks,
        upstreams: Upstreams,
        shutdown: ProcessShutdown,
    ) -> Self {
        Self {
            links,
            upstreams,
            reading: Arc::default(),
            shutdown,
        }
    }

    /// Reads a blob from `repository` in the background with the credentials `credential`, and links it if
    /// the registry sends it completely.
    pub(super) fn check_in_background(
        &self,
        repository: &Repository,
        blob: (Digest, LinkRecord),
        credential: HeaderValue,
    ) {
        let mut reading = self.reading();
        if reading.len() >= MAX_READS || !reading.insert(blob.0) {
            return;
        }
        drop(reading);
        let (possession, repository) = (self.clone(), repository.clone());
        self.shutdown.spawn(async move {
            let (digest, link) = &blob;
            let has_sent = tokio::select! {
                has_sent = possession.read(&repository, digest, link.size, credential) => has_sent,
                () = possession.shutdown.draining() => None,
            };
            if has_sent.is_some() {
                possession
                    .links
                    .add(&repository, digest, link, LinkEvidence::Bytes);
            }
            possession.reading().remove(digest);
        });
    }

    /// `None` unless all of it arrives and has the right digest.
    async fn read(
        &self,
        repository: &Repository,
        digest: &Digest,
        size: u64,
        credential: HeaderValue,
    ) -> Option<()> {
        let upstream = self
            .upstreams
            .get(&repository.registry)?
            .as_caller(credential);
        let body = upstream.blob(&repository.name, digest, 0..size, size);
        let mut chunks = body.await.ok()?.stream;
        let mut hasher = digest.hasher();
        while let Some(chunk) = chunks.next().await {
            hasher.update(&chunk.ok()?);
        }
        (hasher.finish() == *digest).then_some(())
    }

    fn reading(&self) -> MutexGuard<'_, HashSet<Digest>> {
        self.reading.lock()
    }
}
