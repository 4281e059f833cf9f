//! Random histories of an aged cluster, which end in a registry outage.
//!
//! The property: if the cluster holds all of a public image, every node can pull it during an outage, by tag and by digest.
//! That includes a node that joins during the outage, and mirrors that restart in it. A tag resolves to the digest that the
//! registry last named for a client's pull. Private content is never served, nor what the registry has refused or deleted once
//! a pull or a renewal could have seen that. A round of renewals sends no `GET` of a manifest, and at most two `HEAD`s for each
//! name and holder, a seed included. Each refusal may cost a probe. The round that finds a withdrawal may cost more.
//!
//! Some images are private from the start. While the registry answers, no client gets them without a login. While it is down, a
//! node that lists them in `open_in_outage` gets those that a listing node holds, and no other node does. With a manager,
//! `darner images --outage` predicts the outage, and each of its "yes" must hold.
//!
//! A seed draws a [`history`] of two weeks, and the [`model`] adds what is expected. [`replay`] carries it out on real
//! processes with a fake clock.
//!
//! A history takes over a minute, so there is one for every fifty of `DARNER_RANDOM_RUNS`. `DARNER_RANDOM_SEED` runs one seed
//! alone.

mod event;
mod forecast;
mod history;
mod model;
mod nodes;
mod registry;
mod replay;
mod runtime;

use std::fmt::Write as _;
use std::time::SystemTime;

use anyhow::{Result, ensure};
use darner_e2e::machine;
use darner_e2e::scene::{self, Scene};

use event::{Opening, Topology};
use replay::HistoryReplay;

/// Each seed belongs to one of these, by its remainder.
const TOPOLOGIES: [Topology; 3] = [
    Topology::WithSeed,
    Topology::WithoutSeeds,
    Topology::WithoutServers,
];
/// Nine seeds in a row have each of these with each topology.
const OPENINGS: [Opening; 3] = [Opening::Everywhere, Opening::Nowhere, Opening::OnSomeNodes];
const RUNS_PER_HISTORY: u64 = 50;

fn run_histories(topology: Topology) -> Result<()> {
    let runs = machine::number_setting("DARNER_RANDOM_RUNS")?.unwrap_or(0);
    let count = (runs / RUNS_PER_HISTORY).max(TOPOLOGIES.len() as u64);
    let replayed = machine::number_setting("DARNER_RANDOM_SEED")?;
    let seeds = replayed.map_or(0..count, |seed| seed..seed + 1);
    let seeds = seeds.filter(|seed| TOPOLOGIES[*seed as usize % TOPOLOGIES.len()] == topology);
    // A long run goes on after a failure, so that it shows all of them.
    let has_failed = |seed: &u64| {
        let test = async |scene: &Scene| run_history(scene, *seed, topology).await;
        std::panic::catch_unwind(|| scene::run(&format!("aged_{seed}"), test)).is_err()
    };
    let failed: Vec<_> = seeds.filter(has_failed).collect();
    ensure!(failed.is_empty(), "these seeds have failed: {failed:?}");
    Ok(())
}

async fn run_history(scene: &Scene, seed: u64, topology: Topology) -> Result<()> {
    let opening = OPENINGS[(seed / 3 + seed) as usize % OPENINGS.len()];
    let mut replay = HistoryReplay::start(scene, topology, opening).await?;
    let (mut story, mut failures) = (String::new(), 0);
    for event in history::draw(seed, topology, opening) {
        // The time that the nodes' logs have.
        let time = humantime::format_rfc3339_millis(SystemTime::now() + replay.clock_ahead());
        writeln!(story, "{time} {event}")?;
        let outcome = replay.apply(&event).await;
        let cannot_go_on = outcome.is_err();
        for failure in outcome.unwrap_or_else(|error| vec![format!("{error:#}")]) {
            writeln!(story, "    FAILED: {failure}")?;
            failures += 1;
        }
        if cannot_go_on {
            break;
        }
    }
    ensure!(
        failures == 0,
        "{story}{failures} failures with DARNER_RANDOM_SEED={seed} ({topology:?}, {opening:?})"
    );
    Ok(())
}

/// On a busy machine, nodes miss their deadlines for the records of peers.
mod timed {
    use super::*;

    #[test]
    #[ignore = "./test extended: needs faketime"]
    fn held_images_outlast_an_outage_with_a_seed() -> Result<()> {
        run_histories(Topology::WithSeed)
    }

    #[test]
    #[ignore = "./test extended: needs faketime"]
    fn held_images_outlast_an_outage_without_seeds() -> Result<()> {
        run_histories(Topology::WithoutSeeds)
    }

    #[test]
    #[ignore = "./test extended: needs faketime"]
    fn held_images_outlast_an_outage_without_servers() -> Result<()> {
        run_histories(Topology::WithoutServers)
    }
}
