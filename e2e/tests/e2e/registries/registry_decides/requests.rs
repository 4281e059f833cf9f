//! What pulls cost the registry, with its token service.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
use darner_e2e::registry::comparison::nodes::{ComparedNodes, NodesShape};
use darner_e2e::registry::comparison::registry::{RegistryLogEntry, SimulatedRegistry, describe};
use darner_e2e::registry::comparison::runtime::{HostAnswer, RuntimeStyle, SimulatedRuntime};
use darner_e2e::registry::comparison::state::{ContentRequest, Wanted};
use darner_e2e::scene;
use futures_util::future::try_join_all;
use http::Method;

use super::{
    ALICE, PRIVATE, PUBLIC, QUIET, TAG, all_requests, image, mirror_of, pull_image, registry,
};

const SHAPES: [NodesShape; 2] = [NodesShape::Lone, NodesShape::WithSeed(1)];
/// After this long without a response, a node checks a 404 with a request for `/v2/`.
const BEFORE_PROBE: Duration = Duration::from_secs(2);

async fn requests_of<T>(
    registry: &SimulatedRegistry,
    work: impl Future<Output = Result<T>>,
) -> Result<Vec<RegistryLogEntry>> {
    let start = registry.request_count();
    work.await?;
    registry.quiet(QUIET).await;
    Ok(registry.requests_after(start))
}

fn check_cost(
    what: &str,
    through: &[RegistryLogEntry],
    direct: &[RegistryLogEntry],
    more: usize,
) -> Result<()> {
    ensure!(
        through.len() <= direct.len() + more,
        "{what} costs {} requests, and {} + {more} are allowed\nwithout Darner:\n{}with Darner:\n{}",
        through.len(),
        direct.len(),
        describe(direct),
        describe(through)
    );
    Ok(())
}

/// containerd shows its login at both entries, for the manifest and then for the same digest as a
/// blob.
#[test]
fn a_wrong_password_costs_a_pull_one_failed_login() {
    scene::run("decides_failed_logins", async |scene| {
        let held = image(1, 64);
        let registry = registry(|it| it.push_private(PRIVATE, TAG, &held, &["alice"])).await?;
        registry.state().revoked.extend(ALICE);
        let mirror = mirror_of(scene, &registry).await?;
        for wanted in [Wanted::Manifest(held.digest), Wanted::Blob(held.digest)] {
            let request = ContentRequest::new(Method::HEAD, PRIVATE, wanted);
            for _entry in 0..2 {
                let step = SimulatedRuntime::through(&mirror, &registry, ALICE)?
                    .ask(&request)
                    .await;
                ensure!(step.reply.answer == HostAnswer::Refusal(401), "{step}");
            }
        }
        let failed = registry.requests_after(0).into_iter();
        let failed = failed
            .filter(|it| it.sender == mirror.name() && it.is_for_token && it.status == Some(401));
        ensure!(failed.count() == 1, "{}", all_requests(&registry));
        Ok(())
    });
}

#[test]
fn a_private_rollout_costs_one_more_read_of_each_layer_and_a_check_for_each_node() {
    const MIRRORS: usize = 4;
    const LAYERS: usize = 12;
    scene::run("decides_rollout", async |scene| {
        let registry = registry(|_| {}).await?;
        let nodes =
            ComparedNodes::start(scene, NodesShape::WithSeed(MIRRORS), &[&registry]).await?;
        for (number, style) in [
            (0, RuntimeStyle::Containerd),
            (1, RuntimeStyle::KeepsCredential),
        ] {
            let layers = (0..LAYERS as u64).map(|one| layer(100 * number + one, 128 << 10));
            let image = SimulatedImage::new("app", &layers.collect::<Vec<_>>());
            let repository = format!("team/app-{number}");
            registry
                .state()
                .push_private(&repository, TAG, &image, &["alice"]);
            let pull = async |runtime: Result<SimulatedRuntime>| {
                let mut runtime = runtime?.with_style(style);
                let pulled = runtime.pull(&repository, &Wanted::tag(TAG)).await?;
                ensure!(pulled.image() == Some(image.digest), "{pulled}");
                ensure!(!pulled.has_fallen_back(), "{pulled}");
                Ok(())
            };
            let direct = (0..MIRRORS).map(|_| pull(SimulatedRuntime::direct(&registry, ALICE)));
            let direct = requests_of(&registry, try_join_all(direct)).await?;
            let mirrors = nodes.mirrors().iter();
            let through = mirrors.map(|one| pull(SimulatedRuntime::through(one, &registry, ALICE)));
            let through = requests_of(&registry, try_join_all(through)).await?;
            let what = format!("a rollout with {style:?}");
            // The seed learns that the repository is private with a challenge, and with a token and
            // a refusal for each mirror whose look-up comes too late to join another.
            check_cost(&what, &through, &direct, LAYERS + 1 + 2 * MIRRORS)?;
        }
        Ok(())
    });
}

/// Compares the checks of a name, at a mirror that has served a public and a private image.
fn compare_checks(name: &str, checks: &[(Option<&'static str>, &str, &str)], more: usize) {
    const REPEATS: usize = 3;
    for (number, shape) in SHAPES.into_iter().enumerate() {
        scene::run(&format!("decides_{name}_{number}"), async |scene| {
            let (public, private) = (image(1, 64), image(2, 64));
            let registry = registry(|state| {
                state.push_public(PUBLIC, TAG, &public);
                state.push_private(PRIVATE, TAG, &private, &["alice"]);
            })
            .await?;
            let nodes = ComparedNodes::start(scene, shape, &[&registry]).await?;
            let mirror = &nodes.mirrors()[0];
            pull_image(mirror, &registry, None, PUBLIC, &public).await?;
            pull_image(mirror, &registry, ALICE, PRIVATE, &private).await?;
            registry.quiet(BEFORE_PROBE).await;
            for (account, repository, tag) in checks.iter().copied() {
                let check = async |runtime: &dyn Fn() -> Result<SimulatedRuntime>| {
                    for _ in 0..REPEATS {
                        runtime()?.resolve(repository, &Wanted::tag(tag)).await;
                    }
                    Ok(())
                };
                let direct = || SimulatedRuntime::direct(&registry, account);
                let direct = requests_of(&registry, check(&direct)).await?;
                let through = || SimulatedRuntime::through(mirror, &registry, account);
                let through = requests_of(&registry, check(&through)).await?;
                let what = format!("checking {repository}:{tag} {REPEATS} times as {account:?}");
                let is_probe = |one: &RegistryLogEntry| one.request.is_none() && !one.is_for_token;
                let probes = usize::from(tag != TAG && through.iter().any(is_probe));
                check_cost(&what, &through, &direct, REPEATS * more + probes)?;
                let has_get = through.iter().any(RegistryLogEntry::is_manifest_get);
                ensure!(!has_get, "{what} gets a manifest:\n{}", describe(&through));
            }
            Ok(())
        });
    }
}

#[test]
fn a_check_of_a_tag_costs_one_more_request_at_most() {
    let checks = [
        (ALICE, PRIVATE, TAG),
        (ALICE, PUBLIC, TAG),
        (None, PUBLIC, TAG),
    ];
    compare_checks("check", &checks, 1);
}

#[test]
fn a_refused_or_missing_tag_costs_two_more_requests_and_one_probe_at_most() {
    let checks = [
        (ALICE, PRIVATE, "missing"),
        (None, PUBLIC, "missing"),
        (Some("bob"), PRIVATE, TAG),
        (None, PRIVATE, TAG),
    ];
    compare_checks("refused", &checks, 2);
}

#[test]
fn a_public_image_of_docker_hub_costs_the_cluster_one_get_of_its_manifest() {
    for (number, shape) in [NodesShape::WithSeed(3), NodesShape::WithoutSeed(3)]
        .into_iter()
        .enumerate()
    {
        scene::run(&format!("decides_hub_{number}"), async |scene| {
            let image = image(1, 256);
            let mut registry = registry(|state| state.push_public(PUBLIC, TAG, &image)).await?;
            registry.name = "docker.io".to_owned();
            let nodes = ComparedNodes::start(scene, shape, &[&registry]).await?;
            let clients = nodes.mirrors().iter().zip([None, ALICE, Some("bob")]);
            let pulls = clients
                .map(|(mirror, account)| pull_image(mirror, &registry, account, PUBLIC, &image));
            let requests = requests_of(&registry, try_join_all(pulls)).await?;
            let gets = requests
                .iter()
                .filter(|one| one.is_manifest_get() && one.digest.is_some());
            let (gets, copies) = (gets.count(), registry.copies(&image));
            ensure!(
                gets == 1 && copies <= 1.05,
                "{gets} GETs of the manifest, {copies:.2} copies; {}",
                all_requests(&registry)
            );
            Ok(())
        });
    }
}
