//! Sends a delayed body byte by byte, because containerd cancels a pull that receives nothing for
//! its `image_pull_progress_timeout`.
//!
//! With containerd 2.1, a frozen mirror blocks the pull until it is restarted, which its liveness
//! probe does after two minutes.

use std::time::Duration;

use bytes::Bytes;
use darner_service::fast_unpack::MAX_DURATION;
use futures_util::{Stream, stream};
use tokio::time::timeout;

const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// containerd's timeout is five minutes, and was one minute in early releases of 1.7.
const MAX_INTERVAL: Duration = Duration::from_secs(8);

/// The rest of `body` follows when `ready` completes. If the body runs out first, `ready` is
/// dropped.
pub(super) fn until(ready: impl Future + Unpin, body: Bytes) -> impl Stream<Item = Bytes> {
    let interval = (MAX_DURATION / body.len().max(1) as u32).clamp(MIN_INTERVAL, MAX_INTERVAL);
    stream::unfold((ready, body), move |(mut ready, mut body)| async move {
        if body.is_empty() {
            return None;
        }
        let length = timeout(interval, &mut ready)
            .await
            .map_or(1, |_| body.len());
        Some((body.split_to(length), (ready, body)))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn sent(ready_after: u64, body: &'static str) -> Vec<(u64, Bytes)> {
        let (began, ready) = (
            Instant::now(),
            Box::pin(sleep(Duration::from_secs(ready_after))),
        );
        until(ready, body.into())
            .map(|part| (began.elapsed().as_secs(), part))
            .collect()
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_sees_progress_and_always_gets_the_whole_body() {
        assert_eq!(sent(0, "config").await, [(0, "config".into())]);
        assert_eq!(
            sent(20, "config").await,
            [(8, "c".into()), (16, "o".into()), (20, "nfig".into())]
        );
        assert_eq!(sent(9999, "{}").await, [(8, "{".into()), (16, "}".into())]);
    }
}
