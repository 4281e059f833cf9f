//! Decides which clients may read private content, and stores it separately.
//!
//! The decision is upstream's alone: it gets the client's own request, with the client's
//! credentials. If that succeeds, the client has a *grant* for that content for a few minutes.
//! Grants are kept in memory under an HMAC of registry, repository and credentials, and never
//! contain the credentials themselves. [`grants`] keeps them without I/O; [`checker`] asks
//! upstream.
//!
//! Private content has its own store and downloads. Content in that store is readable only with a
//! grant for a repository to which upstream has linked it ([`links`]). Other nodes need its key
//! instead (`darner_mirror_download::sharing`).

mod blobs;
pub mod challenges;
pub mod checker;
pub mod credentials;
pub mod grants;
pub mod links;
pub mod logins;
mod manifests;
pub mod renewal;

use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_mirror_store::{ContentStore, StoreError};
use darner_proto::name::Repository;
use darner_service::clock::unix_time;
use http::HeaderValue;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::time::Instant;

use crate::lifetimes::GRANT_LIFETIME;
use challenges::Challenges;
use credentials::CredentialCache;
use grants::{GrantKey, Grants};
use links::PrivateLinks;

/// The grants, and the private content that they give access to. `Debug` shows neither keys nor
/// credentials.
#[derive(Debug)]
pub struct PrivateAccess {
    grants: Mutex<Grants>,
    key: hmac::Key,
    started_at: Instant,
    store: ContentStore,
    links: PrivateLinks,
    credentials: CredentialCache,
    challenges: Challenges,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot create a key for grants: the system returns no random bytes")]
pub struct RandomKeyError;

impl PrivateAccess {
    /// `store` must hold private content only.
    pub fn new(store: ContentStore) -> Result<Self, RandomKeyError> {
        let mut key = [0; 32];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| RandomKeyError)?;
        Ok(Self {
            grants: Mutex::default(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            started_at: Instant::now(),
            links: PrivateLinks::new(store.clone()),
            store,
            credentials: CredentialCache::default(),
            challenges: Challenges::default(),
        })
    }

    /// Credentials that upstream recently accepted.
    pub fn credentials(&self) -> &CredentialCache {
        &self.credentials
    }

    /// The registries' demands for passwords.
    pub fn challenges(&self) -> &Challenges {
        &self.challenges
    }

    pub fn store(&self) -> &ContentStore {
        &self.store
    }

    /// Which content is readable through which repository.
    pub fn links(&self) -> &PrivateLinks {
        &self.links
    }

    /// Identifies a client by its `Authorization` header, or by the fingerprint of its account.
    fn grant_key(&self, repository: &Repository, credential: &[u8]) -> GrantKey {
        let mut context = hmac::Context::with_key(&self.key);
        for part in [repository.registry.as_str(), repository.name.as_str()] {
            // The length keeps different pairs of names from having the same bytes.
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part.as_bytes());
        }
        context.update(credential);
        let mut key = [0; 32];
        key.copy_from_slice(context.sign().as_ref());
        GrantKey(key)
    }

    fn grants(&self) -> MutexGuard<'_, Grants> {
        self.grants.lock()
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }
}

fn log_store_failure(result: Result<(), StoreError>) {
    match result {
        Ok(()) | Err(StoreError::Held(_) | StoreError::Full { .. }) => {}
        Err(error) => tracing::warn!(%error, "private content is not stored"),
    }
}

/// Whether the header contains a password.
pub fn is_basic(authorization: &HeaderValue) -> bool {
    let scheme = authorization.as_bytes().split(|byte| *byte == b' ').next();
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic"))
}

/// How long a grant for this header lasts: at most the usual time, and less if the header is a
/// token that expires earlier. The token is not verified, since it can only shorten the time.
fn grant_lifetime(authorization: Option<&HeaderValue>) -> Duration {
    #[derive(Deserialize)]
    struct Claims {
        exp: u64,
    }
    let time_to_expiry = || {
        let token = authorization?.to_str().ok()?.split_once(' ')?.1;
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let claims: Claims = serde_json::from_slice(&claims).ok()?;
        Some(Duration::from_secs(claims.exp).saturating_sub(unix_time()))
    };
    time_to_expiry().map_or(GRANT_LIFETIME, |left| left.min(GRANT_LIFETIME))
}

#[cfg(test)]
mod tests {
    use darner_mirror_store::StoreOptions;

    use super::*;
    use darner_service::metrics::MetricsRegistry;

    fn access() -> (PrivateAccess, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("private"), Some(1 << 20));
        let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
        (PrivateAccess::new(store).unwrap(), directory)
    }

    fn repository(registry: &str, repository: &str) -> Repository {
        Repository {
            registry: registry.parse().unwrap(),
            name: repository.parse().unwrap(),
        }
    }

    #[tokio::test]
    async fn caller_key_covers_registry_repository_and_credential_and_hides_secrets() {
        let (access, _directory) = access();
        let canary = HeaderValue::from_static("Bearer canary-5ecre7");
        let other = HeaderValue::from_static("Bearer canary-5ecre8");
        let caller = |repository, credential: &HeaderValue| {
            access.grant_key(&repository, credential.as_bytes())
        };
        let me = caller(repository("a.test", "b/c"), &canary);
        assert_eq!(me, caller(repository("a.test", "b/c"), &canary));
        assert_ne!(me, caller(repository("a.test", "b/c"), &other));
        assert_ne!(me, caller(repository("a.test", "b"), &canary));
        assert_ne!(me, caller(repository("b.test", "b/c"), &canary));
        let digest = darner_proto::digest::Digest::sha256(b"");
        access
            .grants()
            .give(access.now(), me, (digest, true), GRANT_LIFETIME);
        let debug = format!("{access:?} {me:?}");
        assert!(!debug.contains("canary"), "{debug}");
    }

    #[test]
    fn token_that_expires_sooner_shortens_the_grant() {
        let now = unix_time();
        let token = |exp: u64| {
            let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"exp":{exp},"sub":"me"}}"#));
            HeaderValue::try_from(format!("Bearer e30.{claims}.sig")).unwrap()
        };
        let soon = grant_lifetime(Some(&token(now.as_secs() + 60)));
        assert!(soon <= Duration::from_secs(60) && soon > Duration::from_secs(50));
        assert_eq!(
            grant_lifetime(Some(&token(now.as_secs() + 9999))),
            GRANT_LIFETIME
        );
        assert_eq!(grant_lifetime(Some(&token(5))), Duration::ZERO);
        for opaque in ["Bearer opaque", "Basic YTpi", "Bearer a.b.c", "x"] {
            let credential = HeaderValue::from_static(opaque);
            assert_eq!(
                grant_lifetime(Some(&credential)),
                GRANT_LIFETIME,
                "{opaque}"
            );
        }
    }
}
