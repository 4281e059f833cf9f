//! `darner import`: nodes pull images from a disk under their own names, with no registry.

mod bundles;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, Platforms};
use darner_e2e::clients::docker::{Dockerd, DockerdOptions, ImageStore};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::{
    TestCluster, in_plain_text, join_mirror, members, mirror_settings, seeds,
};
use darner_e2e::commands::operator;
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::image::TestImage;
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto_reports::imports::IMPORTS_PATH;
use serde_json::{Value, json};

/// Nodes count the copies every few seconds, and report a shortage once it has lasted.
const REPAIRED: Duration = Duration::from_secs(120);

/// Copies an image from the registry, with all platforms. `target` is in Skopeo's form.
async fn skopeo_copy(upstream: &TestUpstream, image: &TestImage, target: &str) -> Result<()> {
    let source = image.reference(upstream.url().trim_start_matches("http://"));
    let mut command = Command::new("skopeo");
    command.args([
        "--insecure-policy",
        "copy",
        "--quiet",
        "--src-tls-verify=false",
    ]);
    if target.starts_with("oci") {
        command.args(["--all", "--preserve-digests"]);
    }
    command.arg(format!("docker://{source}")).arg(target);
    process::run(command).await.map(drop)
}

/// Runs a command of the operator at this node. Without `has_token` it is any program on the node.
async fn at(scene: &Scene, node: &Darner, has_token: bool, arguments: &[&str]) -> Result<Output> {
    let mut command = darner::command()?;
    command
        .args(arguments)
        .args(["-o", "json", "--via", &node.url("registry")?]);
    command.arg("--login-file").arg(scene.path("login.json"));
    command.current_dir(scene.path(""));
    if has_token {
        command
            .arg("--data-dir")
            .arg(scene.path(format!("data-{}", node.name())));
    }
    process::finish(command).await
}

fn succeeded(output: &Output) -> Result<Value> {
    ensure!(output.status.success(), "{output:?}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn check_refused(output: &Output, status: i32, reason: &str) -> Result<()> {
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(status) && said.contains(reason),
        "{output:?}"
    );
    Ok(())
}

async fn status_of_tag(node: &Darner, image: &TestImage) -> Result<u16> {
    let path = format!("{}/manifests/{}", image.repository, image.tag);
    Ok(TestClient::new(node, NAME)?.get(&path).await?.status)
}

/// The node's own copy of the content, as Prometheus sees it.
async fn stored_bytes(node: &Darner) -> Option<u64> {
    Some(node.metrics().await.ok()?.sum("darner_store_bytes", "") as u64)
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn with_a_manager_imports_reach_later_nodes_and_outlast_their_holders() {
    scene::run("imports_manager", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (image, other) = (&upstream.images.multi, &upstream.images.tiny);
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        let archive = format!(
            "oci-archive:{}:{}",
            scene.path("a.tar").display(),
            image.reference(NAME)
        );
        skopeo_copy(&upstream, image, &archive).await?;
        // The registry has another image under this name.
        let folder = format!("oci:{}:v1", scene.path("folder").display());
        skopeo_copy(&upstream, other, &folder).await?;
        let requests = upstream.request_log().count();

        let importer = &cluster.mirrors[0];
        check_refused(
            &at(scene, importer, true, &["import", "a.tar"]).await?,
            5,
            "not logged in",
        )?;
        let token = fs::read_to_string(scene.path("data-mirror-1/records.token"))?;
        let http = reqwest::Client::builder().no_proxy().build()?;
        let request = http
            .post(importer.url("registry")? + IMPORTS_PATH)
            .bearer_auth(token);
        ensure!(request.body(r#"{"images":[]}"#).send().await?.status() == 403);
        let member = TestMember::join(scene, &cluster.manager, Role::Mirror, "intruder").await?;
        let forged = http::Request::post("/v1/imports").body(r#"{"summary":1}"#.into())?;
        let answer = member
            .send_request(&Port::of(&cluster.seeds[0], "pieces")?, forged)
            .await?;
        ensure!(
            answer.0 == 404,
            "a node takes the list from another: {answer:?}"
        );

        operator::set_up(scene, &cluster.manager)?;
        let imported = succeeded(&at(scene, importer, false, &["import", "a.tar"]).await?)?;
        ensure!(
            imported["items"][0]["digest"] == json!(image.digest) && imported["nodes_behind"] == 0,
            "{imported}"
        );
        cluster.pull_everywhere(image).await?;
        check_refused(
            &at(scene, importer, false, &["import", "folder"]).await?,
            1,
            "--name",
        )?;
        let name = upstream.images.big.reference(NAME);
        succeeded(
            &at(
                scene,
                importer,
                false,
                &["import", "folder", "--name", &name],
            )
            .await?,
        )?;
        let renamed = TestImage {
            repository: upstream.images.big.repository.clone(),
            ..other.clone()
        };

        // Only the seed and two mirrors have the second image. Each loss is repaired before the
        // next.
        cluster.mirrors[0].kill()?;
        cluster.manager.kill()?;
        cluster.manager.restart().await?;
        let late = join_mirror(scene, &upstream, &cluster.manager, "late").await?;
        let holders = || operator::run_json(scene, &["images", "nodes", &other.digest.to_string()]);
        wait::until_within(
            REPAIRED,
            "three nodes to hold the image again",
            async || {
                let holders = holders().ok()?;
                let is_live = |it: &&Value| it["complete"] == true && it["node"] != "mirror-1";
                (holders.as_array()?.iter().filter(is_live).count() == 3).then_some(())
            },
        )
        .await?;
        cluster.seeds[0].kill()?;
        let containerd = Containerd::start(scene, "containerd", &late.url("registry")?).await?;
        containerd.pull(&renamed.reference(NAME)).await?;
        containerd.check_blobs(&other.blobs)?;
        containerd.pull(&image.digest_reference(NAME)).await?;
        ensure!(
            upstream.request_log().count() == requests,
            "{}",
            upstream.request_log().describe()
        );

        let listed = operator::run_json(scene, &["images", "--imported"])?;
        ensure!(listed.as_array().map(Vec::len) == Some(2), "{listed}");
        operator::run_json(scene, &["images", "rm", &name])?;
        let path = format!("{}/manifests/{}", renamed.repository, renamed.tag);
        let now = TestClient::new(&late, NAME)?.get(&path).await?;
        ensure!(
            Digest::sha256(&now.body) == upstream.images.big.digest,
            "{}",
            now.describe()
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn without_servers_the_operator_of_any_node_imports() {
    scene::run("imports_members", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.small.clone();
        let mut nodes = members::start(scene, &upstream, 4).await?;
        let source = Containerd::start(scene, "source", &upstream.url()).await?;
        source
            .ctr_pull(&image.reference(NAME), Platforms::All)
            .await?;
        let mut export = source.ctr()?;
        export
            .args(["images", "export"])
            .arg(scene.path("a.tar"))
            .arg(image.reference(NAME));
        process::run(export).await?;
        upstream.off();

        check_refused(
            &at(scene, &nodes[3], false, &["import", "a.tar"]).await?,
            5,
            "records.token",
        )?;
        for _ in 0..2 {
            succeeded(&at(scene, &nodes[3], true, &["import", "a.tar"]).await?)?;
        }
        ensure!(status_of_tag(&nodes[0], image).await? == 200);
        // A client's term for the same bytes removes no part of an image.
        let layer = image.largest()?;
        let url = format!("{}/file/{}", nodes[0].url("registry")?, layer.digest);
        let bytes = TestClient::new(&nodes[0], NAME)?
            .get(&image.blob_path(layer))
            .await?
            .body;
        let put = reqwest::Client::builder()
            .no_proxy()
            .build()?
            .put(url)
            .header("darner-ttl", 1);
        ensure!(put.body(bytes).send().await?.status() == 201);

        nodes[3].kill()?;
        let mut late = members::join(scene, &upstream, "late", Some(&nodes[0])).await?;
        let client = TestClient::new(&late, NAME)?;
        wait::until("the new node to serve the image", async || {
            client.pull(image).await.ok()
        })
        .await?;
        ensure!(stored_bytes(&nodes[0]).await >= Some(layer.size));
        late.stop().await?;
        late.restart().await?;
        let listed = succeeded(&at(scene, &late, false, &["images"]).await?)?;
        ensure!(listed[0]["name"] == image.reference(NAME), "{listed}");

        // A node that was away learns of the removal, and brings the image back to no other node.
        late.stop().await?;
        let digits = &image.digest.hex()[..12];
        succeeded(&at(scene, &nodes[1], true, &["images", "rm", digits]).await?)?;
        late.restart().await?;
        for node in [&late, &nodes[2]] {
            let is_empty = async || stored_bytes(node).await.filter(|bytes| *bytes == 0);
            wait::until("the content to be removed", is_empty).await?;
            ensure!(status_of_tag(node, image).await? == 503);
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn a_faulty_archive_imports_nothing() {
    scene::run("imports_faulty", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let (image, large) = (&upstream.images.tiny.clone(), &upstream.images.big.clone());
        let target = |form: &str, file: &str, image: &TestImage| {
            format!(
                "{form}:{}:{}",
                scene.path(file).display(),
                image.reference(NAME)
            )
        };
        skopeo_copy(&upstream, image, &target("oci", "folder", image)).await?;
        skopeo_copy(&upstream, image, &target("oci-archive", "cut.tar", image)).await?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "node")?)
            .set("store.capacity", "40MiB");
        let node = Darner::start(scene, "node", "mirror", &settings).await?;
        let mut pull = darner::command()?;
        pull.args([
            "pull",
            &large.reference(NAME),
            "--via",
            &node.url("registry")?,
            "--output",
        ]);
        pull.arg(scene.path("large"));
        process::run(pull).await?;
        upstream.off();

        let cut = fs::File::options()
            .write(true)
            .open(scene.path("cut.tar"))?;
        cut.set_len(cut.metadata()?.len() / 2)?;
        let layer = scene
            .path("folder/blobs/sha256")
            .join(image.own_layers()?[0].digest.hex());
        let right = fs::read(&layer)?;
        fs::write(&layer, vec![0; right.len()])?;
        for (path, reason) in [
            ("cut.tar", "Nothing was imported"),
            ("folder", "does not have that digest"),
            ("large", "store is too small"),
        ] {
            check_refused(&at(scene, &node, true, &["import", path]).await?, 1, reason)?;
        }
        ensure!(succeeded(&at(scene, &node, false, &["images"]).await?)? == json!([]));
        ensure!(status_of_tag(&node, image).await? == 503);

        fs::write(&layer, right)?;
        succeeded(&at(scene, &node, true, &["import", "folder"]).await?)?;
        // Other content is evicted first.
        upstream.on().await?;
        let client = TestClient::new(&node, NAME)?;
        client.pull(large).await?;
        upstream.off();
        client.pull(image).await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn an_image_that_is_lost_is_reported() {
    scene::run("imports_lost", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.tiny;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let folder = format!(
            "oci:{}:{}",
            scene.path("folder").display(),
            image.reference(NAME)
        );
        skopeo_copy(&upstream, image, &folder).await?;
        succeeded(&at(scene, &cluster.seeds[0], false, &["import", "folder"]).await?)?;
        cluster.seeds[0].stop().await?;
        fs::remove_dir_all(scene.path("data-seed-1/store"))?;
        cluster.seeds[0].restart().await?;
        wait::until_within(REPAIRED, "status to name the image", async || {
            let said = String::from_utf8(operator::run_darner(scene, &["status"], "").ok()?.stdout)
                .ok()?;
            said.contains(&format!("{} (lost)", image.reference(NAME)))
                .then_some(())
        })
        .await?;
        // The registry is the last source.
        TestClient::new(&cluster.seeds[0], NAME)?
            .pull(image)
            .await
            .map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn what_docker_saves_is_imported() {
    scene::run("imports_docker", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.multi.clone();
        let options = DockerdOptions {
            store: ImageStore::Containerd,
            mirror: &upstream.url(),
            authorities: Path::new("/dev/null"),
        };
        let system = System::of(Release::Forky, Path::new("/etc/hosts"));
        let docker = Dockerd::start_of(&system, scene, "docker", options).await?;
        docker
            .pull_image(&image.repository, &image.tag, None)
            .await?;
        let mut save = docker.client();
        save.args(["save", "--output"])
            .arg(scene.path("a.tar"))
            .arg(image.reference("docker.io"));
        process::run(save).await?;
        upstream.off();

        let settings = in_plain_text(mirror_settings(scene, &upstream, "node")?)
            .upstream("docker.io", &upstream.url());
        let node = Darner::start(scene, "node", "mirror", &settings).await?;
        let imported = succeeded(&at(scene, &node, true, &["import", "a.tar"]).await?)?;
        ensure!(
            imported["items"][0]["digest"] == json!(image.digest),
            "{imported}"
        );
        let client = TestClient::new(&node, "docker.io")?;
        for blob in image.own_blobs()? {
            client.blob(image, blob).await?;
        }
        let path = format!("{}/referrers/{}", image.repository, image.digest);
        let referrers: Value = serde_json::from_slice(&client.get(&path).await?.body)?;
        referrers["manifests"]
            .as_array()
            .context("no list")
            .map(drop)
    });
}
