//! Downloads one file into its partial file, with retries.
//!
//! If the mirror goes down, the transfer retries, since it may be restarting. After that it falls back to the origin
//! server, and returns to the mirror as soon as that is back.

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

use super::partial::PartialGetFile;
use super::progress::FileProgress;
use super::source::{GetClient, GetConditions, GetResponse, GetSource};
use super::{GetError, GetRequest, GetTarget};
use crate::run::say;

/// The delay before the first retry; it doubles each time.
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// How often the mirror is retried while the file comes from the origin server.
const MIRROR_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How a transfer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GetOutcome {
    /// All of the file is in the partial.
    Whole {
        /// `Last-Modified`.
        modified: Option<SystemTime>,
    },
    /// The existing output matches the server's file.
    Unchanged,
}

/// A file on its way.
pub(super) struct GetTransfer<'a> {
    client: &'a GetClient,
    what: &'a GetTarget,
    /// Where it is asked for.
    place: GetSource,
    /// While the mirror is down: when it was last tried.
    away: Option<Instant>,
    /// The modification time of the existing output.
    since: Option<SystemTime>,
    /// Whether an HTML page is accepted.
    may_be_page: bool,
    partial: &'a mut PartialGetFile,
    progress: &'a FileProgress,
}

impl<'a> GetTransfer<'a> {
    /// The download is skipped if the file has not changed `since`.
    pub(super) fn new(
        client: &'a GetClient,
        wanted: &GetRequest<'a>,
        since: Option<SystemTime>,
        partial: &'a mut PartialGetFile,
        progress: &'a FileProgress,
    ) -> Self {
        Self {
            client,
            what: wanted.what,
            may_be_page: wanted.may_be_page,
            place: GetSource::Mirror,
            away: None,
            since,
            partial,
            progress,
        }
    }

    /// Brings the partial to the file's size.
    pub(super) async fn complete(mut self) -> Result<GetOutcome, GetError> {
        let mut failures = 0;
        loop {
            let before = self.partial.len();
            let error = match self.attempt().await {
                Ok(ended) => return Ok(ended),
                Err(error) => error,
            };
            if self.partial.len() > before {
                failures = 0;
            }
            failures += 1;
            if error.is_past_the_end() && self.partial.len() > 0 {
                self.partial.restart(None).await?;
                continue;
            }
            if failures <= self.client.max_retries(self.place, self.what, &error) {
                self.progress.cut(self.partial.len(), &error);
                sleep(INITIAL_BACKOFF * (1 << (failures - 1))).await;
                continue;
            }
            let Some(place) = self.client.after(self.place, self.what, &error) else {
                return Err(error);
            };
            say(format_args!("{error}; reading from the file's own server"));
            self.away = error.is_unreachable().then(Instant::now);
            self.place = place;
            failures = 0;
        }
    }

    /// One request, from where the partial ends.
    async fn attempt(&mut self) -> Result<GetOutcome, GetError> {
        let since = self.since;
        let mut body = self.open(self.place, since).await?;
        if body.is_unchanged() {
            if body.modified == since {
                return Ok(GetOutcome::Unchanged);
            }
            // The server's file is older than the local one, so they differ.
            self.since = None;
            body = self.open(self.place, None).await?;
        }
        if body.is_page && !self.may_be_page {
            let is_of_directory = body.is_of_directory();
            return Err(GetError::Page { is_of_directory });
        }
        if body.at == 0 {
            self.partial.restart(body.tag.as_deref()).await?;
        }
        self.opened(&body);
        while let Some(chunk) = body.chunk().await? {
            self.partial.write(&chunk).await?;
            self.progress.received(chunk.len() as u64);
            if let Some(rest) = self.back().await {
                self.opened(&rest);
                body = rest;
            }
        }
        match body.size {
            Some(size) if self.partial.len() != size => Err(GetError::Cut { source: None }),
            _ => Ok(GetOutcome::Whole {
                modified: body.modified,
            }),
        }
    }

    /// Requests the bytes that the partial file lacks.
    async fn open(
        &self,
        place: GetSource,
        since: Option<SystemTime>,
    ) -> Result<GetResponse, GetError> {
        let held = self.partial.len();
        let from = self.partial.tag().filter(|_| held > 0);
        let from = from.map(|tag| (held, tag));
        let part = GetConditions { from, since };
        self.client.open(place, self.what, part).await
    }

    fn opened(&mut self, body: &GetResponse) {
        if body.at > 0 {
            self.partial.join();
        }
        let source = body.source.as_deref();
        self.progress.opened(body.at, body.size, source);
    }

    /// Requests the rest from the mirror, if it was down and is back.
    async fn back(&mut self) -> Option<GetResponse> {
        self.away
            .filter(|asked| asked.elapsed() >= MIRROR_RETRY_INTERVAL)?;
        let rest = self.open(GetSource::Mirror, None).await;
        self.away = Some(Instant::now());
        let rest = rest.ok().filter(|rest| rest.at == self.partial.len())?;
        (self.place, self.away) = (GetSource::Mirror, None);
        Some(rest)
    }
}
