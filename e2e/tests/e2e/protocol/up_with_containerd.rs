//! `darner up` between a real runtime and a real registry.

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::{self, Containerd, Platforms};
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::cluster::start_up;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene;

#[test]
fn containerd_pulls_by_tag_and_the_second_pull_reads_nothing_from_upstream() {
    if !containerd::is_available() {
        return;
    }
    scene::run("containerd_by_tag", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        let image = &upstream.images.small;
        pull_twice(&upstream, &containerd, image, &image.reference(NAME)).await
    });
}

#[test]
fn containerd_pulls_by_digest_and_the_second_pull_reads_nothing_from_upstream() {
    if !containerd::is_available() {
        return;
    }
    scene::run("containerd_by_digest", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        for image in [&upstream.images.small, &upstream.images.tiny] {
            let reference = image.digest_reference(NAME);
            pull_twice(&upstream, &containerd, image, &reference).await?;
        }
        Ok(())
    });
}

async fn pull_twice(
    upstream: &TestUpstream,
    containerd: &Containerd,
    image: &TestImage,
    reference: &str,
) -> Result<()> {
    containerd.pull(reference).await?;
    ensure!(
        containerd.has(reference).await?,
        "no {reference} after its pull"
    );
    containerd.check_blobs(&image.blobs)?;
    containerd.unpacked_layers(image)?;
    let bytes = upstream.request_log().blob_bytes(image);
    ensure!(
        bytes == image.bytes(),
        "upstream sent {bytes} for {} bytes:\n{}",
        image.bytes(),
        upstream.request_log().describe()
    );
    let request_count = upstream.request_log().count();
    containerd.remove(image, reference).await?;
    containerd.pull(reference).await?;
    containerd.check_blobs(&image.blobs)?;
    let requests = upstream.request_log().requests();
    let mut later = requests[request_count..].iter();
    ensure!(
        later.all(|request| request.method == "HEAD" && request.path.ends_with(&image.tag)),
        "the second pull asked upstream for more than the tag:\n{}",
        upstream.request_log().describe()
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_pulls_and_unpacks_an_image_of_some_hundred_megabytes() {
    scene::run("containerd_big", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        let image = &upstream.images.big;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)?;
        containerd.unpacked_layers(image)?;
        upstream.check_read_once(image)?;
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn crictl_ctr_and_skopeo_pull_an_index_of_many_platforms() {
    scene::run("clients_of_an_index", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        let image = &upstream.images.multi;
        let reference = image.reference(NAME);
        if containerd.crictl_pull(&reference).await? {
            ensure!(
                containerd.has(&reference).await?,
                "no {reference} after crictl pull"
            );
        }
        containerd.ctr_pull(&reference, Platforms::All).await?;
        containerd.check_blobs(&image.blobs)?;
        let address = up.address("registry")?.to_string();
        let skopeo = Skopeo::new(scene, "skopeo", NAME, &address)?;
        for image in [image, &upstream.images.small, &upstream.images.tiny] {
            skopeo.copy(image, &image.reference(NAME)).await?;
            skopeo.copy(image, &image.digest_reference(NAME)).await?;
            let ratio = upstream.request_log().ratio(image);
            ensure!(
                ratio <= 1.0,
                "{ratio}:\n{}",
                upstream.request_log().describe()
            );
        }
        Ok(())
    });
}

#[test]
fn with_the_mirror_dead_containerd_pulls_from_the_registry_itself() {
    if !containerd::is_available() {
        return;
    }
    scene::run("mirror_dead", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let mirror = up.url("registry")?;
        let containerd = Containerd::start(scene, "containerd", &mirror).await?;
        containerd.fall_back(NAME, &mirror, &upstream.url())?;
        up.kill()?;
        let image = &upstream.images.small;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)
    });
}
