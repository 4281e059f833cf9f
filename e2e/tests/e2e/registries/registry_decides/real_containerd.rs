//! A real containerd gets the image that the registry gives its account.

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::darner::Darner;
use darner_e2e::registry::comparison::image::SimulatedImage;
use darner_e2e::registry::comparison::registry::{
    RegistryLogEntry, SimulatedRegistry, describe, password,
};
use darner_e2e::registry::comparison::runtime::{RUNTIME, SimulatedRuntime};
use darner_e2e::registry::comparison::state::{AuthScheme, UsedQuota, Wanted};
use darner_e2e::scene::{self, Scene};

use super::{
    ALICE, PRIVATE, PUBLIC, TAG, VIRTUAL, all_requests, fill_virtual, image, mirror_of, registry,
};

const REVOKED: Option<&str> = Some("carol");

async fn containerd_with(
    scene: &Scene,
    mirror: &Darner,
    registry: &SimulatedRegistry,
) -> Result<Containerd> {
    let mirror = mirror.url("registry")?;
    let containerd = Containerd::start(scene, "containerd", &mirror).await?;
    containerd.fall_back(&registry.name, &mirror, &registry.url(RUNTIME))?;
    Ok(containerd)
}

/// Returns the digest of the image's configuration.
async fn pull(
    containerd: &Containerd,
    registry: &SimulatedRegistry,
    account: Option<&str>,
    repository: &str,
) -> Result<String> {
    let password = account.map(password);
    let reference = format!("{}/{repository}:{TAG}", registry.name);
    containerd
        .pull_as(&reference, account.zip(password.as_deref()))
        .await
}

fn check_image(id: &str, image: &SimulatedImage, registry: &SimulatedRegistry) -> Result<()> {
    let (label, config) = (&image.label, image.config);
    ensure!(
        id == config.to_string(),
        "containerd has {id}, and not {label} ({config}); {}",
        all_requests(registry)
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_gets_its_own_image_from_a_virtual_repository() {
    scene::run("decides_containerd_virtual", async |scene| {
        let (private, public) = (image(1, 64), image(2, 64));
        let registry = registry(|state| fill_virtual(state, &private, Some(&public))).await?;
        let mirror = mirror_of(scene, &registry).await?;
        let containerd = containerd_with(scene, &mirror, &registry).await?;
        for (account, image) in [(None, &public), (ALICE, &private), (None, &public)] {
            let id = pull(&containerd, &registry, account, VIRTUAL).await?;
            check_image(&id, image, &registry)?;
        }
        let mut requests = registry.requests_after(0).into_iter();
        ensure!(
            requests.all(|one| one.sender != RUNTIME),
            "containerd has bypassed the mirror; {}",
            all_requests(&registry)
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_with_a_paid_account_gets_the_new_image() {
    for (number, name) in ["docker.io", "registry.test"].into_iter().enumerate() {
        scene::run(
            &format!("decides_containerd_paid_{number}"),
            async |scene| {
                let (old, new) = (image(1, 64), image(2, 64));
                let mut registry = registry(|state| state.push_public(PUBLIC, TAG, &old)).await?;
                registry.name = name.to_owned();
                let mirror = mirror_of(scene, &registry).await?;
                let containerd = containerd_with(scene, &mirror, &registry).await?;
                let id = pull(&containerd, &registry, None, PUBLIC).await?;
                check_image(&id, &old, &registry)?;
                registry.state().quota = Some(UsedQuota::AnonymousPulls);
                registry.state().push_public(PUBLIC, TAG, &new);
                for _ in 0..2 {
                    let id = pull(&containerd, &registry, ALICE, PUBLIC).await?;
                    check_image(&id, &new, &registry)?;
                }
                Ok(())
            },
        );
    }
}

/// The mirror steps aside at an entry for hidden logins, and for a registry that it does not serve.
#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_shows_the_error_of_the_registry_and_not_that_of_the_mirror() {
    // containerd 1 and 2 choose differently among their hosts' errors.
    let releases = [Release::Bookworm, Release::Forky];
    scene::run_each(
        "decides_containerd_errors",
        releases,
        async |scene, release| {
            std::fs::write(scene.path("names"), "127.0.0.1 localhost\n")?;
            let system = System::of(release, &scene.path("names"));
            let held = image(1, 64);
            let registry = registry(|it| it.push_private(PRIVATE, TAG, &held, &["alice"])).await?;
            registry.state().revoked.extend(REVOKED);
            let mirror = mirror_of(scene, &registry).await?;
            let url = mirror.url("registry")?;
            let containerd = Containerd::start_of(system, scene, "containerd", &url).await?;
            for (name, entry) in [
                (&*registry.name, "/digests/first"),
                ("127.0.0.1:31999", "/first"),
            ] {
                containerd.fall_back(name, &format!("{url}{entry}"), &registry.url(RUNTIME))?;
                for (account, tag, cause) in [
                    (None, TAG, "access denied"),
                    (REVOKED, TAG, "401"),
                    (ALICE, "v2", "not found"),
                ] {
                    let password = account.map(password);
                    let (reference, login) = (
                        format!("{name}/{PRIVATE}:{tag}"),
                        account.zip(password.as_deref()),
                    );
                    let error = format!("{:?}", containerd.pull_as(&reference, login).await);
                    ensure!(
                        error.contains(cause),
                        "{account:?} pulls {reference}: {error}"
                    );
                    ensure!(
                        cause == "not found" || !error.contains("not found"),
                        "{error}"
                    );
                }
                let reference = format!("{name}/{PRIVATE}:{TAG}");
                let id = containerd
                    .pull_as(&reference, ALICE.zip(Some(&*password("alice"))))
                    .await?;
                check_image(&id, &held, &registry)?;
            }
            Ok(())
        },
    );
}

/// The comparisons are only as good as their client.
#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn the_simulated_runtime_sends_the_requests_of_containerd() {
    scene::run("decides_containerd_requests", async |scene| {
        let registry = registry(|_| {}).await?;
        let containerd = Containerd::start(scene, "containerd", &registry.url(RUNTIME)).await?;
        // Only a `server`, so that containerd has one host.
        let hosts = containerd.hosts().join(&registry.name);
        std::fs::create_dir_all(&hosts)?;
        let host = format!("server = \"{}\"\n[host]\n", registry.url(RUNTIME));
        std::fs::write(hosts.join("hosts.toml"), host)?;
        let outline = |requests: &[RegistryLogEntry]| -> Vec<_> {
            let parts = requests.iter();
            parts
                .map(|one| (one.request.clone(), one.requester, one.status))
                .collect()
        };
        let situations = [
            (AuthScheme::Tokens, ALICE, PRIVATE),
            (AuthScheme::Tokens, Some("bob"), PRIVATE),
            (AuthScheme::Tokens, None, PRIVATE),
            (AuthScheme::Tokens, ALICE, "limited/app"),
            (AuthScheme::Passwords, ALICE, PRIVATE),
            (AuthScheme::Passwords, Some("bob"), PRIVATE),
            (AuthScheme::Passwords, None, PRIVATE),
            (AuthScheme::Tokens, REVOKED, PRIVATE),
            (AuthScheme::Harbor, ALICE, PRIVATE),
            (AuthScheme::Harbor, Some("bob"), PRIVATE),
            (AuthScheme::Harbor, None, PRIVATE),
            (AuthScheme::Harbor, REVOKED, PRIVATE),
            (AuthScheme::Harbor, ALICE, "unknown/app"),
        ];
        registry.state().quota = Some(UsedQuota::Owner("limited"));
        registry.state().revoked.extend(REVOKED);
        for (number, (scheme, account, repository)) in (0..).zip(situations) {
            registry.state().scheme = scheme;
            if !repository.starts_with("unknown/") {
                registry
                    .state()
                    .push_private(repository, TAG, &image(number, 64), &["alice"]);
            }
            let start = registry.request_count();
            let result = pull(&containerd, &registry, account, repository).await;
            let real = registry.requests_after(start);
            let mut runtime = SimulatedRuntime::direct(&registry, account)?;
            runtime.pull(repository, &Wanted::tag(TAG)).await?;
            let simulated = registry.requests_after(start + real.len());
            ensure!(
                outline(&real) == outline(&simulated),
                "containerd ({result:?}):\n{}the simulated runtime:\n{}",
                describe(&real),
                describe(&simulated)
            );
        }
        Ok(())
    });
}
