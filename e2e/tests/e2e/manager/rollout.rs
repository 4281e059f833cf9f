//! `darner rollout` on clusters in which the true answer is known.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds};
use darner_e2e::commands::operator::{self, PASSWORD, run_darner, run_json};
use darner_e2e::commands::preheating::{self, log_in_and_wait_for_nodes};
use darner_e2e::data::image;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_mock::{BLOB, MANIFEST};
use serde_json::Value;

use crate::manager::absent_nodes::prints;

#[test]
fn a_rollout_names_the_nodes_that_pull_and_lack_an_image() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("rollout", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(2)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let nowhere = "not done: docker.io/library/redis:7 is on 0 of 2 nodes; 2 missing (mirror-1, mirror-2)";
        prints(scene, "rollout redis:7", 1, &[nowhere]).await?;
        prints(
            scene,
            "images nodes nginx:1.27",
            1,
            &["docker.io/library/nginx:1.27 on any node"],
        )
        .await?;

        let image = &upstream.images.small;
        let rollout = format!("rollout {}", preheating::name(image));
        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        client.pull(image).await?;
        prints(
            scene,
            &format!("{rollout} --nodes"),
            1,
            &["mirror-1 false complete", "1 of 2 nodes"],
        )
        .await?;
        cluster.pull_everywhere(image).await?;
        prints(scene, &rollout, 0, &["is on 2 of 2 nodes"]).await
    });
}

#[test]
fn a_rollout_is_for_what_the_tag_means_now() {
    scene::run("rollout_push", async |scene| {
        let (registry, image) = image::of_size(1);
        let mut upstream = TestUpstream::serving(scene, &registry).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        cluster.pull_everywhere(&image).await?;
        let (name, repository) = (image.reference(NAME), &image.repository);
        let rollout = format!("rollout {name}");
        let digest = image.own_manifest()?.digest.to_string();
        prints(scene, &rollout, 0, &["done:", &digest]).await?;
        let shortened = format!("rollout {NAME}/{repository}@{}", &digest[..19]);
        prints(scene, &shortened, 0, &["done:", &digest]).await?;
        prints(scene, &format!("{rollout}x"), 1, &["no such image"]).await?;

        let original = registry
            .get(repository, &image.digest)
            .context("no manifest")?;
        let layer = image.largest()?;
        let other = registry.put(repository, BLOB, &vec![7; usize::try_from(layer.size)?]);
        let manifest = String::from_utf8(original.to_vec())?
            .replace(&layer.digest.to_string(), &other.to_string());
        let pushed = registry.put(repository, MANIFEST, manifest.as_bytes());
        registry.tag(repository, &image.tag, pushed);
        // The first answer after the push must be right.
        let output = run_darner(scene, &["rollout", &name], "")?;
        let line = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.code() == Some(1)
                && line.starts_with("not done:")
                && line.contains(&pushed.to_string()),
            "{line}"
        );

        registry.tag(repository, &image.tag, image.digest);
        prints(scene, &rollout, 0, &["done:", &digest]).await?;
        upstream.off();
        prints(scene, &rollout, 1, &["not known:", "name its digest"]).await?;
        prints(scene, &shortened, 0, &["done:"]).await
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn nodes_that_bypassed_their_mirror_are_listed_apart() {
    scene::run("rollout_bypassed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic("Basic YTpi".to_owned()));
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(2)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let image = &upstream.images.tiny;
        let rollout = format!("rollout {}", image.reference(NAME));
        let clients = cluster.clients()?;
        ensure!(clients[0].pull(image).await.is_err());
        prints(
            scene,
            &rollout,
            1,
            &["not done:", "1 missing (mirror-2)", "1 bypassed (mirror-1)"],
        )
        .await?;
        ensure!(clients[1].pull(image).await.is_err());
        prints(scene, &rollout, 1, &["not known:", "2 bypassed"]).await
    });
}

/// The answer after a wait that must fail.
fn answer_after(scene: &Scene, image: &str, timeout: &str) -> Result<Value> {
    let arguments = [
        "rollout",
        image,
        "--wait",
        "--timeout",
        timeout,
        "-o",
        "json",
    ];
    let output = run_darner(scene, &arguments, "")?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    Ok(serde_json::from_slice::<Value>(&output.stdout)?["answer"].take())
}

#[test]
#[ignore = "./test extended: slow"]
fn a_rollout_agrees_with_a_preheat_and_can_be_awaited() {
    scene::run("rollout_wait", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(2)).await?;
        let mut cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let preheated = upstream.images.multi.digest_reference(NAME);
        run_json(scene, &["preheat", &preheated, "--wait"])?;
        run_json(scene, &["rollout", &preheated])?;

        let name = upstream.images.tiny.reference(NAME);
        let waiting = operator::start(scene, &["rollout", &name, "--wait", "--timeout", "2m"], "")?;
        ensure!(answer_after(scene, &name, "1s")? == "not_done");
        ensure!(answer_after(scene, &format!("{name}x"), "1h")? == "no_such_image");
        cluster.manager.kill()?;
        cluster.manager.restart().await?;
        cluster.pull_everywhere(&upstream.images.tiny).await?;
        let output = waiting.wait_with_output()?;
        ensure!(
            output.status.success() && output.stdout.starts_with(b"done:"),
            "{output:?}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn private_images_count_while_containerd_has_them() {
    scene::run("rollout_containerd", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some("Basic YTpi".to_owned())));
        let login = Some(("a", "b"));
        let mut cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
        operator::set_up(scene, &cluster.manager)?;
        let containerd = Containerd::start(scene, "containerd", &upstream.url()).await?;
        let (direct, mirrored) = (&upstream.images.multi, &upstream.images.tiny);
        containerd.pull_as(&direct.reference(NAME), login).await?;
        let settings = mirror_settings(scene, &upstream, "node")?.set(
            "store.runtime_content",
            containerd.content().display().to_string(),
        );
        let mirror = join_with(scene, &cluster.manager, settings, "mirror", "node").await?;
        let [of_direct, of_mirrored] =
            [direct, mirrored].map(|it| format!("rollout {}", it.digest_reference(NAME)));
        prints(scene, &of_direct, 0, &["1 of 1"]).await?;
        prints(scene, &of_mirrored, 1, &["not done:", "1 missing"]).await?;
        ensure!(answer_after(scene, &direct.reference(NAME), "1s")? == "not_known");

        containerd.set_server(NAME, &mirror.url("registry")?)?;
        containerd.pull_as(&mirrored.reference(NAME), login).await?;
        prints(scene, &of_mirrored, 0, &["1 of 1"]).await?;
        prints(
            scene,
            "pulls --outcome complete",
            0,
            &[&mirrored.repository],
        )
        .await?;
        let of_tag = format!("rollout {}", mirrored.reference(NAME));
        prints(scene, &of_tag, 0, &["1 of 1", "its latest pull"]).await?;
        // The store's report may come after those of the runtime and the pull.
        prints(scene, "images", 0, &[&mirrored.repository]).await?;
        run_json(
            scene,
            &["images", "rm", &mirrored.digest.to_string(), "--wait"],
        )?;
        // As `discard_unpacked_layers` does. Only one of the images has the record of a pull.
        for layer in [mirrored.own_layers()?, direct.own_layers()?].concat() {
            std::fs::remove_file(containerd.blob_file(layer))?;
        }
        prints(scene, &of_direct, 1, &["not known:", "1 unconfirmed"]).await?;
        cluster.manager.kill()?;
        cluster.manager.restart().await?;
        prints(scene, &of_mirrored, 0, &["1 of 1"]).await?;
        containerd
            .remove(mirrored, &mirrored.reference(NAME))
            .await?;
        prints(scene, &of_mirrored, 1, &["not done:", "1 missing"]).await?;

        run_darner(scene, &["user", "create", "viewer"], PASSWORD)?;
        let url = cluster.manager.url("api")?;
        run_darner(scene, &["login", &url, "--user", "viewer"], PASSWORD)?;
        prints(scene, &of_direct, 1, &["1 missing", "viewers see no"]).await
    });
}

#[test]
fn a_pull_counts_although_the_runtime_had_a_layer() {
    scene::run("rollout_base_layer", async |scene| {
        let (registry, image) = image::of_size(1);
        let upstream = TestUpstream::serving(scene, &registry).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let url = format!(
            "{}/v2/{}",
            cluster.mirrors[0].url("registry")?,
            image.repository
        );
        let top = image.own_layers()?.pop().context("no layer")?;
        let rollout = format!("rollout {}", image.digest_reference(NAME));
        for (agent, status, state) in [
            ("skopeo/1.9.3", 1, "1 partial"),
            ("containers/5.23.1", 0, "1 of 1"),
        ] {
            let client = reqwest::Client::builder()
                .no_proxy()
                .user_agent(agent)
                .build()?;
            for path in [
                format!("manifests/{}", image.tag),
                format!("blobs/{}", image.own_config()?.digest),
                format!("blobs/{}", top.digest),
            ] {
                let response = client.get(format!("{url}/{path}")).send().await?;
                response.error_for_status()?.bytes().await?;
            }
            prints(scene, "pulls --outcome complete -o json", 0, &[agent]).await?;
            prints(scene, &rollout, status, &[state]).await?;
        }
        Ok(())
    });
}
