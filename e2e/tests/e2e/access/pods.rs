//! `[pods] listen` serves public images of named registries, and nothing else. Each test also shows
//! that the runtime's listener of the same mirror serves what pods are refused.

use std::process::Command;

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{in_plain_text, mirror_settings};
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::process;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_proto::digest::Digest;
use reqwest::Method;

use super::open_repositories::opening;

/// `robot:secret`
const BASIC: &str = "Basic cm9ib3Q6c2VjcmV0";

fn settings(scene: &Scene, upstream: &TestUpstream) -> Result<TestSettings> {
    Ok(in_plain_text(mirror_settings(scene, upstream, "node")?)
        .set("pods.listen", "127.0.0.1:0")
        .set("pods.networks", vec!["fd00::/56", "127.0.0.0/31"]))
}

/// The mirror, its runtime, and a pod.
async fn start(scene: &Scene, settings: TestSettings) -> Result<(Darner, TestClient, TestClient)> {
    let node = Darner::start(scene, "node", "mirror", &settings).await?;
    let (runtime, pod) = (
        TestClient::new(&node, NAME)?,
        TestClient::at(&node.url("pods")?, NAME)?,
    );
    Ok((node, runtime, pod))
}

/// For a private manifest, containerd would show a 404 in place of the registry's own error.
const PRIVATE: u16 = 503;
const NOT_FOUND: u16 = 404;

/// The pod gets no part of the image, and no demand for credentials.
async fn check_is_hidden(pod: &TestClient, image: &TestImage, for_manifests: u16) -> Result<()> {
    let blobs = image
        .blobs
        .iter()
        .map(|blob| format!("blobs/{}", blob.digest));
    let others = [
        format!("manifests/{}", image.digest),
        format!("manifests/{}", image.tag),
        "tags/list".to_owned(),
    ];
    for path in blobs.chain(others) {
        let path = format!("{}/{path}", image.repository);
        let status = if path.contains("/manifests/") {
            for_manifests
        } else {
            NOT_FOUND
        };
        for answer in [pod.head(&path).await?, pod.get(&path).await?] {
            ensure!(
                answer.status == status && answer.header("www-authenticate").is_err(),
                "{path}: {}",
                answer.describe()
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_pod_shares_public_images_with_its_node_also_in_an_outage() {
    scene::run("pods_public", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(None));
        let image = &scene.images().tiny;
        let (node, runtime, pod) = start(scene, settings(scene, &upstream)?).await?;
        // With the hosts.toml of a node of kind.
        let containerd = Containerd::start(scene, "kind", &node.url("pods")?).await?;
        containerd.pull(&image.reference(NAME)).await?;
        runtime.pull(image).await?;
        upstream.check_read_once(image)?;
        let referrers = format!("{}/referrers/{}", image.repository, image.digest);
        ensure!(pod.get(&referrers).await?.status == 200);
        upstream.off();
        pod.pull_by_digest(image).await?;
        // The mirror cannot see the pod's own images, so a held tag could replace a newer one.
        let tag = format!("{}/manifests/{}", image.repository, image.tag);
        ensure!(pod.head(&tag).await?.status == 503);
        ensure!(pod.get(&referrers).await?.status == 200);
        Ok(())
    });
}

#[test]
fn a_pods_credentials_open_nothing_and_reach_no_registry() {
    scene::run("pods_credentials", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (first, second) = (&scene.images().tiny, &scene.images().multi);
        let (_node, runtime, pod) = start(scene, settings(scene, &upstream)?).await?;
        let tokens = vec![(second.repository.clone(), "right".to_owned())];
        for (image, guard, [runtime, pod]) in [
            (
                first,
                TestUpstreamAuth::Basic(BASIC.to_owned()),
                [&runtime, &pod].map(|it| it.with_credentials("robot", "secret")),
            ),
            (
                second,
                TestUpstreamAuth::Tokens(tokens),
                [&runtime, &pod].map(|it| it.with_token("right")),
            ),
        ] {
            upstream.guard(guard);
            runtime.pull(image).await?;
            let before = upstream.request_log().count();
            check_is_hidden(&pod, image, PRIVATE).await?;
            let requests = upstream.request_log().requests().split_off(before);
            ensure!(
                requests.iter().all(|it| it.authorization.is_none()),
                "{requests:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_pod_gets_no_open_repository() {
    scene::run("pods_open", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(BASIC.to_owned())));
        let image = &scene.images().tiny;
        let opened = opening(
            scene,
            settings(scene, &upstream)?,
            "secret",
            &[&image.repository],
        )?;
        let (_node, runtime, pod) = start(scene, opened).await?;
        check_is_hidden(&pod, image, PRIVATE).await?;
        runtime.pull(image).await?;
        check_is_hidden(&pod, image, PRIVATE).await?;
        let referrers = format!("{}/referrers/{}", image.repository, image.digest);
        ensure!(runtime.get(&referrers).await?.status == 200);
        ensure!(pod.get(&referrers).await?.status == 404);
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn a_pod_gets_no_import_and_no_unnamed_registry() {
    scene::run("pods_imports", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (node, ..) = start(scene, settings(scene, &upstream)?).await?;
        let original = &scene.images().tiny;
        let image = TestImage {
            repository: "only/imported".to_owned(),
            ..original.clone()
        };
        for registry in [NAME, "unnamed.test"] {
            let archive = scene.path(format!("{registry}.tar"));
            let mut copy = Command::new("skopeo");
            copy.args([
                "--insecure-policy",
                "copy",
                "--src-tls-verify=false",
                "--preserve-digests",
            ]);
            copy.arg(original.reference(&upstream.url().replace("http:", "docker:")));
            copy.arg(format!(
                "oci-archive:{}:{}",
                archive.display(),
                image.reference(registry)
            ));
            process::run(copy).await?;
            let mut import = darner::command()?;
            import
                .arg("import")
                .arg(archive)
                .args(["--via", &node.url("registry")?]);
            import.arg("--data-dir").arg(scene.path("data-node"));
            import.arg("--login-file").arg(scene.path("login.json"));
            process::run(import).await?;

            TestClient::new(&node, registry)?.pull(&image).await?;
            let pod = TestClient::at(&node.url("pods")?, registry)?;
            check_is_hidden(&pod, &image, NOT_FOUND).await?;
            let code = pod.get("other/manifests/1").await?.error_code()?;
            ensure!((code == "NAME_UNKNOWN") == (registry != NAME), "{code}");
        }
        Ok(())
    });
}

#[test]
fn a_pod_reaches_no_other_route_and_other_networks_reach_nothing() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("pods_routes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let with_hub = settings(scene, &upstream)?.upstream("huggingface.co", &upstream.url());
        let (node, ..) = start(scene, with_hub).await?;
        let http = reqwest::Client::builder().no_proxy().build()?;
        let digest = Digest::sha256(b"file");
        let (file, holders) = (format!("/file/{digest}"), format!("/holders/{digest}"));
        for (method, path) in [
            (Method::PUT, file.as_str()),
            (Method::GET, &file),
            (Method::GET, &holders),
            (Method::GET, "/token/registry.test"),
            (Method::POST, "/token/registry.test"),
            (Method::GET, "/darner/pulls"),
            (Method::GET, "/darner/disk"),
            (Method::GET, "/darner/settings"),
            (Method::GET, "/darner/imports"),
            (Method::POST, "/darner/imports"),
            (Method::GET, "/hf/api/models/team/model"),
        ] {
            let (body, refusal) = match method {
                Method::GET => ("", "paths begin with /v2/"),
                _ => ("file", "this mirror is read-only"),
            };
            for listener in ["registry", "pods"] {
                let request = http.request(method.clone(), node.url(listener)? + path);
                let request = request.bearer_auth(node.records_token()?).body(body);
                let text = request.send().await?.text().await?;
                ensure!(
                    text.contains(refusal) == (listener == "pods"),
                    "{method} {path} at {listener}: {text}"
                );
            }
        }

        let outsider = reqwest::Client::builder()
            .no_proxy()
            .local_address(std::net::IpAddr::from([127, 0, 0, 2]))
            .build()?;
        let image = &scene.images().tiny;
        let url = format!(
            "{}/v2/{NAME}/{}/manifests/{}",
            node.url("pods")?,
            image.repository,
            image.tag
        );
        ensure!(http.get(&url).send().await?.status() == 200);
        let refused = outsider
            .get(&url)
            .header("x-forwarded-for", "127.0.0.1")
            .send()
            .await?;
        ensure!(refused.status() == 403 && refused.text().await?.contains("127.0.0.2 is not in"));
        Ok(())
    });
}

#[test]
fn the_listener_needs_valid_networks() {
    scene::run("pods_settings", async |scene| {
        for (networks, fault) in [
            ("", "must name the networks"),
            ("10.244.0.0", "is not a network"),
        ] {
            let mut check = darner::command()?;
            check.args(["config", "check", "up", "--set=pods.listen=127.0.0.1:0"]);
            check
                .arg(format!("--set=pods.networks={networks}"))
                .arg("--data-dir")
                .arg(scene.path(""));
            let output = process::finish(check).await?;
            ensure!(
                output.status.code() == Some(2)
                    && String::from_utf8_lossy(&output.stderr).contains(fault),
                "{output:?}"
            );
        }
        Ok(())
    });
}
