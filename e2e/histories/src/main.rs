//! Random histories of a whole cluster, in one process and on a simulated clock.
//!
//! A seed draws a [`history`]: nodes pull, come and go for some days, and then the registries fail. [`replay`] carries it out
//! on the real code of mirrors, seeds, schedulers and gossip, in a [`simulation`]. The [`model`] states what clients must get
//! and must not get. The forecast of `darner images --outage` must agree with both.
//!
//! A round of renewals sends no `GET` of a manifest, and at most two `HEAD`s for each name and holder, seeds included, or three if the tag has moved. Each
//! refusal may cost a probe. The round that finds a withdrawal may cost more. A private repository costs nothing, or one request if
//! a runtime had it before its mirror.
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
mod model;
mod nodes;
mod registry;
mod replay;
mod report;
mod runtime;
mod simulation;

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use anyhow::{Result, anyhow, ensure};
use darner_e2e::machine::number_setting;

/// The binary's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// As many as two cores run in half a minute.
const DEFAULT_COUNT: u64 = 6;

#[test]
fn random_histories_keep_the_promises() -> Result<()> {
    let seeds = match number_setting("DARNER_RANDOM_SEED")? {
        Some(seed) => seed..seed + 1,
        None => {
            let first = number_setting("DARNER_FIRST_HISTORY")?.unwrap_or(0);
            first..first + number_setting("DARNER_HISTORY_COUNT")?.unwrap_or(DEFAULT_COUNT)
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
                .map(|it| (it, run_seed(it))),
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
fn a_private_tag_resolves_to_its_newest_image_among_many_holders() -> Result<()> {
    report::run(&history::crowded(event::Access::Listed))
}

#[test]
fn a_public_tag_resolves_to_its_newest_image_among_many_holders() -> Result<()> {
    report::run(&history::crowded(event::Access::Public))
}

#[test]
fn a_listed_image_opens_if_the_registry_hangs_before_its_challenge() -> Result<()> {
    report::run(&history::without_challenge(event::Topology::OneSeed))?;
    report::run(&history::without_challenge(event::Topology::WithoutSeeds))
}

#[test]
fn a_seed_learns_a_tag_that_has_moved_during_its_pause() -> Result<()> {
    report::run(&history::beside_paused_seed())
}

#[test]
fn seeds_that_have_found_a_fault_keep_the_promises() {
    run_situations(&[
        (
            3030,
            "a seed still waits for a request from an earlier outage",
        ),
        (
            3141,
            "a node knows one public manifest of a registry that refuses everyone",
        ),
        (3652, "a tag needs the verdict on a hanging registry"),
        (
            5936,
            "a mirror overtakes a slow seed behind a gateway without a route",
        ),
    ]);
}

#[test]
#[ignore = "./test all: slow"]
fn further_seeds_that_have_found_a_fault_keep_the_promises() {
    run_situations(&[
        (
            5265,
            "a failing registry refuses a token that it has just issued",
        ),
        (
            5568,
            "a seed that has missed a pull returns between two pings",
        ),
        (
            5973,
            "the only holder stalls for longer than a ping may take",
        ),
        (
            6324,
            "a gateway finds its route between a 404 and the probe",
        ),
        (
            6648,
            "the only holder of an earlier image has seen its tag refused",
        ),
        (7264, "a token service hangs after the manifests have"),
        (
            10177,
            "a holder's probe ends before the second request of a pull",
        ),
        (
            13008,
            "a node holds only a deleted image of a repository that turns private",
        ),
        (
            14468,
            "a seed without records renews a tag behind a gateway without a route",
        ),
        (
            14774,
            "the second seed stalls while the first passes on a tag",
        ),
        (17114, "the seeds miss the first refusal of a deleted image"),
        (
            19893,
            "a failing registry refuses an owner that has no record",
        ),
        (21172, "an emptied seed learns a tag that has moved on"),
        (
            22503,
            "the only holder stalls during a download at a hanging registry",
        ),
        (
            22990,
            "the second seed misses that a repository has turned private",
        ),
        (
            23328,
            "the only holder of a private layer announces it late",
        ),
        (
            24583,
            "a read of a manifest still hangs when the registry fails at once",
        ),
        (
            24775,
            "a former owner misses that a repository has turned private",
        ),
        (
            27029,
            "a node is asked while it records that a tag has moved",
        ),
    ]);
}

fn run_situations(situations: &[(u64, &str)]) {
    for (seed, situation) in situations {
        assert!(run_seed(*seed), "seed {seed}: {situation}");
    }
}

/// Returns whether it has passed. A failure is printed at once.
fn run_seed(seed: u64) -> bool {
    let outcome = catch_unwind(|| report::run(&history::draw(seed)));
    let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the history has panicked")));
    outcome
        .inspect_err(|error| println!("seed {seed}: {error:#}\n"))
        .is_ok()
}
