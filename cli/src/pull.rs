//! `darner pull`: an image, through a mirror, into an OCI image-layout directory.
//!
//! Requests are those of a container runtime, with `?ns=` naming the registry. The mirror is not trusted: every
//! manifest and blob is checked against its digest and size before it enters the layout. Blobs from an earlier pull are
//! reused, and partial ones are resumed.
//!
//! ```text
//! run --> pull --> client   one request to the mirror, over `connection`
//!          |--> manifests   what an image consists of, on which platform
//!          |--> blob        one blob, by `crate::transfer`
//!          |--> layout      the directory, changed through `locked_directory`
//!          '--> progress    what the user sees
//! ```

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::oci::{ImageName, Platform};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use reqwest::Url;

mod blob;
pub(crate) mod client;
pub(crate) mod connection;
mod error;
mod layout;
mod locked_directory;
mod manifests;
pub(crate) mod progress;
#[cfg(test)]
mod tests;

pub(crate) use connection::MirrorConnection;
pub(crate) use error::PullError;
pub(crate) use manifests::PullBlob;

use crate::run::{result, say};
use client::{PullClient, RegistryNaming};
use layout::Layout;
use manifests::PullImageContent;
use progress::{PullEvent, PullObserver, PullProgress};

/// Blobs fetched at once, as containerd does; the mirror fetches each from many sides at once.
const MAX_CONCURRENT_BLOBS: usize = 3;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the digest of the image's manifest or index. Exit status: 0 done, 1 failed, \
                  2 wrong usage, 4 the mirror cannot be reached, 5 access denied."
)]
pub(crate) struct PullArgs {
    /// The image, such as debian:12, ghcr.io/owner/name or name@sha256:…
    #[arg(add = crate::cluster::live_names::images())]
    image: ImageName,
    /// The mirror to pull through
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7420", value_parser = client::parse_mirror)]
    via: Box<Url>,
    /// Directory for the OCI image layout; created if it is missing
    #[arg(long, short, value_name = "DIR")]
    output: PathBuf,
    /// Platform, as OS/ARCH[/VARIANT] [default: this machine's]
    #[arg(long, value_name = "PLATFORM", conflicts_with = "all_platforms")]
    platform: Option<Platform>,
    /// Pull the images of all platforms, with their index
    #[arg(long)]
    all_platforms: bool,
}

/// Which images of an index are meant.
#[derive(Debug, Clone)]
pub(crate) enum PlatformChoice {
    /// The best match for this machine. An image without an index is accepted for any platform.
    Host,
    /// Only this platform.
    Only(Platform),
    /// Every one, and the index itself.
    All,
}

/// What is to be pulled, through which mirror, and to where.
#[derive(Debug)]
pub(crate) struct ImagePullRequest<'a> {
    pub(crate) image: &'a ImageName,
    pub(crate) via: &'a Url,
    /// The only authority to trust, PEM; without it the system's.
    pub(crate) ca: Option<&'a str>,
    pub(crate) output: &'a Path,
    pub(crate) choice: PlatformChoice,
}

impl ImagePullRequest<'_> {
    fn client(&self) -> Result<PullClient, PullError> {
        let mirror = MirrorConnection::new(self.via.as_str(), self.ca)?;
        Ok(PullClient::new(
            &mirror,
            &self.image.repository,
            RegistryNaming::Parameter,
        ))
    }
}

#[derive(Debug)]
pub(crate) struct Pulled {
    /// The digest of the manifest or index that `index.json` names.
    pub(crate) digest: Digest,
    /// The total size of all blobs.
    pub(crate) bytes: u64,
    /// Bytes fetched through the mirror in this run; the rest was in the layout.
    pub(crate) fetched: u64,
}

/// Whether blobs are stored or only verified.
#[derive(Debug, Clone, Copy)]
enum PullBlobMode {
    Kept,
    Checked,
}

/// Reads all of what `request` says through the mirror, checks every byte, and keeps nothing but the
/// manifests, in its output directory.
pub(crate) async fn check(
    request: &ImagePullRequest<'_>,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    fetch_image(request, PullBlobMode::Checked, observer).await
}

/// Pulls the image and returns the exit status.
pub(crate) async fn run(args: PullArgs) -> ExitCode {
    let choice = match args.platform {
        Some(platform) => PlatformChoice::Only(platform),
        None if args.all_platforms => PlatformChoice::All,
        None => PlatformChoice::Host,
    };
    let request = ImagePullRequest {
        image: &args.image,
        via: &args.via,
        ca: None,
        output: &args.output,
        choice,
    };
    let pulled = pull(&request, &PullProgress::new()).await;
    match pulled {
        Ok(pulled) => result(format_args!("{}\n", pulled.digest)),
        Err(error) => {
            say(format_args!("error: {}", error.full_message()));
            if layout::has_partials(&args.output) {
                say(format_args!(
                    "The partial download is in {}: run the same command to resume.",
                    args.output.display()
                ));
            }
            ExitCode::from(error.exit_status())
        }
    }
}

/// Pulls the image and reports progress to `observer`. The layout names the image only once it is complete.
pub(crate) async fn pull(
    request: &ImagePullRequest<'_>,
    observer: &impl PullObserver,
) -> Result<Pulled, PullError> {
    let pulled = fetch_image(request, PullBlobMode::Kept, observer).await?;
    observer.on_event(PullEvent::Done { pulled: &pulled });
    Ok(pulled)
}

/// The commit whose files are meant, if the request names a branch of a model.
async fn latest_commit(request: &ImagePullRequest<'_>) -> Result<Option<ImageName>, PullError> {
    let ImageName {
        repository,
        reference,
        ..
    } = request.image;
    let Some(branch) = Revision::of_repository(repository).filter(|it| !it.is_commit()) else {
        return Ok(None);
    };
    let client = request.client()?;
    let commit = branch.commit_in(&client.manifest(reference).await?.bytes);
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
    let commit = latest_commit(request).await?;
    let at_commit = &ImagePullRequest {
        image: commit.as_ref().unwrap_or(request.image),
        choice: request.choice.clone(),
        ..*request
    };
    let client = at_commit.client()?;
    let content = manifests::fetch(&client, layout, at_commit, observer).await?;
    layout.keep();
    let PullImageContent { top, blobs } = &content;
    observer.on_event(PullEvent::Planned { blobs });
    let one = async |blob| match mode {
        PullBlobMode::Kept => blob::fetch(&client, layout, blob, observer).await,
        PullBlobMode::Checked => blob::check(&client, blob, observer).await,
    };
    let fetched = stream::iter(blobs)
        .map(one)
        .buffer_unordered(MAX_CONCURRENT_BLOBS)
        .try_fold(0, async |sum, bytes| Ok(sum + bytes))
        .await?;
    if let PullBlobMode::Kept = mode {
        layout.name(top, request.image).await?;
    }
    Ok(Pulled {
        digest: top.digest,
        bytes: blobs.iter().map(|blob: &PullBlob| blob.size).sum(),
        fetched,
    })
}
