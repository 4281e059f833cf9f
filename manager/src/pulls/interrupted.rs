//! Counts what interrupted pulls have served.
//!
//! A node reports the bytes of its downloads as they arrive, but a pull's bytes only when the whole pull ends. A killed node would
//! therefore leave a negative saving. So the manager adds the bytes of the pull's last record. A node that was only cut off
//! reports the whole pull later, and those bytes are then deducted from its totals.

use darner_proto::id::Role;
use darner_proto::pulls::{HOUR_MS, PullKind, PullRecord, SourceBytes, TrafficTotal};
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::record_rows::{RUNNING_EXPIRY_MS, decode};
use super::writer::MemberReport;
use crate::database::conditions::{SqlValue, fetch};
use crate::membership::MemberKey;

const UNCOUNTED: &str = "SELECT id, node, record FROM pull WHERE ring = 'running' AND reported_ms <= $1 AND bytes > 0
    AND NOT EXISTS (SELECT 1 FROM interrupted_pull AS counted WHERE counted.id = pull.id AND counted.node = pull.node)";

fn last_silent_ms(now_ms: u64) -> Vec<SqlValue> {
    vec![now_ms.saturating_sub(RUNNING_EXPIRY_MS).into()]
}

pub(super) async fn has_uncounted(
    connection: &mut AnyConnection,
    now_ms: u64,
) -> Result<bool, sqlx::Error> {
    let sql = format!("{UNCOUNTED} LIMIT 1");
    let rows = fetch(connection, sql, last_silent_ms(now_ms)).await?;
    Ok(!rows.is_empty())
}

/// The totals of the interrupted pulls that no manager has counted.
pub(super) async fn claim(
    tx: &mut AnyConnection,
    now_ms: u64,
) -> Result<Vec<(MemberKey, TrafficTotal)>, sqlx::Error> {
    let sql = format!(
        "INSERT INTO interrupted_pull (id, node, record) {UNCOUNTED} RETURNING node, record"
    );
    let rows = fetch(tx, sql, last_silent_ms(now_ms)).await?;
    let totals = rows.iter().filter_map(client_pull).map(|(node, pull)| {
        let total = TrafficTotal {
            hour: pull.started_ms.saturating_add(pull.duration_ms) / HOUR_MS,
            repository: Some(pull.repository),
            private: pull.private,
            pulls: 1,
            served: pull.bytes,
            fetched: SourceBytes::default(),
            preheated: SourceBytes::default(),
        };
        (node, total)
    });
    Ok(totals.collect())
}

/// The totals of `reports`, less what [`claim`] has counted of the pulls that end in them. Their records must be stored.
pub(super) async fn remaining_totals(
    tx: &mut AnyConnection,
    reports: &[&MemberReport],
) -> Result<Vec<(MemberKey, TrafficTotal)>, sqlx::Error> {
    let sql = "DELETE FROM interrupted_pull WHERE NOT EXISTS
        (SELECT 1 FROM pull WHERE pull.id = interrupted_pull.id AND pull.node = interrupted_pull.node AND ring = 'running')
        RETURNING node, record";
    let rows = fetch(tx, sql, Vec::new()).await?;
    let counted = Vec::from_iter(rows.iter().filter_map(client_pull));
    let mut all = Vec::new();
    for (key, report) in reports {
        let mut totals = report.traffic.clone();
        for (node, pull) in &counted {
            if node.id == key.id && report.ended.iter().any(|it| it.id == pull.id) {
                deduct(&mut totals, pull);
            }
        }
        all.extend(totals.into_iter().map(|total| (key.clone(), total)));
    }
    Ok(all)
}

fn deduct(totals: &mut [TrafficTotal], pull: &PullRecord) {
    let has_pull = |total: &&mut TrafficTotal| {
        total.repository.as_ref() == Some(&pull.repository)
            && total.served.total() >= pull.bytes.total()
    };
    if let Some(total) = totals.iter_mut().find(has_pull) {
        // The proportions of a layer's sources may have changed since.
        let rest = total.served.total() - pull.bytes.total();
        total.served = total.served.since(&pull.bytes).scaled_to(rest);
        total.pulls = total.pulls.saturating_sub(1);
    }
}

/// `None` for a preheat, which serves no client. A record does not name its node's role, and clients pull from mirrors.
fn client_pull(row: &AnyRow) -> Option<(MemberKey, PullRecord)> {
    let pull = decode(row).filter(|it| it.kind == PullKind::Pull)?;
    let (role, id) = (Role::Mirror, row.try_get::<String, _>("node").ok()?);
    let id = id.parse().ok()?;
    Some((MemberKey { role, id }, pull))
}
