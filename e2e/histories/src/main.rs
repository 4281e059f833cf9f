//! Random histories of a whole cluster, in one process and on a simulated clock.
//!
//! A seed draws a [`history`]: nodes pull, come and go for some days, and then the registries fail.
//! [`replay`] carries it out on the real code of mirrors, seeds, schedulers and gossip, in a
//! [`simulation`]. The [`model`] states what clients must get and must not get. The forecast of
//! `darner images --outage` must agree with both.
//!
//! Each pull follows containerd's steps ([`client`]). The requests of an idle cluster have a limit
//! that does not depend on the number of nodes ([`idle`]).
//!
//! | variable | effect |
//! |---|---|
//! | `DARNER_HISTORY_COUNT`, `DARNER_FIRST_HISTORY` | how many seeds run, and the first of them |
//! | `DARNER_RANDOM_SEED` | runs one seed alone |
//! | `DARNER_HISTORY_LOG` | prints the events, and the nodes' logs with this filter, such as `darner=debug`; `off` gives only the events |
//!
//! A seed fixes the events and the clock. It does not fix the order of tasks within a millisecond.

mod check;
mod client;
mod event;
mod forecast;
mod history;
mod identity;
mod idle;
mod model;
mod nodes;
mod registry;
mod replay;
mod report;
mod runtime;
mod sidecar;
mod simulation;

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use darner_e2e::machine::number_setting;

use history::{History, fixed};

/// The binary's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
fn long_histories_keep_the_promise() -> Result<()> {
    run_seeds(history::draw, 4)
}

#[test]
fn short_histories_keep_the_promise() -> Result<()> {
    run_seeds(history::draw_short, 8)
}

fn run_seeds(draw: fn(u64) -> History, default_count: u64) -> Result<()> {
    let seeds = match number_setting("DARNER_RANDOM_SEED")? {
        Some(seed) => seed..seed + 1,
        None => {
            let first = number_setting("DARNER_FIRST_HISTORY")?.unwrap_or(0);
            first..first + number_setting("DARNER_HISTORY_COUNT")?.unwrap_or(default_count)
        }
    };
    ensure!(!seeds.is_empty(), "DARNER_HISTORY_COUNT must be at least 1");
    // A long run goes on after a failure, so that it shows all of them.
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        Vec::from_iter(
            taken
                .take_while(|it| seeds.contains(it))
                .map(|it| (it, run_seed(draw, it))),
        )
    };
    let cores = thread::available_parallelism()?.get();
    let outcomes: BTreeMap<_, _> = thread::scope(|scope| {
        let threads = Vec::from_iter((0..cores).map(|_| scope.spawn(work)));
        let ended = threads
            .into_iter()
            .map(|it| it.join().expect("each seed catches its panic"));
        ended.flatten().collect()
    });
    println!("seeds {seeds:?}");
    let failed = Vec::from_iter(outcomes.iter().filter(|it| !it.1).map(|it| it.0));
    ensure!(
        failed.is_empty(),
        "these seeds have failed: {failed:?}. To repeat one: DARNER_RANDOM_SEED={} ./test histories",
        failed[0]
    );
    Ok(())
}

#[test]
fn a_brief_failure_brings_no_old_image() -> Result<()> {
    report::run(&fixed::brief_failure_after_push())
}

#[test]
fn a_release_counts_although_its_mirror_was_stopped() -> Result<()> {
    report::run(&fixed::release_past_stopped_mirror(event::Access::Public))?;
    report::run(&fixed::release_past_stopped_mirror(event::Access::Listed))
}

#[test]
fn a_deletion_stands_while_another_mirror_reaches_the_registry() -> Result<()> {
    let mut faults = history::ROUTE_FAULTS.into_iter();
    faults.try_for_each(|it| report::run(&fixed::deleted_while_failing_for_holder(it)))
}

#[test]
fn layers_do_not_wait_for_a_cache_that_hangs() -> Result<()> {
    report::run(&fixed::moved_behind_hanging_cache())
}

#[test]
fn a_listed_tag_does_not_step_back_after_a_403_for_the_mirror() -> Result<()> {
    report::run(&fixed::moved_while_mirrors_are_refused())
}

#[test]
fn a_gateways_404_does_not_show_which_names_were_refused_before() -> Result<()> {
    report::run(&fixed::refused_before_gateway_fails())
}

#[test]
fn a_node_waits_for_a_holder_whose_probe_ends_late() -> Result<()> {
    for (outage, stall_ms) in [
        (event::OutageKind::StorageHangs, 1100),
        (event::OutageKind::TokenServiceHangs, 1700),
    ] {
        report::run(&fixed::beside_slow_holder(
            outage,
            Duration::from_millis(stall_ms),
        ))?;
    }
    Ok(())
}

#[test]
fn the_previous_image_of_a_disputed_tag_is_renewed() -> Result<()> {
    report::run(&fixed::previous_image_after_direct_pull())
}

#[test]
fn a_private_tag_resolves_to_its_newest_image_among_many_holders() -> Result<()> {
    report::run(&fixed::crowded(event::Access::Listed))
}

#[test]
fn a_public_tag_resolves_to_its_newest_image_among_many_holders() -> Result<()> {
    report::run(&fixed::crowded(event::Access::Public))
}

#[test]
fn a_listed_image_opens_if_the_registry_hangs_before_its_challenge() -> Result<()> {
    report::run(&fixed::without_challenge(event::Topology::OneSeed))?;
    report::run(&fixed::without_challenge(event::Topology::WithoutSeeds))
}

#[test]
fn a_registry_that_refuses_everyone_withdraws_nothing_at_a_node_that_is_cut_off() -> Result<()> {
    report::run(&fixed::refused_while_cut_off())
}

#[test]
fn a_lost_database_withdraws_nothing_whose_holder_is_cut_off() -> Result<()> {
    report::run(&fixed::refused_without_holder())
}

#[test]
fn a_seed_learns_a_tag_that_has_moved_during_its_pause() -> Result<()> {
    report::run(&fixed::beside_paused_seed())
}

#[test]
fn owners_learn_a_tag_that_was_pulled_during_a_partition() -> Result<()> {
    report::run(&fixed::after_short_partition())
}

#[test]
fn a_mirror_without_a_route_withholds_what_another_has_seen_deleted() -> Result<()> {
    report::run(&fixed::deleted_beside_lost_route())
}

#[test]
fn a_slow_registrys_refusal_stands() -> Result<()> {
    for topology in [event::Topology::WithoutSeeds, event::Topology::TwoSeeds] {
        report::run(&fixed::deleted_at_slow_registry(topology))?;
    }
    Ok(())
}

#[test]
fn a_moved_tag_arrives_if_each_response_comes_in_time() -> Result<()> {
    report::run(&fixed::moved_at_slow_registry())
}

#[test]
fn layers_do_not_wait_for_a_route_that_the_tag_has_lacked() -> Result<()> {
    report::run(&fixed::new_image_after_lost_route())
}

/// Returns whether it has passed. A failure is printed at once.
fn run_seed(draw: fn(u64) -> History, seed: u64) -> bool {
    let outcome = catch_unwind(|| report::run(&draw(seed)));
    let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the history has panicked")));
    outcome
        .inspect_err(|error| println!("seed {seed}: {error:#}\n"))
        .is_ok()
}
