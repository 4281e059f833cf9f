//! Logging in and out, and creating the first administrator.

use std::net::IpAddr;

use axum::http::StatusCode;
use darner_api::name::Name;
use darner_api::users::{LogIn, Me, NewPassword, SetupRequest, UserRole};
use darner_service::secret::Secret;

use super::Api;
use super::problem::Problem;
use super::roles::Viewer;
use crate::oidc::OidcError;
use crate::users::accounts::{self, AccountChange, AccountOutcome};
use crate::users::credentials::{self, NewSession};

/// A new session, and its account.
#[derive(Debug)]
pub struct AccountLogin {
    pub session: NewSession,
    pub name: Name,
    pub role: UserRole,
}

/// Create the first administrator, with the setup link that the manager printed
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/setup", tag = "people", security(()),
    request_body = SetupRequest,
    responses((status = 201, body = darner_api::users::StartedSession),
        (status = 503, body = darner_api::problem::ProblemDocument, content_type = "application/problem+json"))))]
pub async fn setup(api: &Api, from: IpAddr, setup: SetupRequest) -> Result<AccountLogin, Problem> {
    // The secret is checked before the password, which is expensive to hash.
    let invalid_link = || {
        let why = "the link is wrong, used or expired; restart the manager for a new one while there is no administrator";
        Problem::forbidden(why)
    };
    if accounts::has_admin(&api.database).await? {
        return Err(invalid_link());
    }
    check_attempt(api, "", from)?;
    let password = api.passwords.hash(&Secret::new(setup.password)).await?;
    let accepted = credentials::accept(&api.database, &setup.token, &setup.name, &password).await?;
    let session = accepted.ok_or_else(invalid_link)?;
    succeeded(api, "", from);
    tracing::info!(user = %setup.name, "created the first administrator");
    Ok(AccountLogin {
        session,
        name: setup.name,
        role: UserRole::Admin,
    })
}

/// Log in
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/session", tag = "people", security(()),
    request_body = LogIn,
    responses((status = 201, body = darner_api::users::StartedSession),
        (status = 503, body = darner_api::problem::ProblemDocument, content_type = "application/problem+json"))))]
pub async fn log_in(api: &Api, from: IpAddr, log_in: LogIn) -> Result<AccountLogin, Problem> {
    let LogIn { name, password } = log_in;
    check_attempt(api, name.as_str(), from)?;
    let found = accounts::with_password(&api.database, &name).await?;
    let (account, stored_hash) = found.unzip();
    let password_matches = api
        .passwords
        .verify(&Secret::new(password), stored_hash)
        .await;
    match account.filter(|_| password_matches) {
        Some(account) => {
            succeeded(api, name.as_str(), from);
            let session = credentials::begin(&api.database, &name).await?;
            Ok(AccountLogin {
                session,
                name,
                role: account.role,
            })
        }
        None => {
            tracing::warn!(user = %name, "a login failed");
            let why = if accounts::any(&api.database).await? {
                "the name or the password is wrong"
            } else {
                "no account exists yet: open the link that Darner printed at its start, or run darner login --setup"
            };
            Err(Problem::new(StatusCode::UNAUTHORIZED, why))
        }
    }
}

/// Log out
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/session", tag = "people",
    responses((status = 204))))]
pub async fn log_out(api: &Api, _: Viewer, secret: Option<String>) -> Result<(), Problem> {
    if let Some(secret) = &secret {
        credentials::end(&api.database, secret).await?;
    }
    Ok(())
}

/// The account that is logged in
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/me", tag = "people",
    responses((status = 200, body = Me))))]
pub async fn me(_: &Api, caller: Viewer) -> Result<Me, Problem> {
    Ok(Me {
        user: caller.account.to_string(),
        role: caller.role,
    })
}

/// Change your own password; your sessions end, and a new one begins
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/me/password", tag = "people", request_body = NewPassword,
    responses((status = 201, body = darner_api::users::StartedSession))))]
pub async fn set_password(
    api: &Api,
    caller: Viewer,
    from: IpAddr,
    NewPassword { current, new }: NewPassword,
) -> Result<AccountLogin, Problem> {
    let name = &caller.account;
    let found = accounts::with_password(&api.database, name).await?;
    let (account, stored_hash) = found.ok_or_else(|| {
        let why = "this account has no password here: it belongs to the identity provider";
        Problem::conflict(why)
    })?;
    check_attempt(api, name.as_str(), from)?;
    if !api
        .passwords
        .verify(&Secret::new(current), Some(stored_hash))
        .await
    {
        return Err(Problem::forbidden("the current password is wrong"));
    }
    succeeded(api, name.as_str(), from);
    let password = Some(api.passwords.hash(&Secret::new(new)).await?);
    let change = AccountChange {
        role: None,
        password,
    };
    let version = Some(account.version);
    let changed = accounts::change(&api.database, &caller.actor(), name, version, change).await?;
    if changed != AccountOutcome::Applied {
        let why = "the account was changed at the same time: try again";
        return Err(Problem::conflict(why));
    }
    let session = credentials::begin(&api.database, name).await?;
    Ok(AccountLogin {
        session,
        name: name.clone(),
        role: account.role,
    })
}

/// Counts a login attempt, or refuses it while the client has to wait. Attempts with the setup link
/// count for the name "".
fn check_attempt(api: &Api, name: &str, from: IpAddr) -> Result<(), Problem> {
    let now = api.started_at.elapsed();
    let mut throttle = api.throttle.lock();
    if let Err(wait) = throttle.check_attempt(now, (name, from)) {
        let seconds = wait.as_secs() + 1;
        let why = format!("too many failed attempts; try again in {seconds} s");
        let problem = Problem::new(StatusCode::TOO_MANY_REQUESTS, why);
        return Err(problem.retry_after(seconds.to_string()));
    }
    throttle.record_attempt(now, (name, from));
    Ok(())
}

fn succeeded(api: &Api, name: &str, from: IpAddr) {
    api.throttle.lock().succeeded((name, from));
}

impl From<OidcError> for Problem {
    fn from(error: OidcError) -> Self {
        let why = darner_service::telemetry::with_causes(&error).to_string();
        tracing::warn!(error = why, "a login with OpenID Connect failed");
        match error {
            OidcError::Database(error) => error.into(),
            OidcError::Unknown => Self::new(StatusCode::BAD_REQUEST, error.to_string()),
            OidcError::Provider(_) => Self::new(
                StatusCode::BAD_GATEWAY,
                "the OpenID Connect provider cannot be used; see the manager's log",
            ),
            OidcError::Token(_)
            | OidcError::Name(_)
            | OidcError::NoRole(_)
            | OidcError::Taken(_) => Self::forbidden(error.to_string()),
        }
    }
}
