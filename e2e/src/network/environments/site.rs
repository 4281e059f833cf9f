//! Builds an environment in a network namespace that nothing leads out of. Darner is installed as
//! the chart installs it.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::Result;
use futures_util::future::try_join_all;

use super::registry::{CACHE_HOST, CompanyRegistry, PORTS};
use super::{Environment, Firewall, NodeFiles, RegistryKind, Sides};
use crate::clients::containerd::{Containerd, ContainerdHost};
use crate::clients::system::{Release, System};
use crate::cluster::{self, TestCluster};
use crate::darner::{self, Darner, TestSettings};
use crate::machine;
use crate::network::authority::TestAuthority;
use crate::network::netns;
use crate::network::tunnel::Tunnel;
use crate::process::{self, TestProcess};
use crate::scene::{self, Scene};

const CACHE_ADDRESS: &str = "10.9.0.2";
const CERTS: &str = "/etc/containerd/certs.d";
/// Arguments: the addresses of the servers. A dropped connection fails after seven seconds, where
/// containerd would wait thirty.
const NETWORK: &str = r#"
    ip link set lo up
    for address; do ip address add "$address" dev lo; done
    echo 2 >/proc/sys/net/ipv4/tcp_syn_retries
    echo ready
    exec sleep infinity
"#;

#[derive(Debug)]
pub struct CompanySite<'a> {
    pub scene: &'a Scene,
    pub environment: Environment,
    pub registry: CompanyRegistry,
    proxy: Tunnel,
    authority: TestAuthority,
    /// For trust stores that lack the registry's authority.
    other_authority: TestAuthority,
}

#[derive(Debug)]
pub struct CompanyNode {
    pub containerd: Containerd,
    host: ContainerdHost,
    name: String,
}

/// Runs a test in a scene, within the environment's network.
pub fn run(
    name: &str,
    environment: Environment,
    test: impl AsyncFnOnce(&CompanySite<'_>) -> Result<()> + Send,
) {
    scene::run(&format!("env_{name}"), async |scene| {
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.args(["--net", "sh", "-ec", NETWORK, "sh"]);
        command.args([environment.registry.address(), CACHE_ADDRESS]);
        let mut network = TestProcess::start("network", command, &scene.path("network.log"))?;
        let is_ready = |output: &str| output.contains("ready\n").then_some(());
        network.wait_output("the network", is_ready).await?;
        netns::within(network.id(), async || {
            test(&CompanySite::start(scene, environment).await?).await
        })
    });
}

impl<'a> CompanySite<'a> {
    async fn start(scene: &'a Scene, environment: Environment) -> Result<Self> {
        let (host, address) = (environment.registry.host(), environment.registry.address());
        let mut names = format!("127.0.0.1 localhost\n{CACHE_ADDRESS} {CACHE_HOST}\n");
        if environment.resolves {
            names += &format!("{address} {host}\n");
        }
        fs::write(scene.path("hosts"), names)?;
        let authority = TestAuthority::new(scene, "authority")?;
        let [registry, tokens] = PORTS.map(|port| format!("{host}:{port}"));
        let past_the_firewall = (Ipv4Addr::LOCALHOST, PORTS[0]).into();
        let site = Self {
            scene,
            environment,
            registry: CompanyRegistry::start(environment, &authority).await?,
            proxy: Tunnel::start_for(&[&registry, &tokens], past_the_firewall).await?,
            authority,
            other_authority: TestAuthority::new(scene, "other-authority")?,
        };
        site.set_firewall(environment.firewall).await?;
        Ok(site)
    }

    pub async fn set_firewall(&self, firewall: Firewall) -> Result<()> {
        let mut command = Command::new(machine::required_tool("iptables")?);
        command.args([
            "-w",
            "-I",
            "INPUT",
            "-p",
            "tcp",
            "-d",
            self.environment.registry.address(),
            "-j",
        ]);
        command.arg(match firewall {
            Firewall::Open => "ACCEPT",
            Firewall::Drops => "DROP",
            Firewall::Refuses => "REJECT",
        });
        process::run(command).await.map(drop)
    }

    /// Starts nodes that have containerd and the environment's files, and no mirror yet.
    pub async fn nodes(&self, release: Release, count: usize) -> Result<Vec<CompanyNode>> {
        try_join_all((1..=count).map(|number| self.node(release, format!("node-{number}")))).await
    }

    async fn node(&self, release: Release, name: String) -> Result<CompanyNode> {
        let host = ContainerdHost::of(&self.system(release), self.scene, &name).await?;
        let registry = format!(
            "[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  config_path = \"{CERTS}\"\n"
        );
        fs::write(host.etc().join("config.toml"), host.settings()? + &registry)?;
        self.write_files(&host)?;
        let containerd = host.start_in(&self.variables(Sides::Runtime)).await?;
        Ok(CompanyNode {
            containerd,
            host,
            name,
        })
    }

    fn write_files(&self, host: &ContainerdHost) -> Result<()> {
        let (certs, registry) = (host.etc().join("certs.d"), self.environment.registry);
        fs::create_dir(&certs)?;
        let (name, server) = match self.environment.files {
            NodeFiles::Nothing => return Ok(()),
            NodeFiles::DefaultAuthority => ("_default", None),
            NodeFiles::HostsFile => (registry.name(), Some(registry.host())),
            NodeFiles::Cache => (registry.name(), Some(CACHE_HOST)),
        };
        let directory = certs.join(name);
        fs::create_dir(&directory)?;
        fs::copy(self.authority.file(), directory.join("ca.crt"))?;
        if let Some(server) = server {
            let text = format!(
                r#"server = "https://{server}"
[host."https://{server}"]
  capabilities = ["pull", "resolve"]
  ca = "{CERTS}/{name}/ca.crt"
"#
            );
            fs::write(directory.join("hosts.toml"), text)?;
        }
        Ok(())
    }

    /// Starts a cluster with a mirror on each of `nodes`.
    pub async fn install(&self, nodes: &[CompanyNode]) -> Result<TestCluster> {
        self.install_with(nodes, |settings| settings).await
    }

    /// As [`Self::install`], with a change to the mirrors' settings.
    pub async fn install_with(
        &self,
        nodes: &[CompanyNode],
        change: impl Fn(TestSettings) -> TestSettings,
    ) -> Result<TestCluster> {
        let mut cluster = TestCluster::builder(self.scene, cluster::seeds(0))
            .start()
            .await?;
        let manager = &cluster.manager;
        if self.environment.has_seeds {
            for name in ["seed-1", "seed-2"] {
                let settings = cluster::settings_without_upstream(self.scene, name)?;
                let seed = self.join(manager, name, "seed", settings).await?;
                cluster.seeds.push(seed);
            }
        }
        cluster.mirrors = try_join_all(
            nodes
                .iter()
                .map(|node| self.install_on(node, manager, &change)),
        )
        .await?;
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }

    async fn install_on(
        &self,
        node: &CompanyNode,
        manager: &Darner,
        change: impl Fn(TestSettings) -> TestSettings,
    ) -> Result<Darner> {
        let (name, address) = (format!("{}-mirror", node.name), machine::fixed_port()?);
        // Before the mirror starts, or `status` would name the missing file for a while.
        let mut sidecar = darner::command()?;
        sidecar.args(["setup", "hosts-file", &format!("--mirror=http://{address}")]);
        sidecar.arg("--certs-dir").arg(node.containerd.hosts());
        sidecar.arg(match self.environment.files {
            NodeFiles::Nothing | NodeFiles::DefaultAuthority => "--leave-foreign",
            NodeFiles::HostsFile | NodeFiles::Cache => "--adopt",
        });
        if let registry @ RegistryKind::Named = self.environment.registry {
            sidecar.args(["--registry", registry.name()]);
        }
        process::run(sidecar).await?;
        let settings = cluster::settings_without_upstream(self.scene, &name)?
            .set("registry.listen", address)
            .set("runtimes.host_root", node.host.root().display().to_string());
        self.join(manager, &name, "mirror", change(settings)).await
    }

    async fn join(
        &self,
        manager: &Darner,
        name: &str,
        role: &str,
        settings: TestSettings,
    ) -> Result<Darner> {
        let mut settings = settings.set("mirror.role", role);
        if let registry @ RegistryKind::Named = self.environment.registry {
            settings = settings.upstream(registry.name(), &format!("https://{}", registry.host()));
        }
        let settings = cluster::member_settings(self.scene, manager, settings, role)?;
        let program = machine::darner()?.display().to_string();
        let mut command = self.system(Release::Bookworm).command(&program)?;
        command.envs(self.variables(Sides::Darner));
        Darner::start_by(self.scene, name, "mirror", &settings, command).await
    }

    fn system(&self, release: Release) -> System {
        System::of(release, &self.scene.path("hosts"))
    }

    /// One side's trust store and proxy, in place of this machine's.
    fn variables(&self, side: Sides) -> Vec<(&'static str, String)> {
        let trusted = if self.environment.authority.include(side) {
            &self.authority
        } else {
            &self.other_authority
        };
        let proxy = self
            .environment
            .proxy
            .include(side)
            .then(|| self.proxy.url());
        let mut variables = vec![("SSL_CERT_FILE", trusted.file().display().to_string())];
        variables.extend(
            ["HTTPS_PROXY", "https_proxy"].map(|name| (name, proxy.clone().unwrap_or_default())),
        );
        variables.extend(
            ["NO_PROXY", "no_proxy"]
                .map(|name| (name, format!("127.0.0.1,localhost,{CACHE_HOST}"))),
        );
        variables
    }
}
