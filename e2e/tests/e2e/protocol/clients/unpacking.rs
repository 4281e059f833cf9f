//! `darner preheat --unpack` with `darner unpacker` and real runtimes. The mirror has no
//! credentials of its own.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::runtime::{ContainerdClient, ImagePull, PASSWORD, PullUser, TestRuntime};
use darner_e2e::clients::system::Release;
use darner_e2e::commands::operator::{self, run_darner};
use darner_e2e::process::TestProcess;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{darner, machine, wait};

use super::cases::TOKEN;
use super::fixture::ClientsFixture;
use super::versions::clients_of;

/// Runs a job, whose table must contain `expected`.
fn unpack(scene: &Scene, image: &str, expected: &str) -> Result<()> {
    let output = run_darner(scene, &["preheat", image, "--unpack", "--wait"], "")?;
    let is_right = String::from_utf8_lossy(&output.stdout).contains(expected);
    ensure!(
        is_right && output.status.success() == (expected == "unpacked"),
        "{output:?}"
    );
    Ok(())
}

async fn start_unpacker(
    scene: &Scene,
    fixture: &ClientsFixture,
    arguments: &[&str],
    client: &Command,
) -> Result<TestProcess> {
    let mut command = darner::command()?;
    command.arg("unpacker").args(arguments);
    command
        .arg("--socket")
        .arg(fixture.sockets.path().join("socket"));
    command
        .arg("--")
        .arg(client.get_program())
        .args(client.get_args());
    command.envs(
        client
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    command
        .env("DOCKER_CONFIG", scene.path(""))
        .env("REGISTRY_AUTH_FILE", scene.path("config.json"));
    let log = scene.path("unpacker.log");
    std::fs::write(&log, "")?;
    let mut unpacker = TestProcess::start("unpacker", command, &log)?;
    unpacker
        .wait_output("its start", |output| output.find("listening"))
        .await?;
    Ok(unpacker)
}

async fn check_runtime(
    scene: &Scene,
    fixture: &ClientsFixture,
    runtime: &TestRuntime,
) -> Result<()> {
    let (arguments, client, registry) = match runtime {
        TestRuntime::Containerd(daemon, ContainerdClient::Ctr) => {
            let hosts = daemon.hosts().to_str().context("not UTF-8")?;
            (
                vec!["containerd", "--hosts-dir", hosts],
                daemon.ctr()?,
                TOKEN,
            )
        }
        TestRuntime::Docker(daemon) => (vec!["docker"], daemon.client(), "docker.io"),
        TestRuntime::Podman(podman) => (vec!["podman"], podman.command()?, TOKEN),
        _ => return Ok(()),
    };
    let unpacker = start_unpacker(scene, fixture, &arguments, &client).await?;
    let url = fixture.token.url();
    let hosts = [
        TOKEN,
        "https://index.docker.io/v1/",
        url.trim_start_matches("http://"),
    ];
    let images = scene.images();
    for (image, user) in [
        (&images.multi, PullUser::Anonymous),
        (&images.tiny, PullUser::Alice),
    ] {
        std::fs::write(scene.path("config.json"), user.logins(&hosts))?;
        unpack(scene, &image.reference(registry), "unpacked")?;
        let pull = ImagePull {
            image,
            registry,
            by_digest: false,
            user,
        };
        runtime.check(&pull).await?;
        match runtime {
            TestRuntime::Containerd(daemon, _) => drop(daemon.unpacked_layers(image)?),
            TestRuntime::Podman(podman) => {
                podman
                    .run(&["image", "exists", &image.reference(registry)])
                    .await?
            }
            _ => {}
        }
        runtime.remove(&pull).await?;
    }
    ensure!(!unpacker.output().contains(PASSWORD));
    Ok(())
}

fn check_release(release: Release) {
    scene::run(&format!("unpack_{release:?}"), async |scene| {
        let fixture = ClientsFixture::new(scene).await?;
        operator::set_up(scene, &fixture.mirror)?;
        wait::until_true("the seed to be a member", || {
            operator::run_json(scene, &["nodes"]).is_ok_and(|nodes| nodes[1].is_object())
        })
        .await?;
        let public = scene.images().multi.reference(TOKEN);
        unpack(scene, &public, "has no unpacker")?;
        let groups = clients_of(release, scene, &fixture).await?;
        for client in groups
            .iter()
            .flatten()
            .filter(|client| !client.name.starts_with("buildah"))
        {
            check_runtime(scene, &fixture, &client.runtime)
                .await
                .context(client.name.clone())?;
        }
        fixture.token.check_read_once(&scene.images().multi)?;

        let arguments = ["docker", "--allow", "docker.io/*"];
        let _unpacker =
            start_unpacker(scene, &fixture, &arguments, &Command::new("/bin/false")).await?;
        unpack(scene, &public, "no --allow")?;
        unpack(
            scene,
            &scene.images().multi.reference("docker.io"),
            "exit status: 1",
        )
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn runtimes_unpack_public_and_private_images() {
    check_release(Release::Bookworm);
    if machine::is_full_run() {
        check_release(Release::Forky);
    }
}
