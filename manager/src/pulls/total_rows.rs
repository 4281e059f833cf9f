//! Totals in the database: one row for each name in each hour, and one in each day.
//!
//! Their number does not depend on the number of nodes. Beyond a limit of names, the smallest rows
//! of an hour or day are merged into one without a name, so the sums stay exact.
//!
//! A row of traffic with preheats has a second row of the kind [`PREHEAT`]. Its `served_bytes`
//! reached nodes, and its `upstream_bytes` are a part of the first row's.
//!
//! A period is widened to whole hours, and beyond eight days to whole days. Manifests and bypassed
//! pulls are not part of the saving.

use darner_api::pulls::query::{
    DAILY_RETENTION_HOURS, DAY_HOURS, HOURLY_RETENTION_HOURS, TotalsPeriod,
};
use darner_api::pulls::totals::{NamedTotal, TotalKind, TrafficSums, summed};
use darner_proto_reports::pulls::HOUR_MS;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use crate::database::batch::for_rows;
use crate::database::conditions::{SqlValue, fetch};
use crate::images::Visibility;
use crate::sort;

/// Names in the totals of one hour or day.
pub const MAX_REPOSITORIES: u64 = 500;
/// The same, for each cause of a bypass.
const MAX_REGISTRIES: u64 = 25;
/// Rows stop at 8 PiB, so that no report can make a sum of them overflow.
pub(super) const MAX_COUNT: u64 = 1 << 53;
const PREHEAT: &str = "preheat";

const COLUMNS: [&str; 5] = [
    "pulls",
    "served_bytes",
    "upstream_bytes",
    "cross_zone_bytes",
    "patched_bytes",
];
/// What follows the hour, the name and `private` in a query for a period.
const SUMS: &str = "CAST(SUM(pulls) AS BIGINT), CAST(SUM(served_bytes) AS BIGINT),
    CAST(SUM(upstream_bytes) AS BIGINT), CAST(SUM(cross_zone_bytes) AS BIGINT), CAST(SUM(patched_bytes) AS BIGINT),
    CAST(COALESCE(SUM(preheated), 0) AS BIGINT), CAST(COALESCE(SUM(preheat_upstream), 0) AS BIGINT)
    FROM pull_total LEFT JOIN (
        SELECT hours, first_hour, name, served_bytes AS preheated, upstream_bytes AS preheat_upstream
        FROM pull_total WHERE kind = 'preheat'
    ) AS preheat USING (hours, first_hour, name)
    WHERE kind = $1 AND hours = $2 AND first_hour >= $3 AND first_hour < $4";

/// The assignments of an upsert that adds to `columns`, up to [`MAX_COUNT`].
pub(super) fn add_capped(table: &str, columns: &[&str]) -> String {
    let assignments = columns.iter().map(|column| {
        let sum = format!("{table}.{column} + excluded.{column}");
        format!("{column} = CASE WHEN {sum} > {MAX_COUNT} THEN {MAX_COUNT} ELSE {sum} END")
    });
    Vec::from_iter(assignments).join(", ")
}

/// The traffic of a node with a wrong clock counts when it is reported.
pub(super) fn plausible_hour(hour: u64, now_ms: u64) -> u64 {
    let now = now_ms / HOUR_MS;
    let plausible = now.saturating_sub(HOURLY_RETENTION_HOURS)..=now;
    if plausible.contains(&hour) { hour } else { now }
}

pub(super) async fn add(
    tx: &mut AnyConnection,
    totals: &[NamedTotal],
    now_ms: u64,
) -> Result<(), sqlx::Error> {
    for hours in [1, DAY_HOURS] {
        let sums = summed(totals, |hour| {
            let hour = plausible_hour(hour, now_ms);
            hour - hour % hours
        });
        upsert(tx, hours, &sums).await?;
        let changed = sort::distinct(sums.iter().map(|sum| (sum.kind, sum.hour)));
        for (kind, first_hour) in changed {
            merge_smallest(tx, kind, hours, first_hour).await?;
        }
    }
    Ok(())
}

async fn upsert(
    tx: &mut AnyConnection,
    hours: u64,
    totals: &[NamedTotal],
) -> Result<(), sqlx::Error> {
    let mut rows = Vec::new();
    for total in totals {
        let row = |kind: &str, sums: TrafficSums| {
            let mut row: Vec<SqlValue> = vec![
                kind.into(),
                hours.into(),
                total.hour.into(),
                total.name.as_str().into(),
                i64::from(total.private).into(),
            ];
            row.extend(
                sums.counts()
                    .map(|count| SqlValue::from(count.min(MAX_COUNT))),
            );
            row
        };
        let sums = total.sums;
        rows.push(row(total.kind.as_str(), sums));
        if sums.preheated_bytes > 0 {
            rows.push(row(
                PREHEAT,
                TrafficSums::of_bytes(sums.preheated_bytes, sums.preheat_upstream_bytes),
            ));
        }
    }
    let sql = format!(
        "INSERT INTO pull_total (kind, hours, first_hour, name, private, {}) VALUES ?
        ON CONFLICT (kind, hours, first_hour, name) DO UPDATE SET private = pull_total.private * excluded.private, {}",
        COLUMNS.join(", "),
        add_capped("pull_total", &COLUMNS)
    );
    for_rows(tx, &sql, rows).await.map(drop)
}

async fn merge_smallest(
    tx: &mut AnyConnection,
    kind: TotalKind,
    hours: u64,
    first_hour: u64,
) -> Result<(), sqlx::Error> {
    let limit = match kind {
        TotalKind::Traffic => MAX_REPOSITORIES,
        TotalKind::Bypass(_) => MAX_REGISTRIES,
    };
    let zero = "CAST(0 AS BIGINT)";
    let named = "FROM pull_total WHERE kind = $1 AND hours = $2 AND first_hour = $3 AND name <> ''";
    let sql = format!(
        "DELETE {named} AND name NOT IN
            (SELECT name {named} ORDER BY served_bytes + upstream_bytes + pulls DESC, name LIMIT $4)
        RETURNING first_hour, '', private, pulls, served_bytes, upstream_bytes, cross_zone_bytes, patched_bytes,
            {zero}, {zero}"
    );
    let values = vec![
        kind.as_str().into(),
        hours.into(),
        first_hour.into(),
        limit.into(),
    ];
    let mut removed = parse(kind, &fetch(tx, sql, values).await?)?;
    if kind == TotalKind::Traffic && !removed.is_empty() {
        let sql = format!(
            "DELETE {named} AND name NOT IN
                (SELECT name FROM pull_total WHERE kind = $4 AND hours = $2 AND first_hour = $3)
            RETURNING first_hour, '', private, {zero}, {zero}, {zero}, {zero}, {zero}, served_bytes, upstream_bytes"
        );
        let values = vec![
            PREHEAT.into(),
            hours.into(),
            first_hour.into(),
            kind.as_str().into(),
        ];
        removed.extend(parse(kind, &fetch(tx, sql, values).await?)?);
    }
    upsert(tx, hours, &summed(&removed, |hour| hour)).await
}

pub(super) async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    let mut kinds = Vec::from_iter(TotalKind::bypasses().into_iter().map(TotalKind::as_str));
    kinds.extend([TotalKind::Traffic.as_str(), PREHEAT]);
    // Kind by kind, so that the primary key finds the rows.
    let sql = "DELETE FROM pull_total WHERE kind = $1 AND hours = $2 AND first_hour <= $3";
    for kind in kinds {
        for (hours, retention) in [
            (1, HOURLY_RETENTION_HOURS),
            (DAY_HOURS, DAILY_RETENTION_HOURS),
        ] {
            let expired = (now_ms / HOUR_MS).saturating_sub(retention + hours);
            fetch(tx, sql, vec![kind.into(), hours.into(), expired.into()]).await?;
        }
    }
    Ok(())
}

/// The sums of the `limit` names that saved most. A name is private if it was so in any part of the
/// period.
pub(super) async fn by_name(
    connection: &mut AnyConnection,
    kind: TotalKind,
    visibility: Visibility,
    period: TotalsPeriod,
    limit: usize,
) -> Result<Vec<NamedTotal>, sqlx::Error> {
    let sql = format!(
        "SELECT CAST(0 AS BIGINT), name, MAX(private), {SUMS} GROUP BY name HAVING MAX(private) <= $5
        ORDER BY SUM(served_bytes) - SUM(upstream_bytes) + COALESCE(SUM(preheat_upstream), 0) DESC, name LIMIT $6"
    );
    let mut values = period_values(kind, period);
    values.push(i64::from(visibility == Visibility::All).into());
    values.push((limit as u64).into());
    parse(kind, &fetch(connection, sql, values).await?)
}

pub(super) async fn traffic_by_hour(
    connection: &mut AnyConnection,
    period: TotalsPeriod,
) -> Result<Vec<NamedTotal>, sqlx::Error> {
    let kind = TotalKind::Traffic;
    let sql = format!("SELECT first_hour, '', MAX(private), {SUMS} GROUP BY first_hour");
    parse(
        kind,
        &fetch(connection, sql, period_values(kind, period)).await?,
    )
}

fn period_values(kind: TotalKind, period: TotalsPeriod) -> Vec<SqlValue> {
    vec![
        kind.as_str().into(),
        period.unit_hours.into(),
        period.first_hour.into(),
        period.end_hour.into(),
    ]
}

fn parse(kind: TotalKind, rows: &[AnyRow]) -> Result<Vec<NamedTotal>, sqlx::Error> {
    let total = |row: &AnyRow| {
        let number = |at: usize| row.try_get(at).map(i64::unsigned_abs);
        Ok(NamedTotal {
            kind,
            hour: number(0)?,
            name: row.try_get(1)?,
            private: number(2)? != 0,
            sums: TrafficSums::new([number(3)?, number(4)?, number(5)?, number(6)?, number(7)?])
                .with_preheats(number(8)?, number(9)?),
        })
    };
    rows.iter().map(total).collect()
}
