//! Models and datasets of a hub that answers as the Hugging Face Hub does, read by its real clients through a cluster.

use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::getting;
use darner_e2e::hostile::{MaliciousPeer, PeerFault};
use darner_e2e::hub::{self, CLIENTS, DATASET, GATED, MODEL, ModelHub, PATH, TOKEN, WEIGHTS};
use darner_e2e::image::TestBlob;
use darner_e2e::operator::{ask, told};
use darner_e2e::preheating::{operated, sum};
use darner_e2e::process::{finish, run};
use darner_e2e::scene::{self, Scene};
use darner_e2e::upstream::TestUpstream;
use darner_e2e::wait;
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use reqwest::Method;

const SNAPSHOT: &str = "import sys, huggingface_hub as hub\n\
    kind = (sys.argv[2:] + ['model'])[0]\n\
    print(hub.snapshot_download(sys.argv[1], repo_type=kind))";

/// A download of all files of `repository` through a node.
fn snapshot(scene: &Scene, node: &Darner, version: &str, repository: &str) -> Result<Command> {
    let mut python = hub::python(scene, version, node)?;
    python.args(["-c", SNAPSHOT, repository]);
    Ok(python)
}

/// Runs it, and says where the files are.
async fn complete(hub: &ModelHub, download: Command) -> Result<PathBuf> {
    let output = run(download).await?;
    let directory = String::from_utf8(output.stdout)?;
    let directory = PathBuf::from(directory.trim());
    hub.is_in(&directory)?;
    Ok(directory)
}

/// A node with everything in one process.
async fn one(scene: &Scene, hub: &ModelHub) -> Result<Darner> {
    let upstream = TestUpstream::start(scene).await?;
    let settings = hub.known_to(up_settings(scene, &upstream)?);
    let settings = settings.set("models.listen", "127.0.0.1:0");
    Darner::start(scene, "up", "up", &settings).await
}

/// All nodes of a cluster download the model at the same moment, with clients of both ages.
async fn everywhere(scene: &Scene, hub: &ModelHub, cluster: &TestCluster) -> Result<()> {
    let nodes = cluster.seeds.iter().chain(&cluster.mirrors).enumerate();
    let downloads = nodes.map(async |(number, node)| {
        let download = snapshot(scene, node, CLIENTS[number % CLIENTS.len()], MODEL)?;
        let came = complete(hub, download).await;
        came.with_context(|| node.name().to_owned())
    });
    try_join_all(downloads).await.map(drop)
}

#[test]
fn a_model_is_read_from_the_hub_once_and_served_while_the_hub_is_down() {
    scene::run("models_once", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(2).mirrors(6)).await?;
        everywhere(scene, &hub, &cluster).await?;
        hub.read_once()?;
        hub.kill();
        // A client without anything of it, by its branch.
        let node = &cluster.mirrors[0];
        for version in CLIENTS {
            let mut download = snapshot(scene, node, version, MODEL)?;
            download.env("HF_HOME", scene.make_directory(format!("later-{version}"))?);
            complete(&hub, download).await?;
        }
        Ok(())
    });
}

#[test]
fn downloads_continue_when_the_hub_goes_down_or_refuses() {
    scene::run("models_midway", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(3)).await?;
        let first = snapshot(scene, &cluster.mirrors[0], CLIENTS[0], MODEL)?;
        complete(&hub, first).await?;
        hub.allow(0);
        let second = snapshot(scene, &cluster.mirrors[1], CLIENTS[0], MODEL)?;
        complete(&hub, second).await?;
        let mut last = snapshot(scene, &cluster.mirrors[2], CLIENTS[1], MODEL)?;
        let home = scene.make_directory("last")?;
        last.env("HF_HOME", &home);
        let name = MODEL.replace('/', "--");
        let begun = home.join(format!("hub/models--{name}/refs/main"));
        let goes = async {
            wait::until_true("the last download to begin", || begun.exists()).await?;
            hub.kill();
            Ok(())
        };
        let (output, gone): (_, Result<()>) = tokio::join!(run(last), goes);
        gone?;
        let directory = String::from_utf8(output?.stdout)?;
        hub.is_in(directory.trim().as_ref())
    });
}

#[test]
fn a_gated_model_is_served_only_to_authorised_clients() {
    scene::run("models_gated", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2)).await?;
        for node in &cluster.mirrors {
            let mut download = snapshot(scene, node, CLIENTS[0], GATED)?;
            download.env("HF_TOKEN", TOKEN);
            complete(&hub, download).await?;
            for token in [None, Some("hf_another")] {
                let mut refused = snapshot(scene, node, CLIENTS[0], GATED)?;
                refused.env(
                    "HF_HOME",
                    scene.make_directory(format!("{}-{token:?}", node.name()))?,
                );
                refused.envs(token.map(|token| ("HF_TOKEN", token)));
                let output = finish(refused).await?;
                let said = String::from_utf8_lossy(&output.stderr).into_owned();
                ensure!(
                    !output.status.success() && said.contains("GatedRepoError"),
                    "{said}"
                );
            }
        }
        let size = hub.content(WEIGHTS)?.len() as u64;
        ensure!(hub.sent(WEIGHTS) == size, "{} bytes", hub.sent(WEIGHTS));
        scene.holds_none_of("", &[TOKEN])
    });
}

#[test]
fn wrong_bytes_of_a_peer_reach_no_client() {
    scene::run("models_liar", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2).plain()).await?;
        let first = snapshot(scene, &cluster.mirrors[0], CLIENTS[0], MODEL)?;
        complete(&hub, first).await?;
        let honest = cluster.seeds[0].address("pieces")?;
        let scheduler = cluster.scheduler.url("scheduler")?;
        let content = hub.content(WEIGHTS)?;
        let weights = TestBlob {
            digest: Digest::sha256(&content),
            size: content.len() as u64,
            media_type: String::new(),
        };
        let liar =
            MaliciousPeer::start(PeerFault::WrongBytes, &scheduler, honest, &[weights]).await?;
        let second = snapshot(scene, &cluster.mirrors[1], CLIENTS[0], MODEL)?;
        complete(&hub, second).await?;
        ensure!(liar.asked() > 0, "the liar was never asked");
        hub.read_once()
    });
}

#[test]
fn datasets_ranges_and_other_hub_requests_work() {
    scene::run("models_requests", async |scene| {
        let hub = ModelHub::start()?;
        let node = one(scene, &hub).await?;
        let base = format!("{}{PATH}", node.url("registry")?);
        for version in CLIENTS {
            let mut download = snapshot(scene, &node, version, DATASET)?;
            download.arg("dataset");
            complete(&hub, download).await?;
            // As the library of datasets reads.
            let mut files = hub::python(scene, version, &node)?;
            let script = format!(
                "import huggingface_hub as hub\n\
                files = hub.HfFileSystem()\n\
                assert files.find('datasets/{DATASET}/tokenizer') == ['datasets/{DATASET}/tokenizer/words in use.txt']\n\
                assert files.info('datasets/{DATASET}/{WEIGHTS}')['size'] == 24 << 20\n\
                assert not files.exists('datasets/{DATASET}/none')\n\
                assert files.read_text('datasets/{DATASET}/config.json').startswith('{{')\n\
                assert not hub.file_exists('{MODEL}', 'adapter_config.json')"
            );
            files.args(["-c", &script]);
            run(files).await?;
        }
        let client = reqwest::Client::builder().no_proxy().build()?;
        let url = format!("{base}/{MODEL}/resolve/main/{WEIGHTS}");
        let content = hub.content(WEIGHTS)?;
        let tag = format!("\"{}\"", Digest::sha256(&content).hex());
        let head = client.head(&url).send().await?.error_for_status()?;
        ensure!(head.headers()["x-linked-etag"] == *tag, "{head:?}");
        ensure!(!head.headers().contains_key("x-xet-hash"), "{head:?}");
        for (range, condition, status) in [
            ("bytes=5-9", &*tag, 206),
            ("bytes=5-9", "\"other\"", 200),
            ("bytes=99999999-", &*tag, 416),
        ] {
            let part = client.get(&url).header("range", range);
            let part = part.header("if-range", condition).send().await?;
            ensure!(part.status() == status, "{range}: {part:?}");
            if status == 206 {
                ensure!(part.bytes().await? == content[5..10], "another part");
            }
        }
        // Pods use a listener that serves nothing else.
        let for_pods = node.url("models")?;
        let file = format!("{for_pods}{PATH}/{MODEL}/resolve/main/{WEIGHTS}");
        let part = client.get(file).header("range", "bytes=5-9").send().await?;
        ensure!(part.bytes().await? == content[5..10], "another part");
        let image = client.get(format!("{for_pods}/v2/")).send().await?;
        ensure!(image.status() == 404, "{image:?}");
        // Requests other than downloads are forwarded to the hub.
        let commit = format!("{base}/api/models/{MODEL}/commit/main");
        let commit = client
            .request(Method::POST, commit)
            .body("{}")
            .send()
            .await?;
        ensure!(commit.status() == 404, "{commit:?}");
        ensure!(
            commit.headers()["x-error-code"] == "RevisionNotFound",
            "{commit:?}"
        );
        Ok(())
    });
}

#[test]
fn a_model_is_preheated_on_every_node() {
    scene::run("models_preheat", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2)).await?;
        let cluster = operated(scene, cluster).await?;
        let model = format!("hf://{MODEL}");
        let job = told(scene, &["preheat", &model, "--wait"])?;
        ensure!(job["phase"] == "done", "{job}");
        ensure!(sum(&job, "bytes") == 3 * hub.size(), "{job}");
        hub.read_once()?;
        let listed = ask(scene, &["job", "list"], "")?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        ensure!(listed.contains(&format!("{model}@main")), "{listed}");
        hub.kill();
        for node in &cluster.mirrors {
            let download = snapshot(scene, node, CLIENTS[0], MODEL)?;
            complete(&hub, download).await?;
        }
        Ok(())
    });
}

#[test]
fn all_files_of_a_model_come_without_the_hubs_own_tools() {
    scene::run("models_get", async |scene| {
        let hub = ModelHub::start()?;
        let node = one(scene, &hub).await?;
        for (model, token) in [(MODEL, ""), (GATED, TOKEN)] {
            let directory = scene.path(model);
            let mut get = getting::get(&node, &format!("hf://{model}@main"), &directory)?;
            get.arg("--only-mirror").env("HF_TOKEN", token);
            get.env("HF_HOME", scene.path("none"));
            run(get).await?;
            hub.is_in(&directory)?;
        }
        let mut refused = getting::get(&node, &format!("hf://{GATED}"), &scene.path("refused"))?;
        refused.arg("--only-mirror").env("HF_TOKEN", "");
        refused.env("HF_HOME", scene.path("none"));
        let output = finish(refused).await?;
        ensure!(output.status.code() == Some(5), "{output:?}");
        Ok(())
    });
}

/// A small model of the Hub itself, where this machine reaches it.
#[test]
fn a_model_of_the_real_hub() {
    const REAL: &str = "sentence-transformers/all-MiniLM-L6-v2";
    const LOAD: &str = "import sys, huggingface_hub as hub\n\
        print(hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', 'vocab.txt', 'model.safetensors']))";
    scene::run("models_real", async |scene| {
        let directory = |name: &str| scene.make_directory(name);
        let mut direct = hub::client_as_set(CLIENTS[0])?;
        direct
            .env("HF_HOME", directory("direct")?)
            .args(["-c", LOAD, REAL]);
        let direct = finish(direct).await?;
        if !direct.status.success() {
            println!("SKIPPED a_model_of_the_real_hub: the Hub cannot be reached from here");
            return Ok(());
        }
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?;
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let mut through = hub::client_as_set(CLIENTS[0])?;
        through
            .env("HF_HOME", directory("through")?)
            .args(["-c", LOAD, REAL]);
        through.env("HF_ENDPOINT", format!("{}{PATH}", node.url("registry")?));
        let through = run(through).await?;
        let files = |output: Output| {
            let path = String::from_utf8(output.stdout)?;
            getting::files_below(path.trim().as_ref())
        };
        let (direct, through) = (files(direct)?, files(through)?);
        ensure!(
            !direct.is_empty() && direct == through,
            "{direct:?}, {through:?}"
        );
        let held = node.metrics().await?.sum("darner_store_bytes", "");
        ensure!(held > 90e6, "{held} bytes are held");
        Ok(())
    });
}
