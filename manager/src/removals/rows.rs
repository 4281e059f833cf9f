//! Removals in the database.

use darner_proto::digest::Digest;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use super::{RETENTION, RemovalRequest, RequestedRemoval};
use crate::database::audit;
use crate::database::statement::{decode, statement};
use crate::database::{DatabaseError, ManagerDatabase};

/// Stores a removal at `now` under the next free number above `above`, with its line in the audit
/// log.
///
/// # Errors
/// Another manager has taken the number ([`DatabaseError::is_duplicate`]), or the database cannot
/// be used.
pub(super) async fn add(
    database: &ManagerDatabase,
    request: &RemovalRequest,
    actor: &str,
    now: i64,
    above: u64,
) -> Result<RequestedRemoval, DatabaseError> {
    let mut tx = database.begin().await?;
    // The last one stays, so that numbers never repeat.
    let sql = "DELETE FROM removal WHERE asked_ms <= $1
        AND number < (SELECT MAX(number) FROM removal)";
    let expired_before = now.saturating_sub(retention_ms());
    tx.run(statement!(sql, expired_before)).await?;
    let last = tx.number(statement!("SELECT COALESCE(MAX(number), 0) FROM removal"));
    let number = last.await?.max(i64::try_from(above).unwrap_or(0)) + 1;
    let sql = "INSERT INTO removal (number, content, name, actor, asked_ms)
        VALUES ($1, $2, $3, $4, $5)";
    let (content, name) = (&*request.key.to_string(), &*request.name);
    tx.run(statement!(sql, number, content, name, actor, now))
        .await?;
    audit::add(&mut tx, actor, "image.remove", content, name).await?;
    tx.commit().await?;
    Ok(RequestedRemoval {
        number: number.unsigned_abs(),
        key: request.key,
        name: request.name.clone(),
        actor: actor.to_owned(),
        asked_ms: now,
    })
}

/// The removals that were requested since `since_ms`, in order.
pub(super) async fn read(
    database: &ManagerDatabase,
    since_ms: i64,
) -> Result<Vec<RequestedRemoval>, DatabaseError> {
    let sql = "SELECT number, content, name, actor, asked_ms FROM removal
        WHERE asked_ms > $1 ORDER BY number";
    database
        .rows(statement!(sql, since_ms), parse_removal)
        .await
}

/// [`RETENTION`] in ms.
pub(super) fn retention_ms() -> i64 {
    i64::try_from(RETENTION.as_millis()).unwrap_or(i64::MAX)
}

fn parse_removal(row: &AnyRow) -> Result<RequestedRemoval, sqlx::Error> {
    let content: String = row.try_get("content")?;
    let number: i64 = row.try_get("number")?;
    Ok(RequestedRemoval {
        number: number.unsigned_abs(),
        key: Digest::parse_key(&content).map_err(decode)?,
        name: row.try_get("name")?,
        actor: row.try_get("actor")?,
        asked_ms: row.try_get("asked_ms")?,
    })
}
