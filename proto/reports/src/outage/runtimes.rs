//! What a node's container runtimes would get from their mirror in an outage, by their settings
//! (`RegistryCover` in `catalog.proto`).

use std::collections::BTreeMap;

use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;
use darner_proto::wire;

/// Further registries count with all others, and the worst of them decides.
const MAX_REGISTRIES: usize = 256;

/// What the runtimes get of one registry, from the best to the worst. Unless they bypass the
/// mirror, they get digests and imports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum RuntimeCover {
    /// They get held tags. So do the clients of a node without a runtime, which use the mirror's
    /// plain address.
    #[default]
    HeldTags,
    /// The mirror cannot read their settings.
    Unknown,
    /// containerd has no directory for the registry that ends with the plain address, and no
    /// sidecar would write one.
    NeedsDirectory,
    /// Docker, Podman or CRI-O was set up without `--held-tags`.
    NeedsFlag,
    /// They resolve tags at the registry, with a login that they show no mirror. `assume_down` does
    /// not change that.
    OwnLogin,
    Bypassed,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeCovers {
    /// Only those that differ from `others`.
    registries: BTreeMap<RegistryName, RuntimeCover>,
    others: RuntimeCover,
}

impl RuntimeCovers {
    pub fn new(mut registries: BTreeMap<RegistryName, RuntimeCover>, others: RuntimeCover) -> Self {
        registries.retain(|_, cover| *cover != others);
        let mut all = registries.into_iter();
        Self {
            registries: all.by_ref().take(MAX_REGISTRIES).collect(),
            others: all.map(|it| it.1).fold(others, Ord::max),
        }
    }

    pub fn for_all(cover: RuntimeCover) -> Self {
        Self::new(BTreeMap::new(), cover)
    }

    pub fn of(&self, registry: &RegistryName) -> RuntimeCover {
        *self.registries.get(registry).unwrap_or(&self.others)
    }

    /// The worse of the two for each registry.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        let names = self.registries.keys().chain(other.registries.keys());
        let worse = names.map(|it| (it.clone(), self.of(it).max(other.of(it))));
        Self::new(worse.collect(), self.others.max(other.others))
    }

    pub(super) fn to_wire(&self) -> Vec<wire::RegistryCover> {
        let named = self.registries.iter().map(|it| (it.0.to_string(), *it.1));
        let entry = |(registry, cover): (String, RuntimeCover)| wire::RegistryCover {
            registry,
            cover: wire::RuntimeCover::from(cover).into(),
        };
        let others = (*self != Self::default()).then(|| (String::new(), self.others));
        named.chain(others).map(entry).collect()
    }

    pub(super) fn from_wire(entries: &[wire::RegistryCover]) -> Result<Self, Invalid> {
        let (mut registries, mut others) = (BTreeMap::new(), RuntimeCover::default());
        for entry in entries {
            let cover =
                wire::RuntimeCover::try_from(entry.cover).map_or(RuntimeCover::Unknown, Into::into);
            if entry.registry.is_empty() {
                others = cover;
            } else {
                registries.insert(entry.registry.parse()?, cover);
            }
        }
        Ok(Self::new(registries, others))
    }
}

impl From<RuntimeCover> for wire::RuntimeCover {
    fn from(cover: RuntimeCover) -> Self {
        match cover {
            RuntimeCover::HeldTags => Self::HeldTags,
            RuntimeCover::Unknown => Self::Unknown,
            RuntimeCover::NeedsDirectory => Self::NeedsDirectory,
            RuntimeCover::NeedsFlag => Self::NeedsFlag,
            RuntimeCover::OwnLogin => Self::OwnLogin,
            RuntimeCover::Bypassed => Self::Bypassed,
        }
    }
}

impl From<wire::RuntimeCover> for RuntimeCover {
    fn from(cover: wire::RuntimeCover) -> Self {
        match cover {
            wire::RuntimeCover::HeldTags => Self::HeldTags,
            wire::RuntimeCover::Unknown => Self::Unknown,
            wire::RuntimeCover::NeedsDirectory => Self::NeedsDirectory,
            wire::RuntimeCover::NeedsFlag => Self::NeedsFlag,
            wire::RuntimeCover::OwnLogin => Self::OwnLogin,
            wire::RuntimeCover::Bypassed => Self::Bypassed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RuntimeCover::{Bypassed, HeldTags, NeedsDirectory, NeedsFlag};
    use super::*;

    fn name(number: usize) -> RegistryName {
        format!("r{number:03}.test").parse().unwrap()
    }

    #[test]
    fn the_worst_runtime_of_a_node_decides() {
        let containerd = [(name(0), HeldTags), (name(1), HeldTags)];
        let containerd = RuntimeCovers::new(containerd.into(), NeedsDirectory);
        let docker = [(name(0), HeldTags), (name(2), NeedsFlag)];
        let both = containerd.and(&RuntimeCovers::new(docker.into(), Bypassed));
        assert_eq!(
            [0, 1, 2, 3].map(|it| both.of(&name(it))),
            [HeldTags, Bypassed, NeedsFlag, Bypassed]
        );
        assert_eq!(RuntimeCovers::from_wire(&both.to_wire()), Ok(both));
    }

    #[test]
    fn a_registry_beyond_the_limit_gets_no_better_cover() {
        let bypassed = (0..=MAX_REGISTRIES).map(|it| (name(it), Bypassed));
        let covers = RuntimeCovers::new(bypassed.collect(), HeldTags);
        assert_eq!(covers.registries.len(), MAX_REGISTRIES);
        assert_eq!(covers.of(&name(MAX_REGISTRIES)), Bypassed);
    }
}
