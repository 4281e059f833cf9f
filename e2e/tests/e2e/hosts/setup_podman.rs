//! Podman, Buildah and Skopeo of three Debian releases refuse and pull after `darner setup` what
//! they did before.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::data::tree;
use darner_e2e::registry::distribution::DistributionRegistry;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::Scene;
use darner_e2e::{darner, process, scene};
use futures_util::future::try_join_all;
use serde_json::{Map, Value, json};

const BLOCKED: &str = "blocked.test";
const OPEN: &str = "open.test";
const PROGRAMS: [&str; 3] = ["podman", "buildah", "skopeo"];

/// The programs of one release with the settings of a host.
struct Programs {
    system: System,
    directory: PathBuf,
}

impl Programs {
    fn of(releases: Vec<Release>, scene: &Scene, root: &Path) -> Result<Vec<Self>> {
        let hosts = scene.path("hosts");
        fs::write(&hosts, format!("127.0.0.1 localhost {OPEN} {BLOCKED}\n"))?;
        let releases = releases.into_iter().map(|release| {
            Ok(Self {
                system: System::of(release, &hosts).with_files(root),
                directory: scene.make_directory(format!("{release:?}"))?,
            })
        });
        releases.collect()
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = self.system.command(program)?;
        command.env("HOME", &self.directory);
        command.env("TMPDIR", &self.directory);
        if program != "skopeo" {
            command.arg("--root").arg(self.directory.join("store"));
            command.args(["--runroot", "/run/store", "--storage-driver", "vfs"]);
        }
        if program == "podman" {
            command.args(["--cgroup-manager", "cgroupfs", "--events-backend", "none"]);
        }
        Ok(command)
    }

    /// Podman's effective registry settings.
    async fn registries(&self) -> Result<Map<String, Value>> {
        let mut command = self.command("podman")?;
        command.args(["info", "--format", "{{json .Registries}}"]);
        let output = process::run(command).await?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Tries to pull an image, and keeps nothing of it.
    async fn pull(&self, program: &str, image: &str) -> Result<Output> {
        let mut command = self.command(program)?;
        let copy = self.directory.join("copy");
        if program == "skopeo" {
            command.args(["copy", "--quiet", &format!("docker://{image}")]);
            command.arg(format!("dir:{}", copy.display()));
        } else {
            command.args(["pull", "--quiet", image]);
        }
        let output = process::finish(command).await?;
        for directory in [copy, self.directory.join("store")] {
            if directory.exists() {
                fs::remove_dir_all(directory)?;
            }
        }
        Ok(output)
    }

    /// Each program pulls the one image, and refuses another.
    async fn pull_and_refuse(&self, image: &str) -> Result<()> {
        let blocked = format!("{BLOCKED}/any/image:1");
        for program in PROGRAMS {
            let pulled = self.pull(program, image).await?;
            ensure!(pulled.status.success(), "{program}: {pulled:?}");
            let refused = self.pull(program, &blocked).await?;
            let stderr = String::from_utf8_lossy(&refused.stderr);
            let is_refused = !refused.status.success() && stderr.contains("is blocked");
            ensure!(is_refused, "{program}: {stderr}");
        }
        Ok(())
    }
}

/// Two forms of a `registries.conf` by which one registry is blocked, and the other needs no
/// certificate.
fn settings(open: &str) -> [String; 2] {
    [
        format!(
            "[[registry]]\nlocation = '{BLOCKED}'\nblocked = true\n[[registry]]\nlocation = '{open}'\ninsecure = true\n"
        ),
        format!(
            "[[registry]]\nprefix = '*.test'\ninsecure = true\n[[registry]]\nlocation = '{BLOCKED}/'\n\
             Blocked = true\n"
        ),
    ]
}

/// Compares what Podman says of registries before and after.
fn check_settings_unchanged(before: &Map<String, Value>, after: &Map<String, Value>) -> Result<()> {
    let hub = &after["docker.io"];
    ensure!(hub["Insecure"] == false, "Docker Hub: {hub}");
    for (name, table) in before {
        for key in ["Prefix", "Location", "Insecure", "Blocked"] {
            let (is, was) = (&after[name][key], &table[key]);
            ensure!(is == was, "{key} of {name}: {is}, not {was}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root"]
fn podman_buildah_and_skopeo_refuse_and_pull_what_they_did_before() {
    scene::run("setup_podman", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let url = upstream.url();
        let port = url.rsplit(':').next().context("port")?;
        let open = format!("{OPEN}:{port}");
        let up = up_settings(scene, &upstream)?.upstream(&open, &url);
        let mut up = Darner::start(scene, "up", "up", &up).await?;
        let root = scene.make_directory("host")?;
        let etc = root.join("etc/containers");
        fs::create_dir_all(&etc)?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(
            etc.join("policy.json"),
            r#"{"default": [{"type": "insecureAcceptAnything"}]}"#,
        )?;
        let releases = Programs::of(Release::tested(), scene, &root)?;
        let image = &upstream.images.tiny;
        let reference = image.reference(&open);
        let every = (releases.len() * PROGRAMS.len()) as u64;
        // All programs pull, and `copies` copies come from the registry itself.
        let pull = async |copies: u64| -> Result<()> {
            let before = upstream.request_log().blob_bytes(image);
            let pulls = releases
                .iter()
                .map(|programs| programs.pull_and_refuse(&reference));
            try_join_all(pulls).await?;
            let read = upstream.request_log().blob_bytes(image) - before;
            let expected = copies * image.bytes();
            ensure!(read == expected, "{read} bytes for {copies} copies");
            Ok(())
        };
        for (text, from_registry) in settings(&open).iter().zip([1, 0]) {
            fs::write(etc.join("registries.conf"), text)?;
            let files = tree::read(&etc)?;
            pull(every).await?;
            let mut before = Vec::new();
            for programs in &releases {
                before.push(programs.registries().await?);
            }
            let mut setup = darner::command()?;
            setup.args(["setup", "podman", "--mirror", &up.url("registry")?]);
            setup.args(["--registry", BLOCKED, "--same-for-all", &open]);
            setup.arg("--root").arg(&root);
            process::run(setup).await?;
            for (programs, before) in releases.iter().zip(before) {
                let after = programs.registries().await?;
                check_settings_unchanged(&before, &after)?;
            }
            pull(from_registry).await?;
            up.stop().await?;
            pull(every).await?;
            up.restart().await?;
            let mut teardown = darner::command()?;
            teardown.args(["teardown", "podman", "--root"]).arg(&root);
            process::run(teardown).await?;
            ensure!(tree::read(&etc)? == files, "files are not as they were");
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_block_that_is_added_after_setup_stops_the_pull() {
    scene::run("setup_later_block", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let open = upstream.url().replace("http://127.0.0.1", OPEN);
        let up = up_settings(scene, &upstream)?.upstream(&open, &upstream.url());
        let up = Darner::start(scene, "up", "up", &up).await?;
        let root = scene.make_directory("host")?;
        let etc = root.join("etc/containers");
        fs::create_dir_all(etc.join("registries.conf.d"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(
            etc.join("policy.json"),
            r#"{"default": [{"type": "insecureAcceptAnything"}]}"#,
        )?;
        let (main, drop_in) = (
            etc.join("registries.conf"),
            etc.join("registries.conf.d/00.conf"),
        );
        let set_up = async || {
            let mut setup = darner::command()?;
            setup.args(["setup", "podman", "--mirror", &up.url("registry")?]);
            setup.args(["--same-for-all", &open, "--root"]).arg(&root);
            process::run(setup).await
        };
        let releases = Programs::of(Release::tested(), scene, &root)?;
        let reference = upstream.images.tiny.reference(&open);
        let pulls = async |is_blocked: bool| {
            for programs in &releases {
                let pulled = programs.pull("skopeo", &reference).await?;
                let names_block = String::from_utf8_lossy(&pulled.stderr).contains("blocked");
                let is_expected =
                    pulled.status.success() != is_blocked && names_block == is_blocked;
                ensure!(is_expected, "{pulled:?}");
            }
            Ok(())
        };
        let (exact, host) = (
            format!("location = '{open}'"),
            format!("location = '{OPEN}'"),
        );
        for (file, name) in [
            (&main, "prefix = '*.test'"),
            (&main, &host),
            (&main, &exact),
            (&drop_in, &exact),
        ] {
            fs::write(&main, "")?;
            set_up().await?;
            pulls(false).await?;
            let block = format!("[[registry]]\n{name}\nblocked = true\n");
            fs::write(file, fs::read_to_string(file).unwrap_or_default() + &block)?;
            pulls(true).await?;
            set_up().await?;
            pulls(true).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn signed_images_come_through_the_mirror() {
    scene::run("setup_signed", async |scene| {
        let source = TestUpstream::start(scene).await?;
        let home = scene.make_directory("signed")?;
        let registry = DistributionRegistry::start(&home, &home.join("storage"), false).await?;
        let writable = registry.address().to_string();
        let upstream = TestUpstream::in_front_of(scene, registry).await?;
        let open = upstream.url().replace("http://127.0.0.1", OPEN);
        let up = up_settings(scene, &upstream)?.upstream(&open, &upstream.url());
        let up = Darner::start(scene, "up", "up", &up).await?;
        let root = scene.make_directory("host")?;
        let (etc, key) = (root.join("etc/containers"), home.join("key"));
        fs::create_dir_all(etc.join("registries.d"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        let signed = json!({ "type": "sigstoreSigned", "keyPath": key.with_extension("pub") });
        let policy = json!({
            "default": [{ "type": "insecureAcceptAnything" }],
            "transports": { "docker": { open.as_str(): [signed] } },
        });
        fs::write(etc.join("policy.json"), policy.to_string())?;
        fs::write(
            etc.join("registries.conf"),
            format!("[[registry]]\nlocation = '{open}'\ninsecure = true\n"),
        )?;
        let attached = [&open, &writable]
            .map(|name| format!("  {name}:\n    use-sigstore-attachments: true\n"));
        fs::write(
            etc.join("registries.d/own.yaml"),
            format!("docker:\n{}", attached.concat()),
        )?;
        // Debian 12 has taken Sigstore out of these programs.
        let releases = Programs::of(vec![Release::Trixie], scene, &root)?;
        let signer = &releases[0].system;
        let (image, passphrase) = (&source.images.tiny, home.join("passphrase"));
        fs::write(&passphrase, "for a test")?;
        let mut generate = signer.command("skopeo")?;
        generate
            .args(["generate-sigstore-key", "--output-prefix"])
            .arg(&key);
        generate.arg("--passphrase-file").arg(&passphrase);
        process::run(generate).await?;
        for repository in ["signed", "unsigned"] {
            let mut copy = signer.command("skopeo")?;
            copy.args(["copy", "--src-tls-verify=false", "--dest-tls-verify=false"]);
            if repository == "signed" {
                copy.arg("--sign-by-sigstore-private-key")
                    .arg(key.with_extension("private"));
                copy.arg("--sign-passphrase-file").arg(&passphrase);
                copy.arg(format!("--sign-identity={open}/signed:1"));
            }
            copy.arg(image.reference(&source.url().replace("http:", "docker:")));
            copy.arg(format!("docker://{writable}/{repository}:1"));
            process::run(copy).await?;
        }

        let mut setup = darner::command()?;
        setup.args([
            "setup",
            "podman",
            "--mirror",
            &up.url("registry")?,
            "--same-for-all",
            &open,
        ]);
        setup.arg("--root").arg(&root);
        process::run(setup).await?;
        for (programs, program) in releases
            .iter()
            .flat_map(|all| PROGRAMS.map(|one| (all, one)))
        {
            let pulled = programs.pull(program, &format!("{open}/signed:1")).await?;
            ensure!(pulled.status.success(), "{program}: {pulled:?}");
            let refused = programs
                .pull(program, &format!("{open}/unsigned:1"))
                .await?;
            ensure!(
                String::from_utf8_lossy(&refused.stderr).contains("signature"),
                "{program}: {refused:?}"
            );
        }
        let (log, layer) = (upstream.request_log(), image.largest()?);
        ensure!(log.of_blob(&layer.digest).len() == 1, "{}", log.describe());
        Ok(())
    });
}
