//! What a client can do at the hub it can do through the mirror, and the hub's quotas last.

use darner_e2e::data::noise::noise;
use darner_e2e::origins::hub::{HubRequest, MockFile};
use serde_json::Value;

use super::*;

/// A node that caches branches for as long as it does by default.
pub(super) async fn default_node(scene: &Scene, hub: &ModelHub) -> Result<Darner> {
    let settings = darner_e2e::cluster::up_settings_at(scene, &hub.url())?;
    let settings = settings.upstream(darner_proto::hub::REGISTRY, &hub.url());
    // On a busy machine, a look-up would otherwise time out and leave the request to the hub.
    Darner::start(
        scene,
        "up",
        "up",
        &settings.set("registry.first_byte_timeout", "60s"),
    )
    .await
}

/// The body of a response of the node itself.
async fn read(node: &Darner, path: &str, token: Option<&str>) -> Result<bytes::Bytes> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none());
    let mut request = client
        .build()?
        .get(format!("{}{PATH}/{path}", node.url("registry")?));
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await?;
    ensure!(response.status() == 200, "{response:?}");
    Ok(response.bytes().await?)
}

async fn json(node: &Darner, path: &str, token: Option<&str>) -> Result<Value> {
    Ok(serde_json::from_slice(&read(node, path, token).await?)?)
}

fn api_calls(hub: &ModelHub, word: &str) -> usize {
    let seen = hub.seen().into_iter();
    seen.filter(|it| it.is_api_call() && it.path.contains(word))
        .count()
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn real_clients_get_the_same_results_directly_and_through_the_mirror() {
    scene::run("models_calls", async |scene| {
        let hub = ModelHub::start()?;
        hub.add(
            "models",
            "Quants/team_-_Model_",
            vec![MockFile::new("a.gguf", noise(1, 1 << 20))],
        );
        let node = default_node(scene, &hub).await?;
        let mirror = format!("{}{PATH}", node.url("registry")?);
        let mut results = Vec::new();
        for (way, endpoint) in [("mirror", mirror), ("direct", hub.url())] {
            for version in CLIENTS {
                let mut python = hub::client(version)?;
                python.env("HF_HOME", scene.make_directory(format!("{way}-{version}"))?);
                python.env("HF_ENDPOINT", &endpoint);
                python.args(["-c", hub::CALLS, TOKEN, &format!("{way}/v{version}")]);
                let output = run(python)
                    .await
                    .with_context(|| format!("{version}, {way}"))?;
                results.push(file_commands::printed(&output));
            }
            let by_xet = api_calls(&hub, "xet-read-token") > 0;
            ensure!(
                by_xet == (way == "direct") && (by_xet || hub.sent("a.gguf") == 1 << 20),
                "{way}"
            );
        }
        let (mirrored, direct) = results.split_at(CLIENTS.len());
        ensure!(mirrored == direct, "{}", results.join("\n\n"));
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn eight_nodes_read_a_gated_model_from_the_hub_once() {
    scene::run("models_gated_eight", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(0).mirrors(8)).await?;
        let downloads =
            cluster
                .mirrors
                .iter()
                .zip(CLIENTS.iter().cycle())
                .map(async |(node, version)| {
                    let mut download = snapshot(scene, node, version, GATED)?;
                    download.env("HF_TOKEN", TOKEN);
                    download_and_check(&hub, download).await
                });
        try_join_all(downloads).await?;
        hub.check_gated_read_once(8)?;
        let mut from_peers = 0.0;
        for node in &cluster.mirrors {
            from_peers += node
                .metrics()
                .await?
                .sum("darner_fetched_bytes_total", "peer");
        }
        let share = from_peers / (8 * hub.size()) as f64;
        println!(
            "{share:.3} from other nodes; the hub sent {} bytes of the weights",
            hub.sent(WEIGHTS)
        );
        ensure!(share > 0.8, "{share} came from other nodes");
        Ok(())
    });
}

#[test]
fn a_long_list_is_read_once_and_its_files_are_shared() {
    const FILES: usize = 1500;
    scene::run("models_long_list", async |scene| {
        let mut hub = ModelHub::start()?;
        // Long paths make a list of several parts out of few files.
        let path = |number: usize| format!("{}/{number:01000}", number % 2);
        let files =
            (0..FILES).map(|number| MockFile::new(&path(number), format!("row {}", number % 3)));
        let files: Vec<_> = files.collect();
        let repositories = [("team/Gated-rows", Some(TOKEN)), ("team/rows", None)];
        hub.link_to_storage();
        let node = default_node(scene, &hub).await?;
        let load = async |node: &Darner, name: &str, token: Option<&str>| {
            for (call, field, count) in [
                ("revision/main", "/siblings", FILES),
                ("tree/main?recursive=true", "", FILES + 2),
                ("tree/main/1", "", FILES / 2),
            ] {
                let list = json(node, &format!("api/datasets/{name}/{call}"), token).await?;
                ensure!(
                    list.pointer(field).and_then(Value::as_array).map(Vec::len) == Some(count),
                    "{call}"
                );
            }
            for number in [0, FILES - 1] {
                let row = read(
                    node,
                    &format!("datasets/{name}/resolve/main/{}", path(number)),
                    token,
                )
                .await?;
                ensure!(row == format!("row {}", number % 3));
            }
            Ok(())
        };
        for (name, token) in repositories {
            hub.add("datasets", name, files.clone());
            load(&node, name, token).await?;
            ensure!(api_calls(&hub, &format!("{name}/tree/")) == 2, "{name}");
            let anonymous = read(
                &node,
                &format!("datasets/{name}/resolve/main/{}", path(0)),
                None,
            )
            .await;
            ensure!(anonymous.is_ok() == token.is_none(), "{name}");
        }
        operator::set_up(scene, &node)?;
        let members =
            async || (run_json(scene, &["nodes"]).ok()?.as_array()?.len() == 2).then_some(());
        wait::until("the node and its scheduler to be members", members).await?;
        let job = run_json(scene, &["preheat", "hf://datasets/team/rows", "--wait"])?;
        ensure!(sum(&job, "bytes") == 15, "{job}");
        hub.kill();
        load(&node, "team/rows", None).await
    });
}

#[test]
fn each_quota_of_the_hub_stops_only_what_it_would_stop_without_the_mirror() {
    scene::run("models_quotas", async |scene| {
        let hub = ModelHub::start()?;
        let node = default_node(scene, &hub).await?;
        let check = async |name: &str, path: &str, token: Option<&str>| {
            let content = read(&node, &format!("{name}/resolve/main/{path}"), token).await?;
            ensure!(content == hub.content(path)?, "{path} differs");
            Ok(())
        };
        let dataset = format!("datasets/{DATASET}");
        check(MODEL, "README.md", Some(TOKEN)).await?;
        check(&dataset, "README.md", Some(TOKEN)).await?;
        hub.gate();
        check(MODEL, "config.json", Some(TOKEN)).await?;
        ensure!(check(MODEL, "config.json", None).await.is_err());
        hub.limit(HubRequest::is_api_call, 0);
        check(&dataset, VOCABULARY, None).await?;
        hub.limit(|request| !request.has_token, 0);
        check(&dataset, "onnx/model.onnx", Some(TOKEN)).await
    });
}

#[test]
fn a_model_that_was_found_by_its_references_loads_while_the_hub_is_down() {
    scene::run("models_refs", async |scene| {
        let mut hub = ModelHub::start()?;
        let node = default_node(scene, &hub).await?;
        // The requests of llama.cpp.
        for branches in [2, 1] {
            let refs = json(&node, &format!("api/models/{MODEL}/refs"), None).await?;
            ensure!(
                refs["branches"].as_array().map(Vec::len) == Some(branches),
                "{refs}"
            );
            ensure!(refs["branches"][0]["targetCommit"] == COMMIT, "{refs}");
            json(
                &node,
                &format!("api/models/{MODEL}/tree/{COMMIT}?recursive=true"),
                None,
            )
            .await?;
            let file = read(
                &node,
                &format!("{MODEL}/resolve/{COMMIT}/{VOCABULARY}"),
                None,
            )
            .await?;
            ensure!(file == hub.content(VOCABULARY)?);
            hub.kill();
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn the_python_client_reads_a_file_above_50_gb_from_the_hubs_storage() {
    // The storage has only the start of the file, so the client is told to expect that.
    const DOWNLOAD: &str = "import huggingface_hub as hub, huggingface_hub.file_download as files\n\
        get = files.xet_get\n\
        files.xet_get = lambda **given: get(**given | {'expected_size': 1 << 20})\n\
        print(hub.snapshot_download('Team/Gated-70B'))";
    scene::run("models_xet", async |scene| {
        let (hub, start) = (ModelHub::start()?, noise(1, 1 << 20));
        let file = MockFile::new("a.gguf", start.clone()).listed_with(60_000_000_000);
        hub.add("models", "Team/Gated-70B", vec![file]);
        let node = default_node(scene, &hub).await?;
        let mut python = hub::python(scene, CLIENTS[0], &node)?;
        python.env("HF_TOKEN", TOKEN).args(["-c", DOWNLOAD]);
        let directory = PathBuf::from(file_commands::printed(&run(python).await?));
        ensure!(std::fs::read(directory.join("a.gguf"))? == start);
        Ok(())
    });
}

#[test]
fn darner_get_takes_the_hubs_addresses_and_leaves_only_a_mirror_that_is_down() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("models_addresses", async |scene| {
        let (hub, other) = (ModelHub::start()?, ModelHub::start()?);
        let mut node = default_node(scene, &hub).await?;
        let via = node.url("registry")?;
        let get = async |what: &str, output: &str| {
            let mut get = darner_e2e::darner::command()?;
            get.args(["get", what, "--via", &via, "-o"])
                .arg(scene.path(output));
            get.env("HF_ENDPOINT", other.url())
                .env("HF_TOKEN", "hf_another");
            anyhow::Ok(finish(get).await?.status.code())
        };
        let words = "tokenizer/words in use.txt";
        for (what, output, written) in [
            (format!("hf://models/{MODEL}/{words}"), "file", "file"),
            (
                format!("hf://datasets/{DATASET}@v2/tokenizer/"),
                "folder",
                "folder/words in use.txt",
            ),
        ] {
            ensure!(get(&what, output).await? == Some(0), "{what}");
            ensure!(
                std::fs::read(scene.path(written))? == hub.content(words)?,
                "{what}"
            );
        }
        ensure!(get(&format!("hf://{MODEL}/none"), "none").await? == Some(1));
        ensure!(get(&format!("hf://{GATED}/config.json"), "none").await? == Some(5));
        ensure!(other.seen().is_empty(), "{:?}", other.seen());
        node.kill()?;
        ensure!(get(&format!("hf://{MODEL}"), "all").await? == Some(0));
        other.check_downloaded_to(&scene.path("all"))?;
        other.check_read_once()
    });
}
