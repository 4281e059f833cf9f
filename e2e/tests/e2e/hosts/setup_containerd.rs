//! `darner setup containerd` preserves what containerd can pull and which certificates it trusts.
//! The containerd of each Debian release runs with several kinds of configuration, before and
//! after, with the mirror running and stopped.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost, Platforms};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::data::tree;
use darner_e2e::registry::nginx::DockerHub;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process};
use toml::{Table, Value};

const HUB: &str = "docker.io";
/// A registry that can be pulled from only by a hosts.toml of its own.
const PRIVATE_REGISTRY: &str = "house.test:8443";
const CRI: &str = "[plugins.\"io.containerd.grpc.v1.cri\"]";
const REGISTRY: &str = "[plugins.\"io.containerd.grpc.v1.cri\".registry]";

/// A kind of configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sample {
    /// Without registry settings.
    Plain,
    /// As Docker's package has it, with the CRI plugin switched on.
    WithoutVersion,
    /// With hosts.toml files, and a drop-in such as NVIDIA's.
    DropIn,
    /// With mirrors in the form from before hosts.toml files, and a drop-in.
    OldMirrors,
    /// With two directories of hosts.toml files.
    TwoDirectories,
    /// With a drop-in that is not imported.
    Unimported,
}

impl Sample {
    const ALL: [Self; 6] = [
        Self::Plain,
        Self::WithoutVersion,
        Self::DropIn,
        Self::OldMirrors,
        Self::TwoDirectories,
        Self::Unimported,
    ];

    /// The files in /etc/containerd. `base` keeps containerd to the scene, `private_registry` is
    /// where [`PRIVATE_REGISTRY`] is.
    fn files(self, base: &str, private_registry: &str) -> Vec<(&'static str, String)> {
        let config = |text: String| ("config.toml", text);
        let imports = "imports = [\"/etc/containerd/conf.d/*.toml\"]";
        let section = base.find(CRI).map_or("", |at| &base[at..]);
        let runtimes = ["runc", "nvidia"].map(|name| {
            let table = CRI.replace(']', &format!(".containerd.runtimes.{name}]"));
            format!("{table}\nruntime_type = \"io.containerd.runc.v2\"\n")
        });
        let drop_in = format!("version = 2\n{section}{}", runtimes.concat());
        let drop_in = ("conf.d/99-nvidia.toml", drop_in);
        let host_file = format!("server = \"{private_registry}\"\n");
        match self {
            Self::Plain => vec![config(base.to_owned())],
            Self::WithoutVersion => {
                let text = base.replace("version = 2\n", "#disabled_plugins = [\"cri\"]\n");
                let text = text.replace("\"io.containerd.grpc.v1.cri\"", "cri");
                let text = text.replace("\"io.containerd.internal.v1.opt\"", "opt");
                let text = text.replace("io.containerd.snapshotter.v1.", "");
                // containerd 2.x reads nothing else of the plugin there.
                let mut lines = base.lines();
                let snapshotter = lines.find(|line| line.contains("snapshotter = "));
                let images = format!(
                    "[plugins.\"io.containerd.cri.v1.images\"]\n{}\n",
                    snapshotter.unwrap_or_default()
                );
                vec![config(format!(
                    "{text}{images}\n#[debug]\n#  level = \"info\"\n"
                ))]
            }
            Self::DropIn => vec![
                config(format!(
                    "{imports}\n{base}{REGISTRY}\nconfig_path = \"/etc/containerd/house\"\n"
                )),
                drop_in,
                ("house/house.test_8443_/hosts.toml", host_file),
            ],
            Self::OldMirrors => {
                let mirrors = REGISTRY.replace(']', ".mirrors.\"docker.io\"]");
                let endpoint = "endpoint = [\"https://registry-1.docker.io\"]";
                vec![
                    config(format!("{imports}\n{base}{mirrors}\n{endpoint}\n")),
                    drop_in,
                ]
            }
            Self::TwoDirectories => {
                let list = "/etc/containerd/certs.d:/etc/docker/certs.d";
                vec![config(format!(
                    "{base}{REGISTRY}\nconfig_path = \"{list}\"\n"
                ))]
            }
            Self::Unimported => vec![config(base.to_owned()), drop_in],
        }
    }

    /// Whether `darner setup` has to leave containerd as it is.
    fn is_refused(self, release: Release) -> bool {
        // In 1.x the drop-in replaces the mirrors.
        self == Self::OldMirrors && release == Release::Forky
    }
}

/// What all hosts share.
struct ContainerdSetupFixture<'a> {
    scene: &'a Scene,
    release: Release,
    system: System,
    hub: DockerHub,
    up: Darner,
    upstream: TestUpstream,
}

/// A host that was set up, or refused, and what could be pulled there before.
struct ContainerdSetupAttempt {
    sample: Sample,
    host: ContainerdHost,
    files: tree::DirectoryContents,
    pulled: [bool; 2],
    containerd: Containerd,
}

impl ContainerdSetupFixture<'_> {
    fn image(&self) -> &TestImage {
        &self.upstream.images.tiny
    }

    async fn start(&self, host: &ContainerdHost) -> Result<Containerd> {
        host.start_trusting(Some(self.hub.authority())).await
    }

    /// Whether an image can be pulled from each registry, as the kubelet does it.
    async fn pull(&self, containerd: &Containerd) -> Result<[bool; 2]> {
        let mut pulled = [false; 2];
        for (registry, is_pulled) in [HUB, PRIVATE_REGISTRY].into_iter().zip(&mut pulled) {
            let reference = self.image().reference(registry);
            *is_pulled = containerd.pull(&reference).await.is_ok();
            if *is_pulled {
                containerd.remove(self.image(), &reference).await?;
            }
        }
        Ok(pulled)
    }

    async fn served(&self) -> Result<f64> {
        Ok(self
            .up
            .metrics()
            .await?
            .sum("darner_served_bytes_total", ""))
    }

    async fn check_setup(&self, sample: Sample) -> Result<ContainerdSetupAttempt> {
        let host = ContainerdHost::of(&self.system, self.scene, &format!("{sample:?}")).await?;
        for (name, text) in sample.files(&host.settings()?, &self.upstream.url()) {
            let path = host.etc().join(name);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(path, text)?;
        }
        let files = tree::read(&host.etc())?;
        let pulled = self.pull(&self.start(&host).await?).await?;
        ensure!(pulled[0], "nothing could be pulled before");
        let before = effective_config(&host).await?;

        let mut setup = host.command(&machine::darner()?.display().to_string())?;
        setup.args(["setup", "containerd", "--mirror", &self.up.url("registry")?]);
        setup.args(["--probe", &self.image().reference(HUB)]);
        // Some releases come without any authorities.
        setup.env("SSL_CERT_FILE", self.hub.authority());
        let done = process::finish(setup).await?;
        let printed = String::from_utf8_lossy(&done.stdout).into_owned();
        let is_refused = sample.is_refused(self.release);
        ensure!(done.status.success() != is_refused, "{done:?}");
        ensure!(
            printed.contains("refused containerd") == is_refused,
            "{printed}"
        );
        ensure!(
            (tree::read(&host.etc())? == files) == is_refused,
            "{printed}"
        );

        let after = effective_config(&host).await?;
        let changed = after
            .iter()
            .filter(|(key, value)| before.get(*key) != Some(value));
        let changed: Vec<_> = changed.map(|(key, _)| key.as_str()).collect();
        let is_expected = changed
            .iter()
            .all(|key| key.ends_with(".registry.config_path"));
        ensure!(
            is_expected && before.len() == after.len(),
            "setup changed these containerd settings: {changed:?}"
        );

        let containerd = self.start(&host).await?;
        let served = self.served().await?;
        ensure!(
            self.pull(&containerd).await? == pulled,
            "pull results differ with the mirror running"
        );
        let mirror_was_used = self.served().await? > served;
        ensure!(
            mirror_was_used != is_refused,
            "the mirror was asked: {mirror_was_used}"
        );
        Ok(ContainerdSetupAttempt {
            sample,
            host,
            files,
            pulled,
            containerd,
        })
    }

    /// With the mirror stopped.
    async fn check_without_mirror(&self, tried: ContainerdSetupAttempt) -> Result<()> {
        let ContainerdSetupAttempt {
            host, containerd, ..
        } = tried;
        ensure!(
            self.pull(&containerd).await? == tried.pulled,
            "pull results differ with the mirror stopped"
        );
        let reference = self.image().reference(HUB);
        if !tried.sample.is_refused(self.release) && tried.sample != Sample::DropIn {
            containerd.crictl_pull(&reference).await?;
            containerd.ctr_pull(&reference, Platforms::Own).await?;
        }
        drop(containerd);
        // Docker Hub's certificate is of an authority that this one does not know.
        let distrusting = host.start().await?;
        ensure!(
            distrusting.pull(&reference).await.is_err(),
            "containerd accepted an untrusted certificate for Docker Hub"
        );

        let mut teardown = host.command(&machine::darner()?.display().to_string())?;
        teardown.args(["teardown", "containerd"]);
        process::run(teardown).await?;
        ensure!(
            tree::read(&host.etc())? == tried.files,
            "files are not as they were"
        );
        Ok(())
    }
}

/// containerd's effective configuration, by the path of each value.
async fn effective_config(host: &ContainerdHost) -> Result<BTreeMap<String, Value>> {
    let mut dump = host.command("containerd")?;
    dump.args(["config", "dump"]);
    let output = process::run(dump).await?;
    let whole: Table = String::from_utf8(output.stdout)?.parse()?;
    let mut values = BTreeMap::new();
    let mut left = vec![(String::new(), Value::Table(whole))];
    while let Some((path, value)) = left.pop() {
        match value {
            Value::Table(table) => {
                left.extend(
                    table
                        .into_iter()
                        .map(|(key, value)| (format!("{path}.{key}"), value)),
                );
            }
            // In any order.
            _ if path == ".imports" => {}
            value => drop(values.insert(path, value)),
        }
    }
    Ok(values)
}

fn set_up_pulls_and_trusts_as_before(name: &str, release: Release) {
    scene::run(name, async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let hub = DockerHub::start(scene, &upstream.url()).await?;
        let names = scene.path("names");
        let private_registry = PRIVATE_REGISTRY.split(':').next().unwrap_or_default();
        fs::write(
            &names,
            format!(
                "{}127.0.0.1 {private_registry}\n",
                fs::read_to_string(hub.hosts())?
            ),
        )?;
        let settings = up_settings(scene, &upstream)?.upstream(HUB, &upstream.url());
        let mut fixture = ContainerdSetupFixture {
            scene,
            release,
            system: System::of(release, Path::new(&names)),
            up: Darner::start(scene, "up", "up", &settings).await?,
            hub,
            upstream,
        };
        let mut tried = Vec::new();
        for sample in Sample::ALL {
            tried.push(
                fixture
                    .check_setup(sample)
                    .await
                    .with_context(|| format!("{sample:?}"))?,
            );
        }
        fixture.up.kill()?;
        for tried in tried {
            let sample = tried.sample;
            fixture
                .check_without_mirror(tried)
                .await
                .with_context(|| format!("{sample:?}, mirror stopped"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_of_debian_12() {
    set_up_pulls_and_trusts_as_before("setup_containerd_12", Release::Bookworm);
}

#[test]
#[ignore = "./test all: a newer release"]
fn containerd_of_debian_13() {
    set_up_pulls_and_trusts_as_before("setup_containerd_13", Release::Trixie);
}

#[test]
#[ignore = "./test all: a newer release"]
fn containerd_of_debian_14() {
    set_up_pulls_and_trusts_as_before("setup_containerd_14", Release::Forky);
}
