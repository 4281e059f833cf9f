//! The events of a pull, and what the user sees of them.

use darner_cli_client::transfer::TransferEvent;
use darner_cli_client::transfer::progress::Progress;
use darner_proto::digest::Digest;
use darner_proto::oci::ImageName;
use indicatif::BinaryBytes;
use tokio::time::Instant;

use super::manifests::PullBlob;
use super::{PullError, Pulled};

/// Digits of a digest that are shown, as Docker does.
const SHORT: usize = 12;

/// Why a layer is not pulled.
pub const FOREIGN: &str = "left out: a layer that its licence keeps out of registries";

/// Something that happened in a pull.
pub enum PullEvent<'a> {
    /// What the image is, for the platform asked for.
    Resolved {
        image: &'a ImageName,
        digest: &'a Digest,
    },
    /// A non-distributable layer is skipped.
    Foreign {
        blob: &'a PullBlob,
    },
    /// An earlier bundle has these blobs.
    LeftOut {
        blobs: &'a [PullBlob],
    },
    SignaturesUnknown {
        image: &'a ImageName,
        error: &'a PullError,
    },
    /// The image's blobs are known.
    Planned {
        blobs: &'a [PullBlob],
    },
    /// The layout has the blob.
    Kept {
        blob: &'a PullBlob,
    },
    Transfer {
        blob: &'a PullBlob,
        event: TransferEvent<'a>,
    },
    /// The blob is in the layout, its digest right.
    Finished {
        blob: &'a PullBlob,
    },
    Done {
        pulled: &'a Pulled,
    },
}

/// Receives the events of a pull.
pub trait PullObserver {
    fn on_event(&self, event: PullEvent<'_>);
}

#[derive(Debug)]
pub struct SilentPullObserver;

impl PullObserver for SilentPullObserver {
    fn on_event(&self, _: PullEvent<'_>) {}
}

/// Shows a pull to the user.
#[derive(Debug)]
pub(super) struct PullProgress {
    progress: Progress,
    started: Instant,
}

impl PullProgress {
    pub(super) fn new() -> Self {
        Self {
            progress: Progress::new(),
            started: Instant::now(),
        }
    }
}

impl PullObserver for PullProgress {
    fn on_event(&self, event: PullEvent<'_>) {
        let progress = &self.progress;
        match event {
            PullEvent::Resolved { image, digest } => {
                progress.say(format_args!("{image} is {digest}"));
            }
            PullEvent::Foreign { blob } => {
                progress.say(format_args!("{}  {FOREIGN}", short(&blob.digest)));
            }
            PullEvent::LeftOut { blobs } => {
                let size = BinaryBytes(blobs.iter().map(|blob| blob.size).sum());
                progress.say(format_args!(
                    "{size} left out: an earlier bundle has these layers"
                ));
            }
            PullEvent::SignaturesUnknown { image, error } => {
                let why = error.full_message();
                progress.say(format_args!(
                    "warning: the layout may lack signatures of {image}: {why}"
                ));
            }
            PullEvent::Planned { blobs } => {
                let size = blobs.iter().map(|blob| blob.size).sum();
                progress.plan("blobs", blobs.len(), Some(size));
            }
            PullEvent::Kept { blob } => {
                let (name, size) = (short(&blob.digest), BinaryBytes(blob.size));
                progress.on_event(&name, TransferEvent::Reused(blob.size));
                progress.finish(&name);
                progress.log(format_args!("{name}  {size} already there"));
            }
            PullEvent::Transfer { blob, event } => progress.on_event(&short(&blob.digest), event),
            PullEvent::Finished { blob } => {
                let line = progress.finish(&short(&blob.digest));
                progress.log(format_args!("{line}"));
            }
            PullEvent::Done { pulled } => {
                let seconds = self.started.elapsed().as_secs_f64();
                let (fetched, bytes) = (BinaryBytes(pulled.fetched), BinaryBytes(pulled.bytes));
                progress.finish_total();
                progress.say(format_args!(
                    "{fetched} of {bytes} fetched in {seconds:.1} s; all digests match"
                ));
            }
        }
    }
}

fn short(digest: &Digest) -> String {
    let mut hex = digest.hex();
    hex.truncate(SHORT);
    hex
}
