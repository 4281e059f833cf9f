//! A block is written like any name of an image or a model, and holds at every front door.

mod doors;

use anyhow::{Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{run_darner, run_json};
use darner_e2e::commands::preheating::log_in_and_wait_for_nodes;
use darner_e2e::origins::hub::{COMMIT, MODEL, ModelHub, OLD_SUFFIX, PATH, WEIGHTS};
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use darner_proto::id::Role;
use http::Request;

const TOKEN: &str = "token-of-a-client";

fn block(scene: &Scene, what: &str) -> Result<()> {
    run_json(scene, &["cluster", "block", "default", what]).map(drop)
}

/// Removes the only block.
fn unblock(scene: &Scene, what: &str) -> Result<()> {
    let cluster = run_json(scene, &["cluster", "block", "default", what, "--undo"])?;
    let left = &cluster["rules"]["blocked"];
    ensure!(left[0].is_null(), "{what} did not remove {left}");
    Ok(())
}

async fn until_status(client: &TestClient, path: &str, status: u16) -> Result<()> {
    wait::until(&format!("{status} for {path}"), async || {
        (client.head(path).await.ok()?.status == status).then_some(())
    })
    .await
}

async fn until_preheat_is_refused(scene: &Scene, name: &str) -> Result<()> {
    wait::until(&format!("a job for {name} to be refused"), async || {
        let job = run_darner(scene, &["preheat", name, "--wait"], "").ok()?;
        let said = [job.stdout, job.stderr].concat();
        let is_blocked = String::from_utf8_lossy(&said).contains("block it");
        (is_blocked && job.status.code() == Some(1)).then_some(())
    })
    .await
}

#[test]
fn a_blocked_tag_is_refused_with_its_digest_whether_public_or_private() {
    scene::run("blocks_tags", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let anonymous = TestClient::new(&cluster.mirrors[0], NAME)?;
        let (public, private) = (&upstream.images.tiny, &upstream.images.multi);
        for (image, client) in [
            (public, &anonymous),
            (private, &anonymous.with_token(TOKEN)),
        ] {
            let (name, repository) = (image.reference(NAME), &image.repository);
            let by_tag = format!("{repository}/manifests/{}", image.tag);
            let by_digest = format!("{repository}/manifests/{}", image.digest);
            block(scene, &format!("docker://{name}"))?;
            until_status(client, &by_tag, 403).await?;
            // What a runtime asks next, after it has resolved the tag at the registry.
            let refused = client.get(&by_digest).await?;
            ensure!(refused.error_code()? == "DENIED", "{}", refused.describe());
            let other = client.get(&format!("{repository}/manifests/other")).await?;
            ensure!(other.status == 404, "{}", other.describe());
            if image.digest == public.digest {
                until_preheat_is_refused(scene, &name).await?;
            }
            unblock(scene, &name)?;
            until_status(client, &by_digest, 200).await?;
            client.pull(image).await?;
            let tokens = vec![(private.repository.clone(), TOKEN.to_owned())];
            upstream.guard(TestUpstreamAuth::Tokens(tokens));
        }
        Ok(())
    });
}

#[test]
fn a_blocked_digest_goes_neither_to_other_nodes_nor_out_as_a_file() {
    scene::run("blocks_digests", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let (image, node) = (&upstream.images.tiny, &cluster.mirrors[0]);
        cluster.pull_everywhere(image).await?;
        let (layer, client) = (image.largest()?, TestClient::new(node, NAME)?);
        let digest = layer.digest.to_string();
        let member = TestMember::join(scene, &cluster.manager, Role::Mirror, "member").await?;
        let port = Port::of(node, "pieces")?;
        let is_served = async || -> Result<[bool; 3]> {
            let as_peer = async |what: &str| -> Result<bool> {
                let request = Request::get(format!("/v1/tasks/{digest}/{what}"));
                let request = request.header("host", "node").body(Bytes::new())?;
                Ok(member.send_request(&port, request).await?.0 == 200)
            };
            let get = file_commands::get(node, &digest, &scene.path("layer"))?;
            let as_file = process::finish(get).await?.status.success();
            let _ = std::fs::remove_file(scene.path("layer"));
            Ok([
                as_peer("pieces?want=0-0").await?,
                as_peer("availability").await?,
                as_file,
            ])
        };
        ensure!(is_served().await? == [true; 3]);
        block(scene, &format!("{NAME}/any/name@{digest}"))?;
        until_status(&client, &image.blob_path(layer), 404).await?;
        ensure!(is_served().await? == [false; 3]);
        unblock(scene, &digest)
    });
}

#[test]
fn a_model_has_one_name_for_every_command() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("blocks_models", async |scene| {
        let hub = ModelHub::start()?;
        let cluster = hub.cluster(scene, seeds(0).mirrors(1)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let (model, via) = (format!("hf://{MODEL}"), cluster.mirrors[0].url("registry")?);
        let mut verify = darner_e2e::darner::command()?;
        verify.args(["verify", &model, "--via", &via]);
        let verified = process::finish(verify).await?;
        ensure!(verified.status.success(), "{verified:?}");
        hub.check_read_once()?;
        wait::until("the model to be listed as complete", async || {
            let nodes = run_json(scene, &["images", "nodes", &model]).ok()?;
            (nodes[0]["complete"] == true).then_some(())
        })
        .await?;

        let http = reqwest::Client::builder().no_proxy().build()?;
        let until_status = async |status: u16| {
            let file = format!("{via}{PATH}/{MODEL}/resolve/main/{WEIGHTS}");
            wait::until(&format!("{status} for {file}"), async || {
                (http.head(&file).send().await.ok()?.status() == status).then_some(())
            })
            .await
        };
        for form in [
            model.to_lowercase(),
            format!("{model}@{COMMIT}"),
            format!("huggingface.co/{MODEL}"),
        ] {
            block(scene, &form)?;
            until_status(403).await?;
            until_preheat_is_refused(scene, &model).await?;
            for name in [MODEL.to_uppercase(), format!("{MODEL}{OLD_SUFFIX}")] {
                let file = format!("{via}{PATH}/{name}/resolve/main/{WEIGHTS}");
                let response = http.head(file).send().await?;
                ensure!(response.status() == 403, "{form}: {response:?}");
            }
            unblock(scene, &form)?;
            until_status(200).await?;
        }
        Ok(())
    });
}
