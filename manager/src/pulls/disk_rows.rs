//! What fills each node's disk, in the database. Rows expire; a node that is still there is then
//! asked for a new one.

use std::collections::{BTreeMap, BTreeSet};

use darner_api::pulls::query::DAY_HOURS;
use darner_proto::wire;
use darner_proto_reports::pulls::{DiskUsage, HOUR_MS};
use prost::Message as _;
use sqlx::{AnyConnection, Row as _};

use crate::database::batch::for_rows;
use crate::database::conditions::{SqlValue, fetch};
use crate::membership::{MAX_MIRRORS, MemberKey};

/// Room for all mirrors and seeds.
const MAX_DISKS: u64 = MAX_MIRRORS as u64 + 1000;
const RETENTION_MS: u64 = 7 * DAY_HOURS * HOUR_MS;

pub(super) fn member_text(key: &MemberKey) -> String {
    format!("{}:{}", key.role, key.id)
}

pub(super) async fn replace(
    tx: &mut AnyConnection,
    disks: BTreeMap<&MemberKey, &DiskUsage>,
    now_ms: u64,
) -> Result<(), sqlx::Error> {
    let sql = "INSERT INTO node_disk (member, reported_ms, content) VALUES ?
        ON CONFLICT (member) DO UPDATE SET reported_ms = excluded.reported_ms, content = excluded.content";
    let mut rows = Vec::new();
    for (key, usage) in disks {
        let content = wire::DiskUsage::from(usage).encode_to_vec();
        rows.push(vec![
            SqlValue::Text(member_text(key)),
            now_ms.into(),
            SqlValue::Bytes(content),
        ]);
    }
    for_rows(tx, sql, rows).await.map(drop)
}

pub(super) async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    let sql = "DELETE FROM node_disk WHERE reported_ms < $1
        OR reported_ms <= (SELECT reported_ms FROM node_disk ORDER BY reported_ms DESC LIMIT 1 OFFSET $2)";
    let expired = now_ms.saturating_sub(RETENTION_MS);
    fetch(tx, sql, vec![expired.into(), MAX_DISKS.into()])
        .await
        .map(drop)
}

/// Those of `members` that have a row.
pub(super) async fn known(
    connection: &mut AnyConnection,
    members: &[String],
) -> Result<BTreeSet<String>, sqlx::Error> {
    let members = members.iter().map(|it| vec![it.as_str().into()]).collect();
    let sql = "SELECT member FROM node_disk WHERE member IN (?)";
    let rows = for_rows(connection, sql, members).await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}

/// A node's disk, and when it was reported.
pub(super) async fn get(
    connection: &mut AnyConnection,
    key: &MemberKey,
) -> Result<Option<(u64, DiskUsage)>, sqlx::Error> {
    let sql = "SELECT reported_ms, content FROM node_disk WHERE member = $1";
    let rows = fetch(connection, sql, vec![SqlValue::Text(member_text(key))]).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (reported_ms, content): (i64, Vec<u8>) = (row.try_get(0)?, row.try_get(1)?);
    let usage =
        wire::DiskUsage::decode(&content[..]).map_err(|error| sqlx::Error::Decode(error.into()))?;
    Ok(Some((reported_ms.unsigned_abs(), usage.into())))
}
