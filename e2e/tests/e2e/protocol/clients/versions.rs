//! Every client version of each Debian release.

use std::sync::Arc;

use anyhow::Result;
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::docker::{Dockerd, DockerdOptions, ImageStore};
use darner_e2e::clients::podman::{Podman, Program};
use darner_e2e::clients::runtime::{ContainerdClient, TestRuntime};
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::machine;
use darner_e2e::scene::Scene;

use super::cases::{Case, TOKEN};
use super::fixture::ClientsFixture;

/// A client of one version.
pub(super) struct Client {
    pub(super) name: String,
    pub(super) runtime: TestRuntime,
    /// Whether the client sends credentials to the mirror. If not, it bypasses the mirror for
    /// private content.
    pub(super) sends_credentials: bool,
    /// How the client recovers when the mirror is killed during a pull.
    pub(super) recovers: Recovers,
}

/// The outcome of a pull during which the mirror dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovers {
    /// The pull fails over to the registry.
    AtOnce,
    /// The pull fails over after about a minute.
    Late,
    /// The pull fails, and the next one works.
    AtTheNextPull,
}

/// Clients that share a daemon, and so must run one after the other.
pub(super) type ClientGroup = Vec<Client>;

/// All clients of a release.
pub(super) async fn clients_of(
    release: Release,
    scene: &Scene,
    fixture: &ClientsFixture,
) -> Result<Vec<ClientGroup>> {
    let system = System::of(release, fixture.hub.hosts());
    let mirror = fixture.mirror.url("registry")?;
    let mut groups = vec![containerds(&system, release, scene, fixture).await?];
    let stores: &[ImageStore] = match release {
        Release::Bookworm | Release::Trixie => &[ImageStore::Layers],
        Release::Forky => &[ImageStore::Layers, ImageStore::Containerd],
    };
    let mut dockers: Vec<_> = stores.iter().map(|store| (system.clone(), store)).collect();
    if release == Release::Forky {
        dockers.extend(
            System::with_docker_29(fixture.hub.hosts()).map(|it| (it, &ImageStore::Containerd)),
        );
    }
    for (system, store) in dockers {
        let version = system.version("dockerd").await?;
        let options = DockerdOptions {
            store: *store,
            mirror: &mirror,
            authorities: fixture.hub.authority(),
        };
        let name = format!("docker {version} ({store:?})");
        let directory = format!("docker-{version}-{store:?}");
        let layers = *store == ImageStore::Layers;
        let daemon = Dockerd::start_of(&system, scene, &directory, options).await?;
        groups.push(vec![Client {
            name,
            runtime: TestRuntime::Docker(Arc::new(daemon)),
            sends_credentials: layers,
            recovers: if layers {
                Recovers::Late
            } else {
                Recovers::AtOnce
            },
        }]);
    }
    let conf = fixture.registries_conf(scene)?;
    for program in [Program::Podman, Program::Buildah] {
        let directory = format!("{}-{release:?}", program.name());
        let podman = Podman::of(&system, program, scene, &directory, &conf).await?;
        let name = format!(
            "{} {}",
            program.name(),
            system.version(program.name()).await?
        );
        groups.push(vec![bypassing_client(name, TestRuntime::Podman(podman))]);
    }
    let skopeo = Skopeo::of(&system, scene, &format!("skopeo-{release:?}"), &conf)?;
    let name = format!("skopeo {}", system.version("skopeo").await?);
    groups.push(vec![bypassing_client(name, TestRuntime::Skopeo(skopeo))]);
    Ok(groups)
}

/// Podman, Buildah and skopeo do not send a registry's credentials to its mirror.
fn bypassing_client(name: String, runtime: TestRuntime) -> Client {
    Client {
        name,
        runtime,
        sends_credentials: false,
        recovers: Recovers::AtTheNextPull,
    }
}

async fn containerds(
    system: &System,
    release: Release,
    scene: &Scene,
    fixture: &ClientsFixture,
) -> Result<ClientGroup> {
    let mirror = fixture.mirror.url("registry")?;
    let name = format!("containerd-{release:?}");
    let daemon = Containerd::start_of(system.clone(), scene, &name, &mirror).await?;
    for (registry, url) in fixture.registries() {
        daemon.fall_back(registry, &mirror, &url)?;
    }
    let (daemon, version) = (Arc::new(daemon), system.version("containerd").await?);
    let interfaces = [
        ContainerdClient::Cri,
        ContainerdClient::Crictl,
        ContainerdClient::Ctr,
    ];
    let client = |interface| Client {
        name: format!("containerd {version} ({interface:?})"),
        runtime: TestRuntime::Containerd(daemon.clone(), interface),
        sends_credentials: true,
        recovers: Recovers::AtOnce,
    };
    let interfaces = interfaces.into_iter();
    let available = interfaces.filter(|interface| {
        *interface != ContainerdClient::Crictl || machine::optional_tool("crictl").is_some()
    });
    Ok(available.map(client).collect())
}

impl Client {
    /// A Docker daemon asks the mirror for Docker Hub's content only, which needs a token.
    pub(super) fn supports(&self, case: &Case) -> bool {
        case.registry == TOKEN || !matches!(self.runtime, TestRuntime::Docker(_))
    }
}
