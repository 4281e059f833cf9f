//! Credentials of the API: personal access tokens, sessions, and the setup link for the first
//! administrator.

use std::time::Duration;

use darner_api::name::Name;
use darner_api::users::{TOKEN_PREFIX, TokenInfo, UserRole};
use darner_service::secret::Secret;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use super::accounts;
use super::{INVITATION, SESSION, hash_of};
use crate::database::statement::{decode, statement};
use crate::database::{DatabaseError, ManagerDatabase, WriteTransaction, audit};
use crate::random;
use crate::time::{milliseconds, now};

/// Maximum number of tokens of one account.
pub const MAX_TOKENS: i64 = 100;

/// The authenticated caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiCaller {
    pub account: Name,
    /// The role for this request: the lower one of the account and the token.
    pub role: UserRole,
    /// The credential that was used.
    pub by: ApiCredential,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiCredential {
    /// A personal access token, by its id.
    Token(String),
    /// A session. Requests that change something need its CSRF token in a header.
    Session { csrf: String },
    /// A connection of the manager's own user or root. It has no account.
    LocalSocket,
}

/// A new session with its secrets.
#[derive(Debug, Clone)]
pub struct NewSession {
    pub secret: Secret,
    /// The CSRF token for the header of requests that change something.
    pub csrf: String,
}

impl ApiCaller {
    pub fn of_local_socket() -> Option<Self> {
        Some(Self {
            account: "local".parse().ok()?,
            role: UserRole::Admin,
            by: ApiCredential::LocalSocket,
        })
    }

    /// The name for the audit log.
    pub fn actor(&self) -> String {
        match &self.by {
            ApiCredential::Token(id) => format!("{} (token {id})", self.account),
            ApiCredential::Session { .. } => self.account.to_string(),
            ApiCredential::LocalSocket => "(local socket)".to_owned(),
        }
    }
}

/// Authenticates a token; `None` if it is unknown or has expired.
///
/// # Errors
/// The database cannot be read.
pub async fn by_token(
    database: &ManagerDatabase,
    token: &str,
) -> Result<Option<ApiCaller>, DatabaseError> {
    let sql = "SELECT account.name, account.role, token.id, token.role AS most FROM token
        JOIN account ON account.name = token.account WHERE token.hash = $1 AND token.expires > $2";
    let caller = |row: &AnyRow| {
        let token_role: UserRole = text(row, "most")?.parse().map_err(decode)?;
        let id = text(row, "id")?;
        let mut caller = caller(row, ApiCredential::Token(id))?;
        caller.role = caller.role.min(token_role);
        Ok(caller)
    };
    database
        .row(statement!(sql, hash_of(token), now()), caller)
        .await
}

/// Authenticates a session; `None` if it is unknown or has expired.
///
/// # Errors
/// The database cannot be read.
pub async fn by_session(
    database: &ManagerDatabase,
    secret: &str,
) -> Result<Option<ApiCaller>, DatabaseError> {
    let sql = "SELECT account.name, account.role, session.csrf FROM session
        JOIN account ON account.name = session.account
        WHERE session.hash = $1 AND session.expires > $2";
    let caller = |row: &AnyRow| {
        let csrf = text(row, "csrf")?;
        caller(row, ApiCredential::Session { csrf })
    };
    database
        .row(statement!(sql, hash_of(secret), now()), caller)
        .await
}

fn caller(row: &AnyRow, by: ApiCredential) -> Result<ApiCaller, sqlx::Error> {
    Ok(ApiCaller {
        account: text(row, "name")?.parse().map_err(decode)?,
        role: text(row, "role")?.parse().map_err(decode)?,
        by,
    })
}

fn text(row: &AnyRow, column: &str) -> Result<String, sqlx::Error> {
    row.try_get(column)
}

/// Creates a token and returns its secret, which is not stored. `None` if the account has too many.
///
/// # Errors
/// The database fails, and no token is created.
pub async fn create_token(
    database: &ManagerDatabase,
    caller: &ApiCaller,
    label: &str,
    role: UserRole,
    lifetime: Duration,
) -> Result<Option<(TokenInfo, Secret)>, DatabaseError> {
    let secret = format!("{TOKEN_PREFIX}{}", random::hexadecimal::<32>());
    let info = TokenInfo {
        id: random::hexadecimal::<8>(),
        user: caller.account.to_string(),
        label: label.to_owned(),
        role,
        created_ms: now(),
        expires_ms: now().saturating_add(milliseconds(lifetime)),
    };
    let mut tx = database.begin().await?;
    let count = statement!("SELECT count(*) FROM token WHERE account = $1", &*info.user);
    if tx.number(count).await? >= MAX_TOKENS {
        return Ok(None);
    }
    let sql = "INSERT INTO token (id, account, label, role, hash, created, expires)
        VALUES ($1, $2, $3, $4, $5, $6, $7)";
    let insert = statement!(
        sql,
        &*info.id,
        &*info.user,
        label,
        role.as_str(),
        hash_of(&secret),
        info.created_ms,
        info.expires_ms
    );
    tx.run(insert).await?;
    let detail = format!("{label:?}, {}", role.as_str());
    audit::add(&mut tx, &caller.actor(), "token.create", &info.id, &detail).await?;
    tx.commit().await?;
    Ok(Some((info, Secret::new(secret))))
}

/// Lists tokens by id, of one account or of all, starting behind `after`.
///
/// # Errors
/// The database cannot be read.
pub async fn tokens(
    database: &ManagerDatabase,
    of: Option<&Name>,
    after: &str,
    limit: i64,
) -> Result<Vec<TokenInfo>, DatabaseError> {
    let sql = "SELECT id, account, label, role, created, expires FROM token
        WHERE id > $1 AND ($2 = '' OR account = $2) ORDER BY id LIMIT $3";
    let of = of.map(Name::as_str).unwrap_or_default();
    let info = |row: &AnyRow| {
        Ok(TokenInfo {
            id: text(row, "id")?,
            user: text(row, "account")?,
            label: text(row, "label")?,
            role: text(row, "role")?.parse().map_err(decode)?,
            created_ms: row.try_get("created")?,
            expires_ms: row.try_get("expires")?,
        })
    };
    database.rows(statement!(sql, after, of, limit), info).await
}

/// Revokes a token; users other than administrators can revoke only their own. Returns whether
/// there was one.
///
/// # Errors
/// The database fails, and the token stays valid.
pub async fn revoke(
    database: &ManagerDatabase,
    caller: &ApiCaller,
    id: &str,
) -> Result<bool, DatabaseError> {
    let own = match caller.role {
        UserRole::Admin => String::new(),
        UserRole::Viewer | UserRole::Operator => caller.account.to_string(),
    };
    let mut tx = database.begin().await?;
    let sql =
        "DELETE FROM token WHERE id = $1 AND ($2 = '' OR account = $2) RETURNING label, account";
    let described = |row: &AnyRow| {
        Ok(format!(
            "{} of {}",
            text(row, "label")?,
            text(row, "account")?
        ))
    };
    let Some(detail) = tx.row(statement!(sql, id, own), described).await? else {
        return Ok(false);
    };
    audit::add(&mut tx, &caller.actor(), "token.revoke", id, &detail).await?;
    tx.commit().await?;
    Ok(true)
}

/// Starts a session.
///
/// # Errors
/// The database fails, and no session is created.
pub async fn begin(
    database: &ManagerDatabase,
    account: &Name,
) -> Result<NewSession, DatabaseError> {
    let mut tx = database.begin().await?;
    let session = insert_session(&mut tx, account).await?;
    tx.commit().await?;
    Ok(session)
}

pub(super) async fn insert_session(
    tx: &mut WriteTransaction,
    account: &Name,
) -> Result<NewSession, DatabaseError> {
    let secret = random::hexadecimal::<32>();
    let csrf = random::hexadecimal::<16>();
    let sql = "DELETE FROM session WHERE expires < $1";
    tx.run(statement!(sql, now())).await?;
    let sql = "INSERT INTO session (hash, account, csrf, expires) VALUES ($1, $2, $3, $4)";
    let (hash, expires) = (
        hash_of(&secret),
        now().saturating_add(milliseconds(SESSION)),
    );
    tx.run(statement!(sql, hash, account.as_str(), &*csrf, expires))
        .await?;
    Ok(NewSession {
        secret: Secret::new(secret),
        csrf,
    })
}

/// Ends a session.
///
/// # Errors
/// The database fails, and the session stays valid.
pub async fn end(database: &ManagerDatabase, secret: &str) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM session WHERE hash = $1";
    tx.run(statement!(sql, hash_of(secret))).await?;
    tx.commit().await
}

/// Creates the secret of a setup link if there is no administrator.
///
/// # Errors
/// The database fails.
pub async fn invite(database: &ManagerDatabase) -> Result<Option<Secret>, DatabaseError> {
    if accounts::has_admin(database).await? {
        return Ok(None);
    }
    let secret = random::hexadecimal::<32>();
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM invitation WHERE expires < $1";
    tx.run(statement!(sql, now())).await?;
    let sql = "INSERT INTO invitation (hash, expires) VALUES ($1, $2)";
    let expires = now().saturating_add(milliseconds(INVITATION));
    tx.run(statement!(sql, hash_of(&secret), expires)).await?;
    tx.commit().await?;
    Ok(Some(Secret::new(secret)))
}

/// Creates the first administrator with the secret of a setup link, and invalidates all setup
/// links. `None` if the secret is wrong, used or expired.
///
/// # Errors
/// The database fails, and the link stays valid.
pub async fn accept(
    database: &ManagerDatabase,
    secret: &str,
    name: &Name,
    password: &str,
) -> Result<Option<NewSession>, DatabaseError> {
    let mut tx = database.begin().await?;
    // Deleting the row locks it: of two concurrent requests, the second finds it gone.
    let sql = "DELETE FROM invitation WHERE hash = $1 AND expires > $2";
    let used = tx.run(statement!(sql, hash_of(secret), now())).await?;
    if used == 0 || tx.number(accounts::count_admins()).await? > 0 {
        return Ok(None);
    }
    tx.run(statement!("DELETE FROM invitation")).await?;
    accounts::add(&mut tx, "setup-link", name, UserRole::Admin, password).await?;
    let session = insert_session(&mut tx, name).await?;
    tx.commit().await?;
    Ok(Some(session))
}
