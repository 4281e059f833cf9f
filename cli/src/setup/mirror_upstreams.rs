//! Asks a mirror where it reads its registries. That decides which hosts.toml files can be adopted.

use darner_cli_images::pull::MirrorApi;
use darner_mirror_upstream::diagnosis::RegistryDescription;
use darner_setup::{MirrorUpstream, SetupOptions};

/// Empty if the mirror does not respond. Then no file with other hosts is adopted.
pub(super) async fn ask(options: &SetupOptions) -> Vec<MirrorUpstream> {
    if let Ok(mirror) = MirrorApi::new(&options.mirror, options.ca.as_deref())
        && let Ok(description) = mirror.describe(None).await
    {
        return from_descriptions(&description.registries);
    }
    Vec::new()
}

pub(crate) fn from_descriptions(registries: &[RegistryDescription]) -> Vec<MirrorUpstream> {
    let upstreams = registries.iter().map(|registry| MirrorUpstream {
        name: registry.name.clone(),
        endpoints: registry.endpoints.clone(),
        is_same_for_all: registry.is_same_for_all,
    });
    upstreams.collect()
}
