//! What a node tells another about a registry as a whole (`RegistryKnowledge` in `peer.proto`).
//!
//! `POST /v1/registry` takes a [`RegistryQuestion`].

use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, RegistryName, RepositoryName};
use darner_proto::wire;

/// A probe requests this many manifests, each from another project if possible.
pub const PROBED_MANIFESTS: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryQuestion {
    pub registry: RegistryName,
    /// The receiver probes the registry before it answers.
    pub wants_probe: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RegistryKnowledge {
    pub manifests: Vec<KnownManifest>,
    /// False unless the question wants a probe.
    pub is_down: bool,
}

/// A manifest that the registry is known to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownManifest {
    pub repository: RepositoryName,
    pub reference: Reference,
    /// Otherwise `open_in_outage` lists it.
    pub is_public: bool,
}

impl KnownManifest {
    /// The first part of the repository's name. Harbor grants access by project, and other
    /// registries by user or organization.
    pub fn project(&self) -> &str {
        let name = self.repository.as_str();
        name.split_once('/').map_or(name, |(project, _)| project)
    }
}

/// The manifests for one probe, the public ones first. `known` is in the order of preference.
///
/// Only a public manifest can show that the registry serves content. One listed manifest is always
/// included, since a client can choose the public projects that a node knows, and delete them.
pub fn choose_for_probe(known: impl IntoIterator<Item = KnownManifest>) -> Vec<KnownManifest> {
    let (mut public, mut listed): (Vec<_>, Vec<_>) = known.into_iter().partition(|it| it.is_public);
    let mut chosen = Vec::from_iter(listed.drain(..listed.len().min(1)));
    public.append(&mut listed);
    let differences: [fn(&KnownManifest, &KnownManifest) -> bool; 2] = [
        |one, other| one.project() != other.project(),
        |one, other| one.repository != other.repository,
    ];
    for differs in differences {
        for candidate in &public {
            if chosen.len() < PROBED_MANIFESTS && chosen.iter().all(|it| differs(it, candidate)) {
                chosen.push(candidate.clone());
            }
        }
    }
    chosen.sort_by_key(|it| !it.is_public);
    chosen
}

impl From<&RegistryQuestion> for wire::RegistryQuestion {
    fn from(question: &RegistryQuestion) -> Self {
        Self {
            registry: question.registry.to_string(),
            probe: question.wants_probe,
        }
    }
}

impl TryFrom<wire::RegistryQuestion> for RegistryQuestion {
    type Error = Invalid;

    fn try_from(question: wire::RegistryQuestion) -> Result<Self, Invalid> {
        Ok(Self {
            registry: question.registry.parse()?,
            wants_probe: question.probe,
        })
    }
}

impl From<&RegistryKnowledge> for wire::RegistryKnowledge {
    fn from(knowledge: &RegistryKnowledge) -> Self {
        let manifests = knowledge.manifests.iter().map(|it| wire::KnownManifest {
            repository: it.repository.to_string(),
            reference: it.reference.to_string(),
            public: it.is_public,
        });
        Self {
            manifests: manifests.collect(),
            down: knowledge.is_down,
        }
    }
}

impl TryFrom<wire::RegistryKnowledge> for RegistryKnowledge {
    type Error = Invalid;

    fn try_from(knowledge: wire::RegistryKnowledge) -> Result<Self, Invalid> {
        let manifests = knowledge.manifests.iter().take(PROBED_MANIFESTS).map(|it| {
            Ok(KnownManifest {
                repository: it.repository.parse()?,
                reference: it.reference.parse()?,
                is_public: it.public,
            })
        });
        Ok(Self {
            manifests: manifests.collect::<Result<_, Invalid>>()?,
            is_down: knowledge.down,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(names: &str) -> Vec<KnownManifest> {
        let manifest = |name: &str| KnownManifest {
            repository: name.parse().unwrap(),
            reference: "v1".parse().unwrap(),
            is_public: !name.starts_with("listed"),
        };
        names.split_whitespace().map(manifest).collect()
    }

    #[test]
    fn a_probe_spreads_over_projects_and_includes_a_listed_one() {
        for (names, chosen) in [
            ("a/1 a/2 b/1 c/1 d/1", "a/1 b/1 c/1"),
            ("a/1 b/1 c/1 listed/1 listed2/1", "a/1 b/1 listed/1"),
            ("a/1 a/1 a/2", "a/1 a/2"),
            ("listed/1 listed/2 listed2/1 a/1", "a/1 listed/1 listed2/1"),
        ] {
            assert_eq!(choose_for_probe(known(names)), known(chosen), "{names}");
        }
    }

    #[test]
    fn a_reply_keeps_its_first_manifests_on_the_wire() {
        let knowledge = |names| RegistryKnowledge {
            manifests: known(names),
            is_down: true,
        };
        let sent = wire::RegistryKnowledge::from(&knowledge("a b listed/1 d"));
        assert_eq!(sent.try_into(), Ok(knowledge("a b listed/1")));
    }
}
