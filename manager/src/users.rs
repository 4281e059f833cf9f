//! Users of the API: accounts, personal access tokens, sessions, and the setup link that creates
//! the first administrator.
//!
//! There is no default password, and no stored secret can be read back: passwords are hashed with
//! argon2id, and everything else is stored as the SHA-256 of 256 random bits. Every change is
//! written in one transaction with its line in the audit log. Permissions are checked in
//! `operations::roles`.

use std::time::{Duration, UNIX_EPOCH};

use sha2::{Digest as _, Sha256};

pub mod accounts;
pub mod credentials;
pub mod external;
pub mod local;
pub mod password;
pub mod throttle;

/// Lifetime of a session, whether it is used or not.
pub const SESSION: Duration = Duration::from_secs(12 * 3600);
/// Lifetime of the setup link; every start of the manager makes a new one.
pub const INVITATION: Duration = Duration::from_secs(24 * 3600);
/// Timeout of a login: users may have to look up a password.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The stored hash of a random secret. It needs no salt or slow hash, as a random secret cannot be
/// guessed.
pub fn hash_of(secret: &str) -> Vec<u8> {
    Sha256::digest(secret.as_bytes()).to_vec()
}

/// The time of day (UTC) of a unix time in ms, such as `14:05`.
pub fn clock(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let written = humantime::format_rfc3339_seconds(at).to_string();
    written.get(11..16).unwrap_or_default().to_owned()
}
