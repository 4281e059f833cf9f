//! Models and datasets of a hub that answers as the Hugging Face Hub does, read by its real clients
//! through a cluster.

mod changes;
mod like_the_hub;

use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds, up_settings};
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::commands::preheating::{log_in_and_wait_for_nodes, sum};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestBlob;
use darner_e2e::origins::hub::{
    self, BRANCH, CLIENTS, COMMIT, DATASET, GATED, MODEL, ModelHub, PATH, TOKEN, VOCABULARY,
    WEIGHTS,
};
use darner_e2e::peers::hostile::{MaliciousPeer, PeerFault};
use darner_e2e::process::{finish, run};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;

const SNAPSHOT: &str = "import sys, huggingface_hub as hub\n\
    print(hub.snapshot_download(sys.argv[1], **dict(pair.split('=') for pair in sys.argv[2:])))";

/// A download of all files of `repository` through a node.
fn snapshot(scene: &Scene, node: &Darner, version: &str, repository: &str) -> Result<Command> {
    let mut python = hub::python(scene, version, node)?;
    python.args(["-c", SNAPSHOT, repository]);
    Ok(python)
}

/// Returns the directory with the downloaded files.
async fn download_and_check(hub: &ModelHub, download: Command) -> Result<PathBuf> {
    let output = run(download).await?;
    let directory = String::from_utf8(output.stdout)?;
    let directory = PathBuf::from(directory.trim());
    hub.check_downloaded_to(&directory)?;
    Ok(directory)
}

/// A node with everything in one process.
async fn start_node(scene: &Scene, hub: &ModelHub) -> Result<Darner> {
    let upstream = TestUpstream::start(scene).await?;
    let settings = hub.add_as_upstream(up_settings(scene, &upstream)?);
    let settings = settings.set("models.listen", "127.0.0.1:0");
    Darner::start(scene, "up", "up", &settings).await
}

/// All nodes of a cluster download the model at the same moment, with clients of both ages.
async fn download_on_all_nodes(scene: &Scene, hub: &ModelHub, cluster: &TestCluster) -> Result<()> {
    let nodes = cluster.seeds.iter().chain(&cluster.mirrors).enumerate();
    let downloads = nodes.map(async |(number, node)| {
        let download = snapshot(scene, node, CLIENTS[number % CLIENTS.len()], MODEL)?;
        let result = download_and_check(hub, download).await;
        result.with_context(|| node.name().to_owned())
    });
    try_join_all(downloads).await.map(drop)
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_model_is_read_from_the_hub_once_and_served_while_the_hub_is_down() {
    scene::run("models_once", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(2).mirrors(6)).await?;
        download_on_all_nodes(scene, &hub, &cluster).await?;
        hub.check_read_once()?;
        hub.kill();
        // Clients with an empty cache, by the branch and by the commit.
        let node = &cluster.mirrors[0];
        for (version, revision) in CLIENTS.into_iter().zip(["main", COMMIT]) {
            let mut download = snapshot(scene, node, version, MODEL)?;
            download.env("HF_HOME", scene.make_directory(format!("later-{version}"))?);
            download.arg(format!("revision={revision}"));
            download_and_check(&hub, download).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn files_that_revisions_and_repositories_share_are_read_and_stored_once() {
    scene::run("models_shared", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(0).mirrors(2)).await?;
        let [first, second] = &cluster.mirrors[..] else {
            anyhow::bail!("not two mirrors");
        };
        download_and_check(&hub, snapshot(scene, first, CLIENTS[0], MODEL)?).await?;
        let mut branch = snapshot(scene, second, CLIENTS[0], MODEL)?;
        branch.arg(format!("revision={}", BRANCH.0));
        let directory = download_and_check(&hub, branch).await?;
        ensure!(directory.ends_with(BRANCH.1), "{directory:?}");
        let mut dataset = snapshot(scene, second, CLIENTS[1], DATASET)?;
        dataset.arg("repo_type=dataset");
        download_and_check(&hub, dataset).await?;
        hub.check_read_once()?;
        let stored = second.metrics().await?.sum("darner_store_bytes", "");
        let twice = hub.size() + hub.content(VOCABULARY)?.len() as u64;
        ensure!(stored > 0.0 && stored < twice as f64, "{stored} bytes");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_model_is_served_while_the_hub_hangs() {
    scene::run("models_hanging", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2)).await?;
        let first = snapshot(scene, &cluster.mirrors[0], CLIENTS[0], MODEL)?;
        download_and_check(&hub, first).await?;
        hub.hang();
        let before = hub.seen().len();
        let url = format!(
            "{}{PATH}/api/models/{MODEL}/revision/main",
            cluster.seeds[0].url("registry")?
        );
        // Once the branch is stale, the seed waits for the hub.
        let client = reqwest::Client::builder().no_proxy().build()?;
        while hub.seen().len() == before {
            client.get(&url).send().await?.error_for_status()?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let second = snapshot(scene, &cluster.mirrors[1], CLIENTS[1], MODEL)?;
        download_and_check(&hub, second).await.map(drop)
    });
}

#[test]
fn wrong_bytes_of_the_hub_reach_no_client() {
    scene::run("models_corrupt", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_node(scene, &hub).await?;
        let client = reqwest::Client::builder().no_proxy().build()?;
        let base = format!("{}{PATH}/{MODEL}/resolve/main", node.url("registry")?);
        let read = async |path: &str| {
            let response = client.get(format!("{base}/{path}")).send().await?;
            response.error_for_status()?.bytes().await
        };
        let paths = ["config.json", VOCABULARY, "onnx/model.onnx"];
        hub.corrupt(true);
        for path in paths {
            ensure!(read(path).await.is_err(), "{path} was served");
            ensure!(hub.sent(path) > 0, "{path} was not read");
        }
        hub.corrupt(false);
        for path in paths {
            ensure!(read(path).await? == hub.content(path)?, "{path} differs");
        }
        // A file that the cluster lacks gets the hub's own refusal.
        hub.allow(0);
        let limited = client.get(format!("{base}/README.md")).send().await?;
        ensure!(limited.status() == 429, "{limited:?}");
        ensure!(
            limited.headers()["ratelimit"] == "\"resolvers\";r=0;t=30",
            "{limited:?}"
        );
        limited.bytes().await?;
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn downloads_continue_when_the_hub_goes_down_or_refuses() {
    scene::run("models_midway", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(3)).await?;
        let first = snapshot(scene, &cluster.mirrors[0], CLIENTS[0], MODEL)?;
        download_and_check(&hub, first).await?;
        hub.allow(0);
        let second = snapshot(scene, &cluster.mirrors[1], CLIENTS[0], MODEL)?;
        download_and_check(&hub, second).await?;
        let mut last = snapshot(scene, &cluster.mirrors[2], CLIENTS[1], MODEL)?;
        let home = scene.make_directory("last")?;
        last.env("HF_HOME", &home);
        let name = MODEL.replace('/', "--");
        let reference = home.join(format!("hub/models--{name}/refs/main"));
        let kill_hub = async {
            wait::until_true("the last download to begin", || reference.exists()).await?;
            hub.kill();
            Ok(())
        };
        let (output, killed): (_, Result<()>) = tokio::join!(run(last), kill_hub);
        killed?;
        let directory = String::from_utf8(output?.stdout)?;
        hub.check_downloaded_to(directory.trim().as_ref())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_gated_model_is_served_only_to_authorised_clients() {
    scene::run("models_gated", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2)).await?;
        for node in &cluster.mirrors {
            let mut download = snapshot(scene, node, CLIENTS[0], GATED)?;
            download.env("HF_TOKEN", TOKEN);
            download_and_check(&hub, download).await?;
            for token in [None, Some("hf_another")] {
                let mut refused = snapshot(scene, node, CLIENTS[0], GATED)?;
                refused.env(
                    "HF_HOME",
                    scene.make_directory(format!("{}-{token:?}", node.name()))?,
                );
                refused.envs(token.map(|token| ("HF_TOKEN", token)));
                let output = finish(refused).await?;
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                ensure!(
                    !output.status.success() && stderr.contains("GatedRepoError"),
                    "{stderr}"
                );
            }
        }
        // The hub itself gives the other small files to clients without a token.
        for path in [WEIGHTS, VOCABULARY, "config.json"] {
            let expected = hub.cost_of_gated(path, 2)?;
            ensure!(
                hub.sent(path) == expected,
                "{path}: {} bytes",
                hub.sent(path)
            );
            // Its hash opens it neither in the gated repository nor as a file.
            let (node, key) = (cluster.mirrors[0].url("registry")?, hub.key(path)?);
            let name = format!("huggingface.co/models/team--1/gated--1/{COMMIT}");
            let client = reqwest::Client::builder().no_proxy().build()?;
            for (rest, status) in [(format!("v2/{name}/blobs"), 401), ("file".to_owned(), 404)] {
                let refused = client.get(format!("{node}/{rest}/{key}")).send().await?;
                ensure!(refused.status() == status, "{path}: {refused:?}");
            }
        }
        scene.check_no_secrets_in("", &[TOKEN])
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_gated_model_loads_under_an_old_or_differently_capitalised_name() {
    scene::run("models_renamed", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_node(scene, &hub).await?;
        let names = [format!("{GATED}{}", hub::OLD_SUFFIX), GATED.to_lowercase()];
        for (version, name) in CLIENTS.into_iter().zip(names) {
            let mut download = snapshot(scene, &node, version, &name)?;
            download.env("HF_TOKEN", TOKEN);
            download_and_check(&hub, download).await?;
        }
        hub.check_gated_read_once(1)
    });
}

#[test]
fn a_deleted_branch_comes_back_from_no_node_when_the_hub_fails() {
    scene::run("models_deleted", async |scene| {
        let hub = ModelHub::start()?;
        let mut cluster = hub.cluster(scene, seeds(2).mirrors(2)).await?;
        let client = reqwest::Client::builder().no_proxy().build()?;
        let status = async |node: &Darner, branch: &str| {
            let url = format!(
                "{}{PATH}/api/models/{MODEL}/revision/{branch}",
                node.url("registry")?
            );
            anyhow::Ok(client.get(url).send().await?.status())
        };
        for node in cluster.seeds.iter().chain(&cluster.mirrors) {
            ensure!(status(node, BRANCH.0).await? == 200 && status(node, "main").await? == 200);
        }
        hub.delete_branch();
        // Only one mirror asks while the hub still answers.
        let is_deleted =
            async || (status(&cluster.mirrors[0], BRANCH.0).await.ok()? == 404).then_some(());
        wait::until("the branch to be missing", is_deleted).await?;
        hub.allow(0);
        let check = async |node: &Darner| {
            let is_limited = async || (status(node, BRANCH.0).await.ok()? == 429).then_some(());
            // A node's own record is fresh for a second, and a stale one would be served for a day.
            wait::until(&format!("{} to drop the branch", node.name()), is_limited).await?;
            ensure!(status(node, "main").await? == 200, "{}", node.name());
            Ok(())
        };
        for node in cluster.mirrors.iter().chain(&cluster.seeds) {
            check(node).await?;
        }
        for seed in &mut cluster.seeds {
            seed.kill()?;
        }
        let mirror = &mut cluster.mirrors[1];
        mirror.kill()?;
        mirror.restart().await?;
        check(mirror).await
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn wrong_bytes_of_a_peer_reach_no_client() {
    scene::run("models_liar", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2).plain()).await?;
        let first = snapshot(scene, &cluster.mirrors[0], CLIENTS[0], MODEL)?;
        download_and_check(&hub, first).await?;
        let honest = cluster.seeds[0].address("pieces")?;
        let scheduler = cluster.scheduler.url("scheduler")?;
        let mut blobs = Vec::new();
        for path in [WEIGHTS, VOCABULARY] {
            let blob = TestBlob {
                digest: hub.key(path)?,
                size: hub.content(path)?.len() as u64,
                media_type: String::new(),
            };
            blobs.push(blob);
        }
        let liar = MaliciousPeer::start(PeerFault::WrongBytes, &scheduler, honest, &blobs).await?;
        let second = snapshot(scene, &cluster.mirrors[1], CLIENTS[0], MODEL)?;
        download_and_check(&hub, second).await?;
        ensure!(liar.request_count() > 0, "the liar was never asked");
        hub.check_read_once()
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn datasets_ranges_and_other_hub_requests_work() {
    scene::run("models_requests", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_node(scene, &hub).await?;
        let base = format!("{}{PATH}", node.url("registry")?);
        for version in CLIENTS {
            let mut download = snapshot(scene, &node, version, DATASET)?;
            download.arg("repo_type=dataset");
            download_and_check(&hub, download).await?;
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
        let small = client.get(format!("{base}/{MODEL}/resolve/main/{VOCABULARY}"));
        let rest = small.header("range", "bytes=300000-").send().await?;
        ensure!(
            rest.bytes().await? == hub.content(VOCABULARY)?[300_000..],
            "another part"
        );
        // Pods use a listener that serves nothing else.
        let for_pods = node.url("models")?;
        let file = format!("{for_pods}{PATH}/{MODEL}/resolve/main/{WEIGHTS}");
        let part = client.get(file).header("range", "bytes=5-9").send().await?;
        ensure!(part.bytes().await? == content[5..10], "another part");
        let image = client.get(format!("{for_pods}/v2/")).send().await?;
        ensure!(image.status() == 404, "{image:?}");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_model_is_preheated_on_every_node() {
    scene::run("models_preheat", async |scene| {
        let mut hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(1).mirrors(2)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let model = format!("hf://{MODEL}");
        let job = run_json(scene, &["preheat", &model, "--wait"])?;
        ensure!(job["phase"] == "done", "{job}");
        ensure!(sum(&job, "bytes") == 3 * hub.size(), "{job}");
        hub.check_read_once()?;
        let listed = run_darner(scene, &["job", "list"], "")?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        ensure!(listed.contains(&format!("{model}@main")), "{listed}");
        hub.kill();
        for node in &cluster.mirrors {
            let download = snapshot(scene, node, CLIENTS[0], MODEL)?;
            download_and_check(&hub, download).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_gated_model_is_preheated_with_the_nodes_token() {
    scene::run("models_preheat_gated", async |scene| {
        let hub = ModelHub::start()?;
        let upstream = TestUpstream::start(scene).await?;
        let token = scene.path("hub.token");
        std::fs::write(&token, TOKEN)?;
        let settings = hub.add_as_upstream(up_settings(scene, &upstream)?);
        let settings = settings.of_upstream("username", "darner");
        let settings = settings.of_upstream("password_file", token.display().to_string());
        let node = Darner::start(scene, "up", "up", &settings).await?;
        operator::set_up(scene, &node)?;
        let members = async || {
            let nodes = run_json(scene, &["nodes"]).ok()?;
            (nodes.as_array()?.len() == 2).then_some(())
        };
        wait::until("the node and its scheduler to be members", members).await?;
        let job = run_json(scene, &["preheat", &format!("hf://{GATED}"), "--wait"])?;
        ensure!(sum(&job, "bytes") == hub.size(), "{job}");
        crate::manager::absent_nodes::prints(
            scene,
            &format!("rollout hf://{GATED}"),
            0,
            &["is on 1 of 1 nodes"],
        )
        .await?;
        let file = format!(
            "{}{PATH}/{GATED}/resolve/main/config.json",
            node.url("registry")?
        );
        let client = reqwest::Client::builder().no_proxy().build()?;
        let refused = client.get(file).send().await?;
        ensure!(refused.status() == 401, "{refused:?}");
        let mut download = snapshot(scene, &node, CLIENTS[1], GATED)?;
        download.env("HF_TOKEN", TOKEN);
        download_and_check(&hub, download).await?;
        hub.check_gated_read_once(1)
    });
}

#[test]
fn all_files_of_a_model_come_without_the_hubs_own_tools() {
    scene::run("models_get", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_node(scene, &hub).await?;
        // As `hf auth login` stores it.
        std::fs::write(scene.make_directory("login")?.join("token"), TOKEN)?;
        for (model, token, home) in [
            (MODEL, "", "none"),
            (GATED, TOKEN, "none"),
            (GATED, "", "login"),
        ] {
            let directory = scene.path(format!("{model}-{home}"));
            let mut get = file_commands::get(&node, &format!("hf://{model}@main"), &directory)?;
            get.arg("--only-mirror").env("HF_TOKEN", token);
            get.env("HF_HOME", scene.path(home));
            let listed = file_commands::printed(&run(get).await?);
            let line = format!(
                "{}  {VOCABULARY}",
                Digest::sha256(&hub.content(VOCABULARY)?)
            );
            ensure!(listed.contains(&line), "{listed}");
            hub.check_downloaded_to(&directory)?;
        }
        let mut refused =
            file_commands::get(&node, &format!("hf://{GATED}"), &scene.path("refused"))?;
        refused.arg("--only-mirror").env("HF_TOKEN", "");
        refused.env("HF_HOME", scene.path("none"));
        let output = finish(refused).await?;
        ensure!(output.status.code() == Some(5), "{output:?}");
        Ok(())
    });
}

/// A small model of the Hub itself, where this machine reaches it.
#[test]
#[ignore = "./test all: needs a network, and has a step of its own"]
fn a_model_of_the_real_hub() {
    const REAL: &str = "sentence-transformers/all-MiniLM-L6-v2";
    const LOAD: &str = "import sys, huggingface_hub as hub\n\
        print(hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', 'vocab.txt', 'model.safetensors']))";
    // Any response shows that the Hub can be reached, and a broken client fails before the request.
    const PROBE: &str = "import huggingface_hub as hub\n\
        head, url = hub.get_session().head, hub.constants.ENDPOINT\n\
        try: head(url, timeout=20); print('reached')\n\
        except Exception as error: print(type(error).__name__)";
    scene::run("models_real", async |scene| {
        let directory = |name: &str| scene.make_directory(name);
        let mut probe = hub::client_with_host_settings(CLIENTS[0])?;
        probe.args(["-c", PROBE]);
        match String::from_utf8(run(probe).await?.stdout)?.trim() {
            "reached" => {}
            "ConnectError" | "ConnectTimeout" | "ProxyError" => {
                println!("SKIPPED a_model_of_the_real_hub: the Hub cannot be reached from here");
                return Ok(());
            }
            other => anyhow::bail!("the request to the Hub failed with {other}"),
        }
        let mut direct = hub::client_with_host_settings(CLIENTS[0])?;
        direct
            .env("HF_HOME", directory("direct")?)
            .args(["-c", LOAD, REAL]);
        let direct = run(direct).await?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?;
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let mut mirrored = hub::client_with_host_settings(CLIENTS[0])?;
        mirrored
            .env("HF_HOME", directory("through")?)
            .args(["-c", LOAD, REAL]);
        mirrored.env("HF_ENDPOINT", format!("{}{PATH}", node.url("registry")?));
        let mirrored = run(mirrored).await?;
        let files = |output: Output| {
            let path = String::from_utf8(output.stdout)?;
            file_commands::files_below(path.trim().as_ref())
        };
        let (direct, mirrored) = (files(direct)?, files(mirrored)?);
        ensure!(
            !direct.is_empty() && direct == mirrored,
            "{direct:?}, {mirrored:?}"
        );
        let held = node.metrics().await?.sum("darner_store_bytes", "");
        ensure!(held > 90e6, "{held} bytes are held");
        Ok(())
    });
}
