//! Bounded caches whose entries expire.
//!
//! An empty cache takes some 60 KB for its queues. A node knows a dozen registries and usually needs two or three, so
//! caches are created at their first use.

use std::hash::Hash;
use std::ops::Deref;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use moka::future::{Cache, CacheBuilder};
use moka::policy::EvictionPolicy;

type Builder<K, V> = CacheBuilder<K, V, Cache<K, V>>;
type BuildCache<K, V> = Box<dyn FnOnce() -> Cache<K, V> + Send>;

/// Dereferences to moka's cache.
pub struct LazyCache<K, V>(LazyLock<Cache<K, V>, BuildCache<K, V>>);

impl<K, V> LazyCache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// At most `capacity` entries, each of which expires `time_to_live` after it was inserted.
    pub fn expiring(capacity: u64, time_to_live: Duration) -> Self {
        Self::new(capacity, move |cache| cache.time_to_live(time_to_live))
    }

    /// At most `capacity` entries, each with a time to live of its own.
    pub fn expiring_by(capacity: u64, time_to_live: fn(&V) -> Duration) -> Self {
        Self::new(capacity, move |cache| {
            cache.expire_after(ExpiryByValue(time_to_live))
        })
    }

    /// Entries whose sizes add up to at most `max_bytes`. Without a `time_to_live` they stay until they are evicted.
    pub fn sized(
        max_bytes: u64,
        size: fn(&K, &V) -> usize,
        time_to_live: Option<Duration>,
    ) -> Self {
        Self::new(max_bytes, move |cache| {
            let weight =
                move |key: &K, value: &V| u32::try_from(size(key, value)).unwrap_or(u32::MAX);
            match time_to_live {
                Some(time_to_live) => cache.weigher(weight).time_to_live(time_to_live),
                None => cache.weigher(weight),
            }
        })
    }

    /// The most recently used entries whose sizes add up to at most `max_bytes`. Unlike the others, this cache admits a new
    /// entry when it is full of popular ones.
    pub fn recently_used(max_bytes: u64, size: fn(&V) -> usize, max_idle: Duration) -> Self {
        Self::new(max_bytes, move |cache| {
            let weight = move |_: &K, value: &V| u32::try_from(size(value)).unwrap_or(u32::MAX);
            let cache = cache.weigher(weight).time_to_idle(max_idle);
            cache.eviction_policy(EvictionPolicy::lru())
        })
    }

    fn new(
        capacity: u64,
        configure: impl FnOnce(Builder<K, V>) -> Builder<K, V> + Send + 'static,
    ) -> Self {
        Self(LazyLock::new(Box::new(move || {
            let cache = configure(Cache::builder().max_capacity(capacity));
            cache.support_invalidation_closures().build()
        })))
    }

    pub fn invalidate_keys(&self, matches: impl Fn(&K) -> bool + Send + Sync + 'static) {
        // Fails only in a cache that was built without support for closures.
        let _ = self.invalidate_entries_if(move |key, _| matches(key));
    }

    pub async fn get_or_default(&self, key: K) -> V
    where
        V: Default,
    {
        self.entry(key).or_default().await.into_value()
    }
}

impl<K, V> Deref for LazyCache<K, V> {
    type Target = Cache<K, V>;

    fn deref(&self) -> &Cache<K, V> {
        &self.0
    }
}

/// Leaves out the entries, since some are tokens.
impl<K, V> std::fmt::Debug for LazyCache<K, V> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LazyCache").finish_non_exhaustive()
    }
}

struct ExpiryByValue<V>(fn(&V) -> Duration);

impl<K, V> moka::Expiry<K, V> for ExpiryByValue<V> {
    fn expire_after_create(&self, _: &K, value: &V, _: Instant) -> Option<Duration> {
        Some(self.0(value))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn entries_are_found_and_invalidated_by_equal_keys_only() {
        let cache = LazyCache::<(String, u8), String>::expiring(10, LONG);
        let key = |number| ("a".to_owned(), number);
        for number in 1..=3 {
            cache.insert(key(number), number.to_string()).await;
        }
        assert_eq!(cache.get(&key(2)).await.as_deref(), Some("2"));
        assert_eq!(cache.get(&key(4)).await, None);
        cache.invalidate(&key(1)).await;
        cache.invalidate_keys(|key| key.1 == 2);
        let left = [1, 2, 3].map(|number| cache.contains_key(&key(number)));
        assert_eq!(left, [false, false, true]);
    }

    #[tokio::test]
    async fn fetched_values_are_cached_for_their_own_time_and_errors_are_not() {
        let cache = LazyCache::<u8, Duration>::expiring_by(10, |life| *life);
        let fetch =
            |key, result: Result<_, &'static str>| cache.try_get_with(key, async move { result });
        assert_eq!(fetch(1, Err("down")).await, Err(Arc::new("down")));
        assert_eq!(fetch(1, Ok(LONG)).await, Ok(LONG));
        assert_eq!(fetch(1, Err("down")).await, Ok(LONG));
        assert_eq!(fetch(2, Ok(Duration::ZERO)).await, Ok(Duration::ZERO));
        assert_eq!(cache.get(&2).await, None);
    }

    #[tokio::test]
    async fn a_value_above_the_size_limit_is_evicted() {
        let cache = LazyCache::<u8, Vec<u8>>::sized(100, |_, bytes| bytes.len(), None);
        cache.insert(1, vec![0; 10]).await;
        cache.insert(2, vec![0; 101]).await;
        cache.run_pending_tasks().await;
        assert!(cache.contains_key(&1) && !cache.contains_key(&2));
    }
}
