//! Coalesces concurrent look-ups of the same key into one (single flight).
//!
//! A look-up continues after its callers have left. So if a registry is slower than the clients' timeout, the next
//! client still gets the answer.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The limit on look-ups that continue without callers. Further ones end with their callers, whose number the listeners
/// limit.
const MAX_DETACHED: usize = 1000;
/// The timeout for a look-up without callers.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(120);

/// One look-up, shared by all its callers.
pub(super) type Flight<T> = Shared<BoxFuture<'static, T>>;

/// Look-ups in progress, by key. Clones share them.
#[derive(Debug)]
pub(super) struct Flights<K, T: Clone> {
    live: Arc<Mutex<FlightTable<K, T>>>,
    detached: Arc<Semaphore>,
    shutdown: ProcessShutdown,
}

#[derive(Debug)]
struct FlightTable<K, T: Clone> {
    next: u64,
    flights: HashMap<K, (u64, WeakShared<BoxFuture<'static, T>>)>,
}

impl<K, T> Flights<K, T>
where
    K: Hash + Eq + Clone + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    pub(super) fn new(shutdown: &ProcessShutdown) -> Self {
        Self {
            live: Arc::new(Mutex::new(FlightTable {
                next: 0,
                flights: HashMap::new(),
            })),
            detached: Arc::new(Semaphore::new(MAX_DETACHED)),
            shutdown: shutdown.clone(),
        }
    }

    /// Joins the look-up for `key`, or starts it.
    pub(super) fn join<F>(&self, key: K, begin: impl FnOnce() -> F) -> Flight<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut live = self.live.lock();
        let known = live.flights.get(&key);
        if let Some(flight) = known.and_then(|(_, flight)| flight.upgrade()) {
            return flight;
        }
        live.next += 1;
        let number = live.next;
        let guard = FlightGuard {
            live: self.live.clone(),
            key: key.clone(),
            number,
        };
        let lookup = begin();
        let flight = async move {
            let _guard = guard;
            lookup.await
        }
        .boxed()
        .shared();
        if let Some(weak) = flight.downgrade() {
            live.flights.insert(key, (number, weak));
        }
        drop(live);
        self.detach(flight.clone());
        flight
    }

    fn detach(&self, flight: Flight<T>) {
        let Ok(permit) = self.detached.clone().try_acquire_owned() else {
            return;
        };
        let shutdown = self.shutdown.clone();
        self.shutdown.spawn(async move {
            let _permit = permit;
            tokio::select! {
                _ = timeout(DETACHED_TIMEOUT, flight) => {}
                () = shutdown.draining() => {}
            }
        });
    }
}

/// Takes a look-up off the list when it has ended or was dropped.
struct FlightGuard<K: Hash + Eq, T: Clone> {
    live: Arc<Mutex<FlightTable<K, T>>>,
    key: K,
    number: u64,
}

impl<K: Hash + Eq, T: Clone> Drop for FlightGuard<K, T> {
    fn drop(&mut self) {
        let mut live = self.live.lock();
        let FlightTable { flights, .. } = &mut *live;
        // A new look-up with this key may have started since the last caller left.
        if flights
            .get(&self.key)
            .is_some_and(|(number, _)| *number == self.number)
        {
            flights.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn concurrent_callers_share_a_look_up_and_later_ones_start_another() {
        let flights = Flights::<u8, u32>::new(&ProcessShutdown::default());
        let started = AtomicU32::new(0);
        let (release, released) = oneshot::channel::<()>();
        let first = flights.join(1, || {
            started.fetch_add(1, Ordering::Relaxed);
            async move {
                let _ = released.await;
                7
            }
        });
        let others: Vec<_> = (0..100)
            .map(|_| flights.join(1, || async { unreachable!("a second look-up") }))
            .collect();
        release.send(()).unwrap();
        assert_eq!(first.await, 7);
        for other in others {
            assert_eq!(other.await, 7);
        }
        assert_eq!(flights.join(1, || async { 8 }).await, 8);
        assert!(flights.live.lock().flights.is_empty());
    }

    #[tokio::test]
    async fn a_caller_that_leaves_stops_nothing_for_the_others() {
        let flights = Flights::<u8, u32>::new(&ProcessShutdown::default());
        let (release, released) = oneshot::channel::<()>();
        let mut first = flights.join(1, || async move {
            let _ = released.await;
            7
        });
        let second = flights.join(1, || async { 8 });
        assert!(futures_util::poll!(&mut first).is_pending());
        drop(first);
        release.send(()).unwrap();
        assert_eq!(second.await, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_up_goes_on_without_callers_until_it_has_taken_too_long() {
        let flights = Flights::<u8, u32>::new(&ProcessShutdown::default());
        let slow = async {
            tokio::time::sleep(DETACHED_TIMEOUT / 2).await;
            7
        };
        drop(flights.join(1, || slow));
        assert_eq!(flights.join(1, || async { unreachable!() }).await, 7);
        drop(flights.join(1, std::future::pending));
        tokio::time::sleep(DETACHED_TIMEOUT + Duration::from_secs(1)).await;
        assert!(flights.live.lock().flights.is_empty());
        assert_eq!(flights.join(1, || async { 8 }).await, 8);
    }
}
