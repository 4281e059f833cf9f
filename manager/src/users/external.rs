//! Accounts of an identity provider (OpenID Connect), and their logins in progress.
//!
//! Such an account is identified by its provider and the provider's id for the user, never by name
//! alone: a login is refused if the name belongs to a local account or another user. It has no
//! password here.
//!
//! Each login sets the role, for at most 12 hours. A user without a listed group is refused, and loses sessions and tokens.

use darner_api::name::Name;
use darner_api::users::UserRole;
use serde::{Deserialize, Serialize};
use sqlx::{AnyConnection, Row as _};

use super::accounts::{NO_PASSWORD, decode};
use super::credentials::{NewSession, insert_session};
use super::hash_of;
use crate::database::audit;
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
    let started = async {
        let sql = "DELETE FROM oidc_login WHERE expires < $1 OR state NOT IN
            (SELECT state FROM oidc_login ORDER BY expires DESC LIMIT $2)";
        sqlx::query(sql)
            .bind(now())
            .bind(MAX_PENDING - 1)
            .execute(&mut *tx)
            .await?;
        let document = serde_json::to_string(pending).map_err(invalid_login)?;
        let expires = now().saturating_add(milliseconds(super::LOGIN_TIMEOUT));
        sqlx::query(
            "INSERT INTO oidc_login (state, browser, document, expires) VALUES ($1, $2, $3, $4)",
        )
        .bind(hash_of(state))
        .bind(hash_of(browser))
        .bind(document)
        .bind(expires)
        .execute(&mut *tx)
        .await
    };
    started.await.map_err(|error| database.failed(error))?;
    tx.commit(database).await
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
    let found = sqlx::query(sql)
        .bind(hash_of(state))
        .bind(hash_of(browser))
        .bind(now())
        .fetch_optional(&mut *tx)
        .await;
    let pending = found.and_then(|row| {
        let document: Option<String> = row.map(|row| row.try_get("document")).transpose()?;
        let pending = document.map(|document| serde_json::from_str(&document));
        pending.transpose().map_err(invalid_login)
    });
    let pending = pending.map_err(|error| database.failed(error))?;
    tx.commit(database).await?;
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
    let outcome = async {
        let Some(name) = account(&mut tx, external_user, role).await? else {
            return Ok(LoginOutcome::NameTaken);
        };
        Ok(LoginOutcome::LoggedIn(
            insert_session(&mut tx, &name).await?,
        ))
    };
    let outcome = outcome.await.map_err(|error| database.failed(error));
    match outcome {
        Ok(LoginOutcome::LoggedIn(session)) => {
            tx.commit(database).await?;
            Ok(LoginOutcome::LoggedIn(session))
        }
        // Another request created an account of that name at the same time.
        Err(error) if error.is_duplicate() => Ok(LoginOutcome::NameTaken),
        other => other,
    }
}

/// Finds or creates the account of a user; `None` if its name belongs to another account.
async fn account(
    tx: &mut WriteTransaction,
    external_user: &ExternalUser,
    role: UserRole,
) -> Result<Option<Name>, sqlx::Error> {
    if let Some((name, had)) = known(tx, &external_user.subject).await? {
        if had != role {
            let sql = "UPDATE account SET role = $1, version = version + 1 WHERE name = $2";
            sqlx::query(sql)
                .bind(role.as_str())
                .bind(name.as_str().to_owned())
                .execute(&mut **tx)
                .await?;
            let what = format!("role {}", role.as_str());
            audit::add(tx, ACTOR, "user.change", name.as_str(), &what).await?;
        }
        return Ok(Some(name));
    }
    let taken: i64 = sqlx::query_scalar("SELECT count(*) FROM account WHERE name = $1")
        .bind(external_user.name.as_str().to_owned())
        .fetch_one(&mut **tx)
        .await?;
    if taken > 0 {
        return Ok(None);
    }
    super::accounts::add(tx, ACTOR, &external_user.name, role, NO_PASSWORD).await?;
    sqlx::query("UPDATE account SET subject = $1 WHERE name = $2")
        .bind(external_user.subject.clone())
        .bind(external_user.name.as_str().to_owned())
        .execute(&mut **tx)
        .await?;
    Ok(Some(external_user.name.clone()))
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
    let gone = async {
        let Some((name, _)) = known(&mut tx, &external_user.subject).await? else {
            return Ok(());
        };
        for sql in [
            "DELETE FROM session WHERE account = $1",
            "DELETE FROM token WHERE account = $1",
        ] {
            let query = sqlx::query(sql).bind(name.as_str().to_owned());
            query.execute(&mut *tx).await?;
        }
        let what = "is in no group that is let in: sessions and tokens end";
        audit::add(&mut tx, ACTOR, "user.change", name.as_str(), what).await
    };
    let gone: Result<(), sqlx::Error> = gone.await;
    gone.map_err(|error| database.failed(error))?;
    tx.commit(database).await
}

async fn known(
    connection: &mut AnyConnection,
    subject: &str,
) -> Result<Option<(Name, UserRole)>, sqlx::Error> {
    let row = sqlx::query("SELECT name, role FROM account WHERE subject = $1")
        .bind(subject.to_owned())
        .fetch_optional(connection)
        .await?;
    let Some(row) = row else { return Ok(None) };
    let (name, role): (String, String) = (row.try_get("name")?, row.try_get("role")?);
    Ok(Some((
        name.parse().map_err(decode)?,
        role.parse().map_err(decode)?,
    )))
}

fn invalid_login(error: serde_json::Error) -> sqlx::Error {
    decode(darner_proto::invalid::Invalid::new(
        "login",
        error.to_string(),
    ))
}
