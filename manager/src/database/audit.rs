//! The audit log: who changed what. Lines are only ever added. Each also goes to the log of the
//! process that commits it.
//!
//! The log's target is `audit`, and its fields are `actor`, `action`, `object` and `detail`. They
//! name private images too.

use serde::Serialize;
use sqlx::Row as _;

use crate::database::conditions::SqlConditions;
use crate::database::statement::statement;
use crate::database::{DatabaseError, ManagerDatabase, PendingAuditLine, WriteTransaction};

/// A line of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Line))]
pub struct AuditLine {
    /// Increases with every line.
    pub seq: i64,
    /// Unix time in ms.
    pub at_ms: i64,
    /// The account, with the token if one was used; or `setup-link`.
    pub actor: String,
    /// Such as `user.create`.
    pub action: String,
    /// The changed object.
    pub object: String,
    /// Further details.
    pub detail: String,
}

/// A line to add together with a change.
#[derive(Debug, Clone, Copy)]
pub struct AuditEntry<'a> {
    /// The account, with the token if one is used.
    pub actor: &'a str,
    /// Such as `user.create`.
    pub action: &'a str,
    pub object: &'a str,
    pub detail: &'a str,
}

/// Selects lines; by default all.
#[derive(Debug, Clone, Copy, Default)]
pub struct AuditFilter<'a> {
    /// Changes by this actor; an account's tokens count as the account.
    pub actor: Option<&'a str>,
    /// Changes of this kind.
    pub action: Option<&'a str>,
    /// Changes to this object.
    pub object: Option<&'a str>,
    /// At or after this Unix time in ms.
    pub since: Option<i64>,
    /// Before this Unix time in ms.
    pub until: Option<i64>,
}

/// Adds a line within the transaction of its change.
pub(crate) async fn add(
    tx: &mut WriteTransaction,
    actor: &str,
    action: &str,
    object: &str,
    detail: &str,
) -> Result<(), DatabaseError> {
    let sql = "INSERT INTO audit (at, actor, action, object, detail) VALUES ($1, $2, $3, $4, $5)";
    let now = crate::time::now();
    tx.run(statement!(sql, now, actor, action, object, detail))
        .await?;
    tx.audited.push(PendingAuditLine {
        actor: actor.to_owned(),
        action: action.to_owned(),
        object: object.to_owned(),
        detail: detail.to_owned(),
    });
    Ok(())
}

/// Lists at most `limit` selected lines, newest first, starting behind `before`.
///
/// # Errors
/// The database cannot be read.
pub async fn read(
    database: &ManagerDatabase,
    filter: AuditFilter<'_>,
    before: Option<i64>,
    limit: i64,
) -> Result<Vec<AuditLine>, DatabaseError> {
    let select = "SELECT seq, at, actor, action, object, detail FROM audit";
    let lines = SqlConditions::default()
        .and("seq <", before)
        .and_by("actor", filter.actor)
        .and("action =", filter.action)
        .and("object =", filter.object)
        .and("at >=", filter.since)
        .and("at <", filter.until)
        .select(select, "ORDER BY seq DESC", limit);
    let line = |row: &sqlx::any::AnyRow| {
        Ok(AuditLine {
            seq: row.try_get("seq")?,
            at_ms: row.try_get("at")?,
            actor: row.try_get("actor")?,
            action: row.try_get("action")?,
            object: row.try_get("object")?,
            detail: row.try_get("detail")?,
        })
    };
    database.rows(lines, line).await
}
