//! Stores the waits of pods. Every manager sees every event, and the database lets one of them
//! count it.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use darner_api::pulls::totals::NamedTotal;
use darner_api::pulls::views::PullView;
use darner_api::pulls::waits::{WaitRemedy, WaitSample};
use darner_proto::id::HostId;
use darner_proto_reports::pulls::{HOUR_MS, ProblemTotal, PullProblem, PullRecord};
use sqlx::AnyConnection;

use super::metrics::PullReportMetrics;
use super::record_rows::{self, MAX_RECORD_BYTES, NewRecords};
use super::{total_rows, wait_rows};
use crate::database::{DatabaseError, ManagerDatabase};

/// For each node and hour. No record confirms these pulls, so forged events could otherwise
/// displace the real ones.
const MAX_EARLY_PULLS: i64 = 100;
const EXPIRY_INTERVAL_MS: u64 = 60_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewWait {
    pub node: HostId,
    /// The mirror's record, or a new one for a pull from before the mirror was ready.
    pub record: PullRecord,
    pub sample: WaitSample,
}

#[derive(Debug)]
pub struct PodWaitWriter {
    database: ManagerDatabase,
    metrics: PullReportMetrics,
    expired_at_ms: u64,
}

impl NewWait {
    fn is_early(&self) -> bool {
        self.sample.lacked == WaitRemedy::StartupTaint
    }
}

impl PodWaitWriter {
    pub fn new(database: ManagerDatabase, metrics: PullReportMetrics) -> Self {
        Self {
            database,
            metrics,
            expired_at_ms: 0,
        }
    }

    /// The ended pulls of these nodes that started in this range.
    pub async fn ended_pulls(
        &self,
        nodes: &BTreeSet<&HostId>,
        started_ms: RangeInclusive<u64>,
    ) -> Result<Vec<PullView>, DatabaseError> {
        let read = async {
            let mut connection = self.database.read().await?;
            let found = record_rows::ended_on(&mut connection, nodes, started_ms).await;
            found.map_err(|error| self.database.failed(error))
        };
        self.database.with_timeout(read).await
    }

    pub async fn store(&mut self, waits: Vec<NewWait>, now_ms: u64) -> Result<(), DatabaseError> {
        if waits.is_empty() {
            return Ok(());
        }
        let database = &self.database;
        let failed = |error| database.failed(error);
        let is_due = now_ms.abs_diff(self.expired_at_ms) >= EXPIRY_INTERVAL_MS;
        let write = async {
            let mut tx = database.begin().await?;
            record_rows::lock(&mut tx).await.map_err(failed)?;
            if is_due {
                wait_rows::expire(&mut tx, now_ms).await.map_err(failed)?;
            }
            let new = add(&mut tx, waits, now_ms).await.map_err(failed)?;
            tx.commit().await.map(|()| new)
        };
        let (new, totals) = database.with_timeout(write).await?;
        if is_due {
            self.expired_at_ms = now_ms;
        }
        new.iter()
            .for_each(|it| self.metrics.count_wait(&it.sample.wait));
        totals.iter().for_each(|total| self.metrics.count(total));
        Ok(())
    }
}

/// Returns the waits that are new, and the bypasses among them.
async fn add(
    tx: &mut AnyConnection,
    mut waits: Vec<NewWait>,
    now_ms: u64,
) -> Result<(Vec<NewWait>, Vec<NamedTotal>), sqlx::Error> {
    if waits.iter().any(NewWait::is_early) {
        let mut counts = wait_rows::count_early(tx, now_ms.saturating_sub(HOUR_MS)).await?;
        waits.retain(|it| {
            let count = counts.entry(it.sample.node.clone()).or_default();
            *count += i64::from(it.is_early());
            !it.is_early() || *count <= MAX_EARLY_PULLS
        });
    }
    let rows = Vec::from_iter(waits.iter().map(|it| (it.record.id, &it.sample)));
    let mut added = HashSet::<_>::from_iter(wait_rows::add(tx, &rows).await?);
    waits.retain(|it| added.remove(&(it.sample.node.clone(), it.record.id)));
    let early = || waits.iter().filter(|it| it.is_early());
    let records = NewRecords::from_iter(early().map(|it| ((it.record.id, &it.node), &it.record)));
    record_rows::add(tx, &records, MAX_RECORD_BYTES, now_ms).await?;
    let totals = Vec::from_iter(early().filter_map(|it| {
        NamedTotal::of_problem(&ProblemTotal {
            hour: it.record.started_ms / HOUR_MS,
            registry: Some(it.record.repository.registry.clone()),
            problem: PullProblem::NotReady,
            pulls: 1,
        })
    }));
    total_rows::add(tx, &totals, now_ms).await?;
    Ok((waits, totals))
}
