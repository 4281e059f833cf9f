//! Removals in the database.

use darner_proto::digest::Digest;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use super::{RETENTION, RemovalRequest, RequestedRemoval};
use crate::database::audit;
use crate::database::{DatabaseError, ManagerDatabase};

/// Stores a removal at `now` under the next free number above `above`, with its line in the audit
/// log.
///
/// # Errors
/// Another manager has taken the number ([`DatabaseError::is_duplicate`]), or the database cannot be used.
pub(super) async fn add(
    database: &ManagerDatabase,
    request: &RemovalRequest,
    actor: &str,
    now: i64,
    above: u64,
) -> Result<RequestedRemoval, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let work = async {
        // The last one stays, so that numbers never repeat.
        let sql = "DELETE FROM removal WHERE asked_ms <= $1
            AND number < (SELECT MAX(number) FROM removal)";
        let expired_before = now.saturating_sub(retention_ms());
        sqlx::query(sql)
            .bind(expired_before)
            .execute(&mut *tx)
            .await?;
        let sql = "SELECT COALESCE(MAX(number), 0) + 1 AS next FROM removal";
        let row = sqlx::query(sql).fetch_one(&mut *tx).await?;
        let next: i64 = row.try_get("next")?;
        let number = next.max(i64::try_from(above).unwrap_or(0) + 1);
        let sql = "INSERT INTO removal (number, content, name, actor, asked_ms)
            VALUES ($1, $2, $3, $4, $5)";
        sqlx::query(sql)
            .bind(number)
            .bind(request.key.to_string())
            .bind(request.name.clone())
            .bind(actor.to_owned())
            .bind(now)
            .execute(&mut *tx)
            .await?;
        let content = request.key.to_string();
        audit::add(&mut tx, actor, "image.remove", &content, &request.name).await?;
        Ok(number)
    };
    let number: i64 = work.await.map_err(failed)?;
    tx.commit(database).await?;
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
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let sql = "SELECT number, content, name, actor, asked_ms FROM removal
        WHERE asked_ms > $1 ORDER BY number";
    let rows = sqlx::query(sql)
        .bind(since_ms)
        .fetch_all(&mut *connection)
        .await
        .map_err(failed)?;
    rows.iter()
        .map(parse_removal)
        .collect::<Result<_, _>>()
        .map_err(failed)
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
        key: Digest::parse_key(&content)
            .map_err(|invalid| sqlx::Error::Decode(Box::new(invalid)))?,
        name: row.try_get("name")?,
        actor: row.try_get("actor")?,
        asked_ms: row.try_get("asked_ms")?,
    })
}
