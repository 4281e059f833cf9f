//! Password hashing: argon2id with the parameters that OWASP recommends (19 MiB, two passes), a few
//! at a time.

use std::sync::Arc;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use argon2::{Algorithm, Argon2, Params, Version};
use darner_service::secret::Secret;
use tokio::sync::Semaphore;

/// Concurrent hashes; others queue. Each takes 19 MiB and a core for some ten milliseconds.
const MAX_CONCURRENT_HASHES: usize = 2;
/// NIST SP 800-63B requires at least eight; without rules on characters, twelve is usual.
pub const MIN_LENGTH: usize = 12;
/// Longer passwords only add hashing time.
pub const MAX_LENGTH: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// Too short or too long.
    #[error("password: must have {MIN_LENGTH} to {MAX_LENGTH} letters")]
    Length,
    #[error("the password cannot be hashed: {0}")]
    Hash(String),
}

/// Hashes and verifies passwords. Clones share the limit on concurrency.
#[derive(Debug, Clone)]
pub struct PasswordHasher {
    permits: Arc<Semaphore>,
    /// The hash of a random password, verified for unknown names so that they take as long as known
    /// ones.
    dummy_hash: Arc<str>,
}

/// The length in characters, whatever the script.
fn char_count(password: &Secret) -> usize {
    password.reveal().chars().count()
}

pub fn check_length(password: &Secret) -> Result<(), PasswordError> {
    let fits = (MIN_LENGTH..=MAX_LENGTH).contains(&char_count(password));
    fits.then_some(()).ok_or(PasswordError::Length)
}

impl PasswordHasher {
    /// Creates a hasher.
    ///
    /// # Errors
    /// The library refuses the parameters.
    pub fn new() -> Result<Self, PasswordError> {
        let dummy_hash = hash(&crate::random::hexadecimal::<16>())?;
        Ok(Self {
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HASHES)),
            dummy_hash: dummy_hash.into(),
        })
    }

    /// Hashes a new password, as a PHC string.
    ///
    /// # Errors
    /// The password is too short or too long.
    pub async fn hash(&self, password: &Secret) -> Result<String, PasswordError> {
        check_length(password)?;
        let password = password.clone();
        self.work(move || hash(password.reveal())).await?
    }

    /// Whether `password` matches the `stored` hash. Without a hash the answer is `false` after the
    /// same time.
    pub async fn verify(&self, password: &Secret, stored: Option<String>) -> bool {
        let exists = stored.is_some();
        let stored = stored.unwrap_or_else(|| self.dummy_hash.to_string());
        let password = password.clone();
        if char_count(&password) > MAX_LENGTH {
            return false;
        }
        let matches = self.work(move || match PasswordHash::new(&stored) {
            Ok(stored) => argon2().is_ok_and(|argon2| {
                let tried = argon2.verify_password(password.reveal().as_bytes(), &stored);
                tried.is_ok()
            }),
            Err(_) => false,
        });
        matches.await.unwrap_or(false) && exists
    }

    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        let failed = |error: &dyn std::fmt::Display| PasswordError::Hash(error.to_string());
        let permit = self.permits.clone().acquire_owned().await;
        let permit = permit.map_err(|closed| failed(&closed))?;
        let worked = tokio::task::spawn_blocking(move || {
            let done = work();
            drop(permit);
            done
        });
        worked.await.map_err(|lost| failed(&lost))
    }
}

fn argon2() -> Result<Argon2<'static>, PasswordError> {
    let params = Params::new(19 * 1024, 2, 1, None);
    let params = params.map_err(|error| PasswordError::Hash(error.to_string()))?;
    Ok(Argon2::new(Algorithm::Argon2id, Version::V0x13, params))
}

fn hash(password: &str) -> Result<String, PasswordError> {
    let salt = crate::random::bytes::<16>();
    let hashed = argon2()?.hash_password_with_salt(password.as_bytes(), &salt);
    hashed
        .map(|hash| hash.to_string())
        .map_err(|error| PasswordError::Hash(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn letters_are_counted_and_not_bytes() {
        let passwords = PasswordHasher::new().unwrap();
        for (password, fits) in [
            ("é".repeat(MIN_LENGTH - 1), false),
            ("é".repeat(MIN_LENGTH), true),
            ("é".repeat(MAX_LENGTH), true),
            ("é".repeat(MAX_LENGTH + 1), false),
        ] {
            let password = Secret::new(password);
            let hashed = passwords.hash(&password).await;
            assert_eq!(hashed.is_ok(), fits);
            if let Ok(stored) = hashed {
                assert!(passwords.verify(&password, Some(stored)).await);
            }
        }
    }
}
