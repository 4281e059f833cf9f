//! The settings that `darner setup` prints for Docker's private images make three hosts share one
//! copy.

use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds, wait_for_nodes};
use darner_e2e::registry::upstream::TestUpstreamAuth;
use futures_util::future::try_join_all;

use super::*;

const LOGIN: (&str, &str) = ("robot", "secret");
const BASIC: &str = "Basic cm9ib3Q6c2VjcmV0";

#[test]
#[ignore = "./test all: a newer release"]
fn docker_29_on_three_hosts_reads_a_private_image_once() {
    scene::run("docker_29_private", async |scene| {
        let Some(system) = System::with_docker_29(&names(scene)?) else {
            return Ok(());
        };
        let upstream = TestUpstream::start(scene).await?;
        let hub = DockerHub::start(scene, &upstream.url()).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
        let (image, closed) = (&scene.images().middle, &scene.images().multi);
        fs::write(scene.path("password"), LOGIN.1)?;
        let mut hosts = Vec::new();
        for name in ["one", "two", "three"] {
            let root = scene.make_directory(name)?;
            let dockerd = Dockerd::start_on_host(
                &system,
                scene,
                &root,
                ImageStore::Containerd,
                hub.authority(),
            )
            .await?;
            let mut settings =
                mirror_settings(scene, &upstream, name)?.upstream("docker.io", &upstream.url());
            let account: [(_, toml::Value); 3] = [
                ("username", LOGIN.0.into()),
                (
                    "password_file",
                    scene.path("password").display().to_string().into(),
                ),
                ("open_repositories", vec![image.repository.as_str()].into()),
            ];
            for (key, value) in &account {
                settings = settings.of_upstream(key, value.clone());
            }
            let mirror = join_with(scene, &cluster.manager, settings, "mirror", name).await?;
            let route = |from: SocketAddr, to| {
                anyhow::Ok(forward(dockerd.listen(from)?, Arc::new(Mutex::new(to))))
            };
            let routes = [
                route(
                    (Ipv4Addr::LOCALHOST, 7420).into(),
                    mirror.address("registry")?,
                )?,
                route((HUB, 443).into(), hub.address())?,
            ];
            let mut setup = dockerd.command_in_namespaces(&machine::darner()?)?;
            setup.env("SSL_CERT_FILE", hub.authority());
            setup.args([
                "setup",
                "docker",
                "--probe",
                &scene.images().tiny.reference("docker.io"),
            ]);
            let printed = String::from_utf8(process::run(setup).await?.stdout)?;
            ensure!(
                account
                    .iter()
                    .all(|(key, _)| printed.contains(&format!("{key} = "))),
                "{printed}"
            );
            hosts.push((dockerd, mirror, routes));
        }
        wait_for_nodes(&cluster.scheduler, hosts.len()).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));

        // What is not opened still comes from the registry, for each host.
        for (image, expected) in [(image, 1.0..1.05), (closed, 3.0..3.05)] {
            let pulls = hosts.iter().map(async |(dockerd, ..)| {
                dockerd
                    .pull_image(&image.repository, &image.tag, Some(LOGIN))
                    .await?;
                dockerd.check(image, &image.reference("docker.io")).await
            });
            try_join_all(pulls).await?;
            let layers = image.own_layers()?;
            let requests = layers
                .iter()
                .flat_map(|it| upstream.request_log().of_blob(&it.digest));
            let sent: u64 = requests
                .filter(|it| it.status < 300)
                .map(|it| it.bytes)
                .sum();
            let copies = sent as f64 / layers.iter().map(|it| it.size).sum::<u64>() as f64;
            println!("{}: the registry sent {copies:.3} copies", image.repository);
            ensure!(
                expected.contains(&copies),
                "{}",
                upstream.request_log().describe()
            );
        }
        Ok(())
    });
}
