//! Accounts in the database.

use darner_api::name::Name;
use darner_api::users::{Account, UserRole};
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use crate::database::audit;
use crate::database::conditions::SqlConditions;
use crate::database::{DatabaseError, ManagerDatabase, WriteTransaction};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccountOutcome {
    Applied,
    NotFound,
    /// The account has another version than expected.
    Stale,
    /// No administrator would be left.
    LastAdmin,
}

#[derive(Debug, Clone, Default)]
pub struct AccountChange {
    pub role: Option<UserRole>,
    /// The hash of the new password.
    pub password: Option<String>,
}

/// Creates an account and its line in the audit log.
///
/// # Errors
/// The name is taken ([`DatabaseError::is_duplicate`]), or the database cannot be used.
pub async fn create(
    database: &ManagerDatabase,
    actor: &str,
    name: &Name,
    role: UserRole,
    password: &str,
) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    let added = add(&mut tx, actor, name, role, password).await;
    added.map_err(|error| database.failed(error))?;
    tx.commit(database).await
}

pub(super) async fn add(
    tx: &mut WriteTransaction,
    actor: &str,
    name: &Name,
    role: UserRole,
    password: &str,
) -> Result<(), sqlx::Error> {
    let sql = "INSERT INTO account (name, role, password, created, version)
        VALUES ($1, $2, $3, $4, 1)";
    sqlx::query(sql)
        .bind(name.as_str().to_owned())
        .bind(role.as_str())
        .bind(password.to_owned())
        .bind(crate::time::now())
        .execute(&mut **tx)
        .await?;
    audit::add(tx, actor, "user.create", name.as_str(), role.as_str()).await
}

/// Whether any account exists.
///
/// # Errors
/// The database cannot be read.
pub async fn any(database: &ManagerDatabase) -> Result<bool, DatabaseError> {
    let mut connection = database.read().await?;
    let first = sqlx::query("SELECT name FROM account LIMIT 1");
    let first = first.fetch_optional(&mut *connection).await;
    Ok(first.map_err(|error| database.failed(error))?.is_some())
}

/// Other accounts may come first, through the local socket or single sign-on.
///
/// # Errors
/// The database cannot be read.
pub async fn has_admin(database: &ManagerDatabase) -> Result<bool, DatabaseError> {
    let mut connection = database.read().await?;
    let counted = count_admins(&mut connection).await;
    Ok(counted.map_err(|error| database.failed(error))? > 0)
}

pub(super) async fn count_admins(connection: &mut AnyConnection) -> Result<i64, sqlx::Error> {
    sqlx::query_scalar("SELECT count(*) FROM account WHERE role = 'admin'")
        .fetch_one(connection)
        .await
}

/// Lists at most `limit` accounts by name, starting behind `after`; of one role if given.
///
/// # Errors
/// The database cannot be read.
pub async fn list(
    database: &ManagerDatabase,
    role: Option<UserRole>,
    after: &str,
    limit: i64,
) -> Result<Vec<Account>, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let rows = SqlConditions::default()
        .and("name >", Some(after))
        .and("role =", role.map(UserRole::as_str))
        .rows(
            &mut connection,
            "SELECT * FROM account",
            "ORDER BY name",
            limit,
        )
        .await
        .map_err(failed)?;
    rows.iter()
        .map(account)
        .collect::<Result<_, _>>()
        .map_err(failed)
}

/// Reads an account.
///
/// # Errors
/// The database cannot be read.
pub async fn get(
    database: &ManagerDatabase,
    name: &Name,
) -> Result<Option<Account>, DatabaseError> {
    let mut connection = database.read().await?;
    let found = row(&mut connection, name).await;
    let found = found.and_then(|row| row.as_ref().map(account).transpose());
    found.map_err(|error| database.failed(error))
}

/// Stored instead of a hash for accounts without a password; no password matches it.
pub(super) const NO_PASSWORD: &str = "-";

/// Reads an account with the hash of its password, to log it in.
///
/// # Errors
/// The database cannot be read.
pub async fn with_password(
    database: &ManagerDatabase,
    name: &Name,
) -> Result<Option<(Account, String)>, DatabaseError> {
    let mut connection = database.read().await?;
    let found = row(&mut connection, name).await.and_then(|row| match row {
        Some(row) => {
            let password: String = row.try_get("password")?;
            // Accounts of an identity provider have no password and cannot log in with one.
            let known = (password != NO_PASSWORD)
                .then(|| account(&row))
                .transpose()?;
            Ok(known.map(|account| (account, password)))
        }
        None => Ok(None),
    });
    found.map_err(|error| database.failed(error))
}

/// Changes an account if it has the expected version. Its sessions end, and its tokens are limited
/// to its new role.
///
/// # Errors
/// The database fails, and nothing is changed.
pub async fn change(
    database: &ManagerDatabase,
    actor: &str,
    name: &Name,
    expected: Option<i64>,
    change: AccountChange,
) -> Result<AccountOutcome, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let checked = check(&mut tx, database, name, expected, change.role).await;
    let checked = checked.map_err(failed)?;
    if checked != AccountOutcome::Applied {
        return Ok(checked);
    }
    let work = async {
        let sql = "UPDATE account SET role = COALESCE($2, role),
            password = COALESCE($3, password), version = version + 1 WHERE name = $1";
        sqlx::query(sql)
            .bind(name.as_str().to_owned())
            .bind(change.role.map(|role| role.as_str().to_owned()))
            .bind(change.password.clone())
            .execute(&mut *tx)
            .await?;
        sqlx::query("DELETE FROM session WHERE account = $1")
            .bind(name.as_str().to_owned())
            .execute(&mut *tx)
            .await?;
        let role = change.role.map(|role| format!("role {}", role.as_str()));
        let password = change.password.as_ref().map(|_| "password".to_owned());
        let detail: Vec<_> = role.into_iter().chain(password).collect();
        audit::add(
            &mut tx,
            actor,
            "user.change",
            name.as_str(),
            &detail.join(", "),
        )
        .await
    };
    work.await.map_err(failed)?;
    tx.commit(database).await?;
    Ok(AccountOutcome::Applied)
}

/// Removes an account, its tokens and its sessions, if it has the expected version.
///
/// # Errors
/// The database fails, and nothing is changed.
pub async fn remove(
    database: &ManagerDatabase,
    actor: &str,
    name: &Name,
    expected: Option<i64>,
) -> Result<AccountOutcome, DatabaseError> {
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let checked = check(&mut tx, database, name, expected, Some(UserRole::Viewer)).await;
    let checked = checked.map_err(failed)?;
    if checked != AccountOutcome::Applied {
        return Ok(checked);
    }
    let work = async {
        sqlx::query("DELETE FROM account WHERE name = $1")
            .bind(name.as_str().to_owned())
            .execute(&mut *tx)
            .await?;
        audit::add(&mut tx, actor, "user.remove", name.as_str(), "").await
    };
    work.await.map_err(failed)?;
    tx.commit(database).await?;
    Ok(AccountOutcome::Applied)
}

/// Checks the expected version, and that an administrator remains if the account gets `role`.
async fn check(
    tx: &mut WriteTransaction,
    database: &ManagerDatabase,
    name: &Name,
    expected: Option<i64>,
    role: Option<UserRole>,
) -> Result<AccountOutcome, sqlx::Error> {
    if database.is_shared() {
        // Otherwise two administrators could remove each other at the same time.
        sqlx::query("LOCK TABLE account IN SHARE ROW EXCLUSIVE MODE")
            .execute(&mut **tx)
            .await?;
    }
    let Some(row) = row(tx, name).await? else {
        return Ok(AccountOutcome::NotFound);
    };
    let account = account(&row)?;
    if expected.is_some_and(|expected| expected != account.version) {
        return Ok(AccountOutcome::Stale);
    }
    let loses = account.role == UserRole::Admin && role.is_some_and(|role| role < UserRole::Admin);
    let admins: i64 = sqlx::query_scalar("SELECT count(*) FROM account WHERE role = 'admin'")
        .fetch_one(&mut **tx)
        .await?;
    Ok(if loses && admins <= 1 {
        AccountOutcome::LastAdmin
    } else {
        AccountOutcome::Applied
    })
}

async fn row(connection: &mut AnyConnection, name: &Name) -> Result<Option<AnyRow>, sqlx::Error> {
    sqlx::query("SELECT * FROM account WHERE name = $1")
        .bind(name.as_str().to_owned())
        .fetch_optional(connection)
        .await
}

fn account(row: &AnyRow) -> Result<Account, sqlx::Error> {
    let role: String = row.try_get("role")?;
    Ok(Account {
        name: row.try_get("name")?,
        role: role.parse().map_err(decode)?,
        created_ms: row.try_get("created")?,
        version: row.try_get("version")?,
    })
}

pub(crate) fn decode(error: darner_proto::invalid::Invalid) -> sqlx::Error {
    sqlx::Error::Decode(Box::new(error))
}
