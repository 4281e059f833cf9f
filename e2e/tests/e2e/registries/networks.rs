//! The network to the registry: in each of [`NETWORKS`], skopeo gets the same bytes through the
//! mirror as directly, and not much later. A node also reaches its manager in each of them.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::clients::system::System;
use darner_e2e::cluster::{
    member_settings, settings_without_upstream, up_settings_at, wait_for_nodes,
};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::network::netns;
use darner_e2e::registry::quirks::network::{
    HOST, NETWORKS, NetworkQuirk, PLAIN, PORT, QuirkyNetwork,
};
use darner_e2e::registry::quirks::{
    self, NOWHERE, PullTimes, QuirkyRegistry, RecordedWaits, time_of,
};
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process};
use tokio::time::Instant;

/// A registry without quirks in a network with one.
struct NetworkFixture<'a> {
    scene: &'a Scene,
    network: &'a QuirkyNetwork,
    registry: QuirkyRegistry,
}

fn in_network(
    quirk: NetworkQuirk,
    test: impl AsyncFnOnce(NetworkFixture<'_>) -> Result<()> + Send,
) {
    scene::run(&format!("network_{}", quirk.name), async |scene| {
        let network = &QuirkyNetwork::create(scene, quirk).await?;
        netns::within(network.process(), async || {
            let registry = QuirkyRegistry::start(quirks::LIST[0])?;
            let _servers = network.serve(registry.address()).await?;
            let fixture = NetworkFixture {
                scene,
                network,
                registry,
            };
            test(fixture).await
        })
    });
}

impl NetworkFixture<'_> {
    /// Makes the last `[[upstream]]` trust the registry.
    fn trusting(&self, settings: TestSettings) -> TestSettings {
        settings.of_upstream("ca_file", self.network.authority().display().to_string())
    }

    fn settings(&self) -> Result<TestSettings> {
        let settings = up_settings_at(self.scene, &format!("https://{HOST}:{PORT}"))?;
        Ok(self.trusting(settings))
    }

    async fn start(&self, settings: &TestSettings) -> Result<Darner> {
        let mut command = netns::enter(self.network.process())?;
        command.arg(machine::darner()?);
        Darner::start_by(self.scene, "up", "up", settings, command).await
    }

    /// `location` is where skopeo finds the registry; `more` follows in its `registries.conf`.
    async fn time_of_pull(&self, name: &str, location: &str, more: &str) -> Result<Duration> {
        let conf = self.scene.path(format!("{name}.conf"));
        let table = format!("prefix = \"{NAME}\"\nlocation = \"{location}\"\ninsecure = true");
        std::fs::write(&conf, format!("[[registry]]\n{table}\n{more}"))?;
        let system = System::of_process(self.network.process());
        let skopeo = Skopeo::of(&system, self.scene, name, &conf)?;
        let image = &self.registry.images[0];
        time_of(skopeo.copy(image, &image.reference(NAME))).await
    }

    async fn compare(&self) -> Result<()> {
        let mirror = self.start(&self.settings()?).await?;
        let (registry, address) = (format!("{HOST}:{PORT}"), mirror.address("registry")?);
        let no_fallback = format!("{registry}/{NOWHERE}");
        let table =
            format!("[[registry.mirror]]\nlocation = \"{address}/{NAME}\"\ninsecure = true");
        let mirrors = [&mirror];
        let (direct, (mirrored, waits)) = tokio::try_join!(
            self.time_of_pull("direct", &registry, ""),
            RecordedWaits::during(
                &mirrors,
                &[],
                self.time_of_pull("mirrored", &no_fallback, &table)
            ),
        )?;
        let mirrored = mirrored?;
        let NetworkQuirk { name, delay, .. } = self.network.quirk;
        eprintln!("{name}: {direct:.1?} directly, {mirrored:.1?} through the mirror");
        ensure!(direct >= delay, "the quirk has no effect");
        waits.check(delay)?;
        PullTimes { direct, mirrored }.check(Duration::ZERO)
    }

    /// The manager has the same name and addresses as the registry. Only it can tell the node where
    /// the scheduler is.
    async fn join_and_leave(&self) -> Result<()> {
        let up = self
            .start(&self.settings()?.set("manager.listen", "[::]:7423"))
            .await?;
        let settings = settings_without_upstream(self.scene, "node")?;
        let settings = member_settings(self.scene, &up, settings, "mirror")?
            .set("manager.address", format!("https://{HOST}:7423"));
        let mut command = netns::enter(self.network.process())?;
        command.arg(machine::darner()?);
        let mut node = Darner::start_by(self.scene, "node", "mirror", &settings, command).await?;
        wait_for_nodes(&up, 2).await?;
        node.stop().await?;
        let mut leave = netns::enter(self.network.process())?;
        leave.arg(machine::darner()?).args(["leave", "--config"]);
        leave.arg(self.scene.path("node.toml"));
        process::run(leave).await.map(drop)
    }
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_registry_may_be_named_by_its_ipv6_address() {
    let quirk = NetworkQuirk {
        name: "ipv6-name",
        addresses: &["fd00::5", "fd00::6"],
        ..PLAIN
    };
    in_network(quirk, async |fixture| {
        let named = fixture.settings()?;
        let named = named.upstream("[FD00:0::5]:5000", "https://[fd00::5]:5000");
        let any = fixture.trusting(named).registries("*");
        let settings = fixture.trusting(any).of_upstream("private", true);
        let mirror = fixture.start(&settings).await?;
        let image = &fixture.registry.images[0];
        for name in ["[fd00::5]:5000", "%5Bfd00%3A%3A6%5D%3A5000"] {
            TestClient::new(&mirror, name)?.pull(image).await?;
        }
        let address = mirror.address("registry")?;
        let by_path = format!("{address}/fd00-0-0-0-0-0-0-5.ipv6_5000");
        fixture
            .time_of_pull("by-path", &by_path, "")
            .await
            .map(drop)
    });
}

/// The registry listens on all addresses of its namespace, so a connection would succeed.
#[test]
#[ignore = "./test extended: needs root"]
fn a_client_cannot_name_an_address_that_the_pattern_does_not_allow() {
    let quirk = NetworkQuirk {
        name: "literal-addresses",
        addresses: &["10.9.0.1", "fd00::5", "64:ff9b:1::a09:1"],
        ..PLAIN
    };
    in_network(quirk, async |fixture| {
        let settings = fixture.trusting(fixture.settings()?.registries("*"));
        let mirror = fixture.start(&settings).await?;
        let hosts = [
            "10.9.0.1",
            "[fd00::5]",
            "[::ffff:10.9.0.1]",
            "[64:ff9b:1::a09:1]",
        ];
        for (refusals, host) in (1..).zip(hosts) {
            let client = TestClient::new(&mirror, &format!("{host}:{PORT}"))?;
            let response = client.get("team/app/manifests/v1").await?;
            ensure!(response.status == 503, "{host}: {}", response.describe());
            let logged = mirror.output().matches("no allowed address").count();
            ensure!(logged >= refusals, "{host} is not refused for its address");
        }
        ensure!(
            fixture.registry.request_count() == 0,
            "the registry was asked"
        );
        Ok(())
    });
}

mod timed {
    use super::*;

    /// The networks run side by side: their pulls mostly wait.
    #[test]
    fn whatever_the_network_a_pull_through_the_mirror_is_not_much_later() {
        std::thread::scope(|scope| {
            for quirk in NETWORKS {
                scope.spawn(|| in_network(*quirk, async |fixture| fixture.compare().await));
            }
        });
    }

    #[test]
    fn whatever_the_network_a_node_joins_and_leaves_its_cluster() {
        std::thread::scope(|scope| {
            for quirk in NETWORKS {
                let name = format!("{}-manager", quirk.name).leak();
                let quirk = NetworkQuirk { name, ..*quirk };
                scope.spawn(move || {
                    in_network(quirk, async |fixture| fixture.join_and_leave().await)
                });
            }
        });
    }

    /// So there is time to ask another node, or for the client to fall back.
    #[test]
    fn a_registry_that_drops_all_packets_is_given_up_after_the_connect_timeout() {
        let quirk = NetworkQuirk {
            name: "all-addresses-down",
            addresses: &["10.9.0.1", "10.9.0.2", "10.9.0.3", "fd00::5"],
            silent_addresses: 4,
            ..PLAIN
        };
        in_network(quirk, async |fixture| {
            let settings = fixture.settings()?;
            let patient = settings.upstream("patient.test", &format!("https://{HOST}:{PORT}"));
            let patient = patient.of_upstream("connect_timeout", "6s");
            let mirror = fixture.start(&patient).await?;
            let given_up = async |registry, seconds| {
                let (client, started) = (TestClient::new(&mirror, registry)?, Instant::now());
                let status = client.head("team/app/manifests/v1").await?.status;
                let took = started.elapsed();
                let is_in_time = (seconds..seconds + 3).contains(&took.as_secs());
                ensure!(status == 503 && is_in_time, "{status} after {took:?}");
                Ok(())
            };
            tokio::try_join!(given_up(NAME, 3), given_up("patient.test", 6))?;
            ensure!(mirror.output().contains("within 6s (connect_timeout)"));
            Ok(())
        });
    }
}
