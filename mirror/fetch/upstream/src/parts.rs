//! Reads in parts from a storage that refuses to send much at once.
//!
//! The CDNs of the Hugging Face Hub answer a request for a very large file with 400, and serve
//! ranges of it. The parts are requested one after another, and the caller sees one body.

use std::ops::Range;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use super::error::UpstreamFault;
use super::{BlobBody, UpstreamError};

/// The lengths that are tried in turn. Long parts come first, because each request counts against
/// the Hub's quota.
const PART_LENGTHS: [u64; 3] = [1 << 30, 64 << 20, 8 << 20];

type OpenedBody = Result<BlobBody, UpstreamError>;

/// Opens `range` of content of `size` bytes with `open`: at once or, if that is refused, in parts.
pub async fn open(
    range: Range<u64>,
    size: u64,
    open: impl Fn(Range<u64>) -> BoxFuture<'static, OpenedBody> + Send + Sync + 'static,
) -> OpenedBody {
    let refusal = match open(range.clone()).await {
        Err(error) if may_be_too_long(&error) => error,
        opened => return opened,
    };
    let mut refused = range.end.saturating_sub(range.start);
    // A part that is the whole content would be requested without a range.
    for length in PART_LENGTHS.map(|length| length.min(size.div_ceil(2))) {
        if length >= refused {
            continue;
        }
        match open(range.start..range.start + length).await {
            Ok(first) if first.ranged => return Ok(continued(first, range.end, open)),
            Err(error) if may_be_too_long(&error) => refused = length,
            opened => return opened,
        }
    }
    Err(refusal)
}

fn may_be_too_long(error: &UpstreamError) -> bool {
    matches!(error.status(), Some(400 | 413))
}

/// `first`, followed by parts of the same length up to `end`.
fn continued(
    first: BlobBody,
    end: u64,
    open: impl Fn(Range<u64>) -> BoxFuture<'static, OpenedBody> + Send + 'static,
) -> BlobBody {
    let (range, length) = (first.range.start..end, first.range.end - first.range.start);
    let later = stream::try_unfold(first.range.end, move |start| {
        let opening = (start < end).then(|| open(start..end.min(start + length)));
        async move {
            let Some(opening) = opening else {
                return Ok(None);
            };
            let part = opening.await?;
            if !part.ranged {
                let fault = UpstreamFault::InvalidResponse("another range than the one asked for");
                return Err(UpstreamError::of_host("of the storage", fault));
            }
            Ok(Some((part.stream, part.range.end)))
        }
    });
    BlobBody {
        range,
        stream: first.stream.chain(later.try_flatten()).boxed(),
        ..first
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use http::StatusCode;
    use parking_lot::Mutex;

    use super::*;

    /// Reads from a storage that sends at most `limit` bytes at once. Returns the requests that it
    /// served, and the number of the others.
    async fn read(
        range: Range<u64>,
        size: u64,
        limit: u64,
        status: StatusCode,
    ) -> (Vec<Range<u64>>, usize) {
        let log = Arc::new(Mutex::new((Vec::new(), 0)));
        let written = log.clone();
        let storage = move |range: Range<u64>| {
            if range.end - range.start > limit {
                written.lock().1 += 1;
                return ready(Err(UpstreamError::of_host(
                    "a",
                    UpstreamFault::Storage(status),
                )))
                .boxed();
            }
            written.lock().0.push(range.clone());
            let (ranged, stream) = (true, stream::empty().boxed());
            ready(Ok(BlobBody {
                ranged,
                range,
                is_direct: false,
                is_cache_miss: false,
                stream,
            }))
            .boxed()
        };
        if let Ok(body) = open(range.clone(), size, storage).await {
            assert_eq!((body.range, body.stream.count().await), (range, 0));
        }
        log.lock().clone()
    }

    #[tokio::test]
    async fn parts_cover_the_range_in_few_requests() {
        for (range, size, limit, requests) in [
            (0..11, 11, 11, (1, 0)),
            (0..11, 11, 10, (2, 1)),
            (0..1 << 40, 1 << 40, 50_000_000_000, (1024, 1)),
            (5..256 << 20, 1 << 40, 10_000_000, (32, 2)),
        ] {
            let (served, refused) = read(range.clone(), size, limit, StatusCode::BAD_REQUEST).await;
            assert_eq!((served.len(), refused), requests);
            let follow = |at, part: &Range<u64>| (part.start == at).then_some(part.end);
            assert_eq!(served.iter().try_fold(range.start, follow), Some(range.end));
        }
    }

    #[tokio::test]
    async fn other_refusals_cost_few_requests() {
        for (status, requests) in [(StatusCode::BAD_REQUEST, 4), (StatusCode::FORBIDDEN, 1)] {
            assert_eq!(
                read(0..1 << 40, 1 << 40, 0, status).await,
                (Vec::new(), requests)
            );
        }
    }
}
