//! Podman pulls a zstd:chunked layer in parts: its table of contents, then the files that it does
//! not have.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use darner_e2e::clients::podman::{Podman, Program};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::up_settings_at;
use darner_e2e::darner::{Darner, field, messages};
use darner_e2e::data::noise::noise;
use darner_e2e::registry::distribution::DistributionRegistry;
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process};

/// Every second file changes. That is more ranges than Podman puts into one request, and their
/// header is above 16 KiB.
const FILES: u64 = 2200;
const FILE_LENGTH: usize = 6000;

fn file(number: u64, version: u64) -> (String, Vec<u8>) {
    let seed = number + FILES * version * (number % 2);
    (format!("{number:04}"), noise(seed, FILE_LENGTH))
}

async fn archive(scene: &Scene, version: u64) -> Result<PathBuf> {
    let directory = scene.make_directory("files")?;
    for (name, bytes) in (0..FILES).map(|number| file(number, version)) {
        fs::write(directory.join(name), bytes)?;
    }
    let archive = scene.path(format!("v{version}.tar"));
    let mut tar = Command::new(machine::required_tool("tar")?);
    tar.args(["--sort=name", "-cf"]).arg(&archive);
    tar.arg("-C").arg(directory).arg(".");
    process::run(tar).await?;
    Ok(archive)
}

/// Whether a layer in Podman's store has exactly the files of this version.
fn has_layer(store: &Path, version: u64) -> Result<bool> {
    let mut layers = fs::read_dir(store.join("overlay"))?.flatten();
    Ok(layers.any(|layer| {
        let mut files = (0..FILES).map(|number| file(number, version));
        let directory = layer.path().join("diff");
        files.all(|(name, bytes)| fs::read(directory.join(name)).is_ok_and(|found| found == bytes))
    }))
}

/// The status and length of each response for a blob so far.
fn blob_responses(mirror: &Darner) -> Vec<(u64, u64)> {
    let output = mirror.output();
    let is_for_blob =
        |line: &_| field(line, "asked").is_some_and(|asked| asked.contains("/blobs/"));
    let lines = messages(&output).filter(is_for_blob);
    let responses = lines.filter_map(|line| {
        let fields = line.get("fields").unwrap_or(&line);
        fields["status"].as_u64().zip(fields["bytes"].as_u64())
    });
    responses.collect()
}

#[test]
#[ignore = "./test all: only newer releases have partial pulls"]
fn podman_gets_only_the_files_that_it_lacks() {
    scene::run("partial_pulls", async |scene| {
        let storage = scene.make_directory("storage")?;
        let registry = DistributionRegistry::start(&scene.path(""), &storage, false).await?;
        let address = registry.address();
        let settings = up_settings_at(scene, &format!("http://{address}"))?;
        let settings = settings.set("log.filter", "info,access=debug");
        let mirror = Darner::start(scene, "up", "up", &settings).await?;
        let conf = scene.path("registries.conf");
        let location = format!("{}/{NAME}", mirror.address("registry")?);
        let table = format!("prefix = \"{NAME}\"\nlocation = \"{location}\"\ninsecure = true\n");
        fs::write(&conf, format!("[[registry]]\n{table}"))?;
        let podman = async |release, name: &str| {
            let system = System::of(release, Path::new("/etc/hosts"));
            Podman::of(&system, Program::Podman, scene, name, &conf).await
        };
        // Podman 4.3 fails to push such a layer, and pulls those of later versions whole.
        let builder = podman(Release::Forky, "builder").await?;
        for release in [Release::Trixie, Release::Forky] {
            let puller = podman(release, &format!("{release:?}")).await?;
            if !puller.enable_partial_pulls()? {
                eprintln!("not run: partial pulls need overlay mounts");
                return Ok(());
            }
            // Each release has layers of its own, which the mirror does not hold yet.
            for (step, version) in (0..2).map(|step| (step, 2 * release as u64 + step)) {
                let pushed = format!("{address}/team/app:v{version}");
                let archive = archive(scene, version).await?.display().to_string();
                builder
                    .run(&["import", "--quiet", &archive, &pushed])
                    .await?;
                let format = "--compression-format=zstd:chunked";
                builder
                    .run(&["push", "--quiet", "--tls-verify=false", format, &pushed])
                    .await?;
                let before = blob_responses(&mirror).len();
                puller
                    .run(&["pull", "--quiet", &format!("{NAME}/team/app:v{version}")])
                    .await?;
                ensure!(
                    has_layer(&puller.store(), version)?,
                    "{release:?}: wrong files"
                );
                let responses = blob_responses(&mirror).split_off(before);
                let bytes: u64 = responses.iter().map(|(_, bytes)| bytes).sum();
                let is_partial = bytes < FILES * FILE_LENGTH as u64 * 3 / 4;
                let has_parts = responses.iter().any(|(status, _)| *status == 206);
                ensure!(
                    has_parts && (step == 0 || is_partial),
                    "{release:?}: {responses:?}"
                );
            }
        }
        Ok(())
    });
}
