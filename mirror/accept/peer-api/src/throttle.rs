//! Throttles uploads to the node's limit.

use std::io;

use bytes::Bytes;
use darner_mirror_limits::bandwidth::BandwidthLimit;
use darner_mirror_store::{FileSpan, MAX_SPAN};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};

/// Bytes in a file or in memory.
pub(crate) trait UploadPart: Send + Sized + 'static {
    fn length(&self) -> u64;
    /// Splits off the first `length` bytes, or all if there are fewer.
    fn take_front(&mut self, length: u64) -> Self;
}

impl UploadPart for FileSpan {
    fn length(&self) -> u64 {
        self.len()
    }

    fn take_front(&mut self, length: u64) -> Self {
        self.split_to(length)
    }
}

impl UploadPart for Bytes {
    fn length(&self) -> u64 {
        self.len() as u64
    }

    fn take_front(&mut self, length: u64) -> Self {
        self.split_to(length.min(self.length()) as usize)
    }
}

/// The same bytes at the speed that `limit` allows, split so that other uploads get their share.
pub(crate) fn paced<Part: UploadPart>(
    spans: BoxStream<'static, io::Result<Part>>,
    limit: BandwidthLimit,
) -> impl Stream<Item = io::Result<Part>> + Send + 'static {
    let begin = (spans, None::<Part>, limit);
    stream::try_unfold(begin, |(mut spans, left, limit)| async move {
        let next = match left {
            Some(left) => Some(left),
            None => spans.next().await.transpose()?,
        };
        let Some(mut span) = next else {
            return Ok(None);
        };
        let part = span.take_front(limit.slot_bytes(MAX_SPAN));
        limit.take(part.length()).await;
        let left = (span.length() > 0).then_some(span);
        Ok(Some((part, (spans, left, limit))))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use darner_mirror_store::{ContentStore, StoreOptions};

    use super::*;
    use bytes::Bytes;
    use darner_proto::digest::Digest;
    use darner_service::metrics::MetricsRegistry;
    use tokio::time::Instant;

    #[tokio::test]
    async fn limit_splits_and_delays_spans_without_losing_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        let bytes = Bytes::from(vec![7; 300_001]);
        let digest = Digest::sha256(&bytes);
        store.put(&digest, bytes).await.unwrap();
        let spans = || store.get(&digest).unwrap().spans(0..300_001).boxed();

        let whole: Vec<_> = paced(spans(), BandwidthLimit::default()).collect().await;
        assert_eq!(whole.len(), 1);
        let limit = BandwidthLimit::of(1_000_000);
        let started_at = Instant::now();
        let mut next = 0;
        let mut parts = std::pin::pin!(paced(spans(), limit.clone()));
        while let Some(part) = parts.next().await {
            let part = part.unwrap();
            assert_eq!(part.start(), next);
            assert!(part.len() <= limit.slot_bytes(MAX_SPAN));
            next += part.len();
        }
        assert_eq!(next, 300_001);
        // The last part is sent after the delay for the earlier ones, minus the credit of a pause.
        assert!(started_at.elapsed() >= Duration::from_millis(250));
    }
}
