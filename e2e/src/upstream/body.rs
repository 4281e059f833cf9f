//! The upstream's response bodies: counted, throttled or corrupted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::InjectedFault;

/// The maximum size of a chunk.
const STEP: usize = 64 << 10;
/// The number of chunks per second of throttled bodies.
const STEPS_PER_SECOND: u64 = 8;

/// The common bandwidth of all bodies.
#[derive(Debug, Default)]
pub(super) struct ProxyLink {
    state: Mutex<LinkUse>,
}

#[derive(Debug, Default)]
struct LinkUse {
    bytes_per_second: Option<u64>,
    free_at: Option<Instant>,
}

impl ProxyLink {
    pub(super) fn throttle(&self, bytes_per_second: Option<u64>) {
        let mut usage = self.state.lock();
        usage.bytes_per_second = bytes_per_second;
    }

    /// Whether a body has waited for the link.
    pub(super) fn was_throttled(&self) -> bool {
        self.state.lock().free_at.is_some()
    }

    pub(super) fn pause(&self, lasts: Duration) {
        self.state.lock().free_at = Some(Instant::now() + lasts);
    }

    /// The number of bytes to send at once.
    fn step(&self) -> usize {
        let usage = self.state.lock();
        let rate = usage.bytes_per_second.unwrap_or(u64::MAX);
        let step = usize::try_from(rate / STEPS_PER_SECOND).unwrap_or(STEP);
        step.clamp(1, STEP)
    }

    /// The time at which `bytes` more may be sent.
    fn take(&self, bytes: usize) -> Option<Instant> {
        let mut usage = self.state.lock();
        let rate = usage.bytes_per_second?;
        let now = Instant::now();
        let start = usage.free_at.map_or(now, |free| free.max(now));
        let duration = Duration::from_secs_f64(bytes as f64 / rate as f64);
        usage.free_at = Some(start + duration);
        Some(start + duration)
    }
}

struct Outgoing {
    response: reqwest::Response,
    fault: Option<InjectedFault>,
    link: Arc<ProxyLink>,
    counter: Arc<AtomicU64>,
    rest: Bytes,
    sent: u64,
}

/// The registry's body, with the fault and the bandwidth limit.
pub(super) fn send(
    response: reqwest::Response,
    fault: Option<InjectedFault>,
    link: Arc<ProxyLink>,
    counter: Arc<AtomicU64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let outgoing = Outgoing {
        response,
        fault,
        link,
        counter,
        rest: Bytes::new(),
        sent: 0,
    };
    stream::try_unfold(outgoing, |mut outgoing| async move {
        let step = outgoing.step().await?;
        Ok(step.map(|step| (step, outgoing)))
    })
}

impl Outgoing {
    async fn step(&mut self) -> io::Result<Option<Bytes>> {
        while self.rest.is_empty() {
            match self.response.chunk().await.map_err(io::Error::other)? {
                Some(chunk) => self.rest = chunk,
                None => return Ok(None),
            }
        }
        let mut length = self.rest.len().min(self.link.step());
        if let Some(InjectedFault::Cut(at) | InjectedFault::Stall(at)) = self.fault {
            let left = at.saturating_sub(self.sent);
            if left == 0 {
                return self.cut_or_stall().await;
            }
            length = length.min(usize::try_from(left).unwrap_or(length));
        }
        let mut step = self.rest.split_to(length);
        if let Some(at) = self.link.take(step.len()) {
            tokio::time::sleep_until(at).await;
        }
        if self.fault == Some(InjectedFault::Corrupt) && self.sent == 0 {
            step = corrupted(&step);
        }
        self.sent += step.len() as u64;
        self.counter.fetch_add(step.len() as u64, Ordering::Relaxed);
        Ok(Some(step))
    }

    async fn cut_or_stall(&self) -> io::Result<Option<Bytes>> {
        if matches!(self.fault, Some(InjectedFault::Stall(_))) {
            std::future::pending::<()>().await;
        }
        // Otherwise, hyper would discard the buffered bytes before the cut.
        tokio::time::sleep(Duration::from_millis(50)).await;
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

fn corrupted(bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0xff;
    bytes.into()
}
