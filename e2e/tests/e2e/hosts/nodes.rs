//! A node's mirror and its containerd: which registries go through the mirror, and what happens
//! when containerd bypasses it.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::cluster::{start_up, up_settings};
use darner_e2e::darner::{self, Darner};
use darner_e2e::network::authority::TestAuthority;
use darner_e2e::network::tunnel::Tunnel;
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::nginx::Nginx;
use darner_e2e::registry::strict::{HOST, with_ca_file};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{machine, scene, wait};

#[test]
#[ignore = "./test extended: needs nginx"]
fn an_unlisted_registry_is_mirrored_when_all_are_allowed() {
    scene::run("every_registry", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let authority = TestAuthority::new(scene, "authority")?;
        let pair = authority.certify("registry", &[HOST])?;
        let address: SocketAddr = machine::fixed_port()?.parse()?;
        let server = format!(
            "server {{ listen {address} ssl; ssl_certificate {}; ssl_certificate_key {};\n\
             location / {{ proxy_pass {}; }} }}\n",
            pair.certificate.display(),
            pair.key.display(),
            upstream.url()
        );
        let _private_registry = Nginx::start(scene, "house", &server, address).await?;
        let tunnel = Tunnel::start(&format!("{HOST}:443"), address).await?;
        let settings = up_settings(scene, &upstream)?.registries("*");
        let settings = with_ca_file(settings, authority.file());
        let environment = [("HTTPS_PROXY", tunnel.url()), ("NO_PROXY", String::new())];
        let environment = environment
            .each_ref()
            .map(|(name, text)| (*name, text.as_str()));
        let up = Darner::start_in(scene, "up", "up", &settings, &environment).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        let image = &upstream.images.small;
        containerd.pull(&image.reference(HOST)).await?;
        containerd.check_blobs(&image.blobs)?;
        upstream.check_read_once(image)?;
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_host_file_that_is_removed_is_written_again() {
    scene::run("kept_host_file", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let mirror = up.url("registry")?;
        let containerd = Containerd::start(scene, "containerd", &mirror).await?;
        let directory = scene.path("containerd/certs.d");
        let mut command = darner::command()?;
        command.args(["setup", "hosts-file", "--keep", "--mirror", &mirror]);
        command.arg("--certs-dir").arg(&directory);
        let _maintainer = TestProcess::start("keeper", command, &scene.path("keeper.log"))?;
        fs::remove_dir_all(directory.join("_default"))?;
        let file = directory.join("_default/hosts.toml");
        wait::until_true("the hosts.toml", || file.exists()).await?;
        let image = &upstream.images.small;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_node_whose_containerd_reads_no_host_files_is_reported_until_it_is_set_up() {
    scene::run("node_without_config_path", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let host = ContainerdHost::new(scene, "node").await?;
        let root = host.root().display().to_string();
        let settings = up_settings(scene, &upstream)?.set("runtimes.host_root", root.as_str());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let state = async || Some(up.admin("/readyz").await.ok()?.1);
        let reported = async || state().await.filter(|state| state.contains("config_path"));
        let reported = wait::until("the runtime problem to be reported", reported).await?;
        ensure!(reported.contains("darner setup containerd"), "{reported}");
        let mut command = darner::command()?;
        command.args(["setup", "containerd", "--no-proof", "--root", &root]);
        command.args(["--mirror", &up.url("registry")?]);
        process::run(command).await?;
        let healthy = async || state().await.filter(|state| !state.contains("runtime"));
        wait::until("the runtime problem to clear", healthy).await?;
        let containerd = host.start().await?;
        let image = &upstream.images.small;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)
    });
}
