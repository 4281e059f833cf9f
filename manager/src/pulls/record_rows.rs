//! Records of pulls in the database.
//!
//! Each outcome belongs to a ring of a fixed number of bytes, so a flood of checks or refusals
//! pushes out no real pull.
//!
//! The ignored test `size_of_a_full_database` measures the disk space that this takes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use darner_api::pulls::query::{DAY_HOURS, MAX_CHECK_MS, PullFilter, PullOrder};
use darner_api::pulls::views::PullView;
use darner_proto::id::HostId;
use darner_proto::wire;
use darner_proto_reports::pulls::{HOUR_MS, PullId, PullOutcome, PullRecord};
use prost::Message as _;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::wait_rows;
use crate::database::batch::for_rows;
use crate::database::conditions::{SqlConditions, SqlValue, fetch};
use crate::images::Visibility;

/// The size of all rings together.
pub const MAX_RECORD_BYTES: u64 = 96 << 20;
/// Each ring's name and outcomes, and its twelfths of the whole size.
const RINGS: [(&str, &[PullOutcome], u64); 4] = [
    ("running", &[PullOutcome::Running], 2),
    (
        "served",
        &[PullOutcome::Complete, PullOutcome::Cancelled],
        8,
    ),
    (
        "unserved",
        &[
            PullOutcome::Failed,
            PullOutcome::Refused,
            PullOutcome::Bypassed,
        ],
        1,
    ),
    ("checked", &[PullOutcome::Checked], 1),
];
/// A row's numbers and its entries in the indexes.
const ROW_OVERHEAD: usize = 200;
pub(super) const RETENTION_MS: u64 = 30 * DAY_HOURS * HOUR_MS;
/// A node repeats its running pulls every few seconds. One that it has not repeated for this long
/// was interrupted.
pub(super) const RUNNING_EXPIRY_MS: u64 = 30_000;

/// Records that are compared with one batch of the kubelets' events.
const MAX_CANDIDATES: u64 = 4096;

const SELECT: &str =
    "SELECT node, record, outcome, reported_ms, namespace, pod, ready_ms, queued_ms, download_ms
    FROM pull LEFT JOIN pod_wait USING (id, node)";
const UPSERT: &str = "INSERT INTO pull
    (id, node, ring, ring_offset, reported_ms, name, private, outcome, started_ms, duration_ms, bytes, record) VALUES ?
    ON CONFLICT (id, node) DO UPDATE SET ring = excluded.ring, ring_offset = excluded.ring_offset,
        reported_ms = excluded.reported_ms, name = excluded.name, private = excluded.private,
        outcome = excluded.outcome, started_ms = excluded.started_ms, duration_ms = excluded.duration_ms,
        bytes = excluded.bytes, record = excluded.record";

/// Records by their key in the table.
pub(super) type NewRecords<'a> = BTreeMap<(PullId, &'a HostId), &'a PullRecord>;

/// Makes the writers of other managers wait for this transaction, so that they cannot deadlock with
/// it.
pub(super) async fn lock(tx: &mut AnyConnection) -> Result<(), sqlx::Error> {
    let sql = "UPDATE pull_ring SET written = written WHERE ring = 'served'";
    fetch(tx, sql, Vec::new()).await.map(drop)
}

/// Adds or replaces records, and removes those that they push out of their rings.
pub(super) async fn add(
    tx: &mut AnyConnection,
    records: &NewRecords<'_>,
    max_bytes: u64,
    now_ms: u64,
) -> Result<(), sqlx::Error> {
    for (ring, outcomes, twelfths) in RINGS {
        if !records.values().any(|it| outcomes.contains(&it.outcome)) {
            continue;
        }
        let written = sqlx::query_scalar("SELECT written FROM pull_ring WHERE ring = $1");
        let mut written: i64 = written.bind(ring).fetch_one(&mut *tx).await?;
        let mut rows = Vec::new();
        for ((_, node), record) in records {
            if outcomes.contains(&record.outcome) {
                rows.push(row(node, record, ring, &mut written, now_ms));
            }
        }
        for_rows(tx, UPSERT, rows).await?;
        let sql = "UPDATE pull_ring SET written = $2 WHERE ring = $1";
        fetch(tx, sql, vec![ring.into(), written.into()]).await?;
        let oldest = written.saturating_sub_unsigned(max_bytes / 12 * twelfths);
        let sql = "DELETE FROM pull WHERE ring = $1 AND ring_offset < $2";
        fetch(tx, sql, vec![ring.into(), oldest.into()]).await?;
    }
    Ok(())
}

/// The values for [`UPSERT`]. Adds their size to `written`.
fn row(
    node: &HostId,
    record: &PullRecord,
    ring: &str,
    written: &mut i64,
    now_ms: u64,
) -> Vec<SqlValue> {
    let mut encoded = wire::PullRecord::from(record);
    // Else the pulls of a node whose clock is ahead would stay at the top of the list.
    let started_ms = record.started_ms.min(now_ms);
    encoded.started_ms = started_ms;
    let (name, encoded) = (record.name().to_lowercase(), encoded.encode_to_vec());
    let offset = *written;
    *written += (ROW_OVERHEAD + 2 * node.as_str().len() + name.len() + encoded.len()) as i64;
    vec![
        record.id.get().into(),
        node.as_str().into(),
        ring.into(),
        offset.into(),
        now_ms.into(),
        SqlValue::Text(name),
        i64::from(record.private).into(),
        record.outcome.as_str().into(),
        started_ms.into(),
        record.duration_ms.into(),
        record.bytes.total().into(),
        SqlValue::Bytes(encoded),
    ]
}

pub(super) async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    // The start has an index, but is by the node's clock.
    let sql = "DELETE FROM pull WHERE started_ms < $1 AND reported_ms < $1";
    fetch(tx, sql, vec![now_ms.saturating_sub(RETENTION_MS).into()])
        .await
        .map(drop)
}

fn visible(visibility: Visibility, now_ms: u64) -> SqlConditions {
    let fresh = now_ms.saturating_sub(RUNNING_EXPIRY_MS);
    SqlConditions::default()
        .and(
            "private =",
            (visibility == Visibility::Public).then_some(0_i64),
        )
        // A node forgets some requests without bytes, such as those for missing signatures.
        .and_term(
            "(ring <> 'running' OR bytes > 0 OR reported_ms > ?)",
            Some([fresh]),
        )
}

pub(super) async fn list(
    connection: &mut AnyConnection,
    visibility: Visibility,
    filter: &PullFilter,
    limit: usize,
    shape: fn(PullView) -> PullView,
    now_ms: u64,
) -> Result<Vec<PullView>, sqlx::Error> {
    let (after, order) = match filter.order {
        PullOrder::Started => (
            "(started_ms, id) < (?, ?)",
            "ORDER BY started_ms DESC, id DESC",
        ),
        PullOrder::Duration => (
            "(duration_ms, id) < (?, ?)",
            "ORDER BY duration_ms DESC, id DESC",
        ),
        PullOrder::Size => ("(bytes, id) < (?, ?)", "ORDER BY bytes DESC, id DESC"),
    };
    let names = filter
        .names
        .as_ref()
        .map(|names| names.each_ref().map(|part| containing(part)));
    let fresh = now_ms.saturating_sub(RUNNING_EXPIRY_MS);
    let if_asked = |outcome| (filter.outcome == Some(outcome)).then_some([fresh]);
    let outcome = filter.outcome.filter(|it| *it != PullOutcome::Unknown);
    // The ring has an index. A row in the ring of running pulls can be marked as failed.
    let ring = outcome.filter(|it| *it != PullOutcome::Failed);
    let ring = ring.and_then(|outcome| RINGS.into_iter().find(|ring| ring.1.contains(&outcome)));
    let conditions = visible(visibility, now_ms)
        .and_term("(name LIKE ? ESCAPE '!' OR name LIKE ? ESCAPE '!')", names)
        .and_term(
            "LOWER(node) = LOWER(?)",
            filter.node.as_ref().map(|it| [it.as_str()]),
        )
        .and_term(
            "id BETWEEN ? AND ?",
            filter.ids.map(|ids| ids.map(PullId::get)),
        )
        .and("ring =", ring.map(|ring| ring.0))
        .and("outcome =", outcome.map(PullOutcome::as_str))
        .and_term("reported_ms > ?", if_asked(PullOutcome::Running))
        .and_term(
            "ring = 'running' AND outcome = 'running' AND reported_ms <= ?",
            if_asked(PullOutcome::Unknown),
        )
        .and_term(
            "ring IN (?, ?)",
            if_asked(PullOutcome::Failed).map(|_| ["unserved", "running"]),
        )
        .and_term(
            "ring <> 'checked' AND (ring <> 'running' OR bytes > 0 OR duration_ms >= ?)",
            filter.omits_checks.then_some([MAX_CHECK_MS]),
        )
        .and("started_ms >=", filter.since_ms)
        .and("started_ms <", filter.until_ms)
        .and_term(after, filter.after.map(|(value, id)| [value, id.get()]));
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let rows = conditions
        .select(SELECT, order, limit)
        .fetch_all(connection)
        .await?;
    let pulls = rows.iter().filter_map(|row| parse(row, visibility, now_ms));
    Ok(pulls.map(shape).collect())
}

pub(super) async fn ended_on(
    connection: &mut AnyConnection,
    nodes: &BTreeSet<&HostId>,
    started_ms: RangeInclusive<u64>,
) -> Result<Vec<PullView>, sqlx::Error> {
    let numbers = Vec::from_iter((3..nodes.len() + 3).map(|at| format!("${at}"))).join(", ");
    let sql = format!(
        "{SELECT} WHERE started_ms BETWEEN $1 AND $2 AND ring <> 'running' AND node IN ({numbers})
        ORDER BY started_ms DESC LIMIT {MAX_CANDIDATES}"
    );
    let mut values = vec![(*started_ms.start()).into(), (*started_ms.end()).into()];
    values.extend(nodes.iter().map(|node| SqlValue::from(node.as_str())));
    let rows = fetch(connection, sql, values).await?;
    Ok(rows
        .iter()
        .filter_map(|row| parse(row, Visibility::All, 0))
        .collect())
}

/// The pattern of `LIKE` for texts that contain `part`.
fn containing(part: &str) -> SqlValue {
    let part = part
        .replace('!', "!!")
        .replace('%', "!%")
        .replace('_', "!_");
    SqlValue::Text(format!("%{part}%"))
}

pub(super) async fn get(
    connection: &mut AnyConnection,
    visibility: Visibility,
    id: PullId,
    now_ms: u64,
) -> Result<Option<PullView>, sqlx::Error> {
    let conditions = visible(visibility, now_ms).and("id =", Some(id.get()));
    let rows = conditions
        .select(SELECT, "ORDER BY node", 1)
        .fetch_all(connection)
        .await?;
    Ok(rows.first().and_then(|row| parse(row, visibility, now_ms)))
}

/// The row's `record`; `None` if only a later version can read it.
fn decode(row: &AnyRow) -> Option<PullRecord> {
    let encoded: Vec<u8> = row.try_get("record").ok()?;
    wire::PullRecord::decode(&encoded[..]).ok()?.try_into().ok()
}

fn parse(row: &AnyRow, visibility: Visibility, now_ms: u64) -> Option<PullView> {
    let (node, record) = (row.try_get("node").ok()?, decode(row)?);
    let silent_ms =
        now_ms.saturating_sub(row.try_get::<i64, _>("reported_ms").ok()?.unsigned_abs());
    let pull = if record.outcome == PullOutcome::Running && silent_ms >= RUNNING_EXPIRY_MS {
        let is_failed = row.try_get::<String, _>("outcome").ok()? == PullOutcome::Failed.as_str();
        let outcome = if is_failed {
            PullOutcome::Failed
        } else {
            PullOutcome::Unknown
        };
        PullView::interrupted(node, PullRecord { outcome, ..record })
    } else {
        PullView::new(node, record)
    };

    Some(pull.with_wait(wait_rows::parse(row, visibility)))
}
