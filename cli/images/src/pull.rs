//! `darner pull`: images, through a mirror or from their registries, into an OCI image-layout
//! directory.
//!
//! Requests to a mirror are those of a container runtime, with `?ns=` naming the registry. No
//! source is trusted: every manifest and blob is checked against its digest and size before it
//! enters the layout. Blobs from an earlier pull are reused, and partial ones are resumed. `verify`
//! and `setup` use [`pull`] and [`check`], for one image alone.
//!
//! ```text
//! command --> bundle --> client   one request, over `connection` to a mirror or `direct` to a registry
//!    |          |--> manifests    what an image consists of, on which platform
//!    |          |--> signatures   what is attached to a manifest
//!    |          |--> blob         one blob, by `darner_cli_client::transfer`
//!    |          '--> layout       the directory, changed through `locked_directory`, with each `import_index`
//!    |--> earlier                 the layers to leave out
//!    '--> progress                what the user sees
//! ```

use std::path::Path;

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::oci::{ImageName, Platform};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use reqwest::Url;

mod blob;
mod bundle;
pub mod client;
mod command;
pub mod connection;
mod direct;
mod earlier;
mod error;
mod import_index;
mod layout;
mod locked_directory;
mod manifests;
pub mod progress;
mod signatures;
#[cfg(test)]
mod tests;

pub use command::{PullArgs, run};
pub use connection::MirrorApi;
pub use direct::docker_config;
pub use error::PullError;
pub use manifests::PullBlob;

use client::{PullClient, PullSource};
use layout::Layout;
use manifests::PullImageContent;
use progress::{PullEvent, PullObserver};

/// Blobs fetched at once, as containerd does; the mirror fetches each from many sides at once.
pub const MAX_CONCURRENT_BLOBS: usize = 3;

/// Which images of an index are meant.
#[derive(Debug, Clone)]
pub enum PlatformChoice {
    /// The best match for this machine. An image without an index is accepted for any platform.
    Host,
    /// Only this platform.
    Only(Platform),
    /// Every one, and the index itself.
    All,
}

/// What is to be pulled, through which mirror, and to where.
#[derive(Debug)]
pub struct ImagePullRequest<'a> {
    pub image: &'a ImageName,
    pub via: &'a Url,
    /// The only authority to trust, PEM; without it the system's.
    pub ca: Option<&'a str>,
    pub output: &'a Path,
    pub choice: PlatformChoice,
}

#[derive(Debug)]
pub struct Pulled {
    /// The digest of the manifest or index that `index.json` names.
    pub digest: Digest,
    /// The total size of all blobs.
    pub bytes: u64,
    /// Bytes fetched in this run; the rest was in the layout.
    pub fetched: u64,
}

/// Whether blobs are stored or only verified.
#[derive(Debug, Clone, Copy)]
enum PullBlobMode {
    Kept,
    Checked,
}

/// Reads all of what `request` says through the mirror, checks every byte, and keeps nothing but
/// the manifests, in its output directory.
pub async fn check(
    request: &ImagePullRequest<'_>,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    fetch_image(request, PullBlobMode::Checked, observer).await
}

/// Pulls the image and reports progress to `observer`. The layout names the image only once it is
/// complete.
pub async fn pull(
    request: &ImagePullRequest<'_>,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    let pulled = fetch_image(request, PullBlobMode::Kept, observer).await?;
    observer.on_event(PullEvent::Done { pulled: &pulled });
    Ok(pulled)
}

/// The commit whose files are meant, if `image` is a branch of a model.
async fn latest_commit(
    source: &mut PullSource,
    image: &ImageName,
) -> Result<Option<ImageName>, PullError> {
    let Some(branch) = Revision::of_repository(&image.repository).filter(|it| !it.is_commit())
    else {
        return Ok(None);
    };
    let client = source.client(&image.repository)?;
    let commit = branch.commit_in(&client.manifest(&image.reference).await?.bytes);
    Ok(commit.as_ref().and_then(ImageName::of_model))
}

async fn fetch_image(
    request: &ImagePullRequest<'_>,
    mode: PullBlobMode,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    let layout = Layout::open(request.output).await?;
    let pulled = fill_layout(&layout, request, mode, observer).await;
    layout.close().await;
    pulled
}

async fn fill_layout(
    layout: &Layout,
    request: &ImagePullRequest<'_>,
    mode: PullBlobMode,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    let mut source = PullSource::Mirror(MirrorApi::new(request.via.as_str(), request.ca)?);
    let (client, content) = resolve(
        &mut source,
        layout,
        request.image,
        &request.choice,
        observer,
    )
    .await?;
    let PullImageContent { top, blobs, .. } = &content;
    let pulled = fetch_blobs(&client, layout, top.digest, blobs, mode, observer).await?;
    if let PullBlobMode::Kept = mode {
        layout.name(top, request.image, &[]).await?;
    }
    Ok(pulled)
}

/// Fetches the image's manifests, and returns the client for its blobs.
async fn resolve(
    source: &mut PullSource,
    layout: &Layout,
    image: &ImageName,
    choice: &PlatformChoice,
    observer: &impl PullObserver,
) -> Result<(PullClient, PullImageContent), PullError> {
    let commit = latest_commit(source, image).await?;
    let image = commit.as_ref().unwrap_or(image);
    let client = source.client(&image.repository)?;
    let content = manifests::fetch(&client, layout, image, choice, observer).await?;
    layout.keep();
    Ok((client, content))
}

/// Fetches these blobs of the image with `digest`.
async fn fetch_blobs(
    client: &PullClient,
    layout: &Layout,
    digest: Digest,
    blobs: &[PullBlob],
    mode: PullBlobMode,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    observer.on_event(PullEvent::Planned { blobs });
    let one = async |blob| match mode {
        PullBlobMode::Kept => blob::fetch(client, layout, blob, observer).await,
        PullBlobMode::Checked => blob::check(client, blob, observer).await,
    };
    let fetched = stream::iter(blobs)
        .map(one)
        .buffer_unordered(MAX_CONCURRENT_BLOBS)
        .try_fold(0, async |sum, bytes| Ok(sum + bytes))
        .await?;
    Ok(Pulled {
        digest,
        bytes: blobs.iter().map(|blob: &PullBlob| blob.size).sum(),
        fetched,
    })
}
