//! Several managers share one PostgreSQL. One is killed while many jobs run, and the remaining
//! manager finishes them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::postgres::Postgres;
use darner_e2e::cluster::{mirror_settings, node};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::{Darner, TestSettings, field, messages};
use darner_e2e::network::balancer::Balancer;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use serde_json::Value;

/// Jobs that are running when a manager dies.
const JOBS: usize = 20;
/// Slow enough that no job finishes before the kill.
const SLOW_RATE: u64 = 2 << 20;

async fn manager(scene: &Scene, name: &str) -> Result<Darner> {
    let url = scene.path("postgres-url").display().to_string();
    let settings = node(scene, name)?
        .set("manager.listen", "127.0.0.1:0")
        .set("manager.api_listen", "127.0.0.1:0")
        .set("manager.postgres_url_file", url);
    Darner::start(scene, name, "manager", &settings).await
}

fn member(scene: &Scene, balancer: &Balancer, role: &str, settings: TestSettings) -> TestSettings {
    let token = scene.path(format!("{role}.token"));
    settings
        .set("manager.address", format!("https://{}", balancer.address()))
        .set("identity.token_file", token.display().to_string())
}

async fn nodes(scene: &Scene, upstream: &TestUpstream, balancer: &Balancer) -> Result<Vec<Darner>> {
    let mut nodes = Vec::new();
    for (name, role) in [
        ("seed-1", "seed"),
        ("seed-2", "seed"),
        ("mirror-1", "mirror"),
        ("mirror-2", "mirror"),
    ] {
        let settings = mirror_settings(scene, upstream, name)?.set("mirror.role", role);
        let settings = member(scene, balancer, role, settings);
        nodes.push(Darner::start(scene, name, "mirror", &settings).await?);
    }
    Ok(nodes)
}

/// Points later commands at this manager.
fn log_in_at(scene: &Scene, manager: &Darner) -> Result<()> {
    let path = scene.path("login.json");
    let mut login: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    login["manager"] = manager.url("api")?.into();
    Ok(std::fs::write(&path, login.to_string())?)
}

/// How often each job was started on a node, according to its log.
fn job_starts(node: &Darner) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for message in messages(&node.output()) {
        if field(&message, "message") == Some("preheating")
            && let Some(job) = field(&message, "job")
        {
            *counts.entry(job.to_owned()).or_default() += 1;
        }
    }
    counts
}

#[test]
#[ignore = "./test extended: needs PostgreSQL"]
fn jobs_of_a_killed_manager_finish_and_run_once() {
    scene::run("replicas_killed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let postgres = Postgres::start().await?;
        std::fs::write(scene.path("postgres-url"), postgres.url())?;
        let mut one = manager(scene, "one").await?;
        let other = manager(scene, "other").await?;
        operator::set_up(scene, &one)?;
        for role in ["seed", "mirror", "scheduler"] {
            one.join_token(role)?;
        }
        let backends = vec![one.address("manager")?, other.address("manager")?];
        let balancer = Balancer::start(backends).await?;
        let settings = node(scene, "scheduler")?.set("scheduler.listen", "127.0.0.1:0");
        let settings = member(scene, &balancer, "scheduler", settings);
        let scheduler = Darner::start(scene, "scheduler", "scheduler", &settings).await?;
        let nodes = nodes(scene, &upstream, &balancer).await?;
        wait::until("every node to connect to the scheduler", async || {
            let metrics = scheduler.metrics().await.ok()?;
            (metrics.sum("darner_scheduler_hosts", "") == 4.0).then_some(())
        })
        .await?;
        let lists_all_nodes =
            async || (run_json(scene, &["nodes"]).ok()?.as_array()?.len() == 5).then_some(());
        for manager in [&one, &other] {
            log_in_at(scene, manager)?;
            wait::until("every manager to know of every node", lists_all_nodes).await?;
        }

        upstream.throttle(Some(SLOW_RATE));
        let images = &upstream.images;
        let mut ids = Vec::new();
        for number in 0..JOBS {
            log_in_at(scene, if number % 2 == 0 { &one } else { &other })?;
            let image = [&images.middle, &images.multi, &images.tiny][number % 3];
            let to = ["nodes", "seeds"][number % 2];
            let job = run_json(scene, &["preheat", &image.reference(NAME), "--to", to])?;
            ids.push(job["id"].as_str().context("no id")?.to_owned());
        }
        let has_progress = async || {
            let job = run_json(scene, &["job", "show", &ids[0]]).ok()?;
            let items = job["items"].as_array()?.iter();
            let bytes: u64 = items.filter_map(|item| item["bytes"].as_u64()).sum();
            (bytes > 0 && job["phase"] == "running").then_some(())
        };
        wait::until("progress", has_progress).await?;
        one.kill()?;
        log_in_at(scene, &other)?;
        upstream.throttle(None);
        for id in &ids {
            let finished = run_darner(scene, &["job", "wait", id, "-o", "json"], "")?;
            let job: Value = serde_json::from_slice(&finished.stdout)?;
            ensure!(job["phase"] == "done", "{job}");
            for item in job["items"].as_array().context("no items")? {
                ensure!(item["attempt"] == 1, "{job}");
            }
        }
        for node in &nodes {
            let starts = job_starts(node);
            ensure!(!starts.is_empty(), "{} did nothing", node.name());
            let repeated: Vec<_> = starts.iter().filter(|(_, times)| **times != 1).collect();
            ensure!(repeated.is_empty(), "{}: {repeated:?}", node.name());
        }
        for image in [&images.middle, &images.tiny] {
            upstream.check_read_once(image)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs PostgreSQL"]
fn a_manager_follows_a_failover_to_another_host_of_its_url() {
    scene::run("replicas_failover", async |scene| {
        let mut primary = Postgres::start().await?;
        let standby = primary.standby().await?;
        let hosts = [standby.host(), primary.host()].join(",");
        let url = format!("postgres://darner@{hosts}/postgres?target_session_attrs=read-write");
        std::fs::write(scene.path("postgres-url"), url)?;
        let manager = manager(scene, "manager").await?;
        manager.join_token("mirror")?;
        primary.pause().await?;
        let has_logged = |what| manager.output().contains(what);
        wait::until_true("the failure", || has_logged("the database cannot be used")).await?;
        standby.promote().await?;
        wait::until_true("a write", || has_logged("database works again")).await?;
        manager.join_token("seed").map(drop)
    });
}
