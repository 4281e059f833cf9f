//! Accounts in the database.

use darner_api::name::Name;
use darner_api::users::{Account, UserRole};
use sqlx::Row as _;
use sqlx::any::AnyRow;

use crate::database::audit;
use crate::database::conditions::SqlConditions;
use crate::database::statement::{Statement, decode, number, statement};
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
    add(&mut tx, actor, name, role, password).await?;
    tx.commit().await
}

pub(super) async fn add(
    tx: &mut WriteTransaction,
    actor: &str,
    name: &Name,
    role: UserRole,
    password: &str,
) -> Result<(), DatabaseError> {
    let sql = "INSERT INTO account (name, role, password, created, version)
        VALUES ($1, $2, $3, $4, 1)";
    let (name, role, now) = (name.as_str(), role.as_str(), crate::time::now());
    tx.run(statement!(sql, name, role, password, now)).await?;
    audit::add(tx, actor, "user.create", name, role).await
}

/// Whether any account exists.
///
/// # Errors
/// The database cannot be read.
pub async fn any(database: &ManagerDatabase) -> Result<bool, DatabaseError> {
    let first = database.row(statement!("SELECT name FROM account LIMIT 1"), |_| Ok(()));
    Ok(first.await?.is_some())
}

/// Other accounts may come first, through the local socket or single sign-on.
///
/// # Errors
/// The database cannot be read.
pub async fn has_admin(database: &ManagerDatabase) -> Result<bool, DatabaseError> {
    Ok(database.row(count_admins(), number).await? > Some(0))
}

pub(super) fn count_admins() -> Statement {
    statement!("SELECT count(*) FROM account WHERE role = 'admin'")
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
    let selected = SqlConditions::default()
        .and("name >", Some(after))
        .and("role =", role.map(UserRole::as_str))
        .select("SELECT * FROM account", "ORDER BY name", limit);
    database.rows(selected, account).await
}

/// Reads an account.
///
/// # Errors
/// The database cannot be read.
pub async fn get(
    database: &ManagerDatabase,
    name: &Name,
) -> Result<Option<Account>, DatabaseError> {
    database.row(select(name), account).await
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
    let found = database.row(select(name), |row| {
        Ok((account(row)?, row.try_get::<String, _>("password")?))
    });
    // Accounts of an identity provider have no password and cannot log in with one.
    Ok(found.await?.filter(|(_, password)| password != NO_PASSWORD))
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
    let mut tx = database.begin().await?;
    let checked = check(&mut tx, database, name, expected, change.role).await?;
    if checked != AccountOutcome::Applied {
        return Ok(checked);
    }
    let before = tx.row(select(name), account).await?.map(|it| it.role);
    let sql = "UPDATE account SET role = COALESCE($2, role),
        password = COALESCE($3, password), version = version + 1 WHERE name = $1";
    let (name, role) = (name.as_str(), change.role.map(|it| it.as_str().to_owned()));
    tx.run(statement!(sql, name, role.clone(), change.password.clone()))
        .await?;
    tx.run(statement!("DELETE FROM session WHERE account = $1", name))
        .await?;
    let role = role
        .zip(before)
        .map(|(role, before)| format!("role {} → {role}", before.as_str()));
    let password = change.password.map(|_| "password".to_owned());
    let detail: Vec<_> = role.into_iter().chain(password).collect();
    audit::add(&mut tx, actor, "user.change", name, &detail.join(", ")).await?;
    tx.commit().await?;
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
    let mut tx = database.begin().await?;
    let checked = check(&mut tx, database, name, expected, Some(UserRole::Viewer)).await?;
    if checked != AccountOutcome::Applied {
        return Ok(checked);
    }
    let sql = "DELETE FROM account WHERE name = $1";
    tx.run(statement!(sql, name.as_str())).await?;
    audit::add(&mut tx, actor, "user.remove", name.as_str(), "").await?;
    tx.commit().await?;
    Ok(AccountOutcome::Applied)
}

/// Checks the expected version, and that an administrator remains if the account gets `role`.
async fn check(
    tx: &mut WriteTransaction,
    database: &ManagerDatabase,
    name: &Name,
    expected: Option<i64>,
    role: Option<UserRole>,
) -> Result<AccountOutcome, DatabaseError> {
    if database.is_shared() {
        // Otherwise two administrators could remove each other at the same time.
        tx.run(statement!("LOCK TABLE account IN SHARE ROW EXCLUSIVE MODE"))
            .await?;
    }
    let Some(account) = tx.row(select(name), account).await? else {
        return Ok(AccountOutcome::NotFound);
    };
    if expected.is_some_and(|expected| expected != account.version) {
        return Ok(AccountOutcome::Stale);
    }
    let loses = account.role == UserRole::Admin && role.is_some_and(|role| role < UserRole::Admin);
    let admins = tx.number(count_admins()).await?;
    Ok(if loses && admins <= 1 {
        AccountOutcome::LastAdmin
    } else {
        AccountOutcome::Applied
    })
}

pub(super) fn select(name: &Name) -> Statement {
    statement!("SELECT * FROM account WHERE name = $1", name.as_str())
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
