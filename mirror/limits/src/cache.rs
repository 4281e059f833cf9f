//! Bounded caches whose entries expire.
//!
//! - An empty cache takes some 60 KB for its queues. A node knows a dozen registries and usually needs two or three,
//!   so caches are created at their first use.
//! - moka is compiled once for each pair of key and value types, which for all caches would be two fifths of the mirror's
//!   code and build time. So they share one pair of boxed types, and [`LazyCache`] restores the real ones.

mod key;

use std::any::Any;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use moka::future::{Cache, CacheBuilder};
use moka::policy::EvictionPolicy;

use key::{BoxedKey, CacheKey};

type BoxedValue = Arc<dyn Any + Send + Sync>;
type BoxedCache = Cache<BoxedKey, BoxedValue>;
type BoxedCacheBuilder = CacheBuilder<BoxedKey, BoxedValue, BoxedCache>;

pub struct LazyCache<K, V> {
    entries: LazyLock<BoxedCache, Box<dyn FnOnce() -> BoxedCache + Send>>,
    types: PhantomData<(K, V)>,
}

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
            cache.expire_after(ExpiryByValue(Box::new(move |value| {
                time_to_live(unbox(&**value))
            })))
        })
    }

    /// Entries whose sizes add up to at most `max_bytes`. Without a `time_to_live` they stay until they are evicted.
    pub fn sized(
        max_bytes: u64,
        size: fn(&K, &V) -> usize,
        time_to_live: Option<Duration>,
    ) -> Self {
        Self::new(max_bytes, move |cache| {
            let cache =
                cache.weigher(move |key, value| weight(size(unbox(&*key.0), unbox(&**value))));
            match time_to_live {
                Some(time_to_live) => cache.time_to_live(time_to_live),
                None => cache,
            }
        })
    }

    /// The most recently used entries whose sizes add up to at most `max_bytes`. Unlike the others, this cache admits a new
    /// entry when it is full of popular ones.
    pub fn recently_used(max_bytes: u64, size: fn(&V) -> usize, max_idle: Duration) -> Self {
        Self::new(max_bytes, move |cache| {
            let cache = cache.weigher(move |_, value| weight(size(unbox(&**value))));
            let cache = cache.time_to_idle(max_idle);
            cache.eviction_policy(EvictionPolicy::lru())
        })
    }

    fn new(
        capacity: u64,
        configure: impl FnOnce(BoxedCacheBuilder) -> BoxedCacheBuilder + Send + 'static,
    ) -> Self {
        let build = move || {
            let cache = configure(Cache::builder().max_capacity(capacity));
            cache.support_invalidation_closures().build()
        };
        Self {
            entries: LazyLock::new(Box::new(build)),
            types: PhantomData,
        }
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.entries.contains_key(key as &dyn CacheKey)
    }

    pub async fn get(&self, key: &K) -> Option<V> {
        let value = get(&self.entries, key).await?;
        Some(unbox::<V>(&*value).clone())
    }

    pub async fn insert(&self, key: K, value: V) {
        let key = BoxedKey(Box::new(key));
        insert(&self.entries, key, Arc::new(value)).await;
    }

    pub async fn remove(&self, key: &K) -> Option<V> {
        let value = remove(&self.entries, key).await?;
        Some(unbox::<V>(&*value).clone())
    }

    pub async fn invalidate(&self, key: &K) {
        remove(&self.entries, key).await;
    }

    pub fn invalidate_keys(&self, matches: impl Fn(&K) -> bool + Send + Sync + 'static) {
        let matches = move |key: &BoxedKey, _: &BoxedValue| matches(unbox(&*key.0));
        // Fails only in a cache that was built without support for closures.
        let _ = self.entries.invalidate_entries_if(matches);
    }

    /// The cached value, or else the result of `fetch`. Concurrent callers with the same key share one `fetch`, and
    /// its error. Errors are not cached.
    pub async fn try_get_with<E: Send + Sync + 'static>(
        &self,
        key: K,
        fetch: impl Future<Output = Result<V, E>>,
    ) -> Result<V, Arc<E>> {
        let fetch = Box::pin(async { Ok(Arc::new(fetch.await?) as BoxedValue) });
        let key = BoxedKey(Box::new(key));
        let value = self.entries.try_get_with(key, fetch).await?;
        Ok(unbox::<V>(&*value).clone())
    }

    /// The cached value, or a new one if there is none or it is outdated. Concurrent callers get the same value.
    pub async fn get_or_replace(
        &self,
        key: K,
        is_outdated: impl Fn(&V) -> bool + Send + Sync,
        create: impl FnOnce() -> V,
    ) -> V {
        let entry = self.entries.entry(BoxedKey(Box::new(key)));
        let create = async { Arc::new(create()) as BoxedValue };
        let entry = entry.or_insert_with_if(create, |value| is_outdated(unbox(&**value)));
        unbox::<V>(&*entry.await.into_value()).clone()
    }

    pub async fn get_or_insert(&self, key: K, value: V) -> V {
        self.get_or_replace(key, |_| false, || value).await
    }

    pub async fn get_or_default(&self, key: K) -> V
    where
        V: Default,
    {
        self.get_or_insert(key, V::default()).await
    }
}

/// Leaves out the entries, since some are tokens.
impl<K, V> std::fmt::Debug for LazyCache<K, V> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LazyCache").finish_non_exhaustive()
    }
}

// moka's futures are boxed here, because each crate that awaits one would compile it again.
fn get<'a>(cache: &'a BoxedCache, key: &'a dyn CacheKey) -> BoxFuture<'a, Option<BoxedValue>> {
    Box::pin(cache.get(key))
}

fn insert(cache: &BoxedCache, key: BoxedKey, value: BoxedValue) -> BoxFuture<'_, ()> {
    Box::pin(cache.insert(key, value))
}

fn remove<'a>(cache: &'a BoxedCache, key: &'a dyn CacheKey) -> BoxFuture<'a, Option<BoxedValue>> {
    Box::pin(cache.remove(key))
}

fn weight(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn unbox<T: 'static>(boxed: &dyn Any) -> &T {
    let unboxed = boxed.downcast_ref();
    unboxed.expect("a LazyCache holds only its own key and value types")
}

struct ExpiryByValue(Box<dyn Fn(&BoxedValue) -> Duration + Send + Sync>);

impl moka::Expiry<BoxedKey, BoxedValue> for ExpiryByValue {
    fn expire_after_create(
        &self,
        _: &BoxedKey,
        value: &BoxedValue,
        _: Instant,
    ) -> Option<Duration> {
        Some(self.0(value))
    }
}

#[cfg(test)]
mod tests {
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
    async fn only_an_outdated_value_is_replaced() {
        let cache = LazyCache::<(), u8>::expiring(10, LONG);
        assert_eq!(cache.get_or_insert((), 1).await, 1);
        assert_eq!(cache.get_or_default(()).await, 1);
        assert_eq!(cache.get_or_replace((), |old| *old == 0, || 2).await, 1);
        assert_eq!(cache.get_or_replace((), |old| *old == 1, || 2).await, 2);
    }

    #[tokio::test]
    async fn a_value_above_the_size_limit_is_evicted() {
        let cache = LazyCache::<u8, Vec<u8>>::sized(100, |_, bytes| bytes.len(), None);
        cache.insert(1, vec![0; 10]).await;
        cache.insert(2, vec![0; 101]).await;
        cache.entries.run_pending_tasks().await;
        assert!(cache.contains_key(&1) && !cache.contains_key(&2));
    }
}
