//! Records the contents of which clients have received bytes that turned out wrong. A client may
//! keep those bytes and request only the rest, also after a restart of this process. A node refuses
//! to resume such content for a week, and refuses ranges that end before its end for ten minutes,
//! since it cannot tell a client that resumes from one that reads a part.

use std::time::Duration;

use darner_proto::digest::Digest;
use parking_lot::Mutex;

use super::index::{IndexChange, IndexTable, StoreIndex};
use super::{ContentStore, StoreInner, encoding, now_ms};

/// The oldest records are dropped beyond this number.
const MAX_RECORDS: usize = 1024;
/// The key of the records in the index.
const KEY: &[u8] = b"wrong bytes";

/// Contents with Unix milliseconds, the oldest first. They are in memory too, since a full disk
/// takes no record.
#[derive(Debug)]
pub(super) struct WrongBytesRecords(Mutex<Vec<(Digest, u64)>>);

impl WrongBytesRecords {
    pub(super) fn load(index: &StoreIndex) -> Self {
        let stored = index.get(IndexTable::State, KEY);
        let records = stored.and_then(|value| encoding::decode_times(&value));
        Self(Mutex::new(records.unwrap_or_default()))
    }
}

impl StoreInner {
    pub(super) fn record_wrong_bytes(&self, digest: &Digest) {
        tracing::error!(%digest, "clients have received wrong bytes of this content, and cannot resume their downloads");
        let mut records = self.wrong_bytes.0.lock();
        records.retain(|(other, _)| other != digest);
        if records.len() >= MAX_RECORDS {
            records.remove(0);
        }
        records.push((*digest, now_ms()));
        let value = encoding::encode_times(&records);
        self.submit_best_effort(vec![IndexChange::set(
            IndexTable::State,
            KEY.to_vec(),
            value,
        )]);
    }
}

impl ContentStore {
    /// Records that clients may hold wrong bytes of this content.
    pub fn record_wrong_bytes(&self, digest: &Digest) {
        self.inner.record_wrong_bytes(digest);
    }

    /// The time since the last [`ContentStore::record_wrong_bytes`] for this content.
    pub fn since_wrong_bytes(&self, digest: &Digest) -> Option<Duration> {
        let records = self.inner.wrong_bytes.0.lock();
        let (_, at_ms) = records.iter().find(|(other, _)| other == digest)?;
        Some(Duration::from_millis(now_ms().saturating_sub(*at_ms)))
    }
}
