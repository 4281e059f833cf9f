//! A client ends with the right bytes or with an error, at every front door and however many
//! requests it makes.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds, start_up, up_settings};
use darner_e2e::commands::file_commands::{self, digest_of};
use darner_e2e::commands::preheating;
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::damage::flip_bit;
use darner_e2e::origins::hub::{
    self, CLIENTS, GATED, MODEL, ModelHub, PATH, TOKEN, VOCABULARY, WEIGHTS,
};
use darner_e2e::origins::web::Web;
use darner_e2e::process::{finish, run};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use darner_proto::digest::Digest;
use reqwest::{Client, Method, Proxy, RequestBuilder, StatusCode};

const MIB: u64 = 1 << 20;
/// `alice:password`.
const BASIC: &str = "Basic YWxpY2U6cGFzc3dvcmQ=";
const DOWNLOAD: &str =
    "import sys, huggingface_hub as hub\nprint(hub.hf_hub_download(*sys.argv[1:]))";

fn http() -> Result<Client> {
    Ok(Client::builder().no_proxy().build()?)
}

async fn read(request: RequestBuilder) -> Result<Bytes> {
    Ok(request.send().await?.error_for_status()?.bytes().await?)
}

/// The file in either store of `darner up` that has these bytes.
async fn stored_file(scene: &Scene, digest: &Digest) -> Result<PathBuf> {
    wait::until("the content to be stored", async || {
        let stores = ["store", "private"].map(|store| scene.path(format!("data-up/{store}/blobs")));
        stores.iter().find_map(|blobs| {
            let files = file_commands::files_below(blobs).ok()?;
            let (path, _) = files.into_iter().find(|(_, found)| found == digest)?;
            Some(blobs.join(path))
        })
    })
    .await
}

async fn start_with_hub(
    scene: &Scene,
    hub: &ModelHub,
    change: impl FnOnce(TestSettings) -> TestSettings,
) -> Result<Darner> {
    let upstream = TestUpstream::start(scene).await?;
    let settings = change(hub.add_as_upstream(up_settings(scene, &upstream)?));
    Darner::start(scene, "up", "up", &settings).await
}

fn model_url(node: &Darner, model: &str, path: &str) -> Result<String> {
    Ok(format!(
        "{}{PATH}/{model}/resolve/main/{path}",
        node.url("registry")?
    ))
}

/// `hf_hub_download` of the weights, into an empty cache.
fn download(
    scene: &Scene,
    node: &Darner,
    version: &str,
    model: &str,
    cache: &str,
) -> Result<Command> {
    let mut python = hub::python(scene, version, node)?;
    python
        .args(["-c", DOWNLOAD, model, WEIGHTS])
        .env("HF_TOKEN", TOKEN);
    python.env("HF_HOME", scene.make_directory(cache)?);
    Ok(python)
}

/// The digest of the file whose path a successful download prints; `None` if it fails.
async fn downloaded(python: Command) -> Result<Option<Digest>> {
    let output = finish(python).await?;
    let path = String::from_utf8(output.stdout)?;
    output
        .status
        .success()
        .then(|| digest_of(Path::new(path.trim())))
        .transpose()
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn damage_on_the_disk_reaches_no_client_of_models_or_files() {
    scene::run("damaged_files", async |scene| {
        let (hub, web) = (ModelHub::start()?, Web::start(scene, "0").await?);
        let with_web = |settings: TestSettings| {
            settings
                .route(&web.host())
                .set("proxy.listen", "127.0.0.1:0")
        };
        let node = start_with_hub(scene, &hub, with_web).await?;
        let (direct, file) = (http()?, format!("{}/file", node.url("registry")?));
        let proxied = Client::builder()
            .proxy(Proxy::http(node.url("proxy")?)?)
            .build()?;
        for (seed, path) in (1..).zip(["open/local", "open/proxied", "mine/file"]) {
            web.put(path, 5 * MIB, seed, 100)?;
        }
        let doors = [
            direct.get(model_url(&node, MODEL, "onnx/model.onnx")?),
            // It has only a git hash.
            direct.get(model_url(&node, MODEL, VOCABULARY)?),
            direct
                .get(model_url(&node, GATED, WEIGHTS)?)
                .bearer_auth(TOKEN),
            direct
                .get(&file)
                .header("darner-url", web.url("open/local")),
            proxied.get(web.url("open/proxied")),
            proxied.get(web.url("mine/file")).bearer_auth("right"),
        ];
        let mut damaged = 0;
        for door in doors {
            let request = || door.try_clone().context("a request without a body");
            let right = read(request()?).await?;
            let (digest, middle) = (Digest::sha256(&right), right.len() / 2);
            // The damage is in the middle of the response, then in its first piece.
            for part in [0..right.len(), middle - 5..middle + 5] {
                let path = stored_file(scene, &digest).await?;
                // The file has its name a moment before its download ends, and a download's clients
                // get no second check.
                wait::until("the end of the download", async || {
                    let response = request()
                        .ok()?
                        .header("range", "bytes=0-0")
                        .send()
                        .await
                        .ok()?;
                    (response.headers().get("x-darner-source")? == "store").then_some(())
                })
                .await?;
                flip_bit(&path)?;
                let range = format!("bytes={}-{}", part.start, part.end - 1);
                let got = read(request()?.header("range", range)).await;
                ensure!(
                    got.with_context(|| format!("{door:?}"))? == right.slice(part),
                    "{door:?}"
                );
                damaged += 1;
            }
        }
        let logged = node
            .output()
            .matches("moving corrupt content to the quarantine")
            .count();
        ensure!(logged == damaged, "{logged} of {damaged} were logged");

        let weights = Digest::sha256(&hub.content(WEIGHTS)?);
        flip_bit(&stored_file(scene, &weights).await?)?;
        let python = download(scene, &node, CLIENTS[0], GATED, "cache")?;
        ensure!(downloaded(python).await? == Some(weights));

        // No other node has a file that was put here.
        let put = web.put("put", 5 * MIB, 9, 100)?;
        ensure!(
            file_commands::put(&node, &web.file("put"), &[])
                .await?
                .status
                .success()
        );
        ensure!(put.matches(&read(direct.get(format!("{file}/{put}"))).await?));
        flip_bit(&stored_file(scene, &put).await?)?;
        ensure!(read(direct.get(format!("{file}/{put}"))).await.is_err());
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_fails_one_pull_at_most_after_damage() {
    for (name, login) in [
        ("damaged_public", None),
        ("damaged_private", Some(("alice", "password"))),
    ] {
        scene::run(name, async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            if login.is_some() {
                upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
            }
            let node = start_up(scene, &upstream).await?;
            let containerd = Containerd::start(scene, "containerd", &node.url("registry")?).await?;
            let image = &upstream.images.middle;
            let (reference, layer) = (image.reference(NAME), image.largest()?.digest);
            containerd.pull_as(&reference, login).await?;
            // A manifest is checked each time; a layer that was sent unchecked is checked the next
            // time.
            for (digest, failures) in [(image.digest, 0), (layer, 1)] {
                containerd.remove(image, &reference).await?;
                flip_bit(&stored_file(scene, &digest).await?)?;
                let mut failed = 0;
                while let Err(error) = containerd.pull_as(&reference, login).await {
                    failed += 1;
                    ensure!(failed <= failures, "{digest}: {error:#}");
                }
                containerd.check_blobs(&image.blobs)?;
                stored_file(scene, &digest).await?;
            }
            ensure!(node.output().matches("moving corrupt content").count() == 2);
            Ok(())
        });
    }
}

#[test]
fn damage_at_a_seed_reaches_no_other_node() {
    scene::run("damaged_seed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let (seed, image) = (&cluster.seeds[0], &upstream.images.middle);
        TestClient::new(seed, NAME)?.pull(image).await?;
        let blobs = scene.path(format!("data-{}/store/blobs/sha256", seed.name()));
        for digest in [image.digest, image.largest()?.digest] {
            let path = blobs.join(digest.hex());
            wait::until_true("the content to be stored", || path.exists()).await?;
            flip_bit(&path)?;
        }
        TestClient::new(&cluster.mirrors[0], NAME)?
            .pull(image)
            .await?;
        Ok(())
    });
}

#[test]
fn a_preheat_keeps_no_wrong_bytes_of_the_registry() {
    scene::run("preheat_wrong_bytes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
        let cluster = preheating::log_in_and_wait_for_nodes(scene, cluster).await?;
        let (image, layer) = (&upstream.images.middle, upstream.images.middle.largest()?);
        let corrupt = InjectionRule::new(layer.digest.hex(), InjectedFault::Corrupt);
        upstream.rule(corrupt.method(Method::GET).times(1));
        darner_e2e::commands::operator::run_json(
            scene,
            &["preheat", &preheating::name(image), "--wait"],
        )?;
        let seed = &cluster.seeds[0];
        ensure!(
            seed.output().contains("Mismatch"),
            "the wrong bytes were not read"
        );
        let path = format!(
            "data-{}/store/blobs/sha256/{}",
            seed.name(),
            layer.digest.hex()
        );
        ensure!(digest_of(&scene.path(path))? == layer.digest);
        Ok(())
    });
}

/// The hub sends one wrong byte, near the start of the weights, to a node that has room for them or
/// none.
fn resume_after_wrong_bytes(name: &str, model: &str, capacity: &str) {
    scene::run(name, async |scene| {
        let hub = ModelHub::start()?;
        let sized = |settings: TestSettings| {
            let settings = settings.set("store.capacity", capacity);
            settings.set("store.private_capacity", capacity)
        };
        let node = start_with_hub(scene, &hub, sized).await?;
        // Slow enough that the client has the byte before the digest is checked.
        hub.throttle(12 * MIB);
        hub.corrupt_start_once(WEIGHTS);
        let python = download(scene, &node, CLIENTS[0], model, "cache")?;
        ensure!(downloaded(python).await? == Some(Digest::sha256(&hub.content(WEIGHTS)?)));
        ensure!(node.output().contains("clients have received wrong bytes"));
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn the_hubs_client_starts_anew_after_wrong_bytes() {
    resume_after_wrong_bytes("restart_public", MODEL, "1GiB");
    resume_after_wrong_bytes("restart_gated", GATED, "1GiB");
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn the_hubs_client_starts_anew_after_wrong_bytes_that_were_passed_through() {
    resume_after_wrong_bytes("restart_public_no_room", MODEL, "4MiB");
    resume_after_wrong_bytes("restart_gated_no_room", GATED, "4MiB");
}

#[test]
#[ignore = "./test extended: needs curl"]
fn no_client_joins_wrong_bytes_with_the_rest_of_a_file() {
    scene::run("resume_refused", async |scene| {
        let hub = ModelHub::start()?;
        let mut node = start_with_hub(scene, &hub, |settings| settings).await?;
        let (right, output) = (hub.content(WEIGHTS)?, scene.path("weights"));
        let program = |name: &str, flags: &[&str], node: &Darner| {
            let mut command = Command::new(machine::required_tool(name)?);
            command
                .args(flags)
                .arg(&output)
                .arg(model_url(node, MODEL, WEIGHTS)?);
            anyhow::Ok(command)
        };
        let curl =
            |node: &Darner| program("curl", &["--noproxy", "*", "-fsS", "-C", "-", "-o"], node);
        hub.throttle(12 * MIB);
        hub.corrupt_start_once(WEIGHTS);
        ensure!(!finish(curl(&node)?).await?.status.success());
        let held = std::fs::read(&output)?;
        ensure!(
            !held.is_empty() && !right.starts_with(&held),
            "curl has no wrong byte"
        );
        hub.throttle(0);
        node.stop().await?;
        node.restart().await?;

        let wget = program("wget", &["--no-proxy", "-q", "-c", "-O"], &node)?;
        for resumed in [curl(&node)?, wget] {
            ensure!(!finish(resumed).await?.status.success());
            ensure!(std::fs::read(&output)? == held);
        }
        let (client, url) = (http()?, model_url(&node, MODEL, WEIGHTS)?);
        let rest = || {
            client
                .get(&url)
                .header("range", format!("bytes={}-", held.len()))
        };
        // The hub's file system takes any response for its range, and sends no `HEAD` first.
        let of_file_system = rest().header("user-agent", "unknown/None; hf_hub/2.8.0");
        for part in [
            of_file_system,
            client.get(&url).header("range", "bytes=0-99"),
        ] {
            let refused = part.send().await?;
            ensure!(refused.status() == StatusCode::CONFLICT, "{refused:?}");
            ensure!(refused.text().await?.contains("remove the partial file"));
        }
        let etag = client.head(&url).send().await?.headers()["etag"].clone();
        ensure!(read(rest().header("if-range", etag)).await? == right);
        std::fs::remove_file(&output)?;
        run(curl(&node)?).await?;
        ensure!(std::fs::read(&output)? == right);
        Ok(())
    });
}

#[test]
fn darner_get_starts_anew_after_wrong_bytes() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("resume_get", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_with_hub(scene, &hub, |settings| settings).await?;
        hub.throttle(12 * MIB);
        hub.corrupt_start_once(WEIGHTS);
        let output = scene.path("weights");
        let url = format!("https://huggingface.co/{MODEL}/resolve/main/{WEIGHTS}");
        let mut get = file_commands::get(&node, &url, &output)?;
        get.arg("--only-mirror");
        run(get).await?;
        ensure!(std::fs::read(&output)? == hub.content(WEIGHTS)?);
        ensure!(node.output().contains("clients have received wrong bytes"));
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn an_old_client_of_the_hub_fails_after_wrong_bytes() {
    scene::run("resume_old_client", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_with_hub(scene, &hub, |settings| settings).await?;
        hub.throttle(12 * MIB);
        hub.corrupt_start_once(WEIGHTS);
        let right = Digest::sha256(&hub.content(WEIGHTS)?);
        // The second run resumes the file that the first has left.
        for _ in 0..2 {
            let got = downloaded(download(scene, &node, CLIENTS[1], MODEL, "cache")?).await?;
            ensure!(got.is_none_or(|got| got == right));
        }
        ensure!(node.output().contains("clients have received wrong bytes"));
        Ok(())
    });
}

#[test]
fn ranges_of_a_download_never_add_up_to_a_wrong_file() {
    scene::run("ranges_wrong_bytes", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_with_hub(scene, &hub, |settings| settings).await?;
        let (client, url) = (http()?, model_url(&node, MODEL, WEIGHTS)?);
        let size = hub.content(WEIGHTS)?.len();
        hub.throttle(12 * MIB);
        hub.corrupt_start_once(WEIGHTS);
        // The end first: it is served at once, as to a reader of a footer.
        let part = async |range: String| read(client.get(&url).header("range", range)).await;
        let head_end = size - (64 << 10) + 1;
        let tail = part(format!("bytes={head_end}-")).await?;
        ensure!(tail == hub.content(WEIGHTS)?.slice(head_end..));
        let head = part(format!("bytes=0-{}", head_end - 2)).await;
        let last = part(format!("bytes={0}-{0}", head_end - 1)).await;
        ensure!(head.is_err() || last.is_err(), "all ranges were served");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_download_is_not_resumed_with_another_version_of_a_file() {
    scene::run("resume_changed", async |scene| {
        let web = Web::start(scene, "1m").await?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?.route(&web.host());
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let (client, url) = (http()?, format!("{}/file", node.url("registry")?));
        let request = || client.get(&url).header("darner-url", web.url("open/file"));
        web.put("open/file", 60 * MIB, 1, 200)?;
        let mut response = request().send().await?.error_for_status()?;
        let held = response.chunk().await?.context("no first bytes")?.len();
        std::fs::File::create(web.file("open/file"))?;
        ensure!(response.bytes().await.is_err());
        let new = web.put("open/file", MIB, 2, 100)?;
        let resumed = request()
            .header("range", format!("bytes={held}-"))
            .send()
            .await?;
        ensure!(resumed.status() == StatusCode::CONFLICT, "{resumed:?}");
        ensure!(new.matches(&read(request()).await?));
        Ok(())
    });
}
