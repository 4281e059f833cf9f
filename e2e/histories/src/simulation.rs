//! Runs several processes on one thread and one simulated clock.
//!
//! Each process has a tokio runtime with a paused clock, so that it can be frozen or ended alone.
//! In a *step*, the processes take turns to run up to the new time. A runtime has no I/O driver, so
//! a node that opens a real socket panics.
//!
//! What a process writes arrives in the next step, which then takes a millisecond. Tokio does not
//! tell when its next timer is due. So an idle process gets a turn every [`IDLE_STEP`], and what
//! its timers send is late by at most that much.

mod host;
mod network;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use darner_e2e::data::random::SeededRandom;
use darner_service::simulation::set_host;
use futures_util::future::select;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, advance, sleep, sleep_until};

use host::Host;
pub(crate) use host::{OutsideServers, host_name};
pub(crate) use network::Network;
use network::{CLIENTS, Packet};

const TRANSIT_STEP: Duration = Duration::from_millis(1);
/// Shorter than any timeout of a pull.
const IDLE_STEP: Duration = Duration::from_millis(25);
/// While no client waits.
const BACKGROUND_STEP: Duration = Duration::from_millis(100);
/// A slow process runs for this long between two stalls.
const BURST: Duration = Duration::from_millis(300);
/// The start of each simulation, in 2040. The times of real files are then in the past.
const START: Duration = Duration::from_secs(70 * 365 * 86_400);

/// When a process gets CPU time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Normal,
    /// It stalls for this long, again and again. The first stall begins at once.
    Slow(Duration),
    /// Its kernel still accepts connections and bytes.
    Frozen,
}

pub(crate) struct Simulation {
    now: Duration,
    idle_step: Duration,
    pub(crate) network: Network,
    servers: Arc<dyn OutsideServers>,
    processes: BTreeMap<IpAddr, Process>,
    /// Runs the test's own futures, which are the clients of all nodes.
    clients: Process,
}

struct Process {
    host: Arc<Host>,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    /// The simulated time that its clock shows.
    reached: Duration,
    /// With the time from which it applies.
    pace: (Pace, Duration),
    /// Its timers were not served since `reached`, and all fire at its next turn.
    has_stalled: bool,
}

impl Simulation {
    pub(crate) fn new(servers: Arc<dyn OutsideServers>) -> Result<Self> {
        let (network, now) = (Network::default(), Duration::ZERO);
        Ok(Self {
            clients: Process::new("clients", CLIENTS, now, &network, &servers)?,
            now,
            idle_step: IDLE_STEP,
            network,
            servers,
            processes: BTreeMap::new(),
        })
    }

    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Starts a process at `address`, and runs the simulation until `start` has returned.
    pub(crate) fn start<T: Send + 'static>(
        &mut self,
        name: &str,
        address: IpAddr,
        start: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        ensure!(!self.processes.contains_key(&address), "{name} is running");
        let process = Process::new(name, address, self.now, &self.network, &self.servers)?;
        let started = process.runtime().spawn(start);
        self.processes.insert(address, process);
        Ok(self.run(started)?)
    }

    /// Ends a process at once. Its connections are closed.
    pub(crate) fn kill(&mut self, address: IpAddr) {
        self.processes.remove(&address);
    }

    pub(crate) fn set_pace(&mut self, address: IpAddr, pace: Pace) {
        if let Some(process) = self.processes.get_mut(&address) {
            process.pace = (pace, self.now);
        }
    }

    /// Calls `work` as a thread of the process would.
    pub(crate) fn within<T>(&self, address: IpAddr, work: impl FnOnce() -> T) -> T {
        self.processes[&address].block_on(async { work() })
    }

    /// Runs the simulation until `work` has ended.
    pub(crate) fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut output = None;
        {
            let (done, output) = (std::cell::Cell::new(false), &mut output);
            let mut work = pin!(async {
                *output = Some(work.await);
                done.set(true);
                pending::<()>().await;
            });
            // Its first timers must count from the present time.
            self.clients.take_turn(self.now, Vec::new(), ready(()));
            let mut is_first = true;
            while !done.get() {
                self.step(std::mem::take(&mut is_first), work.as_mut());
            }
        }
        output.expect("the work has ended")
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        self.idle_step = BACKGROUND_STEP;
        self.run(async { sleep(time).await });
        // No process may lag by more than the shorter step.
        self.idle_step = IDLE_STEP;
        self.step(false, ready(()));
    }

    /// Moves all clocks on at once, as if the whole cluster had been suspended. Each timer that is
    /// due then fires once.
    pub(crate) fn jump(&mut self, time: Duration) {
        // A request on its way would time out.
        while self.is_in_transit() {
            self.step(false, ready(()));
        }
        self.now += time;
        for process in self.processes.values_mut().chain([&mut self.clients]) {
            process.has_stalled = true;
        }
    }

    fn is_in_transit(&self) -> bool {
        let next = self.now + TRANSIT_STEP;
        let runs = |address| {
            self.processes
                .get(&address)
                .is_none_or(|it| it.runs_at(next))
        };
        self.network.has_arrivals(runs)
    }

    fn step(&mut self, is_urgent: bool, work: impl Future<Output = ()>) {
        let is_short = is_urgent || self.is_in_transit();
        self.now += if is_short {
            TRANSIT_STEP
        } else {
            self.idle_step
        };
        let (now, processes) = (self.now, &mut self.processes);
        let runs = |address| processes.get(&address).is_none_or(|it| it.runs_at(now));
        let mut arrivals = self.network.take_arrivals(runs);
        for (address, process) in processes {
            let packets = arrivals.remove(address).unwrap_or_default();
            if !process.runs_at(now) {
                process.has_stalled = true;
            } else if !packets.is_empty() || now >= process.reached + self.idle_step {
                process.take_turn(now, packets, ready(()));
            }
        }
        let packets = arrivals.remove(&CLIENTS).unwrap_or_default();
        if is_urgent || !packets.is_empty() || now >= self.clients.reached + self.idle_step {
            self.clients.take_turn(now, packets, work);
        }
    }
}

impl Process {
    fn new(
        name: &str,
        address: IpAddr,
        now: Duration,
        network: &Network,
        servers: &Arc<dyn OutsideServers>,
    ) -> Result<Self> {
        let shared = Arc::new(std::sync::OnceLock::<Arc<Host>>::new());
        let of_threads = shared.clone();
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(move || set_host(of_threads.get().map(|it| it.clone() as _)))
            .build()?;
        let host = shared.get_or_init(|| {
            Arc::new(Host {
                name: name.to_owned(),
                address,
                started_at: runtime.block_on(async { Instant::now() }),
                started_after: now,
                random: SeededRandom::new(name, now.as_millis() as u64).into(),
                network: network.clone(),
                servers: servers.clone(),
            })
        });
        Ok(Self {
            host: host.clone(),
            runtime: Some(runtime),
            reached: now,
            pace: (Pace::Normal, now),
            has_stalled: false,
        })
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("the process is running")
    }

    fn runs_at(&self, now: Duration) -> bool {
        match self.pace {
            (Pace::Normal, _) => true,
            (Pace::Slow(stall), since) => {
                (now - since).as_millis() % (stall + BURST).as_millis() >= stall.as_millis()
            }
            (Pace::Frozen, _) => false,
        }
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        set_host(Some(self.host.clone()));
        let output = self.runtime().block_on(work);
        set_host(None);
        output
    }

    /// Runs the process's tasks, and `work` beside them, until its clock shows `now`. The packets
    /// arrive just before that.
    fn take_turn(&mut self, now: Duration, packets: Vec<Packet>, work: impl Future<Output = ()>) {
        let end = self.host.started_at + (now - self.host.started_after);
        let (arrival, has_stalled) = (end - TRANSIT_STEP, std::mem::take(&mut self.has_stalled));
        let turn = async {
            if !has_stalled && !packets.is_empty() {
                sleep_until(arrival).await;
            }
            packets.into_iter().for_each(Packet::deliver);
            if has_stalled {
                advance(arrival.saturating_duration_since(Instant::now())).await;
            }
            sleep_until(end).await;
        };
        let work = async {
            work.await;
            pending::<()>().await;
        };
        self.block_on(async { _ = select(pin!(work), pin!(turn)).await });
        self.reached = now;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        set_host(Some(self.host.clone()));
        drop(self.runtime.take());
        set_host(None);
    }
}

/// The wall clock's time, `after` the start of the simulation.
fn system_time(after: Duration) -> SystemTime {
    SystemTime::UNIX_EPOCH + START + after
}

/// The time since the start of the simulation, by the clock of the process that this thread belongs
/// to.
pub(crate) fn elapsed() -> Duration {
    darner_service::clock::unix_time().saturating_sub(START)
}
