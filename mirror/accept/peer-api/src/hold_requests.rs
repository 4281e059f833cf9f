//! Requests by another node to download and hold a file that was put into the cluster there. The
//! node repeats the request until this one holds the file.

use std::time::Duration;

use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use darner_mirror_download::OpenedContent;
use darner_mirror_store::{ContentTtl, MAX_TTL_SECONDS, StoreError};
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::peer::HELD_BYTES;

use crate::availability::{parse_size, value};
use crate::{PeerServerState, PieceRefusal};

/// Downloads for such requests at the same time, in addition to those for clients.
pub const MAX_HOLDS: usize = 16;
/// The delay that a node is told when no permit is free.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// `POST /tasks/<digest>/hold?size=…[&seconds=…]`: returns how many bytes this node holds.
pub(crate) async fn hold(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<HeaderMap, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    if !digest.is_of_content() {
        return Err(Invalid::new("digest", "is the key of a file").into());
    }
    serving.check_not_blocked(&digest)?;
    let query = query.unwrap_or_default();
    let size = parse_size(&query)?;
    let seconds = match value(&query, "seconds") {
        Ok(text) => Some(seconds(&text)?),
        Err(_) => None,
    };
    let held = match serving.store.size_of(&digest) {
        Some(held) if held != size => {
            return Err(Invalid::new("size", "is not the content's").into());
        }
        Some(_) => {
            if let Some(seconds) = seconds {
                let ttl = ContentTtl::lasting(Duration::from_secs(seconds), true);
                serving.store.set_ttl(&digest, size, ttl)?;
            }
            size
        }
        None => download_progress(&serving, &digest, size).await?,
    };
    Ok(HeaderMap::from_iter([(
        HeaderName::from_static(HELD_BYTES),
        HeaderValue::from(held),
    )]))
}

fn seconds(text: &str) -> Result<u64, Invalid> {
    let seconds = text.parse().ok();
    let seconds = seconds.filter(|seconds| (1..=MAX_TTL_SECONDS).contains(seconds));
    seconds.ok_or_else(|| Invalid::new("seconds", "is not a number of seconds up to 100 years"))
}

/// How many bytes have arrived; starts the download if there is none. Reports the full size only
/// once the content is stored.
async fn download_progress(
    serving: &PeerServerState,
    digest: &Digest,
    size: u64,
) -> Result<u64, PieceRefusal> {
    let short = |held: u64| held.min(size.saturating_sub(1));
    if let Some(running) = serving.downloads.running(digest) {
        return Ok(short(running.held_bytes()));
    }
    let permit = serving.holds.clone().try_acquire_owned();
    let permit = permit.map_err(|_| PieceRefusal::Busy(RETRY_DELAY))?;
    // Without other sources, it is downloaded from nodes only.
    let opened = serving
        .downloads
        .find_or_start(digest, size, Vec::new(), None)
        .await;
    match opened.map_err(|_| PieceRefusal::NotHeld)? {
        OpenedContent::Stored(_) => Ok(size),
        OpenedContent::Bypass => Err(PieceRefusal::NoRoom),
        OpenedContent::Arriving(arriving) => {
            let digest = *digest;
            serving.shutdown.spawn(async move {
                let _permit = permit;
                if let Err(error) = arriving.stored().await {
                    tracing::warn!(task = %digest, %error, "cannot download content that another node asked this one to hold");
                }
            });
            Ok(0)
        }
    }
}

impl From<StoreError> for PieceRefusal {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::TtlLimit(_) | StoreError::Full { .. } => Self::NoRoom,
            _ => Self::Unreadable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_bounds() {
        assert_eq!(seconds("1"), Ok(1));
        for text in ["", "0", "-1", "a", "99999999999"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
