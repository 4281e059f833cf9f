//! After `darner setup`, a runtime tries the registry itself before it gets a held tag.
//!
//! The mirror and the runtime each have their own route to the registry. Two servers stand for
//! these routes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost, ContainerdLogin};
use darner_e2e::clients::podman::{Podman, Program};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::network::authority::TestAuthority;
use darner_e2e::network::tunnel::Tunnel;
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::nginx::Nginx;
use darner_e2e::registry::strict::HOST;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait::{self, check_time};
use darner_mock::RegistryContent;
use tokio::time::Instant;

use super::host_files::with_tls;

const LOGIN: (&str, &str) = ("robot", "secret");
const BASIC: &str = "Basic cm9ib3Q6c2VjcmV0";

struct TwoRoutes {
    up: Darner,
    /// Its tag resolves to `old`.
    of_mirror: TestUpstream,
    /// Its tag resolves to `new`.
    of_runtime: TestUpstream,
    old: TestImage,
    new: TestImage,
    authority: TestAuthority,
    proxy: Tunnel,
    _tls: Nginx,
}

impl TwoRoutes {
    async fn start(scene: &Scene) -> Result<Self> {
        let serve = async |name| {
            let content = RegistryContent::default();
            let layers = [GeneratedLayer::file(name, 1 << 16)];
            let image = ImageMaker::new(&content, "team/app").push("prod", &layers);
            anyhow::Ok((TestUpstream::serving(scene, &content).await?, image))
        };
        let ((of_mirror, old), (of_runtime, new)) = (serve("old").await?, serve("new").await?);
        let authority = TestAuthority::new(scene, "authority")?;
        let (tls, address) = with_tls(scene, &of_runtime, &authority, "").await?;
        let settings = up_settings(scene, &of_mirror)?.upstream(HOST, &of_mirror.url());
        fs::write(scene.path("names"), "127.0.0.1 localhost\n")?;
        Ok(Self {
            up: Darner::start(scene, "up", "up", &settings).await?,
            proxy: Tunnel::start(&format!("{HOST}:443"), address).await?,
            of_mirror,
            of_runtime,
            old,
            new,
            authority,
            _tls: tls,
        })
    }

    async fn set_up(&self, root: &Path, arguments: &[&str]) -> Result<()> {
        let mut command = darner::command()?;
        command.args(["setup", "--mirror", &self.up.url("registry")?]);
        command.args(arguments).arg("--root").arg(root);
        process::run(command).await.map(drop)
    }

    /// The environment of a runtime that trusts the CA in this file.
    fn variables(&self, trusted: &Path) -> [(&'static str, String); 3] {
        [
            ("HTTPS_PROXY", self.proxy.url()),
            ("NO_PROXY", "127.0.0.1".to_owned()),
            ("SSL_CERT_FILE", trusted.display().to_string()),
        ]
    }

    /// Checks that `pull` gets the held image only while both routes fail. It returns the ID of the
    /// image.
    async fn check_outages(&mut self, pull: impl AsyncFn() -> Result<String>) -> Result<()> {
        let (old, new) = (id(&self.old)?, id(&self.new)?);
        ensure!(pull().await? == old, "the mirror was not asked first");
        self.of_mirror.off();
        self.of_runtime.off();
        ensure!(pull().await? == old, "another image in the outage");
        self.of_runtime.on().await?;
        ensure!(
            pull().await? == new,
            "the held image while the registry works"
        );
        Ok(())
    }
}

fn id(image: &TestImage) -> Result<String> {
    Ok(image.own_config()?.digest.hex())
}

async fn pulled(
    containerd: &Containerd,
    reference: &str,
    login: ContainerdLogin<'_>,
) -> Result<String> {
    let id = containerd.pull_as(reference, login).await?;
    Ok(id.trim_start_matches("sha256:").to_owned())
}

/// Runs a scene with each tested release's runtimes.
fn with_each_release(name: &str, test: impl AsyncFn(&Scene, System, TwoRoutes) -> Result<()>) {
    for release in Release::tested() {
        scene::run(&format!("{name}_{release:?}"), async |scene| {
            let routes = TwoRoutes::start(scene).await?;
            test(scene, System::of(release, &scene.path("names")), routes).await
        });
    }
}

#[test]
#[ignore = "./test extended: needs root and nginx"]
fn containerd_tries_a_named_registry_with_its_own_proxy_and_the_pods_credentials() {
    with_each_release("two_entries_named", async |scene, system, mut routes| {
        let host = ContainerdHost::of(&system, scene, "node").await?;
        routes
            .set_up(&host.root(), &["containerd", "--registry", HOST])
            .await?;
        let containerd = host
            .start_in(&routes.variables(routes.authority.file()))
            .await?;
        routes
            .of_runtime
            .guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let reference = routes.old.reference(HOST);
        let pull = async || pulled(&containerd, &reference, Some(LOGIN)).await;
        routes.check_outages(pull).await
    });
}

#[test]
#[ignore = "./test extended: needs root and nginx"]
fn with_the_sidecar_the_second_attempt_gets_an_unnamed_registrys_held_tag() {
    with_each_release("two_entries_sidecar", async |scene, system, mut routes| {
        let host = ContainerdHost::of(&system, scene, "node").await?;
        let key = "[plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/etc/containerd/certs.d\"\n";
        fs::write(host.etc().join("config.toml"), host.settings()? + key)?;
        // containerd trusts the registry only through this file, which the registry's directory
        // will hide.
        let certs = host.etc().join("certs.d");
        fs::create_dir_all(certs.join("_default"))?;
        fs::copy(routes.authority.file(), certs.join("_default/company.crt"))?;
        let mut command = darner::command()?;
        command.args([
            "setup",
            "hosts-file",
            "--keep",
            "--adopt-plain",
            "--mirror",
            &routes.up.url("registry")?,
        ]);
        command.arg("--certs-dir").arg(&certs);
        let _sidecar = TestProcess::start("sidecar", command, &scene.path("sidecar.log"))?;
        wait::until_true("the sidecar", || certs.join("_default/hosts.toml").exists()).await?;
        let other = TestAuthority::new(scene, "other")?;
        let containerd = host.start_in(&routes.variables(other.file())).await?;
        let reference = routes.old.reference(HOST);
        let pull = async || pulled(&containerd, &reference, None).await;
        let (old, new) = (id(&routes.old)?, id(&routes.new)?);
        ensure!(pull().await? == old, "the mirror was not asked first");
        ensure!(
            !certs.join(HOST).exists(),
            "a directory while the registry works"
        );

        routes.of_mirror.off();
        routes.of_runtime.off();
        ensure!(pull().await.is_err(), "a held tag from the first entry");
        let failed_at = Instant::now();
        wait::until_true("the registry's directory", || certs.join(HOST).exists()).await?;
        check_time(failed_at.elapsed(), Duration::from_secs(2))?;
        ensure!(pull().await? == old, "another image in the outage");
        routes.of_runtime.on().await?;
        ensure!(
            pull().await? == new,
            "the held image while the registry works"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and nginx"]
fn containerd_tries_the_server_of_an_adopted_file_with_its_ca() {
    with_each_release("two_entries_adopted", async |scene, system, mut routes| {
        let host = ContainerdHost::of(&system, scene, "node").await?;
        routes.set_up(&host.root(), &["containerd"]).await?;
        let directory = host.etc().join("certs.d").join(HOST);
        fs::create_dir(&directory)?;
        fs::copy(routes.authority.file(), directory.join("company.pem"))?;
        let theirs = format!("server = \"https://{HOST}\"\nca = \"company.pem\"\n");
        fs::write(directory.join("hosts.toml"), theirs)?;
        routes
            .set_up(&host.root(), &["containerd", "--adopt"])
            .await?;
        let other = TestAuthority::new(scene, "other")?;
        let containerd = host.start_in(&routes.variables(other.file())).await?;
        let reference = routes.old.reference(HOST);
        routes
            .check_outages(async || pulled(&containerd, &reference, None).await)
            .await
    });
}

#[test]
#[ignore = "./test extended: needs root and nginx"]
fn a_maintenance_page_on_the_mirrors_own_route_gives_no_held_tag() {
    with_each_release("two_entries_page", async |scene, system, routes| {
        let host = ContainerdHost::of(&system, scene, "node").await?;
        routes.set_up(&host.root(), &["containerd"]).await?;
        let containerd = host
            .start_in(&routes.variables(routes.authority.file()))
            .await?;
        let reference = routes.old.reference(HOST);
        ensure!(pulled(&containerd, &reference, None).await? == id(&routes.old)?);
        routes
            .of_mirror
            .rule(InjectionRule::new("/v2/", InjectedFault::Status(200)));
        ensure!(pulled(&containerd, &reference, None).await? == id(&routes.new)?);
        Ok(())
    });
}

/// The mirror's route stands for the anonymous view of a virtual repository.
#[test]
#[ignore = "./test extended: needs root and nginx"]
fn containerd_resolves_tags_itself_with_a_login_in_its_settings() {
    with_each_release("two_entries_login", async |scene, system, mut routes| {
        let host = ContainerdHost::of(&system, scene, "node").await?;
        let (user, password) = LOGIN;
        let login = format!(
            "[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.\"{HOST}\".auth]\nusername = \"{user}\"\npassword = \"{password}\"\n"
        );
        fs::write(host.etc().join("config.toml"), host.settings()? + &login)?;
        routes.set_up(&host.root(), &["containerd"]).await?;
        let containerd = host
            .start_in(&routes.variables(routes.authority.file()))
            .await?;
        routes
            .of_runtime
            .guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let reference = routes.old.reference(HOST);
        let by_tag = pulled(&containerd, &reference, None).await?;
        ensure!(by_tag == id(&routes.new)?, "the anonymous image");
        // Only the mirror's route has this digest.
        containerd.pull(&routes.old.digest_reference(HOST)).await?;
        routes.of_runtime.off();
        let in_outage = containerd.pull(&reference).await;
        ensure!(in_outage.is_err(), "the anonymous image in the outage");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and nginx"]
fn podman_gets_a_held_tag_only_with_the_flag_and_after_its_own_try() {
    with_each_release("two_entries_podman", async |scene, system, mut routes| {
        let root = scene.make_directory("host")?;
        fs::create_dir_all(root.join("etc/containers"))?;
        fs::write(root.join("etc/containers/registries.conf"), "")?;
        routes
            .set_up(&root, &["podman", "--registry", HOST])
            .await?;
        let settings = root.join("etc/containers/registries.conf");
        let podman = Podman::of(&system, Program::Podman, scene, "podman", &settings).await?;
        let variables = routes.variables(routes.authority.file());
        let reference = routes.old.reference(HOST);
        let pull = async |reference: &str| {
            let mut command = podman.command()?;
            command
                .envs(variables.clone())
                .args(["pull", "--quiet", reference]);
            let printed = process::run(command).await?.stdout;
            anyhow::Ok(String::from_utf8(printed)?.trim().to_owned())
        };
        // The mirror's route stands for the anonymous view of a virtual repository.
        ensure!(
            pull(&reference).await? == id(&routes.new)?,
            "the anonymous image"
        );

        routes
            .set_up(&root, &["podman", "--same-for-all", HOST])
            .await?;
        ensure!(
            pull(&reference).await? == id(&routes.old)?,
            "the mirror was not asked"
        );
        routes.of_mirror.off();
        routes.of_runtime.off();
        ensure!(
            pull(&reference).await.is_err(),
            "a held tag without the flag"
        );
        ensure!(pull(&routes.old.digest_reference(HOST)).await? == id(&routes.old)?);

        routes
            .set_up(&root, &["podman", "--same-for-all", HOST, "--held-tags"])
            .await?;
        ensure!(
            pull(&reference).await? == id(&routes.old)?,
            "another image in the outage"
        );
        routes.of_runtime.on().await?;
        ensure!(
            pull(&reference).await? == id(&routes.new)?,
            "the held image while the registry works"
        );
        Ok(())
    });
}
