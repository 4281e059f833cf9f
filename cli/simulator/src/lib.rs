//! The simulator behind `darner simulate`. It runs the production state machines of scheduler and
//! mirrors over a model network, and shows how close a cluster of any size comes to the theoretical
//! limit, and what faults cost.
//!
//! The model feeds events to `darner_scheduler::swarm` and to the mirror's sessions, downloads and
//! uploads, and carries out their actions as the drivers do. It decides nothing itself. Hashing,
//! signing, TCP and disks are modelled only as rates, windows and latencies, so a result rates the
//! decisions and is not an exact forecast.
//!
//! All randomness comes from `--seed`: the same flags give the same result, bit for bit.
//!
//! Transfers share a link in chunks of 256 KiB, each with a window of 1.5 MiB. Every hash counts as
//! signed by the node that read the piece upstream. With `--upstream-queue`, transfers that share
//! that link lose one chunk in 40, and then wait for up to four times the queue's delay.

mod build;
mod control_plane;
mod count;
mod download;
mod exchange;
mod fault;
mod network;
mod node;
mod offer;
mod plan;
mod plot;
mod queue;
mod report;
mod restart;
mod scenario;
mod stall;
mod transfer;
mod uploader;
mod upstream;
mod window;
mod world;
mod zones;

use std::time::Duration;

use tokio::time::Instant;

use plan::SimPlan;
pub use plot::draw;
pub use report::SimReport;
pub use scenario::SimScenario;
use world::World;

/// A run times out after this multiple of the theoretical limit, plus the margin.
const TIMEOUT_FACTOR: f64 = 20.0;
const TIMEOUT_MARGIN: Duration = Duration::from_secs(120);

/// Runs the scenario to its end.
///
/// # Errors
/// The scenario's flags contradict each other.
pub fn simulate(scenario: &SimScenario) -> Result<SimReport, String> {
    let plan = SimPlan::new(scenario)?;
    let stalls: Duration = plan.faults.iter().map(|fault| fault.duration()).sum();
    let timeout = TIMEOUT_MARGIN
        + scenario.join
        + stalls
        + plan.time_of_slow_zone()
        + plan.time_of_slow_clients()
        + Duration::from_secs_f64(plan.bound() * TIMEOUT_FACTOR);
    let began = Instant::now();
    let (mut world, pulls_start) = World::new(plan).map_err(|invalid| invalid.to_string())?;
    world.run(pulls_start.saturating_add(queue::nanos(timeout)));
    Ok(SimReport::new(
        &world,
        pulls_start,
        scenario.seed,
        began.elapsed(),
    ))
}

#[cfg(test)]
mod random_schedules;
#[cfg(test)]
mod tests;
