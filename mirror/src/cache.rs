//! Bounded caches whose entries expire.
//!
//! - An empty cache takes some 60 KB for its queues. A node knows a dozen registries and usually needs two or three,
//!   so caches are created at their first use.
//! - moka is compiled once for each pair of key and value types, to 90 KB of code each time. So all caches share one
//!   pair of boxed types, and [`LazyCache`] restores the real types.

use std::any::Any;
use std::borrow::Borrow;
use std::convert::Infallible;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use moka::future::{Cache, CacheBuilder};

type BoxedValue = Arc<dyn Any + Send + Sync>;
type BoxedCache = Cache<BoxedKey, BoxedValue>;
type BoxedCacheBuilder = CacheBuilder<BoxedKey, BoxedValue, BoxedCache>;

pub(crate) struct LazyCache<K, V> {
    entries: LazyLock<BoxedCache, Box<dyn FnOnce() -> BoxedCache + Send>>,
    types: PhantomData<(K, V)>,
}

impl<K, V> LazyCache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// At most `capacity` entries, each of which expires `time_to_live` after it was inserted.
    pub(crate) fn expiring(capacity: u64, time_to_live: Duration) -> Self {
        Self::new(capacity, move |cache| cache.time_to_live(time_to_live))
    }

    /// At most `capacity` entries, each with a time to live of its own.
    pub(crate) fn expiring_by(capacity: u64, time_to_live: fn(&V) -> Duration) -> Self {
        Self::new(capacity, move |cache| {
            cache.expire_after(ExpiryByValue(Box::new(move |value| {
                time_to_live(unbox(&**value))
            })))
        })
    }

    /// Entries whose sizes add up to at most `max_bytes`. Without a `time_to_live` they stay until they are evicted.
    pub(crate) fn sized(
        max_bytes: u64,
        size: fn(&K, &V) -> usize,
        time_to_live: Option<Duration>,
    ) -> Self {
        Self::new(max_bytes, move |cache| {
            let cache = cache.weigher(move |key, value| {
                u32::try_from(size(unbox(&*key.0), unbox(&**value))).unwrap_or(u32::MAX)
            });
            match time_to_live {
                Some(time_to_live) => cache.time_to_live(time_to_live),
                None => cache,
            }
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

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.entries.contains_key(key as &dyn CacheKey)
    }

    pub(crate) async fn get(&self, key: &K) -> Option<V> {
        let value = self.entries.get(key as &dyn CacheKey).await?;
        Some(unbox::<V>(&*value).clone())
    }

    pub(crate) async fn insert(&self, key: K, value: V) {
        let key = BoxedKey(Box::new(key));
        self.entries.insert(key, Arc::new(value)).await;
    }

    pub(crate) async fn remove(&self, key: &K) -> Option<V> {
        let value = self.entries.remove(key as &dyn CacheKey).await?;
        Some(unbox::<V>(&*value).clone())
    }

    pub(crate) async fn invalidate(&self, key: &K) {
        self.entries.invalidate(key as &dyn CacheKey).await;
    }

    pub(crate) fn invalidate_keys(&self, matches: impl Fn(&K) -> bool + Send + Sync + 'static) {
        let matches = move |key: &BoxedKey, _: &BoxedValue| matches(unbox(&*key.0));
        // Fails only in a cache that was built without support for closures.
        let _ = self.entries.invalidate_entries_if(matches);
    }

    /// The cached value, or else the result of `fetch`. Concurrent callers with the same key share one `fetch`, and
    /// its error. Errors are not cached.
    pub(crate) async fn try_get_with<E: Send + Sync + 'static>(
        &self,
        key: K,
        fetch: impl Future<Output = Result<V, E>>,
    ) -> Result<V, Arc<E>> {
        let fetch = async { Ok(Arc::new(fetch.await?) as BoxedValue) };
        let key = BoxedKey(Box::new(key));
        let value = self.entries.try_get_with(key, fetch).await?;
        Ok(unbox::<V>(&*value).clone())
    }

    pub(crate) async fn get_or_default(&self, key: K) -> V
    where
        V: Default,
    {
        let value = self.try_get_with::<Infallible>(key, async { Ok(V::default()) });
        value.await.unwrap_or_default()
    }
}

/// Leaves out the entries, since some are tokens.
impl<K, V> std::fmt::Debug for LazyCache<K, V> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LazyCache").finish_non_exhaustive()
    }
}

fn unbox<T: 'static>(boxed: &dyn Any) -> &T {
    let unboxed = boxed.downcast_ref();
    unboxed.expect("a LazyCache holds only its own key and value types")
}

/// `Hash` and `Eq` for a trait object.
trait CacheKey: Any + Send + Sync {
    fn hash_into(&self, hasher: &mut dyn Hasher);
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<K: Hash + Eq + Send + Sync + 'static> CacheKey for K {
    fn hash_into(&self, mut hasher: &mut dyn Hasher) {
        self.hash(&mut hasher);
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

impl Hash for dyn CacheKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.hash_into(hasher);
    }
}

impl PartialEq for dyn CacheKey {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other)
    }
}

impl Eq for dyn CacheKey {}

struct BoxedKey(Box<dyn CacheKey>);

impl Hash for BoxedKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (*self.0).hash_into(hasher);
    }
}

impl PartialEq for BoxedKey {
    fn eq(&self, other: &Self) -> bool {
        (*self.0).equals(&*other.0)
    }
}

impl Eq for BoxedKey {}

/// Lets a look-up borrow its key instead of boxing it.
impl Borrow<dyn CacheKey> for BoxedKey {
    fn borrow(&self) -> &dyn CacheKey {
        &*self.0
    }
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
    async fn a_value_above_the_size_limit_is_evicted() {
        let cache = LazyCache::<u8, Vec<u8>>::sized(100, |_, bytes| bytes.len(), None);
        cache.insert(1, vec![0; 10]).await;
        cache.insert(2, vec![0; 101]).await;
        cache.entries.run_pending_tasks().await;
        assert!(cache.contains_key(&1) && !cache.contains_key(&2));
    }
}
