//! Credentials of the API: personal access tokens, sessions, and the setup link for the first
//! administrator.

use std::time::Duration;

use darner_api::name::Name;
use darner_api::users::{TokenInfo, UserRole};
use darner_service::secret::Secret;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::accounts::{self, decode};
use super::{INVITATION, SESSION, TOKEN_PREFIX, hash_of};
use crate::database::audit;
use crate::database::{DatabaseError, ManagerDatabase};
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
    pub(crate) fn of_local_socket() -> Option<Self> {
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
    let found = find_by_secret(database, sql, token).await?;
    let caller = |row: &AnyRow| {
        let token_role: UserRole = text(row, "most")?.parse().map_err(decode)?;
        let id = text(row, "id")?;
        let mut caller = caller(row, ApiCredential::Token(id))?;
        caller.role = caller.role.min(token_role);
        Ok(caller)
    };
    let found = found.as_ref().map(caller).transpose();
    found.map_err(|error| database.failed(error))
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
    let found = find_by_secret(database, sql, secret).await?;
    let caller = |row: &AnyRow| {
        let csrf = text(row, "csrf")?;
        caller(row, ApiCredential::Session { csrf })
    };
    let found = found.as_ref().map(caller).transpose();
    found.map_err(|error| database.failed(error))
}

async fn find_by_secret(
    database: &ManagerDatabase,
    sql: &'static str,
    secret: &str,
) -> Result<Option<AnyRow>, DatabaseError> {
    let mut connection = database.read().await?;
    let found = sqlx::query(sql)
        .bind(hash_of(secret))
        .bind(now())
        .fetch_optional(&mut *connection)
        .await;
    found.map_err(|error| database.failed(error))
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
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let work = async {
        let has: i64 = sqlx::query_scalar("SELECT count(*) FROM token WHERE account = $1")
            .bind(info.user.clone())
            .fetch_one(&mut *tx)
            .await?;
        if has >= MAX_TOKENS {
            return Ok(false);
        }
        let sql = "INSERT INTO token (id, account, label, role, hash, created, expires)
            VALUES ($1, $2, $3, $4, $5, $6, $7)";
        sqlx::query(sql)
            .bind(info.id.clone())
            .bind(info.user.clone())
            .bind(info.label.clone())
            .bind(role.as_str())
            .bind(hash_of(&secret))
            .bind(info.created_ms)
            .bind(info.expires_ms)
            .execute(&mut *tx)
            .await?;
        let detail = format!("{label:?}, {}", role.as_str());
        audit::add(&mut tx, &caller.actor(), "token.create", &info.id, &detail).await?;
        Ok(true)
    };
    if !work.await.map_err(failed)? {
        return Ok(None);
    }
    tx.commit(database).await?;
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
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let sql = "SELECT id, account, label, role, created, expires FROM token
        WHERE id > $1 AND ($2 = '' OR account = $2) ORDER BY id LIMIT $3";
    let rows = sqlx::query(sql)
        .bind(after.to_owned())
        .bind(of.map(|name| name.as_str()).unwrap_or_default().to_owned())
        .bind(limit)
        .fetch_all(&mut *connection)
        .await
        .map_err(failed)?;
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
    rows.iter()
        .map(info)
        .collect::<Result<_, _>>()
        .map_err(failed)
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
    let failed = |error| database.failed(error);
    let own = match caller.role {
        UserRole::Admin => String::new(),
        UserRole::Viewer | UserRole::Operator => caller.account.to_string(),
    };
    let mut tx = database.begin().await?;
    let sql = "DELETE FROM token WHERE id = $1 AND ($2 = '' OR account = $2)";
    let removed = sqlx::query(sql)
        .bind(id.to_owned())
        .bind(own)
        .execute(&mut *tx)
        .await
        .map_err(failed)?;
    if removed.rows_affected() == 0 {
        return Ok(false);
    }
    let noted = audit::add(&mut tx, &caller.actor(), "token.revoke", id, "").await;
    noted.map_err(failed)?;
    tx.commit(database).await?;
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
    let started = insert_session(&mut tx, account).await;
    let session = started.map_err(|error| database.failed(error))?;
    tx.commit(database).await?;
    Ok(session)
}

pub(super) async fn insert_session(
    connection: &mut AnyConnection,
    account: &Name,
) -> Result<NewSession, sqlx::Error> {
    let secret = random::hexadecimal::<32>();
    let csrf = random::hexadecimal::<16>();
    sqlx::query("DELETE FROM session WHERE expires < $1")
        .bind(now())
        .execute(&mut *connection)
        .await?;
    sqlx::query("INSERT INTO session (hash, account, csrf, expires) VALUES ($1, $2, $3, $4)")
        .bind(hash_of(&secret))
        .bind(account.as_str().to_owned())
        .bind(csrf.clone())
        .bind(now().saturating_add(milliseconds(SESSION)))
        .execute(connection)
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
    let ended = sqlx::query("DELETE FROM session WHERE hash = $1")
        .bind(hash_of(secret))
        .execute(&mut *tx)
        .await;
    ended.map_err(|error| database.failed(error))?;
    tx.commit(database).await
}

/// Creates the secret of a setup link if there is no administrator.
///
/// # Errors
/// The database fails.
pub async fn invite(database: &ManagerDatabase) -> Result<Option<Secret>, DatabaseError> {
    if accounts::has_admin(database).await? {
        return Ok(None);
    }
    let failed = |error| database.failed(error);
    let secret = random::hexadecimal::<32>();
    let mut tx = database.begin().await?;
    sqlx::query("DELETE FROM invitation WHERE expires < $1")
        .bind(now())
        .execute(&mut *tx)
        .await
        .map_err(failed)?;
    sqlx::query("INSERT INTO invitation (hash, expires) VALUES ($1, $2)")
        .bind(hash_of(&secret))
        .bind(now().saturating_add(milliseconds(INVITATION)))
        .execute(&mut *tx)
        .await
        .map_err(failed)?;
    tx.commit(database).await?;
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
    let failed = |error| database.failed(error);
    let mut tx = database.begin().await?;
    let work = async {
        // Deleting the row locks it: of two concurrent requests, the second finds it gone.
        let sql = "DELETE FROM invitation WHERE hash = $1 AND expires > $2";
        let used = sqlx::query(sql)
            .bind(hash_of(secret))
            .bind(now())
            .execute(&mut *tx)
            .await?;
        if used.rows_affected() == 0 || accounts::count_admins(&mut tx).await? > 0 {
            return Ok(None);
        }
        sqlx::query("DELETE FROM invitation")
            .execute(&mut *tx)
            .await?;
        accounts::add(&mut tx, "setup-link", name, UserRole::Admin, password).await?;
        insert_session(&mut tx, name).await.map(Some)
    };
    let work = work.await.map_err(failed)?;
    if work.is_some() {
        tx.commit(database).await?;
    }
    Ok(work)
}
