//! Credentials that upstream has accepted, kept in memory for minutes and while they are in use.
//! Private repositories and files that need credentials are read with them on behalf of the clients
//! that sent them. What the check of a blob has read with them is kept for a moment too.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::renewal::WaitingLogins;

/// How long the credentials for a repository or file are kept after they were last accepted or
/// used: a download may take longer than the grant under which it started, and upstream checks the
/// credentials of every request.
const IN_USE_FOR: Duration = Duration::from_secs(5 * 60);
/// Limit on repositories and on files with credentials; beyond it, the entry that expires first is
/// dropped.
const MAX_ENTRIES: usize = 10_000;
/// Credentials of different clients for one repository. A download goes on with the next when one
/// is refused.
const MAX_PER_REPOSITORY: usize = 4;
/// Memory for the bytes that checks have read. A download follows its check at once, or reads them
/// again.
const MAX_CHECKED_BYTES: u64 = 4 << 20;
const CHECKED_FOR: Duration = Duration::from_secs(60);

/// What the check of a blob has read of it.
#[derive(Debug, Clone)]
pub struct CheckedBytes {
    pub offset: u64,
    pub bytes: Bytes,
    /// Whether the registry has sent a range, and not the start of the whole blob.
    pub is_ranged: bool,
    /// Whether the registry has redirected the request to another host.
    pub is_from_storage: bool,
    /// From the request until these bytes had arrived.
    pub delay: Duration,
}

impl CheckedBytes {
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }
}

/// A few entries for each repository, each with the end of its grant, and one for each file. Clones
/// share the entries. `Debug` omits them.
#[derive(Clone)]
pub struct CredentialCache {
    repositories: ExpiringMap<Repository, Vec<(HeaderValue, Instant)>>,
    files: ExpiringMap<Digest, HeaderMap>,
    checked: Arc<LazyCache<(Repository, Digest), CheckedBytes>>,
    logins: WaitingLogins,
}

impl Default for CredentialCache {
    fn default() -> Self {
        // The key and the cache entry take about 512 bytes.
        let size = |checked: &CheckedBytes| 512 + checked.bytes.len();
        Self {
            repositories: ExpiringMap::default(),
            files: ExpiringMap::default(),
            logins: WaitingLogins::default(),
            checked: Arc::new(LazyCache::recently_used(
                MAX_CHECKED_BYTES,
                size,
                CHECKED_FOR,
            )),
        }
    }
}

impl std::fmt::Debug for CredentialCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CredentialCache")
    }
}

impl CredentialCache {
    pub fn logins(&self) -> &WaitingLogins {
        &self.logins
    }

    /// Stores credentials for `repository` that are valid for `life`.
    pub fn put(&self, repository: &Repository, credential: &HeaderValue, life: Duration) {
        let mut credential = credential.clone();
        credential.set_sensitive(true);
        let retention = IN_USE_FOR.max(life);
        self.repositories
            .update(repository.clone(), retention, |held| {
                held.retain(|(other, _)| *other != credential);
                held.insert(0, (credential, Instant::now() + life));
                held.sort_by_key(|(_, valid_until)| Reverse(*valid_until));
                held.truncate(MAX_PER_REPOSITORY);
            });
    }

    /// The credentials with which to read `repository`, first those that are valid for longest.
    pub fn get(&self, repository: &Repository) -> Vec<HeaderValue> {
        let held = self
            .repositories
            .get(repository, IN_USE_FOR)
            .unwrap_or_default();
        held.into_iter().map(|(credential, _)| credential).collect()
    }

    pub(super) async fn keep_checked(
        &self,
        repository: &Repository,
        digest: Digest,
        checked: CheckedBytes,
    ) {
        self.checked
            .insert((repository.clone(), digest), checked)
            .await;
    }

    /// What the check of a blob has just read of it.
    pub async fn checked(&self, repository: &Repository, digest: &Digest) -> Option<CheckedBytes> {
        self.checked.get(&(repository.clone(), *digest)).await
    }

    /// Drops credentials that upstream refused.
    pub fn drop_refused(&self, repository: &Repository, credential: &HeaderValue) {
        if let Some(held) = self.repositories.0.lock().get_mut(repository) {
            held.value.retain(|(other, _)| other != credential);
        }
    }

    /// Stores the headers with which one version of a file can be read.
    pub fn put_file(&self, key: Digest, credential: HeaderMap, life: Duration) {
        self.files.update(key, life, |held| *held = credential);
    }

    /// The headers with which to read a version of a file.
    pub fn file(&self, key: &Digest) -> Option<HeaderMap> {
        self.files.get(key, IN_USE_FOR)
    }
}

struct ExpiringMap<K, V>(Arc<Mutex<HashMap<K, ExpiringEntry<V>>>>);

struct ExpiringEntry<V> {
    value: V,
    evict_at: Instant,
}

impl<K, V> Clone for ExpiringMap<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Default for ExpiringMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Eq + Hash, V: Clone + Default> ExpiringMap<K, V> {
    /// Changes the entry, or a new one, and keeps it for `retention`.
    fn update(&self, key: K, retention: Duration, change: impl FnOnce(&mut V)) {
        let now = Instant::now();
        let mut all = self.0.lock();
        if all.len() >= MAX_ENTRIES && !all.contains_key(&key) {
            all.retain(|_, held| held.evict_at > now);
            let first = all.iter().min_by_key(|(_, held)| held.evict_at);
            let first = first.map(|(key, _)| key.clone());
            if let Some(first) = first.filter(|_| all.len() >= MAX_ENTRIES) {
                all.remove(&first);
            }
        }
        let held = all.remove(&key).filter(|held| held.evict_at > now);
        let mut value = held.map(|held| held.value).unwrap_or_default();
        change(&mut value);
        let evict_at = now + retention;
        all.insert(key, ExpiringEntry { value, evict_at });
    }

    /// Extends the entry to `extension` from now.
    fn get(&self, key: &K, extension: Duration) -> Option<V> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        let held = all.get_mut(key)?;
        if held.evict_at <= now {
            all.remove(key);
            return None;
        }
        held.evict_at = held.evict_at.max(now + extension);
        Some(held.value.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repository(repository: &str) -> Repository {
        Repository {
            registry: "a.test".parse().unwrap(),
            name: repository.parse().unwrap(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn longest_lived_credential_is_kept_until_refused() {
        let credentials = CredentialCache::default();
        let [long, short] = ["Bearer long", "Bearer short"].map(HeaderValue::from_static);
        credentials.put(&repository("b"), &long, Duration::from_secs(60));
        credentials.put(&repository("b"), &short, Duration::from_secs(5));
        assert_eq!(
            credentials.get(&repository("b")),
            [long.clone(), short.clone()]
        );
        assert!(credentials.get(&repository("c")).is_empty());
        credentials.drop_refused(&repository("b"), &long);
        assert_eq!(
            credentials.get(&repository("b")),
            std::slice::from_ref(&short)
        );
        credentials.drop_refused(&repository("b"), &short);
        assert!(credentials.get(&repository("b")).is_empty());
        assert_eq!(format!("{credentials:?}"), "CredentialCache");
    }

    #[tokio::test(start_paused = true)]
    async fn credential_is_kept_while_in_use() {
        let credentials = CredentialCache::default();
        // The credential has expired by this machine's clock, but upstream has just accepted it.
        credentials.put(
            &repository("b"),
            &HeaderValue::from_static("a"),
            Duration::ZERO,
        );
        for _ in 0..10 {
            assert!(!credentials.get(&repository("b")).is_empty());
            tokio::time::advance(IN_USE_FOR - Duration::from_secs(1)).await;
        }
        assert!(!credentials.get(&repository("b")).is_empty());
        tokio::time::advance(IN_USE_FOR).await;
        assert!(credentials.get(&repository("b")).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn cached_credentials_are_bounded() {
        let credentials = CredentialCache::default();
        let credential = HeaderValue::from_static("Bearer a");
        for number in 0..MAX_ENTRIES as u64 + 5 {
            let life = IN_USE_FOR + Duration::from_secs(number);
            credentials.put(&repository(&format!("r{number}")), &credential, life);
        }
        assert_eq!(credentials.repositories.0.lock().len(), MAX_ENTRIES);
        assert!(credentials.get(&repository("r4")).is_empty());
        assert!(!credentials.get(&repository("r5")).is_empty());
    }
}
