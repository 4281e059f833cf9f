//! In a company's network, no pull is worse for Darner. containerd pulls through the CRI in each
//! [`Environment`], first directly and then with Darner installed:
//!
//! - What works directly works with Darner, after one wait at most. So does what only Darner can
//!   reach.
//! - What is refused directly is refused with Darner, and an error still names its cause.
//! - Each layer leaves the registry once. Only where mirrors cannot help may `darner status` say
//!   why not.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use darner_e2e::clients::containerd::ContainerdLogin;
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::system::Release;
use darner_e2e::cluster::TestCluster;
use darner_e2e::commands::operator;
use darner_e2e::network::environments::registry::{LOGIN, PushedImage, UNAPPROVED};
use darner_e2e::network::environments::site::{self, CompanyNode, CompanySite};
use darner_e2e::network::environments::{
    Environment, Firewall, LoginKind, NodeFiles, Obstacle, RegistryKind, Sides, pairs,
};
use darner_e2e::registry::quirks::RecordedWaits;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule};
use darner_e2e::wait::{self, check_time};
use darner_e2e::{darner, machine, process};
use futures_util::future::try_join_all;
use http::StatusCode;
use tokio::time::Instant;

/// Many, so that a wait for each layer stands out. Much smaller private layers would not be shared.
const LAYERS: [usize; 12] = [64 << 10; 12];
/// With the samples by which each node checks access to a private layer.
const ONE_COPY: f64 = 1.25;
/// A mirror's `first_byte_timeout`.
const ONE_WAIT: Duration = Duration::from_secs(10);
/// Less than a mirror waits for a connection.
const NO_WAIT: Duration = Duration::from_secs(3);
/// The scheduler backs off for 1.5 s while both seeds fail the manifest, and again for the first
/// layers. Then it prefers mirrors.
const FAILING_SEEDS: Duration = Duration::from_secs(3);

const ONLY_RUNTIME_HAS_PROXY: Environment = Environment {
    proxy: Sides::Runtime,
    firewall: Firewall::Drops,
    ..Environment::PLAIN
};
const ONLY_DARNER_HAS_PROXY: Environment = Environment {
    proxy: Sides::Darner,
    firewall: Firewall::Refuses,
    ..Environment::PLAIN
};
const UNKNOWN_AUTHORITY: Environment = Environment {
    authority: Sides::Neither,
    registry: RegistryKind::Internal,
    ..Environment::PLAIN
};
const OWN_GITLAB: Environment = Environment {
    login: LoginKind::TokensElsewhere,
    is_private: true,
    files: NodeFiles::HostsFile,
    ..UNKNOWN_AUTHORITY
};
const DEFAULT_AUTHORITY: Environment = Environment {
    files: NodeFiles::DefaultAuthority,
    has_seeds: false,
    ..UNKNOWN_AUTHORITY
};
const COMPANY_CACHE: Environment = Environment {
    registry: RegistryKind::DockerHub,
    files: NodeFiles::Cache,
    ..Environment::PLAIN
};
const IN_THE_GATE: [Environment; 3] = [ONLY_RUNTIME_HAS_PROXY, ONLY_DARNER_HAS_PROXY, OWN_GITLAB];
/// Common environments that take more than two values to describe.
const COMMON: [Environment; 3] = [UNKNOWN_AUTHORITY, DEFAULT_AUTHORITY, COMPANY_CACHE];

fn compare(name: &str, environment: Environment, release: Release) {
    site::run(name, environment, async |site| {
        let outcome = compare_pulls(site, release).await;
        outcome.with_context(|| format!("{release:?}, {environment:?}"))
    });
}

async fn compare_pulls(site: &CompanySite<'_>, release: Release) -> Result<()> {
    let (environment, registry) = (site.environment, &site.registry);
    let nodes = site.nodes(release, 2).await?;
    let [control, image] = ["team/control", "team/app"].map(|name| registry.push(name, &LAYERS));
    let (direct, direct_time) = pull(site, &nodes[0], &control).await;
    let of_runtime = environment.obstacle(Sides::Runtime);
    check_outcome(direct, of_runtime.as_slice()).context("the direct pull")?;
    if of_runtime.is_none() {
        check_refusals(site, &nodes[0], &control)
            .await
            .context("without Darner")?;
    }

    let cluster = site.install(&nodes).await?;
    let of_darner = environment.obstacle(Sides::Darner);
    let obstacles = of_runtime
        .zip(of_darner)
        .map_or(Vec::new(), |(one, other)| vec![one, other]);
    let others: Vec<_> = cluster
        .seeds
        .iter()
        .chain(&cluster.mirrors)
        .chain([&cluster.scheduler])
        .collect();
    for (what, node, wait) in [
        ("the first node's pull", 0, ONE_WAIT),
        ("its second pull", 0, Duration::ZERO),
        ("the next node's pull", 1, ONE_WAIT),
    ] {
        let pull = pull(site, &nodes[node], &image);
        let ((outcome, time), waits) =
            RecordedWaits::during(&[&cluster.mirrors[node]], &others, pull).await?;
        eprintln!("{what} took {time:.1?}, and the direct one {direct_time:.1?}");
        check_outcome(outcome, &obstacles).context(what)?;
        check_time(time, 2 * direct_time + NO_WAIT + wait).context(what)?;
        // Only a mirror that meets an obstacle needs its one wait. A pull from the company's cache
        // may bypass the mirror.
        if of_darner.is_none() && !wait.is_zero() && environment.files != NodeFiles::Cache {
            let needed = if environment.has_seeds_without_authority() {
                FAILING_SEEDS
            } else {
                Duration::ZERO
            };
            waits.check(needed).context(what)?;
        }
    }
    if obstacles.is_empty() {
        check_refusals(site, &nodes[1], &image).await?;
    }

    let copies = registry.copies(&image);
    if environment.files == NodeFiles::Cache {
        let requests = registry.requests_past_the_cache();
        ensure!(requests == 0, "{requests} requests went past the cache");
        if copies >= ONE_COPY {
            check_status(site, &cluster, &["hosts.toml", "cache"]).await?;
        }
    } else if of_darner == Some(Obstacle::Name)
        && of_runtime.is_some()
        && matches!(
            environment.registry,
            RegistryKind::Unnamed | RegistryKind::Internal
        )
    {
        // To a mirror this looks like a user's typing error, which is no problem of the node.
        check_only_pulls_say_why(site, &cluster).await?;
    } else if let Some(obstacle) = of_darner {
        check_status(site, &cluster, words_for(obstacle)).await?;
    } else {
        ensure!(copies < ONE_COPY, "two nodes cost {copies:.2} copies");
    }
    for node in cluster.seeds.iter().chain(&cluster.mirrors) {
        ensure!(
            !node.output().contains(LOGIN.1),
            "{} logs the password",
            node.name()
        );
    }
    Ok(())
}

fn login(site: &CompanySite<'_>) -> ContainerdLogin<'static> {
    site.environment.is_private.then_some(LOGIN)
}

async fn pull(
    site: &CompanySite<'_>,
    node: &CompanyNode,
    image: &PushedImage,
) -> (Result<()>, Duration) {
    let started = Instant::now();
    let pulled = node.containerd.pull_as(&image.reference, login(site)).await;
    let checked = pulled.and_then(|id| {
        ensure!(
            id == image.content.config.to_string(),
            "{id} is another image"
        );
        Ok(())
    });
    (checked, started.elapsed())
}

/// containerd's and Darner's words for an obstacle.
fn words_for(obstacle: Obstacle) -> &'static [&'static str] {
    match obstacle {
        Obstacle::Name => &["lookup", "does not resolve"],
        Obstacle::Dropped => &["timed out", "times out", "timeout"],
        Obstacle::Refused => &["connection refused", "connection is refused"],
        Obstacle::Certificate => &["certificate"],
    }
}

/// Without obstacles a pull succeeds. Otherwise its error names one of them.
fn check_outcome(outcome: Result<()>, obstacles: &[Obstacle]) -> Result<()> {
    match outcome {
        _ if obstacles.is_empty() => outcome,
        Ok(()) => bail!("the pull succeeds in spite of {obstacles:?}"),
        Err(error) => {
            let text = format!("{error:#}");
            let mut words = obstacles.iter().flat_map(|obstacle| words_for(*obstacle));
            ensure!(
                words.any(|word| text.contains(word)),
                "the error hides {obstacles:?}: {text}"
            );
            Ok(())
        }
    }
}

/// What the registry or the cache refuses, although the node has pulled `image`.
async fn check_refusals(
    site: &CompanySite<'_>,
    node: &CompanyNode,
    image: &PushedImage,
) -> Result<()> {
    let mut pulls = vec![(format!("{}-missing", image.reference), login(site))];
    if site.environment.is_private {
        let by_digest = format!("{}@{}", image.reference, image.content.digest);
        for reference in [&image.reference, &by_digest] {
            pulls.extend([None, Some((LOGIN.0, "wrong"))].map(|login| (reference.clone(), login)));
        }
    }
    if site.environment.files == NodeFiles::Cache {
        pulls.push((
            site.registry.push(UNAPPROVED, &LAYERS[..1]).reference,
            login(site),
        ));
    }
    let refusals = pulls.iter().map(async |(reference, login)| {
        let pulled = node.containerd.pull_as(reference, *login).await;
        ensure!(pulled.is_err(), "{reference} is not refused to {login:?}");
        Ok(())
    });
    try_join_all(refusals).await.map(drop)
}

/// Waits until a line of `darner status` names the registry, with one of `words`.
async fn check_status(site: &CompanySite<'_>, cluster: &TestCluster, words: &[&str]) -> Result<()> {
    operator::set_up(site.scene, &cluster.manager)?;
    let (registry, mut status) = (site.environment.registry.name(), String::new());
    let says_why =
        |line: &str| line.contains(registry) && words.iter().any(|word| line.contains(word));
    let waited = wait::until(
        "`status` to say why the registry is not mirrored",
        async || {
            // Each try starts a process.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let output = operator::run_darner(site.scene, &["status"], "").ok()?;
            status = String::from_utf8(output.stdout).ok()?;
            status.lines().any(says_why).then_some(())
        },
    )
    .await;
    waited.context(status)
}

/// `darner pulls` names the registry that does not resolve, and `darner status` reports no problem.
async fn check_only_pulls_say_why(site: &CompanySite<'_>, cluster: &TestCluster) -> Result<()> {
    operator::set_up(site.scene, &cluster.manager)?;
    let registry = site.environment.registry.name();
    wait::until("`pulls` to say why the pull has failed", async || {
        let output = operator::run_darner(site.scene, &["pulls", "--outcome=failed"], "").ok()?;
        let pulls = String::from_utf8(output.stdout).ok()?;
        (pulls.contains(registry) && pulls.contains("does not resolve")).then_some(())
    })
    .await?;
    let status = operator::run_darner(site.scene, &["status"], "")?;
    ensure!(status.status.success(), "{status:?}");
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root"]
fn crictl_pulls_a_private_image_on_three_nodes_behind_a_proxy_with_one_copy() {
    let environment = Environment {
        proxy: Sides::Both,
        firewall: Firewall::Drops,
        is_private: true,
        ..Environment::PLAIN
    };
    site::run("crictl", environment, async |site| {
        let nodes = site.nodes(Release::Forky, 3).await?;
        let _cluster = site.install(&nodes).await?;
        let image = site.registry.push("team/app", &[1 << 20; 2]);
        for CompanyNode { containerd, .. } in &nodes {
            if !containerd
                .crictl_pull_as(&image.reference, Some(LOGIN))
                .await?
            {
                return Ok(());
            }
            ensure!(containerd.has(&image.reference).await?);
        }
        let copies = site.registry.copies(&image);
        ensure!((1.0..1.02).contains(&copies), "{copies} copies");
        Ok(())
    });
}

/// Whether a node gets a tag that only another mirror knows, in an outage. The seeds do not trust
/// the registry.
fn check_outage(registry: RegistryKind, only_from_seeds: bool, is_served: bool) {
    let environment = Environment {
        registry,
        has_seeds: true,
        ..DEFAULT_AUTHORITY
    };
    let name = format!("outage_{registry:?}_{only_from_seeds}");
    site::run(&name, environment, async |site| {
        let nodes = site.nodes(Release::Forky, 2).await?;
        let cluster = site
            .install_with(&nodes, |it| {
                it.set("registry.tags_only_from_seeds", only_from_seeds)
            })
            .await?;
        // The directory that the sidecar makes once the registry fails.
        let mut sidecar = darner::command()?;
        sidecar.args([
            "setup",
            "hosts-file",
            "--registry",
            registry.name(),
            "--mirror",
            &cluster.mirrors[1].url("registry")?,
        ]);
        sidecar.arg("--certs-dir").arg(nodes[1].containerd.hosts());
        process::run(sidecar).await?;
        let image = site.registry.push("team/app", &LAYERS[..2]);
        pull(site, &nodes[0], &image).await.0?;
        site.registry
            .mock
            .fail(Some(StatusCode::SERVICE_UNAVAILABLE));
        let by_tag = pull(site, &nodes[1], &image).await.0;
        ensure!(by_tag.is_ok() == is_served, "{by_tag:?}");
        let by_digest = format!("{}@{}", image.reference, image.content.digest);
        nodes[1].containerd.pull(&by_digest).await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn mirrors_vouch_for_the_tags_of_a_registry_that_seeds_do_not_contact() {
    check_outage(RegistryKind::Internal, true, true);
}

#[test]
#[ignore = "./test extended: needs root"]
fn mirrors_vouch_for_the_tags_of_a_registry_that_seeds_fail_to_reach() {
    check_outage(RegistryKind::Unnamed, false, true);
}

#[test]
#[ignore = "./test extended: needs root"]
fn with_tags_only_from_seeds_mirrors_do_not_vouch_for_a_registry_that_seeds_fail_to_reach() {
    check_outage(RegistryKind::Unnamed, true, false);
}

/// containerd would take the page for a manifest, and would not come back to the mirror.
#[test]
#[ignore = "./test extended: needs root"]
fn containerd_is_not_sent_to_a_maintenance_page() {
    site::run("maintenance_page", Environment::PLAIN, async |site| {
        let nodes = site.nodes(Release::Forky, 1).await?;
        let _cluster = site.install(&nodes).await?;
        let image = site.registry.push("team/app", &LAYERS[..2]);
        pull(site, &nodes[0], &image).await.0?;
        let page = InjectionRule::new("/v2/", InjectedFault::Status(200));
        site.registry.mock.rule(page);
        pull(site, &nodes[0], &image).await.0
    });
}

mod timed {
    use super::*;

    #[test]
    fn a_mirror_without_the_proxy_costs_one_wait() {
        compare("runtime_proxy", ONLY_RUNTIME_HAS_PROXY, Release::Forky);
    }

    #[test]
    fn a_runtime_without_the_proxy_pulls_through_the_mirror() {
        compare("darner_proxy", ONLY_DARNER_HAS_PROXY, Release::Trixie);
    }

    #[test]
    fn a_gitlab_with_the_companys_authority_sends_one_copy() {
        compare("gitlab", OWN_GITLAB, Release::Forky);
    }

    /// `DARNER_TEST_ROWS=3,17` runs only these rows.
    #[test]
    #[ignore = "./test all: some forty clusters"]
    fn no_pull_is_worse_for_any_pair_of_values() {
        let rest = pairs::completing(&[IN_THE_GATE, COMMON].concat());
        let releases = [Release::Forky, Release::Trixie, Release::Bookworm];
        let only = machine::setting("DARNER_TEST_ROWS");
        let mut failed = Vec::new();
        for (number, row) in COMMON.into_iter().chain(rest).enumerate() {
            let (name, release) = (number.to_string(), releases[number % releases.len()]);
            if only
                .as_ref()
                .is_none_or(|only| only.split(',').any(|one| one == name))
            {
                eprintln!("row {number}: {release:?}, {row:?}");
                let outcome = std::panic::catch_unwind(|| compare(&name, row, release));
                failed.extend(outcome.is_err().then_some(number));
            }
        }
        assert!(failed.is_empty(), "these rows fail: {failed:?}");
    }

    #[test]
    #[ignore = "./test all: waits for half a minute"]
    fn a_resolved_pull_outlasts_an_uplink_that_fails_before_its_layers() {
        site::run("uplink", Environment::PLAIN, async |site| {
            let nodes = site.nodes(Release::Bookworm, 3).await?;
            let cluster = site.install(&nodes).await?;
            let image = site.registry.push("team/app", &[4 << 20; 3]);
            let mut layers = Vec::new();
            for mirror in &cluster.mirrors {
                let client = || TestClient::new(mirror, site.environment.registry.name());
                ensure!(client()?.get("team/app/manifests/v1").await?.status == 200);
                layers.extend(image.content.layers.iter().map(|digest| (client(), digest)));
            }
            site.set_firewall(Firewall::Drops).await?;
            let pulls = layers.into_iter().map(async |(client, digest)| {
                let layer = client?.get(&format!("team/app/blobs/{digest}")).await?;
                ensure!(digest.matches(&layer.body), "{}", layer.describe());
                Ok(())
            });
            let recovery = async {
                tokio::time::sleep(2 * ONE_WAIT).await;
                site.set_firewall(Firewall::Open).await
            };
            tokio::try_join!(try_join_all(pulls), recovery)?;
            let copies = site.registry.copies(&image);
            ensure!(copies < ONE_COPY, "{copies:.2} copies");
            Ok(())
        });
    }
}
