//! Response bodies. A body is counted in metrics, watched for stalls, checked for its length, and
//! holds its connection slot until it ends.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_mirror_limits::bandwidth::Bandwidth;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::error::{UpstreamError, UpstreamFault};
use super::gzip;
use super::limit::UpstreamSlotPermit;

/// A body as callers get it. After an error nothing follows.
pub type ByteStream = BoxStream<'static, Result<Bytes, UpstreamError>>;

/// Stall detection measures the time spent waiting for bytes in windows of this length. It is also
/// the idle timeout.
const WINDOW: Duration = Duration::from_secs(20);
/// Fewer bytes in a window (16 KiB/s) are a stall: the rest is fetched better elsewhere.
const MIN_BYTES_PER_WINDOW: u64 = 20 * (16 << 10);
/// The idle timeout of a body without a minimum rate.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for the end of the body after all expected bytes have arrived.
const END_OF_BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Detects stalls. Only time spent waiting for upstream counts, so a slow reader on our side is
/// never mistaken for a slow upstream.
#[derive(Debug, Default)]
struct BodyStallDetector {
    waited: Duration,
    received: u64,
    /// No minimum rate: only the idle timeout applies.
    no_min_rate: bool,
}

impl BodyStallDetector {
    /// How long the next bytes may take.
    fn time_allowed(&self) -> Duration {
        if self.no_min_rate {
            IDLE_TIMEOUT
        } else if self.received < MIN_BYTES_PER_WINDOW {
            WINDOW.saturating_sub(self.waited)
        } else {
            WINDOW
        }
    }

    fn took(&mut self, waited: Duration, received: usize) {
        self.waited += waited;
        self.received += received as u64;
        if self.received >= MIN_BYTES_PER_WINDOW && self.waited >= WINDOW {
            *self = Self {
                no_min_rate: self.no_min_rate,
                ..Self::default()
            };
        }
    }
}

#[derive(Debug)]
pub(super) struct UpstreamBody {
    response: reqwest::Response,
    pace: BodyStallDetector,
    /// The expected length, if known.
    due: Option<u64>,
    got: u64,
    received: Counter,
    stop: CancellationToken,
    _permit: Option<UpstreamSlotPermit>,
}

impl UpstreamBody {
    /// `received` counts its bytes; `permit` is released when it ends.
    pub(super) fn new(
        response: reqwest::Response,
        received: Counter,
        stop: CancellationToken,
        permit: Option<UpstreamSlotPermit>,
    ) -> Self {
        Self {
            response,
            pace: BodyStallDetector::default(),
            due: None,
            got: 0,
            received,
            stop,
            _permit: permit,
        }
    }

    /// A body that is already in memory.
    pub(super) fn here(bytes: Bytes) -> Self {
        let response = http::Response::new(reqwest::Body::from(bytes));
        let (received, stop) = (Counter::default(), CancellationToken::new());
        Self::new(response.into(), received, stop, None)
    }

    /// Keeps a connection slot until the body ends.
    pub(super) fn hold(&mut self, permit: UpstreamSlotPermit) {
        self._permit = Some(permit);
    }

    /// Disables the minimum rate, for content that may have no other source.
    pub(super) fn without_min_rate(mut self) -> Self {
        self.pace.no_min_rate = true;
        self
    }

    /// The body must have this many bytes.
    pub(super) fn with_length(mut self, due: u64) -> Self {
        self.due = Some(due);
        self
    }

    /// The next bytes; `None` at the end of a body that has the length it should have.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, UpstreamFault> {
        let Some(chunk) = self.chunk().await? else {
            return match self.due {
                Some(due) if self.got < due => Err(UpstreamFault::Short { got: self.got, due }),
                _ => Ok(None),
            };
        };
        self.got += chunk.len() as u64;
        self.received.inc_by(chunk.len() as u64);
        if self.due.is_some_and(|due| self.got > due) {
            return Err(UpstreamFault::InvalidResponse(
                "a body longer than it should be",
            ));
        }
        Ok(Some(chunk))
    }

    async fn chunk(&mut self) -> Result<Option<Bytes>, UpstreamFault> {
        if self.due == Some(self.got) {
            // All expected bytes have arrived, so an unclean end does not matter.
            let end = timeout(END_OF_BODY_TIMEOUT, self.response.chunk()).await;
            return Ok(end.ok().and_then(Result::ok).flatten());
        }
        let started_at = Instant::now();
        let next = timeout(self.pace.time_allowed(), self.response.chunk());
        let next = self.stop.run_until_cancelled(next).await;
        let chunk = next
            .ok_or(UpstreamFault::Stopping)?
            .map_err(|_| UpstreamFault::Stalled {
                floor: MIN_BYTES_PER_WINDOW,
                window: WINDOW,
            })?
            .map_err(UpstreamFault::broken)?;
        let length = chunk.as_ref().map_or(0, Bytes::len);
        self.pace.took(started_at.elapsed(), length);
        Ok(chunk)
    }

    /// The whole of a JSON document, when it is not longer than `limit`.
    pub(super) async fn document(self, limit: usize) -> Result<Bytes, UpstreamFault> {
        gzip::unpacked(self.collect(limit).await?, limit).ok_or(UpstreamFault::BodyLimit(limit))
    }

    async fn collect(mut self, limit: usize) -> Result<Bytes, UpstreamFault> {
        let mut whole = BytesMut::new();
        while let Some(chunk) = self.next().await? {
            if whole.len() + chunk.len() > limit {
                return Err(UpstreamFault::BodyLimit(limit));
            }
            whole.extend_from_slice(&chunk);
        }
        Ok(whole.freeze())
    }

    /// Converts to a stream that is throttled by `bandwidth`; `to_error` converts its errors. The
    /// connection slot is released when the stream ends or fails.
    pub(super) fn into_stream(
        self,
        bandwidth: &Bandwidth,
        to_error: impl Fn(UpstreamFault) -> UpstreamError + Send + 'static,
    ) -> ByteStream {
        let limits = [bandwidth.upstream.clone(), bandwidth.download.clone()];
        stream::try_unfold(
            (self, to_error, limits),
            |(mut body, to_error, limits)| async move {
                let Some(chunk) = body.next().await.map_err(&to_error)? else {
                    return Ok(None);
                };
                for limit in &limits {
                    limit.take(chunk.len() as u64).await;
                }
                Ok(Some((chunk, (body, to_error, limits))))
            },
        )
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use darner_mirror_limits::bandwidth::BandwidthLimit;
    use futures_util::Stream;

    use super::*;

    /// A body that comes in the given pieces, each after its delay in milliseconds.
    fn body(pieces: Vec<(u64, usize)>) -> UpstreamBody {
        let pieces = stream::iter(pieces).then(|(delay, length)| async move {
            tokio::time::sleep(Duration::from_millis(delay)).await;
            Ok::<_, Infallible>(Bytes::from(vec![7; length]))
        });
        of(pieces)
    }

    fn of(pieces: impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static) -> UpstreamBody {
        let response = http::Response::new(reqwest::Body::wrap_stream(pieces));
        let stop = CancellationToken::new();
        UpstreamBody::new(response.into(), Counter::default(), stop, None)
    }

    async fn drain(mut body: UpstreamBody) -> (u64, Option<UpstreamFault>) {
        loop {
            match body.next().await {
                Ok(Some(_)) => {}
                Ok(None) => return (body.got, None),
                Err(fault) => return (body.got, Some(fault)),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_minimum_rate_only_the_idle_timeout_applies() {
        let slow = || (0..100).map(|_| (19_000, 10)).collect();
        assert!(matches!(drain(body(slow())).await, (_, Some(_))));
        assert!(matches!(
            drain(body(slow()).without_min_rate()).await,
            (1000, None)
        ));
        let silent = body(vec![(0, 10), (301_000, 10)]).without_min_rate();
        assert!(matches!(drain(silent).await, (10, Some(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_a_stall_after_twenty_seconds() {
        let started_at = Instant::now();
        let (got, fault) = drain(body(vec![(0, 1 << 20), (60_000, 1)])).await;
        assert_eq!(got, 1 << 20);
        assert!(
            matches!(fault, Some(UpstreamFault::Stalled { .. })),
            "{fault:?}"
        );
        assert_eq!(started_at.elapsed().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickle_is_a_stall_after_twenty_seconds() {
        let started_at = Instant::now();
        let (got, fault) = drain(body(vec![(1000, 15 << 10); 100])).await;
        assert!(
            matches!(fault, Some(UpstreamFault::Stalled { .. })),
            "{fault:?}"
        );
        assert!((19..=20).contains(&(got / (15 << 10))), "{got}");
        assert_eq!(started_at.elapsed().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_but_steady_body_is_no_stall() {
        let (got, fault) = drain(body(vec![(1000, 20 << 10); 100])).await;
        assert!(fault.is_none(), "{fault:?}");
        assert_eq!(got, 100 * (20 << 10));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_not_blamed_on_upstream() {
        let mut body = body(vec![(0, 1024); 10]);
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_secs(30)).await;
            assert_eq!(body.next().await.unwrap().unwrap().len(), 1024);
        }
        assert!(body.next().await.unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn lengths_are_held() {
        let (got, fault) = drain(body(vec![(0, 10)]).with_length(11)).await;
        assert!(matches!(
            fault,
            Some(UpstreamFault::Short { got: 10, due: 11 })
        ));
        assert_eq!(got, 10);
        let (_, fault) = drain(body(vec![(0, 10), (0, 1)]).with_length(10)).await;
        assert!(matches!(fault, Some(UpstreamFault::InvalidResponse(_))));
        let (_, fault) = drain(body(vec![(0, 10)]).with_length(10)).await;
        assert!(fault.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_whole_body_does_not_wait_for_its_end() {
        let started_at = Instant::now();
        let endless = stream::iter([Ok(Bytes::from_static(b"all"))]).chain(stream::pending());
        let (got, fault) = drain(of(endless).with_length(3)).await;
        assert!(fault.is_none() && got == 3, "{fault:?}");
        assert_eq!(started_at.elapsed(), END_OF_BODY_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_ends_a_body() {
        let body = body(vec![(10_000, 1)]);
        body.stop.cancel();
        let (_, fault) = drain(body).await;
        assert!(matches!(fault, Some(UpstreamFault::Stopping)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_body_takes_its_time_and_is_no_stall() {
        let mut bandwidth = Bandwidth::default();
        bandwidth.upstream = BandwidthLimit::of(1 << 10);
        let started_at = Instant::now();
        let to_error = |fault| UpstreamError::new(&"registry.test", fault);
        let chunks = body(vec![(0, 1 << 10); 60]).into_stream(&bandwidth, to_error);
        let chunks: Vec<_> = chunks.collect().await;
        assert!(chunks.len() == 60 && chunks.iter().all(Result::is_ok));
        assert!((58..=59).contains(&started_at.elapsed().as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_collected_is_bounded() {
        let whole = body(vec![(0, 6), (0, 4)]).collect(10).await.unwrap();
        assert_eq!(whole.len(), 10);
        assert!(body(vec![(0, 6), (0, 5)]).collect(10).await.is_err());
    }
}
