//! Accounts of an identity provider (OpenID Connect), and their logins in progress.
//!
//! Such an account is identified by its provider and the provider's id for the user, never by name
//! alone: a login is refused if the name belongs to a local account or another user. It has no
//! password here.
//!
//! Each login sets the role, for at most 12 hours. A user without a listed group is refused, and
//! loses sessions and tokens.

use darner_api::name::Name;
use darner_api::users::UserRole;
use serde::{Deserialize, Serialize};
use sqlx::Row as _;

use super::accounts::{self, NO_PASSWORD};
use super::credentials::{NewSession, insert_session};
use super::hash_of;
use crate::database::audit;
use crate::database::statement::{JsonText, decode, json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase, WriteTransaction};
use crate::time::{milliseconds, now};

/// Maximum number of logins in progress; beyond it the oldest are dropped.
const MAX_PENDING: i64 = 1000;
/// The actor in the audit log.
const ACTOR: &str = "openid-connect";

/// A login in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingLogin {
    /// The nonce that the identity token must contain.
    pub nonce: String,
    /// The PKCE verifier for redeeming the code.
    pub verifier: String,
    /// The page to open after the login.
    pub to: String,
}

/// A user as described by the identity provider.
#[derive(Debug, Clone)]
pub struct ExternalUser {
    /// The provider and its id for the user.
    pub subject: String,
    pub name: Name,
    /// The role by the user's groups; `None` if no group has access.
    pub role: Option<UserRole>,
}

#[derive(Debug)]
pub enum LoginOutcome {
    LoggedIn(NewSession),
    /// The name belongs to another account.
    NameTaken,
}

/// Stores a starting login, identified by its state and its browser.
///
/// # Errors
/// The database fails.
pub async fn begin(
    database: &ManagerDatabase,
    state: &str,
    browser: &str,
    pending: &PendingLogin,
) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM oidc_login WHERE expires < $1 OR state NOT IN
        (SELECT state FROM oidc_login ORDER BY expires DESC LIMIT $2)";
    tx.run(statement!(sql, now(), MAX_PENDING - 1)).await?;
    let sql = "INSERT INTO oidc_login (state, browser, document, expires) VALUES ($1, $2, $3, $4)";
    let (state, browser) = (hash_of(state), hash_of(browser));
    let expires = now().saturating_add(milliseconds(super::LOGIN_TIMEOUT));
    tx.run(statement!(sql, state, browser, JsonText(pending), expires))
        .await?;
    tx.commit().await
}

/// Takes the login of that state, if it was started in the same browser and has not expired. It can
/// be taken once.
///
/// # Errors
/// The database fails.
pub async fn end(
    database: &ManagerDatabase,
    state: &str,
    browser: &str,
) -> Result<Option<PendingLogin>, DatabaseError> {
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM oidc_login WHERE state = $1 AND browser = $2 AND expires > $3
        RETURNING document";
    let take = statement!(sql, hash_of(state), hash_of(browser), now());
    let pending = tx
        .row(take, |row| json_column(row, "document", "login"))
        .await?;
    tx.commit().await?;
    Ok(pending)
}

/// Starts a session for a user with the role that its groups give it now.
///
/// # Errors
/// The database fails, and nothing is changed.
pub async fn log_in(
    database: &ManagerDatabase,
    external_user: &ExternalUser,
    role: UserRole,
) -> Result<LoginOutcome, DatabaseError> {
    let mut tx = database.begin().await?;
    let name = match account(&mut tx, external_user, role).await {
        // Another request created an account of that name at the same time.
        Err(error) if error.is_duplicate() => None,
        name => name?,
    };
    let Some(name) = name else {
        return Ok(LoginOutcome::NameTaken);
    };
    let session = insert_session(&mut tx, &name).await?;
    tx.commit().await?;
    Ok(LoginOutcome::LoggedIn(session))
}

/// Finds or creates the account of a user; `None` if its name belongs to another account.
async fn account(
    tx: &mut WriteTransaction,
    external_user: &ExternalUser,
    role: UserRole,
) -> Result<Option<Name>, DatabaseError> {
    if let Some((name, had)) = known(tx, &external_user.subject).await? {
        if had != role {
            let sql = "UPDATE account SET role = $1, version = version + 1 WHERE name = $2";
            tx.run(statement!(sql, role.as_str(), name.as_str()))
                .await?;
            let what = format!("role {}", role.as_str());
            audit::add(tx, ACTOR, "user.change", name.as_str(), &what).await?;
        }
        return Ok(Some(name));
    }
    let ExternalUser { name, subject, .. } = external_user;
    if tx.row(accounts::select(name), |_| Ok(())).await?.is_some() {
        return Ok(None);
    }
    accounts::add(tx, ACTOR, name, role, NO_PASSWORD).await?;
    let sql = "UPDATE account SET subject = $1 WHERE name = $2";
    tx.run(statement!(sql, subject.as_str(), name.as_str()))
        .await?;
    Ok(Some(name.clone()))
}

/// Ends the sessions and revokes the tokens of a user who has lost access.
///
/// # Errors
/// The database fails, and they stay valid.
pub async fn revoke_access(
    database: &ManagerDatabase,
    external_user: &ExternalUser,
) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    let Some((name, _)) = known(&mut tx, &external_user.subject).await? else {
        return Ok(());
    };
    for sql in [
        "DELETE FROM session WHERE account = $1",
        "DELETE FROM token WHERE account = $1",
    ] {
        tx.run(statement!(sql, name.as_str())).await?;
    }
    let what = "is in no group that is let in: sessions and tokens end";
    audit::add(&mut tx, ACTOR, "user.change", name.as_str(), what).await?;
    tx.commit().await
}

async fn known(
    tx: &mut WriteTransaction,
    subject: &str,
) -> Result<Option<(Name, UserRole)>, DatabaseError> {
    let select = statement!("SELECT name, role FROM account WHERE subject = $1", subject);
    let found = tx.row(select, |row| {
        let (name, role): (String, String) = (row.try_get("name")?, row.try_get("role")?);
        Ok((name.parse().map_err(decode)?, role.parse().map_err(decode)?))
    });
    found.await
}
