//! Accounts, sessions and API tokens.

use std::str::FromStr;

use darner_proto::invalid::Invalid;
use serde::{Deserialize, Serialize};

use crate::name::Name;

/// Maximum lifetime of a personal access token.
pub const MAX_TOKEN_LIFE: std::time::Duration = std::time::Duration::from_secs(366 * 24 * 3600);
/// Prefix of tokens, so that scanners for leaked secrets recognise them.
pub const TOKEN_PREFIX: &str = "darner_pat_";
/// The socket in the manager's data directory, at which its own user and root need no login.
pub const LOCAL_SOCKET: &str = "manager.sock";

/// The role of a user; each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Role))]
pub enum UserRole {
    /// Read-only access.
    Viewer,
    /// Also starts and cancels jobs and removals.
    Operator,
    /// Also manages accounts, clusters and certificates.
    Admin,
}

/// An account of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Account {
    /// The name to log in with.
    pub name: String,
    /// Its role.
    pub role: UserRole,
    /// Unix time in ms.
    pub created_ms: i64,
    /// Counts changes; the ETag is made of it.
    pub version: i64,
}

/// The authenticated caller.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Me {
    /// The account.
    pub user: String,
    /// The role of this request.
    pub role: UserRole,
}

/// A request to create an account.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewUser {
    /// The name to log in with.
    pub name: Name,
    /// Its role.
    pub role: UserRole,
    /// Its first password.
    #[cfg_attr(feature = "schema", schema(min_length = 12, max_length = 256))]
    pub password: String,
}

/// Changes to an account.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ChangedUser {
    /// The new role.
    pub role: Option<UserRole>,
    /// The new password.
    #[cfg_attr(feature = "schema", schema(min_length = 12, max_length = 256))]
    pub password: Option<String>,
}

/// A request to create the first administrator.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Setup))]
pub struct SetupRequest {
    /// The secret from the setup link that the manager printed.
    pub token: String,
    /// The name of the new account.
    pub name: Name,
    /// The password of the new account.
    #[cfg_attr(feature = "schema", schema(min_length = 12, max_length = 256))]
    pub password: String,
}

/// A login with name and password.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct LogIn {
    /// The account.
    pub name: Name,
    /// Its password.
    pub password: String,
}

/// A new session; its secret is in the cookie.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Begun))]
pub struct StartedSession {
    /// The value for the header `X-CSRF-Token` of requests that change something.
    pub csrf: String,
    /// The account.
    pub user: String,
    /// Its role.
    pub role: UserRole,
}

/// A new password for the caller's own account.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewPassword {
    /// The password until now.
    pub current: String,
    /// The new password.
    #[cfg_attr(feature = "schema", schema(min_length = 12, max_length = 256))]
    pub new: String,
}

/// A request to create a token.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewToken {
    /// What it is for.
    #[cfg_attr(feature = "schema", schema(min_length = 1, max_length = 128))]
    pub label: String,
    /// The highest role that it gives; no higher than its owner's.
    pub role: UserRole,
    /// Its lifetime.
    #[cfg_attr(feature = "schema", schema(minimum = 60, maximum = 31622400))]
    #[serde(deserialize_with = "darner_service_settings::values::json::seconds")]
    pub expires_in_seconds: u64,
}

/// A token as shown in lists, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TokenInfo {
    /// The id to revoke it by.
    pub id: String,
    /// The account that it belongs to.
    pub user: String,
    /// What it is for.
    pub label: String,
    /// The highest role that it gives.
    pub role: UserRole,
    /// Unix time in ms.
    pub created_ms: i64,
    /// Unix time in ms.
    pub expires_ms: i64,
}

/// A new token.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MadeToken {
    #[serde(flatten)]
    pub info: TokenInfo,
    /// The token itself. It is shown only once.
    pub token: String,
}

/// Filters and paging of accounts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct UserQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only accounts with this role.
    #[cfg_attr(feature = "schema", param(inline))]
    pub role: Option<UserRole>,
}

impl UserRole {
    /// All roles, the least powerful first.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl FromStr for UserRole {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let found = Self::ALL.into_iter().find(|role| role.as_str() == text);
        found.ok_or_else(|| Invalid::new("role", format!("{text:?} is not known")))
    }
}
