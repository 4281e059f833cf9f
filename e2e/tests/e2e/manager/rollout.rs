//! `darner rollout` on clusters in which the true answer is known.

use anyhow::{Context as _, ensure};
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::image;
use darner_e2e::operator::run_darner;
use darner_e2e::preheating::{self, log_in_and_wait_for_nodes};
use darner_e2e::scene;
use darner_e2e::upstream::{NAME, TestUpstream, TestUpstreamAuth};

use crate::manager::absent_nodes::prints;

#[test]
fn a_rollout_names_the_nodes_that_pull_and_lack_an_image() {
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

        let image = &upstream.images.middle;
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
        let (registry, image) = image::of_size(&scene.path(""), 1).await?;
        let pusher = registry.pusher();
        let mut upstream = TestUpstream::in_front_of(scene, registry).await?;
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

        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        let original = client
            .get(&format!("{repository}/manifests/{digest}"))
            .await?
            .body;
        let layer = image.largest()?;
        let other = pusher
            .blob(repository, vec![7; usize::try_from(layer.size)?].into())
            .await?;
        let manifest = String::from_utf8(original.to_vec())?
            .replace(&layer.digest.to_string(), &other.to_string());
        let tag = name.rsplit(':').next().context("no tag")?;
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let pushed = pusher
            .manifest(repository, tag, media_type, manifest.into())
            .await?;
        // The first answer after the push must be right.
        let output = run_darner(scene, &["rollout", &name], "")?;
        let line = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.code() == Some(1)
                && line.starts_with("not done:")
                && line.contains(&pushed.to_string()),
            "{line}"
        );

        pusher
            .manifest(repository, tag, media_type, original)
            .await?;
        prints(scene, &rollout, 0, &["done:", &digest]).await?;
        upstream.off();
        prints(scene, &rollout, 1, &["not known:", "name its digest"]).await?;
        prints(scene, &shortened, 0, &["done:"]).await
    });
}

#[test]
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
