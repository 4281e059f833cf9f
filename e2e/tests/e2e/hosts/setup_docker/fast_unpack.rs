//! Fast unpacking for Docker with containerd's image store.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::docker::ImageStore;
use darner_e2e::clients::system::{Release, System, has_overlay};
use darner_e2e::process::{self, TestProcess};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;

use super::{DockerHost, names};

async fn check(scene: &Scene, system: &System) -> Result<()> {
    if !has_overlay(&scene.make_directory("overlay")?).await? {
        darner_mock::report_skipped("overlayfs");
        return Ok(());
    }
    let sockets = tempfile::tempdir()?;
    let socket = sockets.path().join("unpack").display().to_string();
    let mut host = DockerHost::start_with(scene, system, ImageStore::Containerd, |it| {
        it.set("runtimes.fast_unpack", socket.as_str())
    })
    .await?;
    host.start_mirror()?;
    host.set_up().await?;
    let of_containerd = format!(
        "--containerd-socket={}",
        host.dockerd.containerd_socket().display()
    );
    let command = host.darner(&[
        "fast-unpack",
        "--docker",
        "--min-cores=0",
        "--socket",
        &socket,
        &of_containerd,
    ])?;
    let mut unpacker = TestProcess::start("fast-unpack", command, &scene.path("fast-unpack.log"))?;
    unpacker
        .wait_output("its start", |output| {
            output.contains("listening").then_some(())
        })
        .await?;
    let unpacked = async || {
        host.up
            .metrics()
            .await?
            .require("darner_fast_unpack_layers_total")
    };
    let docker = async |arguments: &[&str]| {
        let mut command = host.dockerd.client();
        command.args(arguments);
        process::run(command).await
    };

    let images = scene.images();
    let (image, reference) = (&images.small, images.small.reference("docker.io"));
    host.dockerd.pull(&image.repository, &image.tag).await?;
    ensure!(unpacked().await? == 3.0, "{}", unpacker.output());
    host.dockerd.check(image, &reference).await?;
    let saved = docker(&["save", &reference]).await?.stdout;
    ensure!(
        saved.len() as u64 > image.bytes(),
        "{} bytes are saved",
        saved.len()
    );
    docker(&["create", "--name=container", &reference]).await?;
    let exported = docker(&["export", "container"]).await?.stdout;
    ensure!(
        exported.len() as u64 > image.bytes(),
        "{} bytes are exported",
        exported.len()
    );

    // BuildKit decides itself which layers it needs.
    host.dockerd.build_on(&reference).await?;
    host.dockerd
        .build_on(&images.multi.reference("docker.io"))
        .await?;
    ensure!(unpacked().await? == 3.0, "{}", unpacker.output());

    docker(&["system", "prune", "--all", "--force"]).await?;
    let snapshots = host
        .dockerd
        .containerd_root()
        .context("no containerd store")?
        .join("io.containerd.snapshotter.v1.overlayfs/snapshots");
    wait::until_true("no snapshot", || {
        fs::read_dir(&snapshots).is_ok_and(|it| it.count() == 0)
    })
    .await
}

#[test]
#[ignore = "./test all: needs root and a newer Docker"]
fn docker_28_uses_and_removes_layers_that_darner_has_unpacked() {
    scene::run("unpack_docker_28", async |scene| {
        check(scene, &System::of(Release::Forky, &names(scene)?)).await
    });
}

#[test]
#[ignore = "./test all: needs root and a newer Docker"]
fn docker_29_uses_and_removes_layers_that_darner_has_unpacked() {
    scene::run(
        "unpack_docker_29",
        async |scene| match System::with_docker_29(&names(scene)?) {
            Some(system) => check(scene, &system).await,
            None => Ok(()),
        },
    );
}
