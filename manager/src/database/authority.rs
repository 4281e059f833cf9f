//! The table row with the CA's state, a document that is always replaced as a
//! whole. Its content belongs to [`crate::authority`].

use sqlx::Row as _;

use super::statement::statement;
use super::{DatabaseError, ManagerDatabase};
use crate::database::audit::{self, AuditEntry};

/// The document and its revision.
pub async fn read(database: &ManagerDatabase) -> Result<(i64, String), DatabaseError> {
    let sql = statement!("SELECT revision, document FROM authority WHERE id = 1");
    let found = database.row(sql, |row| {
        Ok((row.try_get("revision")?, row.try_get("document")?))
    });
    found
        .await?
        .ok_or_else(|| database.failed(sqlx::Error::RowNotFound))
}

/// Replaces the document and adds its line to the audit log, if its revision is still `revision`
/// (compare and swap); returns whether it was.
pub async fn replace(
    database: &ManagerDatabase,
    revision: i64,
    document: String,
    entry: Option<AuditEntry<'_>>,
) -> Result<bool, DatabaseError> {
    let mut writing = database.begin().await?;
    let sql = "UPDATE authority SET revision = revision + 1, document = $1
        WHERE id = 1 AND revision = $2";
    if writing.run(statement!(sql, document, revision)).await? != 1 {
        return Ok(false);
    }
    if let Some(it) = entry {
        audit::add(&mut writing, it.actor, it.action, it.object, it.detail).await?;
    }
    writing.commit().await?;
    Ok(true)
}
