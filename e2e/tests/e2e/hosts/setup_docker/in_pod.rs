//! The recipe for Docker in a pod: only `registry-mirrors`, with the name of the chart's Service.

use darner_e2e::registry::upstream::TestUpstreamAuth;

use super::*;

pub(super) const SERVICE: &str = "darner-images.darner";

async fn check_recipe(scene: &Scene, system: &System, store: ImageStore) -> Result<()> {
    let mut host = DockerHost::start(scene, system, store).await?;
    let images = scene.images();
    let path = host.root.join("etc/docker/daemon.json");
    let mirrors = format!("{{\"registry-mirrors\": [\"http://{SERVICE}\"],");
    fs::write(&path, fs::read_to_string(&path)?.replacen('{', &mirrors, 1))?;
    host.dockerd.reload()?;
    host.wait_for_mirrors(true).await?;
    let target = Arc::new(Mutex::new(host.up.address("pods")?));
    host.mirror = Some(forward(host.dockerd.listen((HUB, 80).into())?, target));

    host.check_pulls_from_mirror(&images.tiny, &images.tiny.repository)
        .await?;
    host.dockerd
        .build_on(&images.tiny.reference("docker.io"))
        .await?;
    let direct = host.hub.nginx.requests()?;
    ensure!(direct.is_empty(), "the build asked Docker Hub: {direct:?}");

    // `robot:secret`
    let login = "Basic cm9ib3Q6c2VjcmV0".to_owned();
    host.upstream.guard(TestUpstreamAuth::Basic(login));
    let private = &images.small;
    host.dockerd
        .pull_image(&private.repository, &private.tag, Some(("robot", "secret")))
        .await?;
    host.upstream.guard(TestUpstreamAuth::Open);

    host.mirror = None;
    host.trusts_only_docker_hub(&images.multi).await
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn docker_28_pulls_and_builds_through_the_listener_for_pods() {
    scene::run("docker_28_in_pod", async |scene| {
        check_recipe(
            scene,
            &System::of(Release::Forky, &names(scene)?),
            ImageStore::Layers,
        )
        .await
    });
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_29_pulls_and_builds_through_the_listener_for_pods() {
    scene::run(
        "docker_29_in_pod",
        async |scene| match System::with_docker_29(&names(scene)?) {
            Some(system) => check_recipe(scene, &system, ImageStore::Containerd).await,
            None => Ok(()),
        },
    );
}
