//! Finds out whether the nodes have all of an image, for this node's platform.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::oci::{IndexWalk, Manifest, Platform};
use darner_proto::outage::records::ImageState;
use darner_proto::timeouts;
use futures_util::future::{BoxFuture, ready};
use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

const CONCURRENT_SEARCHES: usize = 16;

/// Where the parts of an image are found, by the rules for public or for private content.
pub trait ImageParts: Sync {
    fn manifest(&self, digest: Digest) -> BoxFuture<'_, Option<Bytes>>;
    fn is_blob_held(&self, digest: Digest) -> BoxFuture<'_, bool>;
}

/// An older image would be served in place of a missing one. So an image counts as held unless a part is known to be missing.
pub async fn state_of_image(root: &[u8], parts: &dyn ImageParts) -> ImageState {
    match timeout(timeouts::PEER_MANIFEST, lacks_part(root, parts)).await {
        Ok(Some(true)) => ImageState::Missing,
        _ => ImageState::Held,
    }
}

/// `None` if it is no image for this platform.
async fn lacks_part(root: &[u8], parts: &dyn ImageParts) -> Option<bool> {
    let mut manifest = Manifest::parse(root).ok()?;
    let mut walk = IndexWalk::for_platform(Platform::host());
    while manifest.lists_manifests() {
        walk.enter(&manifest).ok()?;
        let Some(bytes) = parts.manifest(walk.next_entry()?.digest).await else {
            return Some(true);
        };
        manifest = Manifest::parse(&bytes).ok()?;
    }
    let blobs = manifest.blobs().filter(|it| it.size > 0);
    let searches = Vec::from_iter(blobs.map(|it| parts.is_blob_held(it.digest)));
    let searches = stream::iter(searches).buffer_unordered(CONCURRENT_SEARCHES);
    Some(!searches.all(ready).await)
}
