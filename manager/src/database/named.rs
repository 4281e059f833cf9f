//! Generic statements for tables whose rows people name, create, change and remove. Each has a
//! `name` and a `version` that counts changes; every change adds a line to the audit log.

use darner_api::name::Name;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, AssertSqlSafe};

use super::{DatabaseError, ManagerDatabase, WriteTransaction};
use crate::database::audit;

#[derive(Debug, Clone, Copy)]
pub(crate) struct NamedTable {
    /// The table's name in SQL; also the kind of object in the audit log.
    pub(crate) name: &'static str,
    pub(crate) max_rows: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeOutcome {
    Applied,
    /// There is no row of that name.
    NotFound,
    /// The row has another version than expected.
    Stale,
    /// A row of that name exists.
    AlreadyExists,
    Full,
}

/// Names the row to change and the actor.
#[derive(Debug, Clone, Copy)]
pub struct NamedChange<'a> {
    /// The actor for the audit log.
    pub actor: &'a str,
    pub name: &'a Name,
    /// The expected version; `None` for any.
    pub expected: Option<i64>,
}

impl NamedTable {
    /// Lists at most `limit` rows by name, starting behind `after`.
    pub(crate) async fn list<T>(
        self,
        database: &ManagerDatabase,
        after: &str,
        limit: i64,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, DatabaseError> {
        let table = self.name;
        let sql = format!("SELECT * FROM {table} WHERE name > $1 ORDER BY name LIMIT $2");
        let mut connection = database.read().await?;
        let rows = sqlx::query(AssertSqlSafe(sql))
            .bind(after.to_owned())
            .bind(limit)
            .fetch_all(&mut *connection)
            .await;
        let parsed = rows.and_then(|rows| rows.iter().map(parse).collect());
        parsed.map_err(|error| database.failed(error))
    }

    pub(crate) async fn get<T>(
        self,
        database: &ManagerDatabase,
        name: &Name,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Option<T>, DatabaseError> {
        let mut connection = database.read().await?;
        let found = self.row(&mut connection, name).await;
        let found = found.and_then(|row| row.as_ref().map(parse).transpose());
        found.map_err(|error| database.failed(error))
    }

    /// Creates a row with `insert`, unless it exists or the table is full.
    pub(crate) async fn create(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
        detail: &str,
        insert: impl AsyncFnOnce(&mut WriteTransaction) -> Result<(), sqlx::Error>,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        let outcome = async {
            let sql = format!("SELECT count(*) FROM {}", self.name);
            let count: i64 = sqlx::query_scalar(AssertSqlSafe(sql))
                .fetch_one(&mut *tx)
                .await?;
            if self.row(&mut tx, change.name).await?.is_some() {
                return Ok(ChangeOutcome::AlreadyExists);
            }
            if count >= self.max_rows {
                return Ok(ChangeOutcome::Full);
            }
            insert(&mut tx).await?;
            self.write_audit_line(&mut tx, change, "create", detail)
                .await?;
            Ok(ChangeOutcome::Applied)
        };
        let outcome = outcome.await.map_err(|error| database.failed(error));
        match end(database, tx, outcome).await {
            // Another request created it at the same time.
            Err(error) if error.is_duplicate() => Ok(ChangeOutcome::AlreadyExists),
            ended => ended,
        }
    }

    /// Changes the row with `update` if it has the expected version, and increments the version.
    pub(crate) async fn change(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
        detail: &str,
        update: impl AsyncFnOnce(&mut WriteTransaction) -> Result<(), sqlx::Error>,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        let outcome = async {
            let sql = format!(
                "UPDATE {} SET version = version + 1
                WHERE name = $1 AND version = COALESCE($2, version)",
                self.name
            );
            let counted = sqlx::query(AssertSqlSafe(sql))
                .bind(change.name.as_str().to_owned())
                .bind(change.expected)
                .execute(&mut *tx)
                .await?;
            if counted.rows_affected() != 1 {
                return self.unchanged(&mut tx, change.name).await;
            }
            update(&mut tx).await?;
            self.write_audit_line(&mut tx, change, "change", detail)
                .await?;
            Ok(ChangeOutcome::Applied)
        };
        let outcome = outcome.await.map_err(|error| database.failed(error));
        end(database, tx, outcome).await
    }

    /// Removes the row if it has the expected version.
    pub(crate) async fn remove(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        let outcome = async {
            let sql = format!(
                "DELETE FROM {} WHERE name = $1 AND version = COALESCE($2, version)",
                self.name
            );
            let removed = sqlx::query(AssertSqlSafe(sql))
                .bind(change.name.as_str().to_owned())
                .bind(change.expected)
                .execute(&mut *tx)
                .await?;
            if removed.rows_affected() != 1 {
                return self.unchanged(&mut tx, change.name).await;
            }
            self.write_audit_line(&mut tx, change, "remove", "").await?;
            Ok(ChangeOutcome::Applied)
        };
        let outcome = outcome.await.map_err(|error| database.failed(error));
        end(database, tx, outcome).await
    }

    /// Reads a row without parsing it.
    pub(crate) async fn row(
        self,
        connection: &mut AnyConnection,
        name: &Name,
    ) -> Result<Option<AnyRow>, sqlx::Error> {
        let sql = format!("SELECT * FROM {} WHERE name = $1", self.name);
        sqlx::query(AssertSqlSafe(sql))
            .bind(name.as_str().to_owned())
            .fetch_optional(connection)
            .await
    }

    async fn unchanged(
        self,
        tx: &mut WriteTransaction,
        name: &Name,
    ) -> Result<ChangeOutcome, sqlx::Error> {
        Ok(match self.row(tx, name).await? {
            Some(_) => ChangeOutcome::Stale,
            None => ChangeOutcome::NotFound,
        })
    }

    async fn write_audit_line(
        self,
        tx: &mut WriteTransaction,
        change: NamedChange<'_>,
        verb: &str,
        detail: &str,
    ) -> Result<(), sqlx::Error> {
        let action = format!("{}.{verb}", self.name);
        audit::add(tx, change.actor, &action, change.name.as_str(), detail).await
    }
}

async fn end(
    database: &ManagerDatabase,
    tx: WriteTransaction,
    outcome: Result<ChangeOutcome, DatabaseError>,
) -> Result<ChangeOutcome, DatabaseError> {
    let outcome = outcome?;
    if outcome == ChangeOutcome::Applied {
        tx.commit(database).await?;
    }
    Ok(outcome)
}
