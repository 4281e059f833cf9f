//! Checks access to a private blob with one `GET`, as a runtime would send it, but for few bytes.
//!
//! The request is for the blob's [sample](crate::content::sharing::sample), or for all of a small blob. What it brings is kept
//! for a moment, so that neither the blob's key nor the download of a small blob needs another request.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use darner_proto::digest::Digest;
use darner_proto::peer::FailureCause;
use darner_service::clock::now_ms;
use futures_util::StreamExt as _;
use http::{HeaderValue, Method, StatusCode, header};

use super::checker::{AccessChecker, AccessRequest, GrantedContent, KnownContent, OwnAnswer};
use super::credentials::CheckedBytes;
use super::links::LinkEvidence;
use crate::content::sharing::sample::{self, MIN_SHARED_SIZE, SEARCHED_START};
use crate::content::store::LinkRecord;
use crate::sources::upstream::{
    Relayed, Upstream, UpstreamError, content_length, content_range, is_web_page,
};

/// How often a check waits for the end of a short rate limit.
const MAX_LIMIT_WAITS: usize = 3;

impl AccessChecker {
    /// The check goes on when the client has left, so a slow registry is asked once.
    pub(super) async fn ask_for_blob(
        &self,
        upstream: Upstream,
        request: AccessRequest,
        digest: Digest,
    ) -> OwnAnswer {
        let Some(key) = self.key(&request) else {
            // Only a challenge is of use: a success without credentials means that the blob is public.
            let response = self.request_blob(&upstream, &request, Some(1)).await;
            let answer = self.successful(&request, response, now_ms()).await;
            return answer.err().unwrap_or(OwnAnswer::Undescribed);
        };
        let checker = self.clone();
        let check = async move {
            let known = checker.check_blob(&upstream, &request, digest).await;
            known.map_or_else(
                |other| other,
                |known| OwnAnswer::Granted(GrantedContent::recorded(request, known)),
            )
        };
        self.blob_checks.join_any((key, digest), check).await
    }

    /// The size that a manifest states for the blob, if upstream has just sent this client content of the repository.
    pub async fn expected_size(&self, request: &AccessRequest, digest: Digest) -> Option<u64> {
        let has_read = self
            .access()
            .grants()
            .has_read(self.access().now(), self.key(request)?);
        self.listed
            .get(&(request.repository.clone(), digest))
            .await
            .filter(|_| has_read)
    }

    async fn check_blob(
        &self,
        upstream: &Upstream,
        request: &AccessRequest,
        digest: Digest,
    ) -> Result<KnownContent, OwnAnswer> {
        let (repository, requested_ms) = (&request.repository, now_ms());
        let linked = self
            .known(repository, &request.target)
            .map(|known| known.link.size);
        let listed = self.listed.get(&(repository.clone(), digest)).await;
        let expected = listed.or(linked);
        let response = self.request_blob(upstream, request, expected).await;
        let response = self.successful(request, response, requested_ms).await?;
        let (size, checked) = if upstream.is_hub() {
            (
                content_length(&response.headers).ok_or(OwnAnswer::Undescribed)?,
                None,
            )
        } else {
            let (size, checked) = read_checked(response, expected).await?;
            (size, Some(checked))
        };
        let evidence = match &checked {
            Some(checked) => self.evidence(&digest, size, checked).await?,
            None => LinkEvidence::Word,
        };
        let ignores_ranges = checked.as_ref().is_some_and(|checked| !checked.is_ranged);
        let media_type = if ignores_ranges {
            sample::WITHOUT_RANGES
        } else {
            ""
        };
        let link = LinkRecord {
            manifest: false,
            media_type: media_type.to_owned(),
            size,
        };
        self.access()
            .links()
            .add(repository, &digest, &link, evidence);
        if let Some(checked) = checked.filter(|_| self.access().store().size_of(&digest).is_none())
        {
            self.access()
                .credentials()
                .keep_checked(repository, digest, checked)
                .await;
        }
        self.record_grant(request, digest, true, requested_ms);
        Ok(KnownContent { digest, link })
    }

    async fn request_blob(
        &self,
        upstream: &Upstream,
        request: &AccessRequest,
        expected: Option<u64>,
    ) -> Result<Relayed, UpstreamError> {
        // The hub checks more for a file's `HEAD` than its storage does for a `GET`.
        if upstream.is_hub() {
            return upstream
                .relay(request.to_relay(Method::HEAD, &request.target))
                .await;
        }
        let mut relay = request.to_relay(Method::GET, &request.target);
        let range = checked_range(expected).and_then(|range| {
            HeaderValue::try_from(format!("bytes={}-{}", range.start, range.end - 1)).ok()
        });
        relay
            .headers
            .extend(range.map(|range| (header::RANGE, range)));
        // A held blob is served at once, as in any outage. Only a client with a grant waits, or the wait would show what is held.
        let has_grant = self
            .key(request)
            .is_some_and(|key| self.access().grants().holds(key));
        let known = self.known(&request.repository, &request.target);
        let is_held =
            known.is_some_and(|known| self.access().store().size_of(&known.digest).is_some());
        let mut waits = if is_held || !has_grant {
            MAX_LIMIT_WAITS
        } else {
            0
        };
        loop {
            let response = upstream.relay(relay.clone()).await;
            let status = response
                .as_ref()
                .map_or_else(UpstreamError::status, |response| Some(response.status));
            if let Some(wait) = response.as_ref().err().and_then(UpstreamError::short_limit)
                && waits < MAX_LIMIT_WAITS
            {
                waits += 1;
                tokio::time::sleep(wait).await;
            } else if !matches!(status, Some(400 | 405 | 416 | 501))
                || relay.headers.remove(header::RANGE).is_none()
            {
                return response;
            }
        }
    }

    /// What the bytes show about a blob of `size` bytes. A success with other bytes than the blob's proves no access.
    async fn evidence(
        &self,
        digest: &Digest,
        size: u64,
        checked: &CheckedBytes,
    ) -> Result<LinkEvidence, OwnAnswer> {
        let wrong = OwnAnswer::Outage(FailureCause::InvalidResponse);
        if checked.bytes.len() as u64 == size {
            return digest
                .matches(&checked.bytes)
                .then_some(LinkEvidence::Bytes)
                .ok_or(wrong);
        }
        let Some(held) = self.access().store().get_without_use(digest) else {
            return Ok(LinkEvidence::Word);
        };
        if held.size() != size {
            return Err(wrong);
        }
        // A difference may also be damage on this node's disk, which the checks of a response find.
        let same = held
            .read(checked.range())
            .await
            .is_ok_and(|bytes| bytes == checked.bytes);
        Ok(if same {
            LinkEvidence::Sample
        } else {
            LinkEvidence::Word
        })
    }
}

/// The range to request of a blob that is expected to have `size` bytes; `None` for an empty one.
fn checked_range(size: Option<u64>) -> Option<Range<u64>> {
    match size {
        Some(0) => None,
        Some(size) if size >= MIN_SHARED_SIZE => sample::windows(size).next(),
        _ => Some(0..size.unwrap_or(SEARCHED_START)),
    }
}

/// The blob's size, and the bytes of the response. Of a whole blob only the start is read.
async fn read_checked(
    mut response: Relayed,
    expected: Option<u64>,
) -> Result<(u64, CheckedBytes), OwnAnswer> {
    let invalid = || OwnAnswer::Outage(FailureCause::InvalidResponse);
    if is_web_page(response.status(), &response.headers) {
        return Err(invalid());
    }
    let is_ranged = response.status() == StatusCode::PARTIAL_CONTENT;
    let (range, size) = if is_ranged {
        let range = response
            .headers
            .get(header::CONTENT_RANGE)
            .and_then(|range| range.to_str().ok());
        range.and_then(content_range).ok_or_else(invalid)?
    } else {
        let size = content_length(&response.headers);
        (0..size.or(expected).ok_or(OwnAnswer::Undescribed)?, size)
    };
    let size = size.or(expected).ok_or(OwnAnswer::Undescribed)?;
    let length = (range.end - range.start).min(SEARCHED_START);
    let mut bytes = BytesMut::new();
    while (bytes.len() as u64) < length {
        let chunk = response.body.next().await.ok_or_else(invalid)?;
        bytes.extend_from_slice(&chunk.map_err(|error| OwnAnswer::Outage(error.failure_cause()))?);
    }
    // A body that is read to its end leaves its connection for the next request.
    if length == range.end - range.start {
        response.body.next().await;
    }
    let bytes = Bytes::copy_from_slice(&bytes[..length as usize]);
    Ok((
        size,
        CheckedBytes {
            offset: range.start,
            bytes,
            is_ranged,
        },
    ))
}
