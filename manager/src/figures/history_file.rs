//! Keeps the cluster's traffic history across restarts. Each manager has its own, since it counts
//! only the nodes that it hears. A damaged file counts as missing, and one of a later format is
//! left as it is.

use std::path::{Path, PathBuf};
use std::time::Duration;

use darner_service::replace::replace;
use darner_service::shutdown::ProcessShutdown;
use serde::{Deserialize, Serialize};

use super::history::{ChartSpan, Point};
use super::{CLUSTER_TOTALS, NodeCounterTracker};
use crate::sort;

const FILE: &str = "traffic-history.json";
const FORMAT: u64 = 1;
/// A crash loses at most this much of the history.
const WRITE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
struct StoredHistory {
    format: u64,
    points: Vec<Point<CLUSTER_TOTALS>>,
}

#[derive(Debug, Deserialize)]
struct StoredHistoryFormat {
    format: u64,
}

#[derive(Debug)]
pub struct HistoryFile {
    path: PathBuf,
    counters: NodeCounterTracker,
    /// The last totals in the file.
    written: [u64; CLUSTER_TOTALS],
}

impl HistoryFile {
    /// Gives `counters` the history until `now`. `None` if a later version wrote the file.
    pub fn restore(data_dir: &Path, counters: &NodeCounterTracker, now: i64) -> Option<Self> {
        let path = data_dir.join(FILE);
        let bytes = std::fs::read(&path).unwrap_or_default();
        if serde_json::from_slice::<StoredHistoryFormat>(&bytes).is_ok_and(|it| it.format > FORMAT)
        {
            return None;
        }
        let stored = serde_json::from_slice::<StoredHistory>(&bytes);
        let mut points = stored.map(|it| it.points).unwrap_or_default();
        points.retain(|(at, _)| (0..now).contains(at));
        sort::by(&mut points, Ord::cmp);
        points.dedup_by_key(|(at, _)| *at);
        let mut board = counters.board.lock();
        for (at, totals) in points {
            board.series.push(at, totals);
            board.charted = totals;
        }
        Some(Self {
            path,
            counters: counters.clone(),
            written: board.charted,
        })
    }

    /// Writes new traffic until the process drains, and once more then.
    pub async fn run(mut self, shutdown: ProcessShutdown) {
        while tokio::time::timeout(WRITE_INTERVAL, shutdown.draining())
            .await
            .is_err()
        {
            self.write().await;
        }
        self.write().await;
    }

    async fn write(&mut self) {
        let points = self
            .counters
            .with_state(|board| ChartSpan::ALL.map(|span| board.history(span)).concat());
        let Some(&(_, totals)) = points.last().filter(|it| it.1 != self.written) else {
            return;
        };
        let (path, stored) = (
            self.path.clone(),
            StoredHistory {
                format: FORMAT,
                points,
            },
        );
        let writing =
            tokio::task::spawn_blocking(move || replace(&path, &serde_json::to_vec(&stored)?));
        match writing.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => self.written = totals,
            // A manager with PostgreSQL needs no data directory.
            Err(error) => {
                tracing::debug!(%error, path = %self.path.display(), "the traffic history cannot be written")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_history_continues_after_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let format_1 = r#"{"format":1,"points":[[0,[0,0,0,0,0,0,0]],[5000,[0,0,0,0,0,0,7]]]}"#;
        for (stored, expected) in [(format_1, vec![0, 7, 10, 13]), ("{damaged", vec![3, 6])] {
            std::fs::write(dir.path().join(FILE), stored).unwrap();
            let mut history = Vec::new();
            for now in [10_000, 15_000] {
                let counters = NodeCounterTracker::default();
                let mut file = HistoryFile::restore(dir.path(), &counters, now).unwrap();
                counters.board.lock().charted[6] += 3;
                counters.board.lock().step(now, |_| true);
                file.write().await;
                history = counters.with_state(|board| board.history(ChartSpan::HalfHour));
            }
            assert_eq!(Vec::from_iter(history.iter().map(|it| it.1[6])), expected);
        }
        std::fs::write(dir.path().join(FILE), r#"{"format":2}"#).unwrap();
        assert!(HistoryFile::restore(dir.path(), &NodeCounterTracker::default(), 1).is_none());
    }
}
