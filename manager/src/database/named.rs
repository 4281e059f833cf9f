//! Generic statements for tables whose rows people name, create, change and remove. Each has a
//! `name` and a `version` that counts changes; every change adds a line to the audit log.

use darner_api::name::Name;
use sqlx::AssertSqlSafe;
use sqlx::any::AnyRow;

use super::statement::{Statement, statement};
use super::{DatabaseError, ManagerDatabase, WriteTransaction};
use crate::database::audit;

#[derive(Debug, Clone, Copy)]
pub(crate) struct NamedTable {
    /// The table's name in SQL; also the kind of object in the audit log.
    pub name: &'static str,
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

/// What a change adds to the audit log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AuditDetails<'a> {
    pub detail: &'a str,
    /// Further lines before its own, each with an action and a detail.
    pub(crate) notes: &'a [(&'static str, String)],
}

impl<'a> From<&'a String> for AuditDetails<'a> {
    fn from(detail: &'a String) -> Self {
        Self { detail, notes: &[] }
    }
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
        database
            .rows(statement!(AssertSqlSafe(sql), after, limit), parse)
            .await
    }

    pub(crate) async fn get<T>(
        self,
        database: &ManagerDatabase,
        name: &Name,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Option<T>, DatabaseError> {
        database.row(self.select(name), parse).await
    }

    /// Creates a row with `insert`, unless it exists or the table is full.
    pub(crate) async fn create(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
        audited: AuditDetails<'_>,
        insert: Statement,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        if self.exists(&mut tx, change.name).await? {
            return Ok(ChangeOutcome::AlreadyExists);
        }
        let count = AssertSqlSafe(format!("SELECT count(*) FROM {}", self.name));
        if tx.number(statement!(count)).await? >= self.max_rows {
            return Ok(ChangeOutcome::Full);
        }
        match tx.run(insert).await {
            // Another request created it at the same time.
            Err(error) if error.is_duplicate() => Ok(ChangeOutcome::AlreadyExists),
            Err(error) => Err(error),
            Ok(_) => self.commit(tx, change, "create", audited).await,
        }
    }

    /// Changes the row with `update` if it has the expected version, and increments the version.
    pub(crate) async fn change(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
        audited: AuditDetails<'_>,
        update: Statement,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        let increment = format!("UPDATE {} SET version = version + 1", self.name);
        if let Some(refusal) = self.run_if_expected(&mut tx, &increment, change).await? {
            return Ok(refusal);
        }
        tx.run(update).await?;
        self.commit(tx, change, "change", audited).await
    }

    /// Removes the row if it has the expected version.
    pub(crate) async fn remove(
        self,
        database: &ManagerDatabase,
        change: NamedChange<'_>,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let mut tx = database.begin().await?;
        let delete = format!("DELETE FROM {}", self.name);
        if let Some(refusal) = self.run_if_expected(&mut tx, &delete, change).await? {
            return Ok(refusal);
        }
        self.commit(tx, change, "remove", AuditDetails::default())
            .await
    }

    fn select(self, name: &Name) -> Statement {
        let sql = format!("SELECT * FROM {} WHERE name = $1", self.name);
        statement!(AssertSqlSafe(sql), name.as_str())
    }

    async fn exists(self, tx: &mut WriteTransaction, name: &Name) -> Result<bool, DatabaseError> {
        Ok(tx.row(self.select(name), |_| Ok(())).await?.is_some())
    }

    /// Runs `sql` for the row if that has the expected version, or else returns why not.
    async fn run_if_expected(
        self,
        tx: &mut WriteTransaction,
        sql: &str,
        change: NamedChange<'_>,
    ) -> Result<Option<ChangeOutcome>, DatabaseError> {
        let sql = AssertSqlSafe(format!(
            "{sql} WHERE name = $1 AND version = COALESCE($2, version)"
        ));
        let changed = tx.run(statement!(sql, change.name.as_str(), change.expected));
        Ok(match changed.await? {
            1 => None,
            _ if self.exists(tx, change.name).await? => Some(ChangeOutcome::Stale),
            _ => Some(ChangeOutcome::NotFound),
        })
    }

    async fn commit(
        self,
        mut tx: WriteTransaction,
        change: NamedChange<'_>,
        verb: &str,
        audited: AuditDetails<'_>,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let (actor, name) = (change.actor, change.name.as_str());
        for (action, detail) in audited.notes {
            audit::add(&mut tx, actor, action, name, detail).await?;
        }
        let action = format!("{}.{verb}", self.name);
        audit::add(&mut tx, actor, &action, name, audited.detail).await?;
        tx.commit().await?;
        Ok(ChangeOutcome::Applied)
    }
}
