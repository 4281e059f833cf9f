//! Changes of accounts that need no login, but access to the manager's settings and database.

use darner_api::name::Name;
use darner_api::users::UserRole;
use darner_proto::invalid::Invalid;
use darner_service::secret::Secret;

use super::accounts::{self, AccountChange, AccountOutcome};
use super::password::{PasswordError, PasswordHasher};
use crate::database::{DatabaseError, ManagerDatabase};

/// The account that `darner login` uses by default.
const FIRST_ADMIN: &str = "admin";
/// The actor in the audit log. No account can have this name.
const SETTINGS_ACTOR: &str = "[manager] admin_password_file";
const MAX_LISTED_ADMINS: i64 = 10;

#[derive(Debug, thiserror::Error)]
pub enum LocalAccountError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Password(#[from] PasswordError),
    #[error(transparent)]
    Name(#[from] Invalid),
    #[error("there is no account {name} with a password; the administrators are {admins:?}")]
    NoAccount { name: Name, admins: Vec<String> },
}

/// Creates the first administrator, unless there is an account.
pub async fn create_first_admin(
    database: &ManagerDatabase,
    hasher: &PasswordHasher,
    password: &Secret,
) -> Result<(), LocalAccountError> {
    let hash = hasher.hash(password).await?;
    if accounts::any(database).await? {
        return Ok(());
    }
    let name = FIRST_ADMIN.parse()?;
    match accounts::create(database, SETTINGS_ACTOR, &name, UserRole::Admin, &hash).await {
        // Another manager has started at the same time.
        Err(error) if error.is_duplicate() => Ok(()),
        created => Ok(created?),
    }
}

/// Replaces the password of an account, and ends its sessions.
///
/// # Errors
/// The account is missing or belongs to an identity provider, the password is too short, or the
/// database fails.
pub async fn reset_password(
    database: &ManagerDatabase,
    actor: &str,
    name: Name,
    password: &Secret,
) -> Result<(), LocalAccountError> {
    if accounts::with_password(database, &name).await?.is_some() {
        let change = AccountChange {
            role: None,
            password: Some(PasswordHasher::new()?.hash(password).await?),
        };
        if accounts::change(database, actor, &name, None, change).await? == AccountOutcome::Applied
        {
            return Ok(());
        }
    }
    let admins = accounts::list(database, Some(UserRole::Admin), "", MAX_LISTED_ADMINS).await?;
    let admins = admins.into_iter().map(|it| it.name).collect();
    Err(LocalAccountError::NoAccount { name, admins })
}
