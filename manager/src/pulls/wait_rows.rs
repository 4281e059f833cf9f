//! The waits of pods in the database: at most one for each pull.

use std::collections::HashMap;

use darner_api::pulls::unpacking::UnpackKind;
use darner_api::pulls::waits::{PodWait, WaitRemedy, WaitSample};
use darner_proto_reports::pulls::PullId;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::record_rows::RETENTION_MS;
use crate::database::batch::for_rows;
use crate::database::conditions::{SqlConditions, SqlValue, fetch};
use crate::images::Visibility;

/// Rows in the table.
pub const MAX_WAITS: u64 = 50_000;
/// Rows in one answer.
pub(super) const MAX_SAMPLES: usize = 10_000;

/// Returns the node and id of those that are new. The first event for a pull stays.
pub(super) async fn add(
    tx: &mut AnyConnection,
    waits: &[(PullId, &WaitSample)],
) -> Result<Vec<(String, PullId)>, sqlx::Error> {
    let sql = "INSERT INTO pod_wait
        (id, node, ready_at_ms, repository, digest, is_private, lacked, namespace, pod, ready_ms, queued_ms, download_ms, unpacking, pulled_bytes)
        VALUES ? ON CONFLICT (id, node) DO NOTHING RETURNING node, id";
    let rows = waits.iter().map(|(id, sample)| {
        let wait = &sample.wait;
        vec![
            id.get().into(),
            sample.node.as_str().into(),
            sample.ready_at_ms.into(),
            sample.repository.as_str().into(),
            sample.digest.as_str().into(),
            i64::from(sample.private).into(),
            sample.lacked.as_str().into(),
            wait.namespace.as_str().into(),
            wait.pod.as_str().into(),
            wait.ready_ms.into(),
            wait.queued_ms.into(),
            wait.download_ms
                .map_or(SqlValue::Number(-1), SqlValue::from),
            sample.unpacking.map_or("", UnpackKind::as_str).into(),
            sample.bytes.into(),
        ]
    });
    let added = for_rows(tx, sql, rows.collect()).await?;
    let key = |row: &AnyRow| {
        Ok((
            row.try_get(0)?,
            PullId::new(row.try_get::<i64, _>(1)?.unsigned_abs()),
        ))
    };
    added.iter().map(key).collect()
}

/// For each node, how many pulls have ended since then that began before its mirror was ready.
pub(super) async fn count_early(
    tx: &mut AnyConnection,
    since_ms: u64,
) -> Result<HashMap<String, i64>, sqlx::Error> {
    let sql =
        "SELECT node, count(*) FROM pod_wait WHERE ready_at_ms >= $1 AND lacked = $2 GROUP BY node";
    let values = vec![since_ms.into(), WaitRemedy::StartupTaint.as_str().into()];
    let rows = fetch(tx, sql, values).await?;
    rows.iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .collect()
}

pub(super) async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    let sql = "DELETE FROM pod_wait WHERE ready_at_ms < $1";
    fetch(tx, sql, vec![now_ms.saturating_sub(RETENTION_MS).into()]).await?;
    let sql = "DELETE FROM pod_wait WHERE ready_at_ms <= (SELECT ready_at_ms FROM pod_wait ORDER BY ready_at_ms DESC LIMIT 1 OFFSET $1)";
    fetch(tx, sql, vec![MAX_WAITS.into()]).await.map(drop)
}

/// The latest first.
pub(super) async fn latest(
    connection: &mut AnyConnection,
    visibility: Visibility,
    conditions: SqlConditions,
) -> Result<Vec<WaitSample>, sqlx::Error> {
    let (select, order) = ("SELECT * FROM pod_wait", "ORDER BY ready_at_ms DESC");
    let rows = conditions
        .select(select, order, MAX_SAMPLES as i64)
        .fetch_all(connection)
        .await?;
    let sample = |row: &AnyRow| {
        let lacked: String = row.try_get("lacked").ok()?;
        let unpacking: String = row.try_get("unpacking").ok()?;
        Some(WaitSample {
            node: row.try_get("node").ok()?,
            repository: row.try_get("repository").ok()?,
            digest: row.try_get("digest").ok()?,
            private: number(row, "is_private")? != 0,
            ready_at_ms: number(row, "ready_at_ms")?,
            lacked: WaitRemedy::ALL
                .into_iter()
                .find(|it| it.as_str() == lacked)?,
            unpacking: UnpackKind::ALL
                .into_iter()
                .find(|it| it.as_str() == unpacking),
            bytes: number(row, "pulled_bytes")?,
            wait: parse(row, visibility)?,
        })
    };
    Ok(rows.iter().filter_map(sample).collect())
}

/// `None` if the row's columns are null. Viewers get no names of pods, which tell as much as those
/// of private images.
pub(super) fn parse(row: &AnyRow, visibility: Visibility) -> Option<PodWait> {
    let name = |column: &str| match visibility {
        Visibility::All => row.try_get(column).ok(),
        Visibility::Public => Some(String::new()),
    };
    let (ready_ms, queued_ms) = (number(row, "ready_ms")?, number(row, "queued_ms")?);
    let download_ms = number(row, "download_ms");
    Some(PodWait {
        namespace: name("namespace")?,
        pod: name("pod")?,
        ready_ms,
        queued_ms,
        download_ms,
        after_download_ms: download_ms.map(|ms| ready_ms.saturating_sub(queued_ms + ms)),
    })
}

fn number(row: &AnyRow, column: &str) -> Option<u64> {
    row.try_get::<Option<i64>, _>(column).ok()??.try_into().ok()
}
