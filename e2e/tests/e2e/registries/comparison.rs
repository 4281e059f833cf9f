//! A random comparison with the direct pull. A seed draws a registry and a history ([`history`]).
//! Each pull of the history runs without Darner and through it, and [`judge`] compares the answers
//! and the registry's requests. [`exceptions`] bounds how often the judge excuses a difference.
//!
//! `DARNER_RANDOM_RUNS` is the number of seeds. `DARNER_RANDOM_SEED` runs one seed alone, and
//! prints all of its pulls. Each run adds seeds from [`FIRST_HARBOR_SEED`] on, whose registries
//! respond as Harbor does.
//!
//! A pull may cost the registry no more requests than the direct pull, plus the cluster's one read
//! of each layer, plus these:
//!
//! | case | further requests, at most |
//! |---|---|
//! | the check of a tag | one |
//! | a refused or missing tag, which the runtime then tries at the registry | two, and no `GET` of a manifest unless the client sent one |
//! | after a start, a push or a new refusal, the node and the owner learn the challenge and the anonymous answer | ten, for one pull |
//! | a plain `GET` of a refused tag, since the anonymous answer must come before the challenge | four |
//! | a refused name with `public_registry`, or in a repository that has had public images | three anonymous ones, and their tokens |
//! | a 403, a refused login, or Harbor's empty challenge for an unknown project | the same, for a probe |
//! | each 403 for a node's anonymous request | one for `/v2/` |
//! | each empty challenge for such a request | eight for a probe |
//! | with `public_registry`, each 403, and each 401 for a token or a password in a repository that a node holds | eight for a probe |
//! | a node is refused a repository that was public | eight for its probe, for one pull |
//! | an outage has ended | eight for one probe |
//!
//! When a runtime repeats a request after a 401, the mirror asks the registry each time. An answer
//! from a node's memory is excused only for the lifetime of that memory.

mod exceptions;
mod history;
mod judge;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::darner::Darner;
use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
use darner_e2e::registry::comparison::nodes::{ComparedNodes, NodesShape};
use darner_e2e::registry::comparison::registry::{SimulatedRegistry, describe};
use darner_e2e::registry::comparison::runtime::{HostAnswer, RuntimeStep, SimulatedRuntime};
use darner_e2e::registry::comparison::state::{ContentRequest, Wanted};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use tokio::time::Instant;

use exceptions::{ExceptionCounts, RuleException};
use history::{
    DrawnHistory, DrawnPull, FIRST_HARBOR_SEED, HistoryEvent, PARTS, RegistryChange, STABLE,
};
use judge::{ComparedPull, ComparedStep, DELIVERY, GRANT_LIFETIME, PullJudge, Violation};

const DEFAULT_RUNS: u64 = 24;
/// A long run has one seed with a Harbor for every eight other seeds.
const MIN_HARBOR_RUNS: u64 = 12;
/// Each has found a fault, and is part of every run.
const TELLING_SEEDS: [u64; 11] = [24, 120, 206, 226, 246, 317, 365, 547, 588, 600, 676];
/// Each seed belongs to one of these, by its remainder.
const SHAPES: [NodesShape; 3] = [
    NodesShape::Lone,
    NodesShape::WithSeed(2),
    NodesShape::WithoutSeed(2),
];
/// This many seeds use the same nodes, each with its own registry.
const SEEDS_PER_SCENE: usize = 64;
const CONCURRENT_SEEDS: usize = 8;
/// A pull has ended when the registry has had no request for this long.
const QUIET: Duration = Duration::from_millis(50);
/// A node backs off for a minute at most.
const RECOVERY_LIMIT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "./test extended: slow"]
fn a_lone_mirror_gives_what_the_direct_pull_gives() -> Result<()> {
    compare(0)
}

#[test]
#[ignore = "./test extended: slow"]
fn mirrors_with_a_seed_give_what_the_direct_pull_gives() -> Result<()> {
    compare(1)
}

#[test]
#[ignore = "./test extended: slow"]
fn mirrors_without_a_seed_give_what_the_direct_pull_gives() -> Result<()> {
    compare(2)
}

/// A history lasts seconds, so only this test sees nodes at the end of a lifetime.
#[test]
#[ignore = "./test all: waits for five minutes"]
fn nodes_use_no_expired_exception_five_minutes_after_a_history() {
    std::thread::scope(|scope| {
        for (remainder, shape) in SHAPES.into_iter().enumerate() {
            let test = async move |scene: &Scene| {
                let seeds: Vec<_> = (remainder as u64..2 * DEFAULT_RUNS)
                    .step_by(SHAPES.len())
                    .collect();
                let runs = run_seeds(scene, shape, &seeds, Some(GRANT_LIFETIME + DELIVERY)).await?;
                report(scene, &runs, false)
            };
            scope.spawn(move || scene::run(&format!("comparison_later_{remainder}"), test));
        }
    });
}

fn compare(remainder: usize) -> Result<()> {
    let replayed = machine::number_setting("DARNER_RANDOM_SEED")?;
    let runs = machine::number_setting("DARNER_RANDOM_RUNS")?.unwrap_or(DEFAULT_RUNS);
    let drawn = (0..runs).chain(TELLING_SEEDS.into_iter().filter(|seed| *seed >= runs));
    let harbor_runs = MIN_HARBOR_RUNS.max(runs / 8);
    let drawn = drawn.chain(FIRST_HARBOR_SEED..FIRST_HARBOR_SEED + harbor_runs);
    let mut seeds: Vec<_> = replayed.map_or_else(|| drawn.collect(), |seed| vec![seed]);
    seeds.retain(|seed| *seed as usize % SHAPES.len() == remainder);
    // A long run goes on after a failure, so that it shows all of them.
    let mut failed = Vec::new();
    let mut counts = ExceptionCounts::default();
    for seeds in seeds.chunks(SEEDS_PER_SCENE) {
        let name = format!("comparison_from_seed_{}", seeds[0]);
        let outcome = std::panic::catch_unwind(|| {
            scene::run(&name, async |scene| {
                let runs = run_seeds(scene, SHAPES[remainder], seeds, None).await?;
                report(scene, &runs, replayed.is_some())
            })
        });
        match outcome {
            Ok(of_scene) => counts.add(&of_scene),
            Err(_) => failed.push(name),
        }
    }
    // Unlike `eprintln!`, this shows for a test that passes.
    let table = format!("{:?}: {counts}", SHAPES[remainder]);
    std::io::stderr().write_all(table.as_bytes())?;
    ensure!(failed.is_empty(), "these scenes have failed: {failed:?}");
    // A single history may consist of one exception.
    if replayed.is_none() {
        counts.check()?;
    }
    Ok(())
}

/// With `repeat_after`, all pulls run again that long after the histories.
async fn run_seeds(
    scene: &Scene,
    shape: NodesShape,
    seeds: &[u64],
    repeat_after: Option<Duration>,
) -> Result<Vec<SeedRun>> {
    let mut runs = Vec::new();
    for seed in seeds {
        runs.push(SeedRun::start(*seed, shape).await?);
    }
    let registries: Vec<_> = runs.iter().map(|run| &run.registry).collect();
    let mut nodes = ComparedNodes::start(scene, shape, &registries).await?;
    for part in 0..PARTS {
        // All seeds restart the same nodes at the same point, so that a seed behaves the same when
        // it runs alone.
        if part > 0 {
            let node = if part == 1 { 0 } else { nodes.nodes.len() - 1 };
            nodes.restart(node).await?;
            for run in &mut runs {
                run.restarted(nodes.nodes[node].name());
            }
        }
        let played = stream::iter(&mut runs).map(|run| run.play(part, nodes.mirrors()));
        let () = played
            .buffer_unordered(CONCURRENT_SEEDS)
            .try_collect()
            .await?;
    }
    if let Some(pause) = repeat_after {
        tokio::time::sleep(pause).await;
        let repeated = stream::iter(&mut runs).map(|run| run.repeat_pulls(pause, nodes.mirrors()));
        let () = repeated
            .buffer_unordered(CONCURRENT_SEEDS)
            .try_collect()
            .await?;
    }
    let recovered = stream::iter(&runs).map(|run| run.check_recovery(nodes.mirrors()));
    let () = recovered
        .buffer_unordered(SEEDS_PER_SCENE)
        .try_collect()
        .await?;
    Ok(runs)
}

/// An event of a history, as it was played.
struct PlayedEvent {
    summary: String,
    /// The requests of a pull.
    details: String,
    violations: Vec<Violation>,
}

struct SeedRun {
    history: DrawnHistory,
    shape: NodesShape,
    registry: SimulatedRegistry,
    judge: PullJudge,
    played: Vec<PlayedEvent>,
    pulls: Vec<DrawnPull>,
    counts: ExceptionCounts,
}

impl SeedRun {
    async fn start(seed: u64, shape: NodesShape) -> Result<Self> {
        let history = DrawnHistory::draw(seed, shape.mirrors());
        let name = format!("registry-{seed}.test");
        let mut registry = SimulatedRegistry::start(&name, history.state.clone()).await?;
        registry.public_registry = Some(history.public_registry);
        Ok(Self {
            history,
            shape,
            registry,
            judge: PullJudge::default(),
            played: Vec::new(),
            pulls: Vec::new(),
            counts: ExceptionCounts::default(),
        })
    }

    fn restarted(&mut self, node: &str) {
        self.played
            .push(PlayedEvent::plain(format!("{node} restarts")));
    }

    async fn play(&mut self, part: usize, mirrors: &[Darner]) -> Result<()> {
        for event in std::mem::take(&mut self.history.parts[part]) {
            match event {
                HistoryEvent::Pull(pull) => {
                    self.play_pull(&pull, mirrors).await?;
                    self.pulls.push(pull);
                }
                HistoryEvent::Change(change) => {
                    change.apply(&mut self.registry.state());
                    if !matches!(change, RegistryChange::Outage(_) | RegistryChange::Recover) {
                        self.judge.content_changed();
                    }
                    self.played.push(PlayedEvent::plain(change.to_string()));
                }
            }
        }
        Ok(())
    }

    async fn repeat_pulls(&mut self, pause: Duration, mirrors: &[Darner]) -> Result<()> {
        self.played
            .push(PlayedEvent::plain(format!("{pause:?} pass")));
        for pull in std::mem::take(&mut self.pulls).iter().rev() {
            self.play_pull(pull, mirrors).await?;
        }
        Ok(())
    }

    async fn play_pull(&mut self, pull: &DrawnPull, mirrors: &[Darner]) -> Result<()> {
        let mirror = &mirrors[pull.mirror];
        let mut exceptions = self.compare_pull(pull, mirror, false).await?;
        if exceptions.contains(&RuleException::Learning) {
            self.compare_pull(pull, mirror, true).await?;
        }
        // Runtimes retry after each of Harbor's Basic challenges, so there the history decides this
        // share, and no node does.
        if self.history.seed >= FIRST_HARBOR_SEED {
            exceptions.remove(&RuleException::RepeatsAfter401);
        }
        self.counts.add_pull(&exceptions);
        Ok(())
    }

    async fn compare_pull(
        &mut self,
        pull: &DrawnPull,
        mirror: &Darner,
        is_repeated: bool,
    ) -> Result<BTreeSet<RuleException>> {
        let registry = &self.registry;
        let direct_as = |account| {
            let runtime = SimulatedRuntime::direct(registry, account);
            runtime.map(|runtime| runtime.with_style(pull.style))
        };
        let direct_start = registry.request_count();
        let direct_steps = steps_of(pull, direct_as(pull.account)?).await?;
        let start = registry.request_count();
        let runtime = SimulatedRuntime::through(mirror, registry, pull.account)?;
        let began = Instant::now();
        let through = steps_of(pull, runtime.with_style(pull.style)).await?;
        registry.quiet(QUIET).await;
        let log = registry.requests_after(0);

        let mut steps = Vec::new();
        for step in through {
            let direct = match direct_steps.iter().find(|one| one.request == step.request) {
                Some(same) => same.reply.clone(),
                None => direct_as(pull.account)?.ask(&step.request).await.reply,
            };
            let anonymous = match pull.account {
                Some(_) if step.reply.answer != direct.answer => {
                    direct_as(None)?.ask(&step.request).await.reply
                }
                _ => direct.clone(),
            };
            steps.push(ComparedStep {
                step,
                direct,
                anonymous,
            });
        }
        let compared = ComparedPull {
            node: mirror.name(),
            account: pull.account,
            repository: pull.repository,
            public_registry: self.history.public_registry,
            is_ordinary: pull.instead.is_none(),
            is_repeated,
            state: &registry.state().clone(),
            steps: &steps,
            log: &log,
            start,
            began,
            direct: &log[direct_start..start],
        };
        let judgement = self.judge.judge(&compared);
        let mut event = PlayedEvent::of_pull(pull, &compared, judgement.violations);
        if !judgement.exceptions.is_empty() {
            event.summary += &format!(" {:?}", judgement.exceptions);
        }
        self.played.push(event);
        Ok(judgement.exceptions)
    }

    /// The judge excuses a node that backs off. So each must come back and see a push.
    async fn check_recovery(&self, mirrors: &[Darner]) -> Result<()> {
        let seed = self.history.seed;
        let image = SimulatedImage::new("last", &[layer(seed << 16 | 0xffff, 2048)]);
        let account = {
            let mut state = self.registry.state();
            RegistryChange::Recover.apply(&mut state);
            state.revoked.clear();
            state.push_public(STABLE, "v1", &image);
            state.challenges_all.then_some("alice")
        };
        for mirror in mirrors {
            let what = format!(
                "{} to see a push after the history of seed {seed}",
                mirror.name()
            );
            wait::until_within(RECOVERY_LIMIT, &what, async || {
                let mut runtime =
                    SimulatedRuntime::through(mirror, &self.registry, account).ok()?;
                let reply = runtime.resolve(STABLE, &Wanted::tag("v1")).await.reply;
                let is_new = reply.answer == HostAnswer::Content(image.digest);
                if !is_new {
                    tokio::time::sleep(5 * QUIET).await;
                }
                is_new.then_some(())
            })
            .await?;
        }
        Ok(())
    }

    /// The registry and the first `end` events, with the requests of those from `detailed` on.
    fn describe(&self, detailed: usize, end: usize) -> String {
        let (seed, shape) = (self.history.seed, self.shape);
        let registry = self.history.describe_registry();
        let mut text =
            format!("DARNER_RANDOM_SEED={seed}, {shape:?}\nregistry: {registry}\nhistory:\n");
        for (number, event) in self.played[..end].iter().enumerate() {
            text += &format!("{number:>3} {}\n", event.summary);
            for Violation { kind, detail } in &event.violations {
                text += &format!("    WRONG {kind} ({detail})\n");
            }
            if number >= detailed {
                text += &event.details;
            }
        }
        self.history.with_labels(text)
    }
}

async fn steps_of(pull: &DrawnPull, mut runtime: SimulatedRuntime) -> Result<Vec<RuntimeStep>> {
    let Some(wanted) = &pull.instead else {
        return Ok(runtime.pull(pull.repository, &pull.name).await?.steps);
    };
    let mut steps = vec![runtime.resolve(pull.repository, &pull.name).await];
    let request = ContentRequest::new(Method::GET, pull.repository, wanted.clone());
    steps.push(runtime.ask(&request).await);
    Ok(steps)
}

impl PlayedEvent {
    fn plain(summary: String) -> Self {
        Self {
            summary,
            details: String::new(),
            violations: Vec::new(),
        }
    }

    fn of_pull(pull: &DrawnPull, compared: &ComparedPull<'_>, violations: Vec<Violation>) -> Self {
        let steps = compared.steps;
        let failed = steps.iter().find(|one| one.step.digest().is_none());
        let outcome = failed.or(steps.first()).map(|one| &one.step);
        let outcome = outcome.map_or_else(String::new, |step| match &step.last().answer {
            HostAnswer::Content(digest) if step.reply.has_warning => {
                format!("{digest} with a Warning")
            }
            HostAnswer::Content(digest) => digest.to_string(),
            other => format!("{other:?}"),
        });
        let mut details = "    the mirror's answers, with all their statuses:\n".to_owned();
        for ComparedStep { step, direct, .. } in steps {
            details += &format!("      {step}\n");
            if step.reply.answer != direct.answer {
                details += &format!("        without Darner: {direct}\n");
            }
        }
        let through = &compared.log[compared.start..];
        for (how, requests) in [("without", compared.direct), ("with", through)] {
            let count = requests.len();
            details += &format!("    the registry's {count} requests {how} Darner:\n");
            details += &describe(requests);
        }
        Self {
            summary: format!("{pull}: {outcome}"),
            details,
            violations,
        }
    }
}

/// Prints the shortest history of each kind of violation, and fails with their list.
fn report(scene: &Scene, runs: &[SeedRun], is_replay: bool) -> Result<ExceptionCounts> {
    let mut counts = ExceptionCounts::default();
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for run in runs {
        for (number, event) in run.played.iter().enumerate() {
            for violation in &event.violations {
                kinds
                    .entry(&violation.kind)
                    .or_default()
                    .push((number, run));
            }
        }
        counts.add(&run.counts);
        let whole = run.describe(0, run.played.len());
        std::fs::write(scene.path(format!("seed-{}.txt", run.history.seed)), &whole)?;
        if is_replay {
            eprintln!("{whole}");
        }
    }
    let mut summary = String::new();
    for (kind, found) in &kinds {
        let shortest = found.iter().min_by_key(|(number, _)| *number);
        if let Some((number, run)) = shortest.filter(|_| !is_replay) {
            eprintln!("=== {kind}\n{}", run.describe(*number, number + 1));
        }
        let seeds: BTreeSet<_> = found.iter().map(|(_, run)| run.history.seed).collect();
        summary += &format!("\n  {kind}: {} seeds {seeds:?}", seeds.len());
    }
    let pulls = counts.pulls();
    let counted = pulls - counts.uses(RuleException::UncountedRequests);
    let totals = format!(
        "{} seeds, {pulls} pulls, requests counted for {counted}",
        runs.len()
    );
    ensure!(
        kinds.is_empty(),
        "pulls differ from the direct pull ({totals}); the scene's seed-N.txt has all requests of a seed:{summary}"
    );
    // Nodes that fail all the time are excused all the time.
    ensure!(
        is_replay || counted * 4 >= pulls,
        "too few pulls were comparable: {totals}"
    );
    Ok(counts)
}
