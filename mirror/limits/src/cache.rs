//! Bounded caches whose entries expire.
//!
//! - An empty cache takes some 60 KB for its queues. A node knows a dozen registries and usually
//!   needs two or three, so caches are created at their first insert. Most hold failures, and a
//!   look-up in a missing cache costs nothing.
//! - moka is compiled once for each pair of key and value types, which for all caches would be two
//!   fifths of the mirror's code and build time. So they share one pair of boxed types, and
//!   [`LazyCache`] restores the real ones.
//! - moka's clock cannot be paused. So each entry knows its own lifetime by tokio's clock, and
//!   moka's expiry only frees memory.

mod key;

use std::any::Any;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use darner_service::simulation;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use moka::future::{Cache, CacheBuilder};
use moka::policy::EvictionPolicy;
use parking_lot::Mutex;
use tokio::time::Instant;

use key::{BoxedKey, CacheKey};

type BoxedEntry = Arc<CacheEntry<dyn Any + Send + Sync>>;
type BoxedCache = Cache<BoxedKey, BoxedEntry>;
type BoxedCacheBuilder = CacheBuilder<BoxedKey, BoxedEntry, BoxedCache>;

pub struct LazyCache<K, V> {
    entries: LazyLock<BoxedCache, Box<dyn FnOnce() -> BoxedCache + Send>>,
    lifetime: EntryLifetime<V>,
    keys: PhantomData<K>,
}

enum EntryLifetime<V> {
    Unlimited,
    AfterInsert(Duration),
    ByValue(fn(&V) -> Duration),
    AfterUse(Duration),
}

struct CacheEntry<V: ?Sized> {
    lifetime: Duration,
    /// The start of its lifetime.
    since: Mutex<Instant>,
    value: V,
}

impl<K, V> LazyCache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// At most `capacity` entries, each of which expires `time_to_live` after it was inserted.
    pub fn expiring(capacity: u64, time_to_live: Duration) -> Self {
        Self::new(capacity, EntryLifetime::AfterInsert(time_to_live), |it| it)
    }

    /// At most `capacity` entries, each with a time to live of its own.
    pub fn expiring_by(capacity: u64, time_to_live: fn(&V) -> Duration) -> Self {
        Self::new(capacity, EntryLifetime::ByValue(time_to_live), |it| it)
    }

    /// Entries whose sizes add up to at most `max_bytes`. Without a `time_to_live` they stay until
    /// they are evicted.
    pub fn sized(
        max_bytes: u64,
        size: fn(&K, &V) -> usize,
        time_to_live: Option<Duration>,
    ) -> Self {
        let lifetime = time_to_live.map_or(EntryLifetime::Unlimited, EntryLifetime::AfterInsert);
        Self::new(max_bytes, lifetime, move |cache| {
            cache.weigher(move |key, entry| weight(size(unbox(&*key.0), unbox(&entry.value))))
        })
    }

    /// The most recently used entries whose sizes add up to at most `max_bytes`. Unlike the others,
    /// this cache admits a new entry when it is full of popular ones.
    pub fn recently_used(max_bytes: u64, size: fn(&V) -> usize, max_idle: Duration) -> Self {
        Self::new(max_bytes, EntryLifetime::AfterUse(max_idle), move |cache| {
            let cache = cache.weigher(move |_, entry| weight(size(unbox(&entry.value))));
            cache.eviction_policy(EvictionPolicy::lru())
        })
    }

    fn new(
        capacity: u64,
        lifetime: EntryLifetime<V>,
        configure: impl FnOnce(BoxedCacheBuilder) -> BoxedCacheBuilder + Send + 'static,
    ) -> Self {
        let (expire, after): (fn(BoxedCacheBuilder, Duration) -> BoxedCacheBuilder, _) =
            match lifetime {
                EntryLifetime::AfterInsert(time) => (CacheBuilder::time_to_live, time),
                EntryLifetime::AfterUse(time) => (CacheBuilder::time_to_idle, time),
                EntryLifetime::ByValue(_) => {
                    (|it, _| it.expire_after(ExpiryByEntry), Duration::MAX)
                }
                EntryLifetime::Unlimited => (|it, _| it, Duration::MAX),
            };
        let build = move || {
            let mut cache = configure(Cache::builder().max_capacity(capacity));
            // On a busy machine the real clock may overtake a simulated one.
            if simulation::host().is_none() {
                cache = expire(cache, after);
            }
            cache.support_invalidation_closures().build()
        };
        Self {
            entries: LazyLock::new(Box::new(build)),
            lifetime,
            keys: PhantomData,
        }
    }

    fn entry(&self, value: V) -> BoxedEntry {
        let lifetime = match self.lifetime {
            EntryLifetime::Unlimited => Duration::MAX,
            EntryLifetime::AfterInsert(time) | EntryLifetime::AfterUse(time) => time,
            EntryLifetime::ByValue(time_of) => time_of(&value),
        };
        Arc::new(CacheEntry {
            lifetime,
            since: Mutex::new(Instant::now()),
            value,
        })
    }

    fn use_value(&self, entry: &BoxedEntry) -> V {
        if matches!(self.lifetime, EntryLifetime::AfterUse(_)) {
            *entry.since.lock() = Instant::now();
        }
        unbox::<V>(&entry.value).clone()
    }

    pub fn contains_key(&self, key: &K) -> bool {
        LazyLock::get(&self.entries).is_some_and(|entries| contains_key(entries, key))
    }

    pub async fn get(&self, key: &K) -> Option<V> {
        let entries = LazyLock::get(&self.entries)?;
        let entry = get(entries, key).await.filter(is_live)?;
        Some(self.use_value(&entry))
    }

    pub async fn insert(&self, key: K, value: V) {
        let key = BoxedKey(Box::new(key));
        insert(&self.entries, key, self.entry(value)).await;
    }

    pub async fn remove(&self, key: &K) -> Option<V> {
        let entries = LazyLock::get(&self.entries)?;
        let entry = remove(entries, key).await.filter(is_live)?;
        Some(self.use_value(&entry))
    }

    pub async fn invalidate(&self, key: &K) {
        self.remove(key).await;
    }

    pub fn invalidate_keys(&self, matches: impl Fn(&K) -> bool + Send + Sync + 'static) {
        let matches = move |key: &BoxedKey, _: &BoxedEntry| matches(unbox(&*key.0));
        // Fails only in a cache that was built without support for closures.
        let _ = self.entries.invalidate_entries_if(matches);
    }

    /// The cached value, or else the result of `fetch`. Concurrent callers with the same key share
    /// one `fetch`, and its error. Errors are not cached.
    pub async fn try_get_with<E: Send + Sync + 'static>(
        &self,
        key: K,
        fetch: impl Future<Output = Result<V, E>>,
    ) -> Result<V, Arc<E>> {
        match get(&self.entries, &key).await {
            Some(entry) if is_live(&entry) => return Ok(self.use_value(&entry)),
            Some(_) => self.invalidate(&key).await,
            None => {}
        }
        let fetch = Box::pin(async { Ok(self.entry(fetch.await?)) });
        let key = BoxedKey(Box::new(key));
        let entry = self.entries.try_get_with(key, fetch).await?;
        Ok(self.use_value(&entry))
    }

    /// The cached value, or a new one if there is none or it is outdated. Concurrent callers get
    /// the same value.
    pub async fn get_or_replace(
        &self,
        key: K,
        is_outdated: impl Fn(&V) -> bool + Send + Sync,
        create: impl FnOnce() -> V,
    ) -> V {
        let entry = self.entries.entry(BoxedKey(Box::new(key)));
        let create = async { self.entry(create()) };
        let is_replaced = |entry: &BoxedEntry| !is_live(entry) || is_outdated(unbox(&entry.value));
        let entry = entry.or_insert_with_if(create, is_replaced).await;
        self.use_value(entry.value())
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
fn get<'a>(cache: &'a BoxedCache, key: &'a dyn CacheKey) -> BoxFuture<'a, Option<BoxedEntry>> {
    Box::pin(cache.get(key))
}

fn insert(cache: &BoxedCache, key: BoxedKey, value: BoxedEntry) -> BoxFuture<'_, ()> {
    Box::pin(cache.insert(key, value))
}

fn remove<'a>(cache: &'a BoxedCache, key: &'a dyn CacheKey) -> BoxFuture<'a, Option<BoxedEntry>> {
    Box::pin(cache.remove(key))
}

fn weight(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn unbox<T: 'static>(boxed: &dyn Any) -> &T {
    let unboxed = boxed.downcast_ref();
    unboxed.expect("a LazyCache holds only its own key and value types")
}

fn is_live(entry: &BoxedEntry) -> bool {
    entry.since.lock().elapsed() < entry.lifetime
}

fn contains_key(cache: &BoxedCache, key: &dyn CacheKey) -> bool {
    // A read that has to wait for moka's housekeeping leaves the answer to moka's clock.
    let entry = || get(cache, key).now_or_never().flatten();
    cache.contains_key(key) && entry().as_ref().is_none_or(is_live)
}

struct ExpiryByEntry;

impl moka::Expiry<BoxedKey, BoxedEntry> for ExpiryByEntry {
    fn expire_after_create(
        &self,
        _: &BoxedKey,
        entry: &BoxedEntry,
        _: std::time::Instant,
    ) -> Option<Duration> {
        Some(entry.lifetime)
    }

    fn expire_after_update(
        &self,
        _: &BoxedKey,
        entry: &BoxedEntry,
        _: std::time::Instant,
        _: Option<Duration>,
    ) -> Option<Duration> {
        Some(entry.lifetime)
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

    #[tokio::test(start_paused = true)]
    async fn entries_expire_by_a_paused_clock_and_only_a_use_prolongs_an_idle_one() {
        let expiring = LazyCache::<u8, u8>::expiring(10, LONG);
        let idling = LazyCache::<u8, u8>::recently_used(10, |_| 1, LONG);
        for key in 1..=4 {
            expiring.insert(key, key).await;
            idling.insert(key, key).await;
        }
        tokio::time::advance(LONG / 2).await;
        assert_eq!(expiring.get(&1).await, Some(1));
        assert_eq!(idling.get(&1).await, Some(1));
        assert!(idling.contains_key(&2));
        tokio::time::advance(LONG / 2).await;
        assert_eq!([1, 2].map(|key| idling.contains_key(&key)), [true, false]);
        assert_eq!(expiring.get(&1).await, None);
        assert_eq!(expiring.remove(&2).await, None);
        assert_eq!(expiring.get_or_insert(3, 0).await, 0);
        let fetched = expiring.try_get_with(4, async { Ok::<_, ()>(0) });
        assert_eq!(fetched.await, Ok(0));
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
