//! Private repositories and gated models that the operator opens to all clients of some nodes.

use std::fs;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, up_settings_at};
use darner_e2e::commands::operator::{self, run_darner};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::origins::hub::{self, CLIENTS, GATED, ModelHub, PATH, PRIVATE};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};

const PASSWORD: &str = "canary-password-of-the-operator";
/// `robot:` and that password.
const BASIC: &str = "Basic cm9ib3Q6Y2FuYXJ5LXBhc3N3b3JkLW9mLXRoZS1vcGVyYXRvcg==";

/// Gives the last registry of `settings` an account, and opens `names`.
pub(super) fn opening(
    scene: &Scene,
    settings: TestSettings,
    password: &str,
    names: &[&str],
) -> Result<TestSettings> {
    let file = scene.path("password");
    fs::write(&file, password)?;
    Ok(settings
        .of_upstream("username", "robot")
        .of_upstream("password_file", file.display().to_string())
        .of_upstream("open_repositories", names.to_vec()))
}

async fn check_is_closed(node: &Darner, image: &TestImage) -> Result<()> {
    let client = TestClient::new(node, NAME)?;
    let references = [image.tag.clone(), image.digest.to_string()];
    let manifests = references.map(|it| format!("{}/manifests/{it}", image.repository));
    let blobs = image.blobs.iter().map(|blob| image.blob_path(blob));
    for path in blobs.chain(manifests) {
        let response = client.get(&path).await?;
        ensure!(
            response.status == 401,
            "{}: {path}: {}",
            node.name(),
            response.describe()
        );
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn skopeo_reads_an_open_repository_only_at_nodes_that_open_it() {
    scene::run("open_repositories", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(BASIC.to_owned())));
        let (open, closed) = (&upstream.images.small, &upstream.images.tiny);
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let join = async |name: &str, names: &[&str]| {
            let settings = opening(
                scene,
                mirror_settings(scene, &upstream, name)?,
                PASSWORD,
                names,
            )?;
            join_with(scene, &cluster.manager, settings, "mirror", name).await
        };
        let mut first = join("first", &[&open.repository]).await?;
        let second = join("second", &[&open.repository]).await?;
        darner_e2e::cluster::wait_for_nodes(&cluster.scheduler, 4).await?;
        for node in [&first, &second] {
            let address = node.address("registry")?.to_string();
            let skopeo = Skopeo::new(scene, &format!("skopeo-{}", node.name()), NAME, &address)?;
            skopeo.copy(open, &open.reference(NAME)).await?;
            check_is_closed(node, closed).await?;
        }
        for node in cluster.seeds.iter().chain(&cluster.mirrors) {
            check_is_closed(node, open).await?;
        }
        operator::set_up(scene, &cluster.manager)?;
        let line = format!(
            "open to all clients: {NAME}/{}, on 2 nodes",
            open.repository
        );
        let is_shown = async || {
            let status = run_darner(scene, &["status"], "").ok()?;
            String::from_utf8_lossy(&status.stdout)
                .contains(&line)
                .then_some(())
        };
        wait::until("status to show the open repository", is_shown).await?;
        first.stop().await?;
        let mut settings: toml::Table = fs::read_to_string(scene.path("first.toml"))?.parse()?;
        settings["upstream"][0]["open_repositories"] = toml::Value::Array(Vec::new());
        fs::write(scene.path("first.toml"), settings.to_string())?;
        first.restart().await?;
        check_is_closed(&first, open).await?;
        fs::remove_file(scene.path("password"))?;
        scene.check_no_secrets_in("", &[PASSWORD, &BASIC[6..]])
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn an_open_gated_model_needs_no_token() {
    scene::run("open_models", async |scene| {
        let hub = ModelHub::start()?;
        let settings = hub.add_as_upstream(up_settings_at(scene, "http://127.0.0.1:1")?);
        let settings = opening(scene, settings, hub::TOKEN, &[GATED])?;
        let up = Darner::start(scene, "up", "up", &settings).await?;
        for (version, token) in CLIENTS.into_iter().zip([None, Some("hf_without_access")]) {
            let mut python = hub::python(scene, version, &up)?;
            let script = "import sys, huggingface_hub; print(huggingface_hub.snapshot_download(sys.argv[1]))";
            python.args(["-c", script, GATED]);
            python.envs(token.map(|token| ("HF_TOKEN", token)));
            let directory = String::from_utf8(process::run(python).await?.stdout)?;
            hub.check_downloaded_to(directory.trim().as_ref())?;
        }
        let url = format!(
            "{}{PATH}/{PRIVATE}/resolve/main/{}",
            up.url("registry")?,
            hub::WEIGHTS
        );
        let client = reqwest::Client::builder().no_proxy().build()?;
        let refused = client.get(url).send().await?;
        ensure!(refused.status() == 401, "{refused:?}");
        Ok(())
    });
}
