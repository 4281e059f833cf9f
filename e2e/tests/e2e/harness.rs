//! Tests the harness without Darner (the registry, the proxy's faults and counters, and the
//! clients), so that failures in other tests point to Darner.

use anyhow::{Result, ensure};
use darner_e2e::clients::containerd::{Containerd, Platforms};
use darner_e2e::clients::http::{TestClient, WRONG_BYTES};
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::process::TestProcess;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::{scene, wait};

#[test]
fn a_pull_through_the_proxy_is_counted_to_the_byte() {
    scene::run("rig_counts", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let image = upstream.images.small.clone();
        let client = TestClient::at(&upstream.url(), NAME)?;
        let pulled = client.pull(&image).await?;
        ensure!(
            pulled.bytes == image.bytes() && pulled.cuts == 0,
            "{pulled:?}"
        );
        ensure!(upstream.request_log().blob_bytes(&image) == image.bytes());
        upstream.off();
        ensure!(client.pull(&image).await.is_err(), "upstream is not off");
        upstream.on().await?;
        client.pull(&upstream.images.multi).await?;
        client.pull(&upstream.images.tiny).await.map(drop)
    });
}

#[test]
fn the_descendants_of_a_process_end_with_it() {
    scene::run("rig_descendants", async |scene| {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "(sleep 600 & echo $!; wait); true"]);
        let mut shell = TestProcess::start("shell", command, &scene.path("shell.log"))?;
        let id = |output: &str| output.strip_suffix('\n').map(str::to_owned);
        let grandchild = shell.wait_output("a process ID", id).await?;
        let is_running = || std::fs::read_link(format!("/proc/{grandchild}/exe")).is_ok();
        ensure!(is_running());
        drop(shell);
        wait::until_true("the grandchild to end", || !is_running()).await
    });
}

#[test]
fn injected_faults_behave_as_named() {
    scene::run("rig_faults", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.small;
        let client = TestClient::at(&upstream.url(), NAME)?;
        let largest = image.largest()?;
        let path = image.blob_path(largest);

        upstream.rule(InjectionRule::new(&path, InjectedFault::Cut(100_000)).times(2));
        let pulled = client.blob(image, largest).await?;
        ensure!(pulled.cuts == 2, "{pulled:?}");

        upstream.rule(InjectionRule::new(&path, InjectedFault::Corrupt).times(1));
        let wrong = client.blob(image, largest).await;
        ensure!(format!("{wrong:?}").contains(WRONG_BYTES), "{wrong:?}");

        upstream.rule(InjectionRule::new(&path, InjectedFault::IgnoreRange).times(1));
        ensure!(client.range(&path, "0-9").await?.status == 200);
        ensure!(client.range(&path, "0-9").await?.status == 206);

        upstream.rule(InjectionRule::new(&path, InjectedFault::Redirect).times(1));
        let redirected = client.get(&path).await?;
        let location = redirected.header("location")?.to_owned();
        let body = reqwest::get(location).await?.bytes().await?;
        ensure!(redirected.status == 307 && largest.digest.matches(&body));
        ensure!(
            upstream
                .request_log()
                .requests()
                .iter()
                .any(|request| request.redirected)
        );

        upstream.rule(InjectionRule::new(&path, InjectedFault::Status(429)).times(1));
        let refused = client.get(&path).await?;
        ensure!(refused.status == 429 && refused.error_code()? == "TOOMANYREQUESTS");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn runtimes_pull_from_a_registry_named_as_their_mirror() {
    scene::run("rig_runtimes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let containerd = Containerd::start(scene, "containerd", &upstream.url()).await?;
        pull_and_check(&upstream, &containerd).await?;
        let multi = &upstream.images.multi;
        containerd.crictl_pull(&multi.reference(NAME)).await?;
        containerd
            .ctr_pull(&multi.reference(NAME), Platforms::All)
            .await?;
        containerd.check_blobs(&multi.blobs)?;
        // A plain registry does not accept a registry name in the path, so skopeo skips this mirror
        // and fails.
        let address = upstream.url().replace("http://", "");
        let skopeo = Skopeo::new(scene, "skopeo", NAME, &address)?;
        ensure!(skopeo.copy(multi, &multi.reference(NAME)).await.is_err());
        Ok(())
    });
}

async fn pull_and_check(upstream: &TestUpstream, containerd: &Containerd) -> Result<()> {
    let image = &upstream.images.small;
    let reference = image.reference(NAME);
    containerd.pull(&reference).await?;
    ensure!(containerd.has(&reference).await?);
    containerd.check_blobs(&image.blobs)?;
    containerd.unpacked_layers(image)?;
    let before = upstream.request_log().blob_bytes(image);
    containerd.remove(image, &reference).await?;
    containerd.pull(&reference).await?;
    let reread_bytes = upstream.request_log().blob_bytes(image) - before;
    ensure!(
        reread_bytes == image.bytes(),
        "the second pull took {reread_bytes} bytes"
    );
    Ok(())
}

mod timed {
    use std::time::Duration;

    use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
    use darner_e2e::registry::comparison::nodes::{ComparedNodes, NodesShape};
    use darner_e2e::registry::comparison::registry::{BlobDelivery, SimulatedRegistry};
    use darner_e2e::registry::comparison::state::RegistryState;
    use darner_e2e::registry::quirks::RecordedWaits;

    use super::*;

    /// A busy machine hides waits, so one of several pulls must show it.
    #[test]
    fn a_wait_of_five_seconds_is_found_in_the_pulls_record() {
        scene::run("harness_waits", async |scene| {
            let registry = SimulatedRegistry::start("slow.test", RegistryState::default()).await?;
            registry.deliver(BlobDelivery {
                latency: Duration::from_secs(5),
                ..BlobDelivery::default()
            });
            let nodes = ComparedNodes::start(scene, NodesShape::Lone, &[&registry]).await?;
            let mirror = &nodes.mirrors()[0];
            let client = TestClient::new(mirror, &registry.name)?;
            for attempt in 0..20 {
                let repository = format!("team/app-{attempt}");
                let image = SimulatedImage::new("image", &[layer(attempt, 2048)]);
                registry.state().push_public(&repository, "v1", &image);
                let pull = async {
                    client.get(&format!("{repository}/manifests/v1")).await?;
                    client
                        .get(&format!("{repository}/blobs/{}", image.layers[0]))
                        .await
                };
                let (response, waits) = RecordedWaits::during(&[mirror], &[], pull).await?;
                ensure!(response?.status == 200);
                if let Err(error) = waits.check(Duration::ZERO) {
                    ensure!(error.to_string().contains("waited needlessly"), error);
                    return Ok(());
                }
            }
            anyhow::bail!("the wait was never found")
        });
    }
}
