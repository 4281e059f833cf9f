//! Renews a token that expires while a large private blob is read in ranges.
//!
//! A client's login is in memory only while that client waits for the blob, and is used only for
//! that blob's repository. It goes to the registry's token service, as at the client's first
//! request, and never to a log or another node.

use std::collections::HashMap;
use std::fmt;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use darner_mirror_upstream::{LoginFailure, RegistryAccount, Upstream};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The logins that are tried for one request.
const MAX_TRIED: usize = 4;
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30);

type BlobKey = (Repository, Digest);
type Renewed = Result<HeaderValue, RenewalFailure>;

/// The logins of all clients that wait for blobs. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct WaitingLogins(Arc<Mutex<HashMap<BlobKey, Vec<Weak<WaitingLogin>>>>>);

/// Downloads can use the login until this is dropped.
pub struct WaitingLogin {
    all: WaitingLogins,
    blob: BlobKey,
    account: RenewingAccount,
    /// The last sign-in, and when it ended. The lock is held during a sign-in, so parallel ranges
    /// share one.
    last: tokio::sync::Mutex<Option<(Instant, Renewed)>>,
}

#[derive(Debug)]
pub enum RenewingAccount {
    /// `None` for a client that signs in anonymously.
    Client(Option<RegistryAccount>),
    Operator,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalFailure {
    Refused,
    Unavailable,
}

impl WaitingLogins {
    pub fn add(
        &self,
        repository: &Repository,
        digest: Digest,
        account: RenewingAccount,
    ) -> Arc<WaitingLogin> {
        let login = Arc::new(WaitingLogin {
            all: self.clone(),
            blob: (repository.clone(), digest),
            account,
            last: tokio::sync::Mutex::default(),
        });
        self.0
            .lock()
            .entry(login.blob.clone())
            .or_default()
            .push(Arc::downgrade(&login));
        login
    }

    /// The logins for a blob, the newest first.
    pub fn of(&self, repository: &Repository, digest: Digest) -> Vec<Arc<WaitingLogin>> {
        let all = self.0.lock();
        let logins = all.get(&(repository.clone(), digest)).into_iter().flatten();
        logins
            .rev()
            .filter_map(Weak::upgrade)
            .take(MAX_TRIED)
            .collect()
    }
}

impl WaitingLogin {
    /// A credential from a sign-in that has ended after `since`. A refused login is not sent again,
    /// which could lock its account.
    pub async fn renew(&self, upstream: &Upstream, since: Instant) -> Renewed {
        let mut last = self.last.lock().await;
        if let Some((ended_at, renewed)) = &*last
            && (*ended_at > since || *renewed == Err(RenewalFailure::Refused))
        {
            return renewed.clone();
        }
        let renewed = Box::pin(self.sign_in(upstream)).await;
        *last = Some((Instant::now(), renewed.clone()));
        renewed
    }

    async fn sign_in(&self, upstream: &Upstream) -> Renewed {
        let repository = &self.blob.0.name;
        match &self.account {
            RenewingAccount::Client(account) => {
                match upstream.sign_in(Some(repository), account.as_ref()).await {
                    Ok(Some(signed_in)) => Ok(signed_in.header),
                    Ok(None) | Err(LoginFailure::Refused(_)) => Err(RenewalFailure::Refused),
                    Err(_) => Err(RenewalFailure::Unavailable),
                }
            }
            RenewingAccount::Operator => {
                let deadline = Instant::now() + OPERATOR_TIMEOUT;
                match upstream.as_operator(repository, deadline, ready).await {
                    Ok(Some(header)) => Ok(header),
                    Err(error) if !error.is_about_credentials() => Err(RenewalFailure::Unavailable),
                    Ok(None) | Err(_) => Err(RenewalFailure::Refused),
                }
            }
        }
    }
}

impl Drop for WaitingLogin {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        let Some(logins) = all.get_mut(&self.blob) else {
            return;
        };
        logins.retain(|login| login.strong_count() > 0);
        if logins.is_empty() {
            all.remove(&self.blob);
        }
    }
}

impl fmt::Debug for WaitingLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitingLogin")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_serves_only_its_blob_and_leaves_with_its_client() {
        let logins = WaitingLogins::default();
        let repository = |name: &str| Repository {
            registry: "a.test".parse().unwrap(),
            name: name.parse().unwrap(),
        };
        let digest = Digest::sha256(b"layer");
        let [first, second] =
            [(); 2].map(|()| logins.add(&repository("a"), digest, RenewingAccount::Operator));
        assert!(logins.of(&repository("b"), digest).is_empty());
        assert!(
            logins
                .of(&repository("a"), Digest::sha256(b"other"))
                .is_empty()
        );
        drop(first);
        assert_eq!(logins.of(&repository("a"), digest).len(), 1);
        drop(second);
        assert!(logins.0.lock().is_empty());
    }
}
