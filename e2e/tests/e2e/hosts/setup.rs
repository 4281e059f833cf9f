//! `darner setup` and `darner teardown`, with the runtime that they are for.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::ContainerdHost;
use darner_e2e::clients::docker::Dockerd;
use darner_e2e::clients::skopeo;
use darner_e2e::cluster::{start_up, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::data::tree;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::Scene;
use darner_e2e::{darner, machine, process, scene};
use rustix::process::{Pid, Signal, kill_process};

fn on_host(subcommand: &str, root: &Path) -> Result<Command> {
    let mut command = darner::command()?;
    command.args([subcommand, "containerd", "--root"]).arg(root);
    Ok(command)
}

fn set_up(root: &Path, mirror: &str, image: &str) -> Result<Command> {
    let mut command = on_host("setup", root)?;
    command.args(["--mirror", mirror, "--probe", image]);
    Ok(command)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_pulls_through_the_mirror_and_teardown_restores_its_files() {
    scene::run("setup_containerd", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let host = ContainerdHost::new(scene, "containerd").await?;
        let (root, mirror) = (host.root(), up.url("registry")?);
        let before = tree::read(&root)?;
        let image = &upstream.images.small;
        let probe = upstream.images.tiny.reference(NAME);

        let mut dry = set_up(&root, &mirror, &probe)?;
        dry.arg("--dry-run");
        let dry = process::finish(dry).await?;
        ensure!(dry.status.code() == Some(6), "{dry:?}");
        let diff = text(&dry);
        ensure!(diff.contains("+++ /etc/containerd/config.toml"), "{diff}");
        ensure!(tree::read(&root)? == before, "a dry run changed something");

        let done = text(&process::run(set_up(&root, &mirror, &probe)?).await?);
        ensure!(done.contains("systemctl restart containerd"), "{done}");
        ensure!(done.contains("was pulled"), "{done}");
        let up_files = tree::read(&root)?;
        ensure!(up_files != before, "nothing was set up");
        let again = text(&process::run(set_up(&root, &mirror, &probe)?).await?);
        ensure!(again.contains("nothing to change"), "{again}");
        ensure!(
            tree::read(&root)? == up_files,
            "a second run changed something"
        );

        let containerd = host.start().await?;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");
        let served = up.metrics().await?.sum("darner_served_bytes_total", "");
        ensure!(served >= whole as f64, "the mirror served {served} bytes");

        process::run(on_host("teardown", &root)?).await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_mirror_that_cannot_get_the_image_leaves_everything_as_it_was() {
    scene::run("setup_taken_back", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let host = ContainerdHost::new(scene, "containerd").await?;
        let (root, mirror) = (host.root(), up.url("registry")?);
        let before = tree::read(&root)?;
        let absent = format!("{NAME}/nobody/has:this");
        let failed = process::finish(set_up(&root, &mirror, &absent)?).await?;
        let printed = String::from_utf8_lossy(&failed.stderr).into_owned();
        ensure!(failed.status.code() == Some(1), "{failed:?}");
        ensure!(
            printed.contains("rolled back") && printed.contains("404"),
            "{printed}"
        );
        ensure!(tree::read(&root)? == before, "files are not as they were");

        up.kill()?;
        let image = upstream.images.tiny.reference(NAME);
        let failed = process::finish(set_up(&root, &mirror, &image)?).await?;
        ensure!(failed.status.code() == Some(4), "{failed:?}");
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn the_next_run_rolls_back_a_killed_run() {
    scene::run("setup_killed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // Accepts the connection and never responds, so that every run is killed before its end.
        let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
        let mirror = format!("http://{}", silent.local_addr()?);
        let host = ContainerdHost::new(scene, "containerd").await?;
        let root = host.root();
        let before = tree::read(&root)?;
        let image = upstream.images.tiny.reference(NAME);
        let config = host.etc().join("certs.d/_default/hosts.toml");
        let mut run = set_up(&root, &mirror, &image)?.spawn()?;
        darner_e2e::wait::until_true("the files are written", || config.exists()).await?;
        kill_process(Pid::from_child(&run), Signal::INT)?;
        ensure!(run.wait()?.code() == Some(130), "not interrupted");
        ensure!(
            tree::read(&root)? == before,
            "an interrupted run left something"
        );

        let mut run = set_up(&root, &mirror, &image)?.spawn()?;
        darner_e2e::wait::until_true("the files are written", || config.exists()).await?;
        run.kill()?;
        run.wait()?;
        ensure!(tree::read(&root)? != before, "it was killed too early");
        let dry_run = process::finish({
            let mut command = on_host("teardown", &root)?;
            command.args(["--dry-run", "-o", "json"]);
            command
        });
        let dry_run = dry_run.await?;
        let report: serde_json::Value = serde_json::from_slice(&dry_run.stdout)?;
        // config.toml, `_default` and the nine built-in registries.
        let recovered = report["recovered"].as_array().context("recovered")?;
        ensure!(
            dry_run.status.code() == Some(6) && recovered.len() == 13,
            "{report}"
        );
        let done = text(&process::run(on_host("teardown", &root)?).await?);
        ensure!(done.contains("interrupted run"), "{done}");
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn the_doctor_passes_a_healthy_mirror_and_diagnoses_a_broken_one() {
    scene::run("doctor", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // A public image behind anonymous tokens, as at ghcr.io.
        upstream.guard(TestUpstreamAuth::Bearer(None));
        let mut up = start_up(scene, &upstream).await?;
        let host = ContainerdHost::new(scene, "containerd").await?;
        let (root, mirror) = (host.root(), up.url("registry")?);
        let image = upstream.images.tiny.reference(NAME);
        process::run(set_up(&root, &mirror, &image)?).await?;
        let listen = format!("registry.listen={}", up.address("registry")?);
        let settings = scene.path("doctor.toml");
        let url = upstream.url();
        fs::write(
            &settings,
            format!(
                "data_dir = \"{}\"\n[[upstream]]\nname = \"{NAME}\"\nurl = \"{url}\"\n",
                scene.path("data-up").display()
            ),
        )?;
        let doctor = async |image: &str| -> Result<(Option<i32>, String)> {
            let mut command = darner::command()?;
            command.args(["doctor", "--image", image, "--set", &listen]);
            command.arg("--config").arg(&settings);
            command.arg("--root").arg(&root);
            let output = process::finish(command).await?;
            Ok((output.status.code(), text(&output)))
        };
        let (status, printed) = doctor(&image).await?;
        // Built-in registries may be unreachable.
        ensure!(status == Some(0), "{printed}");
        for line in [
            format!("ok       mirror {mirror}: answers"),
            format!("ok       upstream {NAME} ({url}): has {image}, read without credentials"),
            format!("ok       round-trip {image}: the mirror has it for every runtime"),
            "is set up, in 15 files".to_owned(),
        ] {
            ensure!(printed.contains(&line), "no {line:?} in\n{printed}");
        }
        let metrics = up.metrics().await?;
        ensure!(
            metrics.sum("darner_upstream_errors_total", "ghcr.io") == 0.0,
            "a check counts as a failed read"
        );
        // As after `darner join`, no file has the mirror's settings.
        let mut bare = darner::command()?;
        bare.args(["doctor", "mirror", "--offline", "--set", &listen, "--root"])
            .arg(&root);
        let printed = text(&process::finish(bare).await?);
        for part in [
            format!("admin.listen {}", up.address("admin")?),
            format!("disk {}", scene.path("").display()),
        ] {
            ensure!(printed.contains(&part), "no {part:?} in\n{printed}");
        }
        let (status, printed) = doctor(&format!("{NAME}/nobody/has:this")).await?;
        ensure!(status == Some(1), "{printed}");
        ensure!(printed.contains("BROKEN   upstream"), "{printed}");
        ensure!(printed.contains("BROKEN   round-trip"), "{printed}");
        let (status, printed) = doctor("other.test/a:b").await?;
        ensure!(status == Some(1), "{printed}");
        ensure!(
            printed.contains("upstream other.test (https://other.test)"),
            "{printed}"
        );
        up.kill()?;
        let (status, printed) = doctor(&image).await?;
        ensure!(status == Some(1), "{printed}");
        ensure!(
            printed.contains(&format!("BROKEN   mirror {mirror}"))
                && printed.contains(&format!("ok       upstream {NAME}")),
            "{printed}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn set_up_skopeo_pulls_through_the_mirror() {
    scene::run("setup_skopeo", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // A registry with a port: these clients take no such name in a path.
        let name = "ported.test:8443";
        let settings = up_settings(scene, &upstream)?
            .upstream(name, &upstream.url())
            .set("registry.unnamed_registries", false);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let root = scene.make_directory("host")?;
        let etc = root.join("etc/containers");
        fs::create_dir_all(&etc)?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(etc.join("registries.conf"), "# nothing yet\n")?;
        let before = tree::read(&root)?;
        let mut setup = darner::command()?;
        setup
            .args(["setup", "podman", "--same-for-all", name, "--root"])
            .arg(&root);
        setup.args(["--mirror", &up.url("registry")?]);
        setup.args(["--probe", &upstream.images.tiny.reference(name)]);
        setup.args(["--registry", "slip.test"]);
        let done = text(&process::run(setup).await?);
        ensure!(done.contains("not configured for slip.test"), "{done}");
        ensure!(
            !done.contains(&format!("not configured for {name}")),
            "{done}"
        );
        let image = &upstream.images.small;
        let copy = skopeo::copy_on(&root, &image.reference(name), &scene.path("copied"))?;
        process::run(copy).await?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");
        let mut teardown = darner::command()?;
        teardown.args(["teardown", "podman", "--root"]).arg(&root);
        process::run(teardown).await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

/// A mirror of Docker Hub, which Docker has mirrors of only.
async fn start_for_docker(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    let settings = up_settings(scene, upstream)?
        .set("registry.default_upstream", "docker.io")
        .upstream("docker.io", &upstream.url());
    Darner::start(scene, "up", "up", &settings).await
}

#[test]
#[ignore = "./test extended: needs root"]
fn dockers_builder_gets_base_images_from_the_mirror() {
    scene::run("setup_docker_build", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_for_docker(scene, &upstream).await?;
        let root = scene.make_directory("host")?;
        fs::create_dir_all(root.join("etc/docker"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(root.join("etc/docker/daemon.json"), "{}\n")?;
        let mut setup = darner::command()?;
        setup.args(["setup", "docker", "--mirror", &up.url("registry")?]);
        setup.arg("--root").arg(&root);
        process::run(setup).await?;
        let dockerd = Dockerd::start(scene, &root).await?;
        let image = &upstream.images.small;
        dockerd.build_on(&image.reference("docker.io")).await?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_running_dockerd_is_configured_and_restored_without_a_restart() {
    scene::run("setup_docker", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_for_docker(scene, &upstream).await?;
        let mirror = up.url("registry")?;
        let root = scene.make_directory("host")?;
        fs::create_dir_all(root.join("etc/docker"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        // dockerd keeps its old value for a missing key.
        let theirs = "{\n  \"debug\": false\n}\n";
        fs::write(root.join("etc/docker/daemon.json"), theirs)?;
        let dockerd = Dockerd::start(scene, &root).await?;
        // With the key that dockerd makes for itself.
        let before = tree::read(&root)?;
        ensure!(dockerd.mirrors().await?.is_empty(), "it has mirrors");

        let mut setup = dockerd.command_in_namespaces(&machine::darner()?)?;
        setup.args(["setup", "docker", "--mirror", &mirror]);
        setup.args(["--probe", &upstream.images.tiny.reference("docker.io")]);
        let done = text(&process::run(setup).await?);
        ensure!(done.contains("reloaded dockerd"), "{done}");
        ensure!(done.contains("is available to Docker"), "{done}");
        let expected_mirror = format!("{mirror}/").replace("http://127.0.0.1", "https://0.0.0.0");
        darner_e2e::wait::until("dockerd knows the mirror", async || {
            let mirrors = dockerd.mirrors().await.ok()?;
            (mirrors == [expected_mirror.clone()]).then_some(())
        })
        .await?;
        let image = &upstream.images.small;
        dockerd.pull(&image.repository, &image.tag).await?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");

        let mut teardown = dockerd.command_in_namespaces(&machine::darner()?)?;
        teardown.args(["teardown", "docker"]);
        process::run(teardown).await?;
        darner_e2e::wait::until("dockerd knows no mirror", async || {
            let mirrors = dockerd.mirrors().await.ok()?;
            mirrors.is_empty().then_some(())
        })
        .await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
fn the_doctor_tries_the_configured_credentials() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("doctor_credentials", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // alice:canary-password-of-a-caller
        let basic = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";
        upstream.guard(TestUpstreamAuth::Basic(basic.to_owned()));
        let password = scene.path("password");
        let settings = up_settings(scene, &upstream)?
            .of_upstream("username", "alice")
            .of_upstream("password_file", password.display().to_string());
        let config = scene.path("doctor.toml");
        fs::write(&config, settings.text())?;
        fs::write(&password, "canary-password-of-a-caller")?;
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let listen = format!("registry.listen={}", up.address("registry")?);
        let image = upstream.images.tiny.reference(NAME);
        let root = scene.make_directory("host")?;
        let doctor = async |config: &Path| -> Result<(Option<i32>, String)> {
            let mut command = darner::command()?;
            command.args(["doctor", "--image", &image, "--set", &listen]);
            command.arg("--config").arg(config);
            command.arg("--root").arg(&root);
            let output = process::finish(command).await?;
            Ok((output.status.code(), text(&output)))
        };
        let (status, printed) = doctor(&config).await?;
        ensure!(status == Some(0), "{printed}");
        let read = format!("has {image}, read with the configured credentials");
        ensure!(printed.contains(&read), "{printed}");
        ensure!(printed.contains("note     round-trip"), "{printed}");
        // A user who cannot read the operator's token learns nothing through the mirror's
        // credentials.
        let token = scene
            .path("data-up")
            .join(darner_proto_reports::pulls::TOKEN_FILE);
        fs::rename(&token, scene.path("token"))?;
        let (status, printed) = doctor(&config).await?;
        ensure!(status == Some(0) && !printed.contains(&read), "{printed}");
        ensure!(printed.contains("note     upstream"), "{printed}");
        fs::rename(scene.path("token"), token)?;
        fs::write(&password, "canary-of-yesterday")?;
        let (status, printed) = doctor(&config).await?;
        ensure!(status == Some(1), "{printed}");
        let refused = format!("BROKEN   upstream {NAME} ({})", upstream.url());
        ensure!(printed.contains(&refused), "{printed}");
        ensure!(printed.contains("401"), "{printed}");
        ensure!(!printed.contains("canary"), "the output contains a secret");
        Ok(())
    });
}
