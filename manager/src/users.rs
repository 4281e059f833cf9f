//! Users of the API: accounts, personal access tokens, sessions, and the setup link that creates
//! the first administrator.
//!
//! There is no default password, and no stored secret can be read back: passwords are hashed with
//! argon2id, and everything else is stored as the SHA-256 of 256 random bits. Every change is
//! written in one transaction with its line in the [`audit`] log. Permissions are checked in
//! [`crate::api::access`].

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use darner_proto::invalid::Invalid;
use darner_service::clock::unix_time;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub mod accounts;
pub mod audit;
pub mod credentials;
pub mod external;
pub mod password;
pub mod throttle;

/// Lifetime of a session, whether it is used or not.
pub const SESSION: Duration = Duration::from_secs(12 * 3600);
/// Lifetime of the setup link; every start of the manager makes a new one.
pub const INVITATION: Duration = Duration::from_secs(24 * 3600);
/// Maximum lifetime of a personal access token.
pub const MAX_TOKEN_LIFE: Duration = Duration::from_secs(366 * 24 * 3600);
/// Prefix of tokens, so that scanners for leaked secrets recognise them.
pub const TOKEN_PREFIX: &str = "darner_pat_";
/// Maximum length of a name, which appears in URLs and audit lines.
const MAX_NAME: usize = 64;

/// The role of a user; each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Role))]
pub enum UserRole {
    /// Read-only access.
    Viewer,
    /// Also starts and cancels jobs and removals.
    Operator,
    /// Also manages accounts, clusters and certificates.
    Admin,
}

/// The name of an account: letters, digits and `._@-`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(value_type = String, pattern = "^[A-Za-z0-9._@-]{1,64}$"))]
pub struct Name(String);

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

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte);
        if text.is_empty() || text.len() > MAX_NAME || !text.bytes().all(fits) {
            let why = format!("is not 1 to {MAX_NAME} letters, digits and ._@-");
            return Err(Invalid::new("name", why));
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for Name {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The stored hash of a random secret. It needs no salt or slow hash, as a random secret cannot be
/// guessed.
pub fn hash_of(secret: &str) -> Vec<u8> {
    Sha256::digest(secret.as_bytes()).to_vec()
}

/// The current Unix time in ms, signed as the database stores it.
pub fn now() -> i64 {
    milliseconds(unix_time())
}

/// The time of day (UTC) of a unix time in ms, such as `14:05`.
pub fn clock(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let written = humantime::format_rfc3339_seconds(at).to_string();
    written.get(11..16).unwrap_or_default().to_owned()
}

/// A duration in ms.
pub fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
