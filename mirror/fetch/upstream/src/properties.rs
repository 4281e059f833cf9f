//! How upstreams differ. Callers ask for a property, and need not know which upstream has it.
//!
//! What follows from a name alone needs no [`Upstream`], since stored content may outlast the
//! settings of its upstream.

use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::{RegistryName, Repository};
use darner_proto_reports::outage::knowledge::KnownManifest;

use super::Upstream;
use crate::credentials::DOCKER_HUB_NAMES;
use crate::endpoint::Endpoint;

impl Upstream {
    /// Whether the registry is known to give every account what it gives anonymous clients.
    pub fn is_same_for_all(&self) -> bool {
        self.is_public() || self.is_model_hub()
    }

    /// Whether a successful `HEAD` proves that the caller may read the content. Registries may
    /// check more for a `GET`.
    ///
    /// The hub's manifests are made on this node, with the same checks for both methods. For a file
    /// the hub checks more on `HEAD` than its storage does on `GET`.
    pub fn head_proves_access(&self) -> bool {
        self.is_model_hub()
    }

    /// Whether it is known, without a request, to redirect large blobs to a storage.
    pub fn always_redirects(&self) -> bool {
        self.is_model_hub()
    }

    /// Whether clients fall back to the upstream itself when the mirror fails. The hub's clients
    /// know only one host.
    pub fn clients_fall_back(&self) -> bool {
        !self.is_model_hub()
    }

    fn is_model_hub(&self) -> bool {
        self.inner.registry.transport.hub.is_some()
    }
}

impl Endpoint {
    /// A manifest that is public there, whatever the cluster has pulled.
    pub(crate) fn built_in_manifest(&self) -> Option<KnownManifest> {
        if !self.transport.origin.is_known_as(&DOCKER_HUB_NAMES) {
            return None;
        }
        Some(KnownManifest {
            repository: "library/alpine".parse().ok()?,
            reference: "latest".parse().ok()?,
            is_public: true,
        })
    }
}

/// Whether the repositories of `registry` are models and datasets, rather than images.
pub fn serves_models(registry: &RegistryName) -> bool {
    registry.as_str() == REGISTRY
}

/// Repositories that an upstream refuses together, each with all its names.
#[derive(Debug)]
pub struct RefusalGroup(Revision);

impl RefusalGroup {
    /// What is refused along with any name in `repository`; `None` if its upstream may refuse one
    /// name alone.
    pub fn of(repository: &Repository) -> Option<Self> {
        Revision::of_repository(repository).map(Self)
    }

    pub fn contains(&self, repository: &Repository) -> bool {
        Revision::of_repository(repository).is_some_and(|other| is_refused_too(&self.0, &other))
    }
}

/// The hub grants access to a model with all its revisions, and ignores the case of its name. It
/// describes the branches of a gated model to any client, so the refusal of a commit says nothing
/// about them.
fn is_refused_too(refused: &Revision, other: &Revision) -> bool {
    refused.kind == other.kind
        && refused.repository.eq_ignore_ascii_case(&other.repository)
        && (other.is_commit() || !refused.is_commit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_revision_stands_for_the_others_of_its_model() {
        let (one, two) = ("1".repeat(40), "2".repeat(40));
        for (refused, other, expected) in [
            (
                format!("team/model@{one}"),
                format!("Team/Model@{two}"),
                true,
            ),
            (
                "team/model@main".to_owned(),
                format!("team/model@{two}"),
                true,
            ),
            (
                "team/model@main".to_owned(),
                "team/model@v2".to_owned(),
                true,
            ),
            (
                format!("team/model@{one}"),
                "team/model@main".to_owned(),
                false,
            ),
            (
                format!("team/model@{one}"),
                format!("team/other@{one}"),
                false,
            ),
            (
                format!("team/model@{one}"),
                format!("datasets/team/model@{one}"),
                false,
            ),
        ] {
            let revision = |name: &str| format!("hf://{name}").parse().unwrap();
            let found = is_refused_too(&revision(&refused), &revision(&other));
            assert_eq!(found, expected, "{refused}, {other}");
        }
    }
}
