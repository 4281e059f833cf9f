//! Checks access to a private blob with one `GET`, as a runtime would send it, but for few bytes.
//!
//! The request is for the blob's [sample], or for all of a small blob. What it brings is kept for a
//! moment, so that neither the blob's key nor the download of a small blob needs another request.
//! Of a blob that the node holds for that repository, the request names the range just behind the
//! end, and so costs no byte. A 416 with the blob's size then counts as success. A success links
//! the blob to the repository. If the public store has a blob that is confirmed in this way, it is
//! served from there.

use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_mirror_store::LinkRecord;
use darner_mirror_upstream::{
    ForwardedResponse, RequestBudget, Upstream, UpstreamError, content_length, content_range,
    is_web_page,
};
use darner_proto::digest::Digest;
use darner_proto::peer::FailureCause;
use darner_service::clock::now_ms;
use futures_util::StreamExt as _;
use http::{HeaderValue, Method, StatusCode, header};
use tokio::time::Instant;

use super::checker::{AccessChecker, AccessRequest, GrantedContent, KnownContent, OwnAnswer};
use super::credentials::CheckedBytes;
use super::links::LinkEvidence;
use crate::sample::{self, MIN_SHARED_SIZE, SEARCHED_START};

impl AccessChecker {
    /// The check goes on when the client has left, so a slow registry is asked once.
    pub(super) async fn ask_for_blob(
        &self,
        upstream: &Upstream,
        request: AccessRequest,
        digest: Digest,
        budget: &RequestBudget,
    ) -> OwnAnswer {
        let Some(key) = self.key(&request) else {
            // Only a challenge is of use: a success without credentials means that the blob is
            // public.
            let response = self
                .request_blob(&upstream.within(budget), &request, Some(0..1))
                .await;
            let answer = self.successful(&request, response).await;
            return answer.err().unwrap_or(OwnAnswer::Undescribed);
        };
        let (checker, upstream) = (self.clone(), upstream.within(budget));
        let check = async move {
            let known = checker.check_blob(&upstream, &request, digest).await;
            known.map_or_else(
                |other| other,
                |known| OwnAnswer::Granted(GrantedContent::recorded(request, known)),
            )
        };
        self.blob_checks
            .join((key, digest), None, Duration::ZERO, Box::pin(check))
            .await
    }

    /// The size that a manifest states for the blob, if upstream has just sent this client content
    /// of the repository.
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
        let linked = self.known(repository, &request.target);
        let listed = self.listed.get(&(repository.clone(), digest)).await;
        let expected = listed.or(linked.as_ref().map(|known| known.link.size));
        let held = linked.filter(|known| {
            self.access().store().size_of(&digest) == expected && expected == Some(known.link.size)
        });
        let range = match &held {
            Some(KnownContent { link, .. }) if link.size > 0 => Some(link.size..link.size + 1),
            _ => checked_range(expected),
        };
        let sent_at = Instant::now();
        let response = self.request_blob(upstream, request, range).await;
        if let Some(held) = held.filter(|held| {
            response
                .as_ref()
                .is_ok_and(|it| ends_at(it, held.link.size))
        }) {
            // A body that is read to its end leaves its connection for the next request.
            if let Ok(mut response) = response {
                response.body.next().await;
                response.body.next().await;
            }
            self.record_grant(request, digest, true, requested_ms);
            return Ok(held);
        }
        let response = self.successful(request, response).await?;
        let (size, checked) = if upstream.head_proves_access() {
            (
                content_length(&response.headers).ok_or(OwnAnswer::Undescribed)?,
                None,
            )
        } else {
            let (size, checked) = read_checked(response, expected, sent_at).await?;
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
        range: Option<Range<u64>>,
    ) -> Result<ForwardedResponse, UpstreamError> {
        if upstream.head_proves_access() {
            return upstream.forward(request.to_forwarded(Method::HEAD)).await;
        }
        let mut forwarded = request.to_forwarded(Method::GET);
        let first = range.as_ref().map(|range| range.start);
        let range = range.and_then(|range| {
            HeaderValue::try_from(format!("bytes={}-{}", range.start, range.end - 1)).ok()
        });
        forwarded
            .headers
            .extend(range.map(|range| (header::RANGE, range)));
        let known = self.known(&request.repository, &request.target);
        let end = known
            .and_then(|known| self.access().store().size_of(&known.digest))
            .filter(|size| first == Some(*size));
        let response = upstream.forward(forwarded.clone()).await;
        let status = response
            .as_ref()
            .map_or_else(UpstreamError::status, |response| Some(response.status));
        let shows_end = response
            .as_ref()
            .ok()
            .zip(end)
            .is_some_and(|(it, end)| ends_at(it, end));
        let is_range_refused =
            first.is_some() && matches!(status, Some(400 | 405 | 416 | 501)) && !shows_end;
        if !is_range_refused {
            return response;
        }
        // The response holds a connection slot.
        drop(response);
        forwarded.headers.remove(header::RANGE);
        upstream.forward(forwarded).await
    }

    /// What the bytes show about a blob of `size` bytes. A success with other bytes than the blob's
    /// proves no access.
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

/// Whether the response to a range that begins at `size` shows that the client may read a blob of
/// that size. A 416 alone does not: a proxy may refuse all ranges. S3 states no size, but the
/// registry has then sent the client to the blob.
fn ends_at(response: &ForwardedResponse, size: u64) -> bool {
    let stated = response.headers.get(header::CONTENT_RANGE);
    let stated =
        stated.and_then(|range| range.to_str().ok()?.rsplit_once('/')?.1.parse::<u64>().ok());
    match (response.status(), stated) {
        (StatusCode::RANGE_NOT_SATISFIABLE | StatusCode::PARTIAL_CONTENT, Some(stated)) => {
            size == stated
        }
        (StatusCode::RANGE_NOT_SATISFIABLE, None) => response.is_from_storage,
        _ => false,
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
    mut response: ForwardedResponse,
    expected: Option<u64>,
    sent_at: Instant,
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
            is_from_storage: response.is_from_storage,
            delay: sent_at.elapsed(),
        },
    ))
}
