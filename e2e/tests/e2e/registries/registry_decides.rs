//! The registry's answer to each client decides: situations of real registries, each with its right
//! result. The module `comparison` draws further ones at random.

mod answers;
mod outages;
mod real_containerd;
mod requests;
mod sharing;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::darner::Darner;
use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
use darner_e2e::registry::comparison::nodes::{lone_mirror, node_settings};
use darner_e2e::registry::comparison::registry::{SimulatedRegistry, describe};
use darner_e2e::registry::comparison::runtime::{RuntimePull, SimulatedRuntime};
use darner_e2e::registry::comparison::state::{RegistryState, Wanted};
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene::Scene;

const PUBLIC: &str = "public/app";
const PRIVATE: &str = "team/app";
const VIRTUAL: &str = "all/app";
const TAG: &str = "v1";
const ALICE: Option<&str> = Some("alice");
/// Nodes have ended their background work when the registry has had no request for this long.
const QUIET: Duration = Duration::from_millis(300);

/// An image with one layer of `kib` KiB. Images with different numbers share nothing.
fn image(number: u64, kib: usize) -> Arc<SimulatedImage> {
    SimulatedImage::new(&format!("image-{number}"), &[layer(number, kib << 10)])
}

/// A registry with tokens.
async fn registry(fill: impl FnOnce(&mut RegistryState)) -> Result<SimulatedRegistry> {
    let registry = SimulatedRegistry::start(NAME, RegistryState::default()).await?;
    fill(&mut registry.state());
    Ok(registry)
}

/// Makes [`VIRTUAL`] a virtual repository that shows alice `private` under [`TAG`], and others
/// `public`.
fn fill_virtual(
    state: &mut RegistryState,
    private: &Arc<SimulatedImage>,
    public: Option<&Arc<SimulatedImage>>,
) {
    let repository = state.repository(VIRTUAL);
    repository.is_public = true;
    repository.readers.insert("alice");
    repository.private_member.push(TAG, private);
    if let Some(public) = public {
        repository.main.push(TAG, public);
    }
}

async fn mirror_of(scene: &Scene, registry: &SimulatedRegistry) -> Result<Darner> {
    lone_mirror(
        scene,
        "mirror",
        node_settings(scene, "mirror", &[registry])?,
    )
    .await
}

fn all_requests(registry: &SimulatedRegistry) -> String {
    let requests = describe(&registry.requests_after(0));
    format!("the registry's requests:\n{requests}")
}

/// Pulls [`TAG`] as containerd does.
async fn pull(
    mirror: &Darner,
    registry: &SimulatedRegistry,
    account: Option<&'static str>,
    repository: &str,
) -> Result<RuntimePull> {
    let mut runtime = SimulatedRuntime::through(mirror, registry, account)?;
    runtime.pull(repository, &Wanted::tag(TAG)).await
}

/// As [`pull`], and checks that the result is `image`, from the mirror or the registry.
async fn pull_image(
    mirror: &Darner,
    registry: &SimulatedRegistry,
    account: Option<&'static str>,
    repository: &str,
    image: &SimulatedImage,
) -> Result<RuntimePull> {
    let pulled = pull(mirror, registry, account, repository).await?;
    ensure!(
        pulled.image() == Some(image.digest),
        "{account:?} at {} does not get {} ({}):\n{pulled}{}",
        mirror.name(),
        image.label,
        image.digest,
        all_requests(registry)
    );
    Ok(pulled)
}
