//! Coalesces concurrent look-ups or checks of the same key into one (single flight).
//!
//! A caller joins only a look-up that begins after the caller has arrived: an earlier one may miss a push. All callers
//! that arrive during a look-up share the next one, which begins when the earlier ones have ended or are
//! overdue, and after `max_wait` at the latest.
//!
//! A look-up continues after its callers have left. So if a registry is slower than the clients' timeout, the next
//! client still gets the answer.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_upstream::RequestBudget;
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// The limit on look-ups that continue without callers. Further ones end with their callers, whose number the listeners
/// limit.
const MAX_DETACHED: usize = 1000;
/// The timeout for a look-up without callers.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(120);

/// One look-up, shared by all its callers. It counts against the budget of the first.
#[derive(Clone)]
pub(crate) struct Flight<T: Clone> {
    answer: Shared<BoxFuture<'static, T>>,
    budget: RequestBudget,
    /// It is overdue when the look-up is.
    caller: Option<RequestBudget>,
}

impl<T: Clone> Flight<T> {
    pub(crate) fn is_overdue(&self) -> bool {
        self.budget.is_overdue()
    }

    pub(crate) fn reporting_to(self, caller: &RequestBudget) -> Self {
        Self {
            caller: Some(caller.clone()),
            ..self
        }
    }
}

impl<T: Clone + Send + Sync + 'static> IntoFuture for Flight<T> {
    type Output = T;
    type IntoFuture = BoxFuture<'static, T>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            tokio::select! {
                biased;
                answer = &mut self.answer => return answer,
                () = self.budget.until_overdue() => {}
            }
            if let Some(caller) = &self.caller {
                caller.report_overdue();
            }
            self.answer.await
        })
    }
}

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
    budget: RequestBudget,
}

impl<T: Clone> FlightEntry<T> {
    fn upgrade(&self) -> Option<Flight<T>> {
        Some(Flight {
            answer: self.flight.upgrade()?,
            budget: self.budget.clone(),
            caller: None,
        })
    }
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
        Some((began, oldest.upgrade()?))
    }

    /// The look-up for `key` that was added last.
    pub(crate) fn latest(&self, key: &K) -> Option<Flight<T>> {
        self.live.lock().flights.get(key)?.last()?.upgrade()
    }

    /// Joins a look-up for `key` that begins at `since` or later. If there is none, `lookup` becomes it.
    pub(crate) fn join<F: Future<Output = T> + Send + 'static>(
        &self,
        (key, since): (K, Instant),
        max_wait: Duration,
        budget: &RequestBudget,
        lookup: impl FnOnce(RequestBudget) -> F,
    ) -> Flight<T> {
        let own = budget.with_own_signal();
        let lookup = lookup(own.clone()).boxed();
        self.join_if(key, Some(since), max_wait, (own, lookup))
            .reporting_to(budget)
    }

    /// Joins any look-up for `key`, also one that began earlier. If there is none, `lookup` becomes it.
    pub(crate) fn join_any<F: Future<Output = T> + Send + 'static>(
        &self,
        key: K,
        budget: &RequestBudget,
        lookup: impl FnOnce(RequestBudget) -> F,
    ) -> Flight<T> {
        let own = budget.with_own_signal();
        let lookup = lookup(own.clone()).boxed();
        self.join_if(key, None, Duration::ZERO, (own, lookup))
            .reporting_to(budget)
    }

    fn join_if(
        &self,
        key: K,
        since: Option<Instant>,
        max_wait: Duration,
        (budget, lookup): (RequestBudget, BoxFuture<'static, T>),
    ) -> Flight<T> {
        let mut live = self.live.lock();
        live.next += 1;
        let number = live.next;
        let entries = live.flights.entry(key.clone()).or_default();
        let later = entries
            .iter()
            .filter(|entry| entry.began.is_none_or(|began| Some(began) >= since))
            .find_map(|entry| entry.upgrade());
        if let Some(flight) = later {
            return flight;
        }
        let earlier = entries.iter().filter_map(|entry| entry.upgrade());
        let turn = wait_for_turn(earlier.collect(), max_wait);
        let guard = FlightGuard {
            live: self.live.clone(),
            key,
            number,
        };
        let flight = async move {
            turn.await;
            guard.begin();
            lookup.await
        }
        .boxed()
        .shared();
        entries.extend(flight.downgrade().map(|flight| FlightEntry {
            number,
            began: None,
            flight,
            budget: budget.clone(),
        }));
        drop(live);
        let flight = Flight {
            answer: flight,
            budget,
            caller: None,
        };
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
                _ = timeout(DETACHED_TIMEOUT, flight.answer) => {}
                () = shutdown.draining() => {}
            }
        });
    }
}

async fn wait_for_turn<T: Clone>(earlier: Vec<Flight<T>>, max_wait: Duration) {
    let all = async {
        for flight in earlier {
            tokio::select! {
                _ = flight.answer => {}
                () = flight.budget.until_overdue() => {}
            }
        }
    };
    let _ = timeout(max_wait, all).await;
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
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;
    use crate::names::tests::budget;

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
                .join((1, Instant::now()), PACING, &budget(), |_| lookup)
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
        drop(flights.join((1, arrival), PACING, &budget(), |_| slow));
        sleep(PACING).await;
        assert!(flights.running_before(&1, arrival).is_none());
        assert!(flights.running_before(&1, Instant::now()).is_some());
        assert_eq!(
            flights
                .join((1, arrival), PACING, &budget(), |_| async { 8 })
                .await,
            7
        );
        drop(flights.join((1, arrival), PACING, &budget(), |_| std::future::pending()));
        sleep(DETACHED_TIMEOUT + Duration::from_secs(1)).await;
        assert!(flights.live.lock().flights.is_empty());
    }
}
