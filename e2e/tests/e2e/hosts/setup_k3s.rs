//! k3s after `darner setup`: containerd with the hosts.toml files that k3s makes of its
//! registries.yaml asks the mirror, and without it the registry.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::start_up;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{darner, process, scene};

/// Writes the hosts.toml of a registry as k3s 1.35 does, for endpoints that end with `/v2`.
fn write(hosts: &Path, registry: &str, server: &str, endpoints: &[String]) -> Result<()> {
    let directory = hosts.join(registry);
    fs::create_dir_all(&directory)?;
    let mut text = format!(
        "server = \"{server}\"\ncapabilities = [\"pull\", \"resolve\", \"push\"]\n[host]\n"
    );
    for endpoint in endpoints {
        writeln!(
            text,
            "[host.\"{endpoint}\"]\n  capabilities = [\"pull\", \"resolve\"]"
        )?;
        if endpoint.matches('/').count() > 3 {
            text += "  override_path = true\n";
        }
    }
    Ok(fs::write(directory.join("hosts.toml"), text)?)
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_asks_the_mirror_and_then_the_registry_by_the_host_files_of_k3s() {
    scene::run("setup_k3s", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let mirror = up.url("registry")?;
        let root = scene.make_directory("host")?;
        let file = root.join("etc/rancher/k3s/registries.yaml");
        fs::create_dir_all(root.join("etc/rancher/k3s"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        let configs = format!("configs:\n  {NAME}:\n    auth: {{username: u, password: p}}\n");
        fs::write(&file, configs)?;
        let mut setup = darner::command()?;
        setup.args(["setup", "k3s", "--mirror", &mirror, "--root"]);
        setup.arg(&root);
        process::run(setup).await?;
        let edited = fs::read_to_string(file)?;
        for path in ["/first/v2", "", "/digests/v2"] {
            ensure!(
                edited.contains(&format!("- \"{mirror}{path}\"").replace("http:", "https:")),
                "{edited}"
            );
        }

        let image = &upstream.images.tiny;
        let reference = image.reference(NAME);
        let read = || upstream.request_log().blob_bytes(image) / image.bytes();
        let names = scene.path("hosts");
        fs::write(&names, "127.0.0.1 localhost\n")?;
        for (before, release) in (1..).zip(Release::tested()) {
            // Another port after each start.
            let mirror = up.url("registry")?;
            let name = format!("{release:?}");
            let system = System::of(release, &names);
            let containerd = Containerd::start_of(system, scene, &name, &mirror).await?;
            let hosts = scene.path(&name).join("certs.d");
            let entries = [format!("{mirror}/first/v2")];
            write(&hosts, "_default", "", &entries)?;
            containerd.pull(&reference).await?;
            containerd.remove(image, &reference).await?;
            let entries = [format!("{mirror}/digests/v2")];
            write(&hosts, NAME, &format!("{}/v2", upstream.url()), &entries)?;
            containerd.pull(&reference).await?;
            containerd.remove(image, &reference).await?;
            ensure!(
                read() == before,
                "{name} did not ask the mirror: {} copies",
                read()
            );
            up.kill()?;
            containerd.pull(&reference).await?;
            ensure!(read() == before + 1, "{name} did not ask the registry");
            up.restart().await?;
        }
        Ok(())
    });
}
