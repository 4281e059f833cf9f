//! Look-ups under way, so that any number of callers who want to know the same thing at the same
//! time cost one.
//!
//! A look-up goes on when its callers have left, so that the next one has the answer of a registry that is slower
//! than clients are patient.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use darner_service::shutdown::Shutdown;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Look-ups that go on by themselves at the same time. Others live as long as their callers, which the listeners
/// limit.
const MOST: usize = 1000;
/// No look-up goes on by itself for longer.
const LONGEST: Duration = Duration::from_secs(120);

/// One look-up, shared by all callers who asked.
pub(super) type Flight<T> = Shared<BoxFuture<'static, T>>;

/// Look-ups under way by what they are about. Clones share them.
#[derive(Debug)]
pub(super) struct Flights<K, T: Clone> {
    live: Arc<Mutex<Live<K, T>>>,
    by_themselves: Arc<Semaphore>,
    shutdown: Shutdown,
}

#[derive(Debug)]
struct Live<K, T: Clone> {
    next: u64,
    flights: HashMap<K, (u64, WeakShared<BoxFuture<'static, T>>)>,
}

impl<K, T> Flights<K, T>
where
    K: Hash + Eq + Clone + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    pub(super) fn new(shutdown: &Shutdown) -> Self {
        Self {
            live: Arc::new(Mutex::new(Live {
                next: 0,
                flights: HashMap::new(),
            })),
            by_themselves: Arc::new(Semaphore::new(MOST)),
            shutdown: shutdown.clone(),
        }
    }

    /// Joins the look-up about `key`, or begins it.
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
        let landing = Landing {
            live: self.live.clone(),
            key: key.clone(),
            number,
        };
        let lookup = begin();
        let flight = async move {
            let _landing = landing;
            lookup.await
        }
        .boxed()
        .shared();
        if let Some(weak) = flight.downgrade() {
            live.flights.insert(key, (number, weak));
        }
        drop(live);
        self.go_on(flight.clone());
        flight
    }

    fn go_on(&self, flight: Flight<T>) {
        let Ok(place) = self.by_themselves.clone().try_acquire_owned() else {
            return;
        };
        let shutdown = self.shutdown.clone();
        self.shutdown.spawn(async move {
            let _place = place;
            tokio::select! {
                _ = timeout(LONGEST, flight) => {}
                () = shutdown.draining() => {}
            }
        });
    }
}

/// Takes a look-up off the list when it has ended or was dropped.
struct Landing<K: Hash + Eq, T: Clone> {
    live: Arc<Mutex<Live<K, T>>>,
    key: K,
    number: u64,
}

impl<K: Hash + Eq, T: Clone> Drop for Landing<K, T> {
    fn drop(&mut self) {
        let mut live = self.live.lock();
        let Live { flights, .. } = &mut *live;
        // Another may have begun between the last caller's leaving and this.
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
    async fn callers_at_the_same_time_share_one_look_up_and_later_ones_begin_anew() {
        let flights = Flights::<u8, u32>::new(&Shutdown::default());
        let begun = AtomicU32::new(0);
        let (release, released) = oneshot::channel::<()>();
        let first = flights.join(1, || {
            begun.fetch_add(1, Ordering::Relaxed);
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
        let flights = Flights::<u8, u32>::new(&Shutdown::default());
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
        let flights = Flights::<u8, u32>::new(&Shutdown::default());
        let slow = async {
            tokio::time::sleep(LONGEST / 2).await;
            7
        };
        drop(flights.join(1, || slow));
        assert_eq!(flights.join(1, || async { unreachable!() }).await, 7);
        drop(flights.join(1, std::future::pending));
        tokio::time::sleep(LONGEST + Duration::from_secs(1)).await;
        assert!(flights.live.lock().flights.is_empty());
        assert_eq!(flights.join(1, || async { 8 }).await, 8);
    }
}
