//! Docker's archive, bundles that leave out blobs, and the list of imported tags.

use darner_e2e::clients::podman::{Podman, Program};
use darner_e2e::registry::distribution::{DistributionRegistry, RegistryAccess};
use darner_e2e::registry::upstream::{TOKEN, TestUpstreamAuth};

use super::*;

async fn single_node(scene: &Scene, upstream: &TestUpstream) -> Result<Darner> {
    Darner::start(
        scene,
        "node",
        "mirror",
        &in_plain_text(mirror_settings(scene, upstream, "node")?),
    )
    .await
}

async fn copy_to_folder(
    scene: &Scene,
    upstream: &TestUpstream,
    image: &TestImage,
    folder: &str,
) -> Result<()> {
    let target = format!(
        "oci:{}:{}",
        scene.path(folder).display(),
        image.reference(NAME)
    );
    skopeo_copy(upstream, image, &target).await
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn what_podman_saves_is_pulled_by_containerd_and_podman() {
    scene::run("imports_podman", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let names = [&upstream.images.tiny, &upstream.images.multi].map(|it| it.reference(NAME));
        let node = single_node(scene, &upstream).await?;
        let podman = async |name: &str, location: &str| {
            let conf = scene.path(format!("{name}.conf"));
            fs::write(
                &conf,
                format!(
                    "[[registry]]\nprefix = \"{NAME}\"\nlocation = \"{location}\"\ninsecure = true\n"
                ),
            )?;
            let system = System::of(Release::Bookworm, Path::new("/etc/hosts"));
            let podman = Podman::of(&system, Program::Podman, scene, name, &conf).await?;
            podman
                .run(&["pull", "--quiet", &names[0], &names[1]])
                .await
                .map(|()| podman)
        };
        let archive = scene.path("a.tar").display().to_string();
        let outside = podman("outside", upstream.url().trim_start_matches("http://")).await?;
        outside
            .run(&[
                "save",
                "--multi-image-archive",
                "--output",
                &archive,
                &names[0],
                &names[1],
            ])
            .await?;
        upstream.off();

        let output = at(scene, &node, true, &["import", "a.tar"]).await?;
        succeeded(&output)?;
        ensure!(
            String::from_utf8_lossy(&output.stderr).contains("not the registry's"),
            "{output:?}"
        );
        let containerd = Containerd::start(scene, "containerd", &node.url("registry")?).await?;
        for name in &names {
            containerd.pull(name).await?;
        }
        podman("inside", &format!("{}/{NAME}", node.address("registry")?))
            .await
            .map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn blobs_that_a_bundle_leaves_out_get_their_copies_from_the_cluster() {
    scene::run("imports_left_out", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let (image, other) = (
            &upstream.images.tiny.clone(),
            &upstream.images.multi.clone(),
        );
        let mut nodes = members::start(scene, &upstream, 2).await?;
        copy_to_folder(scene, &upstream, image, "update").await?;
        copy_to_folder(scene, &upstream, other, "whole").await?;
        let layer = image.own_layers()?[0];
        fs::remove_file(scene.path("update/blobs/sha256").join(layer.digest.hex()))?;
        let missing = format!("missing: {} of {}", layer.digest, image.reference(NAME));
        check_refused(
            &at(scene, &nodes[0], true, &["import", "whole", "update"]).await?,
            1,
            &missing,
        )?;
        ensure!(succeeded(&at(scene, &nodes[0], false, &["images"]).await?)? == json!([]));

        // The layer is only cache.
        TestClient::new(&nodes[1], NAME)?.blob(image, layer).await?;
        upstream.off();
        let imported = succeeded(&at(scene, &nodes[0], true, &["import", "update"]).await?)?;
        ensure!(imported["items"][0]["copies"] == 2, "{imported}");

        // The manifest and the configuration are now those of an earlier import.
        fs::remove_dir_all(scene.path("update/blobs"))?;
        let renamed = TestImage {
            tag: "next".to_owned(),
            ..image.clone()
        };
        let arguments = ["import", "update", "--name", &renamed.reference(NAME)];
        let again = succeeded(&at(scene, &nodes[1], true, &arguments).await?)?;
        ensure!(
            again["items"][0]["platforms"] == imported["items"][0]["platforms"],
            "{again}"
        );
        succeeded(
            &at(
                scene,
                &nodes[1],
                true,
                &["images", "rm", &image.reference(NAME)],
            )
            .await?,
        )?;
        nodes[1].kill()?;
        TestClient::new(&nodes[0], NAME)?
            .pull(&renamed)
            .await
            .map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn imported_tags_are_listed_with_those_that_the_registry_gives_the_client() {
    scene::run("imports_tags", async |scene| {
        let registry =
            DistributionRegistry::with_images(scene, "registry", &RegistryAccess::Open).await?;
        let mut upstream = TestUpstream::in_front_of(scene, registry).await?;
        let image = &upstream.images.tiny.clone();
        let node = single_node(scene, &upstream).await?;
        copy_to_folder(scene, &upstream, image, "folder").await?;
        for tag in ["0.1", "z"] {
            let name = format!("{NAME}/{}:{tag}", image.repository);
            succeeded(&at(scene, &node, true, &["import", "folder", "--name", &name]).await?)?;
        }
        let (anonymous, path) = (
            TestClient::new(&node, NAME)?,
            format!("{}/tags/list", image.repository),
        );
        let check = async |client: &TestClient, tags: &[&str]| {
            let answer = client.get(&path).await?;
            ensure!(
                serde_json::from_slice::<Value>(&answer.body)?["tags"] == json!(tags),
                "{}",
                answer.describe()
            );
            anyhow::Ok(())
        };
        let (all, imported) = (["0.1", &image.tag, "z"], ["0.1", "z"]);
        check(&anonymous, &all).await?;

        upstream.guard(TestUpstreamAuth::Bearer(Some("Basic YTpi".to_owned())));
        ensure!(anonymous.get(&path).await?.status == 401);
        check(&anonymous.with_token(TOKEN), &all).await?;
        let (without_login, _) = anonymous.resolve(&image.repository, &image.tag).await?;
        check(&without_login, &imported).await?;

        upstream.off();
        check(&anonymous, &imported).await
    });
}
