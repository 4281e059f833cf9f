//! Logins that Podman, Buildah and skopeo store under the mirror's own address:
//! `[registry] logins`.

use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::docker::Dockerd;
use darner_e2e::clients::raw;
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::cluster::{self, TestCluster, mirror_settings, seeds, up_settings};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{NAME, TOKEN, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{darner, machine, process};
use tempfile::TempDir;

const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const ACCOUNT: &str = "YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";
const SECRETS: [&str; 3] = [PASSWORD, ACCOUNT, TOKEN];
/// `alice:wrong`.
const WRONG: &str = "YWxpY2U6d3Jvbmc=";

async fn start(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    let settings = with_logins(up_settings(scene, upstream)?);
    Darner::start(scene, "up", "up", &settings).await
}

/// Adds a mirror to the cluster that accepts logins for the test registry.
async fn join_with_logins(
    scene: &Scene,
    upstream: &TestUpstream,
    cluster: &TestCluster,
    name: &str,
) -> Result<Darner> {
    let settings = with_logins(mirror_settings(scene, upstream, name)?);
    cluster::join_with(scene, &cluster.manager, settings, "mirror", name).await
}

fn with_logins(settings: TestSettings) -> TestSettings {
    let registries = toml::Value::Array(vec![NAME.into()]);
    settings
        .set("registry.logins", registries)
        .set("log.filter", "trace")
}

fn check_no_secret_leaked(scene: &Scene, up: &Darner) -> Result<()> {
    check_no_secret_logged(up)?;
    scene.check_no_secrets_in("data-up", &SECRETS)
}

fn check_no_secret_logged(process: &Darner) -> Result<()> {
    let log = process.output();
    for secret in SECRETS {
        let name = process.name();
        ensure!(!log.contains(secret), "{secret} is in the log of {name}");
    }
    Ok(())
}

/// Returns `skopeo` with an account (`user:password` in base64) stored under `scope`: a host,
/// optionally with a path.
fn with_account(scene: &Scene, skopeo: &Skopeo, scope: &str, account: &str) -> Result<Skopeo> {
    let text = format!("{{\"auths\": {{\"{scope}\": {{\"auth\": \"{account}\"}}}}}}");
    let path = scene.path(format!("{account}.json"));
    std::fs::write(&path, text)?;
    Ok(skopeo.with_logins(&path))
}

/// Only a client with the account stored under the mirror's address gets private content, which is
/// read from upstream once.
async fn check_skopeo_login(scene: &Scene, auth: TestUpstreamAuth) -> Result<()> {
    let mut upstream = TestUpstream::start(scene).await?;
    upstream.guard(auth);
    let up = start(scene, &upstream).await?;
    let mirror = up.address("registry")?.to_string();
    let image = upstream.images.middle.clone();
    let reference = image.reference(NAME);
    let stranger = Skopeo::new(scene, "stranger", NAME, &mirror)?;
    ensure!(
        stranger.copy(&image, &reference).await.is_err(),
        "an anonymous pull succeeded"
    );
    let alice = Skopeo::new(scene, "alice", NAME, &mirror)?;
    for scope in [format!("{mirror}/{NAME}"), mirror.clone()] {
        let alice = with_account(scene, &alice, &scope, ACCOUNT)?;
        alice.copy(&image, &reference).await?;
        let ratio = upstream.request_log().ratio(&image);
        ensure!((1.0..1.01).contains(&ratio), "upstream sent {ratio} copies");
    }
    let mallory = Skopeo::new(scene, "mallory", NAME, &mirror)?;
    let mallory = with_account(scene, &mallory, &mirror, WRONG)?;
    for client in [&mallory, &stranger] {
        ensure!(
            client.copy(&image, &reference).await.is_err(),
            "an unauthorised pull succeeded"
        );
    }
    // An authorised client can still pull for a while without upstream.
    upstream.off();
    let alice = with_account(scene, &alice, &mirror, ACCOUNT)?;
    alice.copy(&image, &image.digest_reference(NAME)).await?;
    ensure!(
        mallory.copy(&image, &reference).await.is_err(),
        "an unauthorised pull succeeded"
    );
    check_no_secret_leaked(scene, &up)
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn skopeo_logs_in_to_a_registry_with_token_auth() {
    scene::run("logins_bearer", async |scene| {
        check_skopeo_login(
            scene,
            TestUpstreamAuth::Bearer(Some(format!("Basic {ACCOUNT}"))),
        )
        .await
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn skopeo_logs_in_to_a_registry_with_basic_auth() {
    scene::run("logins_basic", async |scene| {
        check_skopeo_login(scene, TestUpstreamAuth::Basic(format!("Basic {ACCOUNT}"))).await
    });
}

/// Podman, with all its state in one directory.
struct Podman {
    directory: PathBuf,
    /// Podman requires a short path for its run root.
    run: TempDir,
    mirror: String,
}

impl Podman {
    /// Configures Podman to pull through `mirror`.
    fn of(scene: &Scene, mirror: &Darner) -> Result<Self> {
        Ok(Self {
            directory: scene.make_directory(format!("podman-{}", mirror.name()))?,
            run: tempfile::Builder::new().prefix("e2e-").tempdir()?,
            mirror: mirror.address("registry")?.to_string(),
        })
    }

    async fn run(&self, arguments: &[&str]) -> Result<Output> {
        let directory = &self.directory;
        let registries = directory.join("registries.conf");
        let text = format!(
            "[[registry]]\nprefix = \"{NAME}\"\nlocation = \"{NAME}\"\n\
             [[registry.mirror]]\nlocation = \"{}/{NAME}\"\ninsecure = true\n",
            self.mirror
        );
        std::fs::write(&registries, text)?;
        let mut command = Command::new(machine::required_tool("podman")?);
        command.arg("--root").arg(directory.join("root"));
        command.arg("--runroot").arg(self.run.path());
        command.args(["--storage-driver", "vfs"]).args(arguments);
        command.env("CONTAINERS_REGISTRIES_CONF", registries);
        command.env("REGISTRY_AUTH_FILE", directory.join("auth.json"));
        command.env("HOME", directory);
        process::finish(command).await
    }

    async fn log_in(&self, address: &str, password: &str) -> Result<Output> {
        let arguments = ["login", "--tls-verify=false", "--username", "alice"];
        let all_arguments = [&arguments[..], &["--password", password, address]].concat();
        self.run(&all_arguments).await
    }

    /// Logs in, pulls the image, and checks that upstream sent it only once.
    async fn log_in_and_pull(&self, upstream: &TestUpstream, image: &TestImage) -> Result<()> {
        let login = self.log_in(&self.mirror, PASSWORD).await?;
        ensure!(login.status.success(), "{login:?}");
        let pulled = self
            .run(&["pull", "--quiet", &image.reference(NAME)])
            .await?;
        ensure!(pulled.status.success(), "{pulled:?}");
        let ratio = upstream.request_log().ratio(image);
        ensure!((1.0..1.01).contains(&ratio), "upstream sent {ratio} copies");
        Ok(())
    }
}

#[test]
#[ignore = "./test extended: needs podman"]
fn podman_logs_in_to_the_mirror_and_pulls_a_private_image() {
    scene::run("logins_podman", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(format!("Basic {ACCOUNT}"))));
        let up = start(scene, &upstream).await?;
        let podman = Podman::of(scene, &up)?;
        let image = &upstream.images.middle;
        let reference = image.reference(NAME);
        let pull = ["pull", "--quiet", &reference];
        ensure!(
            !podman.run(&pull).await?.status.success(),
            "an anonymous pull succeeded"
        );
        let refused = podman.log_in(&podman.mirror, "wrong").await?;
        ensure!(!refused.status.success(), "{refused:?}");
        podman.log_in_and_pull(&upstream, image).await?;
        check_no_secret_leaked(scene, &up)
    });
}

#[test]
#[ignore = "./test extended: needs podman"]
fn podman_on_two_nodes_gets_a_private_image_with_one_read_of_the_registry() {
    scene::run("logins_seed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(format!("Basic {ACCOUNT}"))));
        let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
        let image = &upstream.images.middle;
        let reference = image.reference(NAME);
        let pull = ["pull", "--quiet", &reference];
        let mut mirrors = Vec::new();
        for name in ["mirror-1", "mirror-2"] {
            let mirror = join_with_logins(scene, &upstream, &cluster, name).await?;
            let podman = Podman::of(scene, &mirror)?;
            // Cached content still requires authorisation.
            let refused = podman.run(&pull).await?;
            ensure!(
                !refused.status.success(),
                "an anonymous pull succeeded: {refused:?}"
            );
            podman.log_in_and_pull(&upstream, image).await?;
            mirrors.push(mirror);
        }
        upstream.check_read_once(image)?;
        for process in mirrors.iter().chain(&cluster.seeds) {
            check_no_secret_logged(process)?;
        }
        for name in ["mirror-1", "mirror-2", "seed-1"] {
            scene.check_no_secrets_in(format!("data-{name}"), &SECRETS)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn public_images_need_no_account() {
    scene::run("logins_public", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = with_logins(up_settings(scene, &upstream)?)
            .set("registry.default_upstream", "docker.io")
            .upstream("docker.io", &upstream.url());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let mirror = up.address("registry")?;
        let ping = raw::exchange(
            mirror,
            b"GET /v2/ HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n",
        )
        .await?;
        let response = String::from_utf8_lossy(&ping).into_owned();
        ensure!(response.starts_with("HTTP/1.1 401"), "{response}");
        ensure!(
            response.contains("realm=\"http://a.test/token\""),
            "{response}"
        );
        let image = &upstream.images.small;
        let skopeo = Skopeo::new(scene, "skopeo", NAME, &mirror.to_string())?;
        skopeo.copy(image, &image.reference(NAME)).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        containerd.pull(&image.reference(NAME)).await?;
        let root = scene.make_directory("host")?;
        std::fs::create_dir_all(root.join("etc/containers/registries.conf.d"))?;
        std::fs::create_dir_all(root.join("var/lib"))?;
        std::fs::write(root.join("etc/containers/registries.conf"), "")?;
        let mut setup = darner::command()?;
        setup.args(["setup", "podman", "--registry", NAME, "--root"]);
        setup.arg(&root).args(["--mirror", &up.url("registry")?]);
        setup.args(["--probe", &image.reference(NAME)]);
        process::run(setup).await?;
        std::fs::create_dir_all(root.join("etc/docker"))?;
        let mirrors = format!("{{\"registry-mirrors\": [\"http://{mirror}\"]}}");
        std::fs::write(root.join("etc/docker/daemon.json"), mirrors)?;
        let dockerd = Dockerd::start(scene, &root).await?;
        dockerd.pull(&image.repository, &image.tag).await?;
        // Docker names another registry, which must send an excerpt of each blob.
        let ratio = upstream.request_log().ratio(image);
        ensure!((1.0..1.02).contains(&ratio), "upstream sent {ratio} copies");
        Ok(())
    });
}
