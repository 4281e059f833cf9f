//! Coalesces concurrent look-ups or checks of the same key into one (single flight).
//!
//! A caller joins only a look-up that begins after the caller has arrived: an earlier one may miss
//! a push. All callers that arrive during a look-up share the next one, which begins when the
//! earlier ones have ended, and after `max_wait` at the latest.
//!
//! A look-up continues after its callers have left. So if a registry is slower than the clients'
//! timeout, the next client still gets the answer.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared, join_all};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// The limit on look-ups that continue without callers. Further ones end with their callers, whose
/// number the listeners limit.
const MAX_DETACHED: usize = 1000;
/// The timeout for a look-up without callers.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(120);

/// One look-up, shared by all its callers.
pub(crate) type Flight<T> = Shared<BoxFuture<'static, T>>;

/// Look-ups in progress, by key. Clones share them.
#[derive(Debug)]
pub(crate) struct Flights<K, T: Clone> {
    live: Arc<Mutex<FlightTable<K, T>>>,
    detached: Arc<Semaphore>,
    shutdown: ProcessShutdown,
}

#[derive(Debug)]
struct FlightTable<K, T: Clone> {
    next: u64,
    /// The oldest first.
    flights: HashMap<K, Vec<FlightEntry<T>>>,
}

#[derive(Debug)]
struct FlightEntry<T: Clone> {
    number: u64,
    /// `None` while the look-up waits for its turn.
    began: Option<Instant>,
    flight: WeakShared<BoxFuture<'static, T>>,
}

impl<K, T> Flights<K, T>
where
    K: Hash + Eq + Clone + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    pub(crate) fn new(shutdown: &ProcessShutdown) -> Self {
        Self {
            live: Arc::new(Mutex::new(FlightTable {
                next: 0,
                flights: HashMap::new(),
            })),
            detached: Arc::new(Semaphore::new(MAX_DETACHED)),
            shutdown: shutdown.clone(),
        }
    }

    /// The oldest running look-up for `key` and its beginning, if that was before `since`.
    pub(crate) fn running_before(&self, key: &K, since: Instant) -> Option<(Instant, Flight<T>)> {
        let live = self.live.lock();
        let oldest = live.flights.get(key)?.first()?;
        let began = oldest.began.filter(|began| *began < since)?;
        Some((began, oldest.flight.upgrade()?))
    }

    /// The look-up for `key` that was added last.
    pub(crate) fn latest(&self, key: &K) -> Option<Flight<T>> {
        self.live.lock().flights.get(key)?.last()?.flight.upgrade()
    }

    /// Joins a look-up for `key` that begins at `since` or later, or with `None` any. If there is
    /// none, `lookup` becomes it.
    pub(crate) fn join(
        &self,
        key: K,
        since: Option<Instant>,
        max_wait: Duration,
        lookup: BoxFuture<'static, T>,
    ) -> Flight<T> {
        let mut live = self.live.lock();
        live.next += 1;
        let number = live.next;
        let entries = live.flights.entry(key.clone()).or_default();
        let later = entries
            .iter()
            .filter(|entry| entry.began.is_none_or(|began| Some(began) >= since))
            .find_map(|entry| entry.flight.upgrade());
        if let Some(flight) = later {
            return flight;
        }
        let earlier = join_all(entries.iter().filter_map(|entry| entry.flight.upgrade()));
        let guard = FlightGuard {
            live: self.live.clone(),
            key,
            number,
        };
        let flight = async move {
            let _ = timeout(max_wait, earlier).await;
            guard.begin();
            lookup.await
        }
        .boxed()
        .shared();
        entries.extend(flight.downgrade().map(|flight| FlightEntry {
            number,
            began: None,
            flight,
        }));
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

impl<K: Hash + Eq, T: Clone> FlightGuard<K, T> {
    fn begin(&self) {
        let mut live = self.live.lock();
        let mut entries = live.flights.get_mut(&self.key).into_iter().flatten();
        if let Some(entry) = entries.find(|entry| entry.number == self.number) {
            entry.began = Some(Instant::now());
        }
    }
}

impl<K: Hash + Eq, T: Clone> Drop for FlightGuard<K, T> {
    fn drop(&mut self) {
        let mut live = self.live.lock();
        let Some(entries) = live.flights.get_mut(&self.key) else {
            return;
        };
        entries.retain(|entry| entry.number != self.number);
        if entries.is_empty() {
            live.flights.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {

    use tokio::time::sleep;

    use super::*;

    const PACING: Duration = Duration::from_millis(100);

    /// When the look-up of each caller began. All times are in milliseconds.
    async fn beginnings(arrivals: &[u64], lookup_time: u64) -> Vec<u128> {
        let flights = Flights::<u8, u128>::new(&ProcessShutdown::default());
        let start = Instant::now();
        let callers = arrivals.iter().map(async |arrival| {
            sleep(Duration::from_millis(*arrival)).await;
            let lookup = async move {
                let began = start.elapsed().as_millis();
                sleep(Duration::from_millis(lookup_time)).await;
                began
            };
            flights
                .join(1, Some(Instant::now()), PACING, lookup.boxed())
                .await
        });
        let beginnings = join_all(callers).await;
        assert!(flights.live.lock().flights.is_empty());
        beginnings
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_a_look_up_share_the_next_one() {
        let beginnings = beginnings(&[0, 10, 20, 49, 60, 200], 50).await;
        assert_eq!(beginnings, [0, 50, 50, 50, 100, 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_look_ups_overlap_after_the_longest_wait() {
        let beginnings = beginnings(&[0, 10, 100, 120, 900, 1010], 1000).await;
        assert_eq!(beginnings, [0, 110, 110, 220, 1000, 1110]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_up_goes_on_without_callers_until_it_has_taken_too_long() {
        let flights = Flights::<u8, u32>::new(&ProcessShutdown::default());
        let arrival = Instant::now();
        let slow = async {
            sleep(DETACHED_TIMEOUT / 2).await;
            7
        };
        drop(flights.join(1, Some(arrival), PACING, slow.boxed()));
        sleep(PACING).await;
        assert!(flights.running_before(&1, arrival).is_none());
        assert!(flights.running_before(&1, Instant::now()).is_some());
        assert_eq!(
            flights
                .join(1, Some(arrival), PACING, async { 8 }.boxed())
                .await,
            7
        );
        drop(flights.join(1, Some(arrival), PACING, std::future::pending().boxed()));
        sleep(DETACHED_TIMEOUT + Duration::from_secs(1)).await;
        assert!(flights.live.lock().flights.is_empty());
    }
}
