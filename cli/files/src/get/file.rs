//! Downloads one file to its output, from the mirror or else from the file's own server.
//!
//! If the mirror goes down, the transfer retries, since it may be restarting. After that it falls
//! back to the origin server, and returns to the mirror as soon as that is back.

use std::path::Path;
use std::time::{Duration, SystemTime};

use darner_cli_client::transfer::progress::Progress;
use darner_cli_client::transfer::{
    self, ExpectedContent, Received, Recovery, RecoveryStep, ResumePoint, TransferFault,
    TransferResponse, TransferSink as _, TransferSource,
};
use darner_proto::digest::Digest;
use indicatif::BinaryBytes;
use tokio::time::Instant;

use super::client::{GetClient, GetConditions, GetResponse, GetRoute};
use super::partial::{PartialGetFile, sync_directory};
use super::{GetError, GetTarget};

/// How often the mirror is retried while the file comes from the origin server.
const MIRROR_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A file, and where it goes.
#[derive(Debug, Clone, Copy)]
pub(super) struct GetRequest<'a> {
    pub(super) target: &'a GetTarget,
    pub(super) output: &'a Path,
    /// The file's name in the progress display.
    pub(super) name: &'a str,
    pub(super) expected: ExpectedContent,
    /// Whether the file is one of a tree. It then gets the server's date, and is skipped while the
    /// dates match. The caller syncs its directory.
    pub(super) is_in_tree: bool,
    pub(super) pages: AcceptedPages,
}

/// Which HTML pages count as the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AcceptedPages {
    All,
    /// Those that do not come from the URL of a directory.
    NoListings,
    None,
}

impl AcceptedPages {
    pub(super) fn check(self, response: &GetResponse) -> Result<(), GetError> {
        let is_of_directory = response.is_of_directory();
        let accepts = self == Self::All || (self == Self::NoListings && !is_of_directory);
        if response.is_page() && !accepts {
            Err(GetError::Page { is_of_directory })
        } else {
            Ok(())
        }
    }
}

/// Downloads the file and returns its digest.
pub(super) async fn download(
    client: &GetClient,
    wanted: GetRequest<'_>,
    progress: &Progress,
) -> Result<Digest, GetError> {
    let GetRequest { name, expected, .. } = wanted;
    let mut partial = PartialGetFile::open(wanted.output, wanted.target, expected).await?;
    // A date proves less than a digest.
    let trusts_date = wanted.is_in_tree && expected.digest.is_none();
    let trusts_date = trusts_date && partial.received().len() == 0;
    let mut source = FileSource {
        client,
        wanted,
        progress,
        route: GetRoute::Mirror,
        mirror_tried_at: None,
        was_cut_by_mirror: false,
        since: trusts_date.then(|| date_of(wanted.output)).flatten(),
        modified: None,
    };
    let on_event = |event: transfer::TransferEvent<'_>| progress.on_event(name, event);
    let error = match transfer::complete(&mut source, &mut partial, expected, on_event).await {
        Ok(_) => {
            let directory = partial.directory().filter(|_| !wanted.is_in_tree);
            let digest = partial.finish(source.modified).await?;
            if let Some(directory) = directory {
                sync_directory(directory).await;
            }
            return Ok(digest);
        }
        Err(GetError::Unchanged) => return partial.leave().await,
        Err(GetError::DigestMismatch { expected, found }) if !partial.can_rewind() => {
            GetError::StreamDigestMismatch { expected, found }
        }
        Err(error) => error,
    };
    progress.abandon(name);
    if error.invalidates_partial() {
        partial.forget();
    }
    // With several files, only the errors are printed.
    if let Some(path) = partial.kept().filter(|_| !wanted.is_in_tree) {
        let (bytes, path) = (BinaryBytes(partial.received().len()), path.display());
        progress.say(format_args!(
            "{bytes} of it are kept in {path}: run the same command to resume."
        ));
    }
    Err(error)
}

fn date_of(path: &Path) -> Option<SystemTime> {
    let found = std::fs::metadata(path).ok()?;
    found.modified().ok().filter(|_| found.is_file())
}

struct FileSource<'a> {
    client: &'a GetClient,
    wanted: GetRequest<'a>,
    progress: &'a Progress,
    route: GetRoute,
    /// While the mirror is down: when it was last tried.
    mirror_tried_at: Option<Instant>,
    /// Whether the last error was a connection that the mirror closed during the body.
    was_cut_by_mirror: bool,
    /// The modification time of the existing output, until the server says that its file differs.
    since: Option<SystemTime>,
    /// The date that the output gets.
    modified: Option<SystemTime>,
}

impl FileSource<'_> {
    async fn request(
        &self,
        route: GetRoute,
        resume: Option<ResumePoint<'_>>,
        since: Option<SystemTime>,
    ) -> Result<GetResponse, GetError> {
        let open = |in_parts| {
            let conditions = GetConditions {
                resume,
                since,
                in_parts,
            };
            self.client.open(route, self.wanted.target, conditions)
        };
        match open(false).await {
            // The transfer resumes at the end of each part.
            Err(error) if error.may_want_ranges() => Box::pin(open(true)).await.map_err(|_| error),
            opened => opened,
        }
    }

    /// A mirror cuts the connection when it finds that bytes which it has sent were wrong, and then
    /// refuses to continue them. Another server must not continue them either. A mirror that has
    /// stopped is no such sign.
    fn distrusts_bytes(&mut self, error: &GetError, step: RecoveryStep) -> bool {
        let is_cut = self.route == GetRoute::Mirror
            && matches!(error, GetError::Interrupted { source: Some(_) });
        let was_cut = std::mem::replace(&mut self.was_cut_by_mirror, is_cut);
        match error {
            GetError::Status { .. } => was_cut,
            // The response did not have the bytes that its headers described.
            GetError::Size { .. } => true,
            _ => is_cut && step != RecoveryStep::Retry,
        }
    }
}

impl TransferSource for FileSource<'_> {
    type Error = GetError;

    async fn open(
        &mut self,
        resume: Option<ResumePoint<'_>>,
    ) -> Result<TransferResponse, GetError> {
        let mut response = self.request(self.route, resume, self.since).await?;
        let since = self.since.take();
        if response.is_unchanged() {
            if response.modified() == since {
                return Err(GetError::Unchanged);
            }
            // The server's file is older than the local one, so they differ.
            response = self.request(self.route, resume, None).await?;
        }
        self.wanted.pages.check(&response)?;
        self.modified = response.modified().filter(|_| self.wanted.is_in_tree);
        Ok(response.content)
    }

    fn error(&self, fault: TransferFault) -> GetError {
        fault.into()
    }

    fn recover(&mut self, error: &GetError, failures: u32) -> Recovery {
        let (client, route, target) = (self.client, self.route, self.wanted.target);
        let step = client.next_step(route, target, error, failures);
        let distrusts_bytes = self.distrusts_bytes(error, step);
        if step == RecoveryStep::FallBack {
            self.progress
                .say(format_args!("{error}; reading from the file's own server"));
            self.mirror_tried_at = error.is_unreachable().then(Instant::now);
            (self.route, self.was_cut_by_mirror) = (GetRoute::Server, false);
        }
        Recovery {
            step,
            distrusts_bytes,
        }
    }

    /// Requests the rest from the mirror, if it was down and is back.
    async fn open_preferred(&mut self, received: &Received) -> Option<TransferResponse> {
        self.mirror_tried_at
            .filter(|tried_at| tried_at.elapsed() >= MIRROR_RETRY_INTERVAL)?;
        let resume = Some(received.resume_point()?);
        let rest = self.request(GetRoute::Mirror, resume, None).await;
        self.mirror_tried_at = Some(Instant::now());
        let rest = rest.ok()?.content;
        received
            .is_continued_by(&rest, self.wanted.expected)
            .then(|| {
                (self.route, self.mirror_tried_at) = (GetRoute::Mirror, None);
                rest
            })
    }
}
