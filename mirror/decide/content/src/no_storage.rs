//! A registry may answer, and redirect its layers to a storage host that no node can reach. Each
//! download would then try seeds and mirrors in turn. So after one such failure, layers that no
//! node holds are refused at once.
//!
//! They are also refused while this node's proxy or cache hangs. A download would wait minutes for
//! it, and the runtime may not use it.

use darner_mirror_upstream::{MissingHost, Upstream};

use crate::{ContentService, Descriptor};

impl ContentService {
    /// Whether the public blob must be refused. One refused blob at a time is fetched in the
    /// background, since a seed may have got a way to the storage.
    pub(crate) async fn lacks_storage_for(&self, upstream: &Upstream, blob: &Descriptor) -> bool {
        let parts = self.0.public.parts();
        let status = upstream.status(None);
        let lacks_host = status.missing_host == Some(MissingHost::Storage);
        let has_hung = status.health.is_silent() && !upstream.is_asked_directly();
        if !(lacks_host || has_hung)
            || self.is_stored(blob)
            || !parts.swarm.find(&blob.digest).await.is_empty()
        {
            return false;
        }
        if !lacks_host {
            // The last verdict may be old.
            return Box::pin(upstream.probe()).await.is_silent();
        }
        if let Ok(permit) = self.0.storage_probe.clone().try_acquire_owned() {
            let (service, upstream, blob) = (self.clone(), upstream.clone(), blob.clone());
            let shutdown = parts.shutdown.clone();
            parts.shutdown.spawn(async move {
                let is_fetched = tokio::select! {
                    fetched = service.fetch(&blob, None) => fetched.is_ok(),
                    () = shutdown.draining() => false,
                };
                if is_fetched {
                    upstream.forget_lack_of_storage();
                }
                drop(permit);
            });
        }
        true
    }
}
