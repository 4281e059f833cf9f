//! What a node would give other nodes if the registries were down now (`OutageReport` in
//! `catalog.proto`).
//!
//! The node applies its own rules, and the manager only combines the results. Times are Unix
//! milliseconds, and 0 is none.

use std::collections::HashSet;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::wire;
use prost::Message as _;

use super::runtimes::RuntimeCovers;
use super::scope::{MAX_PATTERNS, RepositoryPattern};
use crate::holdings::{HeldBlobMask, MAX_BLOBS, MAX_RUNTIME_IMAGES};
use crate::pulls::bounded_text;

/// Enough for about 11,000 tagged images, which only a large seed has.
pub const MAX_REPORT_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutageReport {
    pub open_in_outage: Vec<RepositoryPattern>,
    pub assume_down: Vec<RegistryName>,
    pub repositories: Vec<RepositoryStanding>,
    /// Images in containerd whose names the node does not know.
    pub unnamed: Vec<Digest>,
    /// Whether repositories are left out. Each one is reported whole or not at all.
    pub is_truncated: bool,
    /// False with `tags_only_from_seeds`.
    pub takes_tags_from_mirrors: bool,
    /// The node finds holders also while no scheduler is up.
    pub has_gossip: bool,
    /// The node tells other nodes its [claims](super::claims). False for version 0.6.0.
    pub answers_claims: bool,
    pub runtime_covers: RuntimeCovers,
}

/// Which rules give out a repository's images. One repository may have several kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum StandingKind {
    Public,
    Private,
    Imported,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryStanding {
    pub repository: Repository,
    pub kind: StandingKind,
    /// When the registry last let anonymous clients read it.
    pub public_ms: u64,
    /// When the node stops serving its records; 0 for private ones that it does not open.
    pub until_ms: u64,
    /// When the registry refused anonymous clients the whole repository.
    pub refused_ms: u64,
    /// The seeds have just declined the registry, so mirrors are trusted with its public tags.
    pub seeds_decline: bool,
    /// The node shares no private content of the registry.
    pub is_kept_on_node: bool,
    /// The registry has never answered the node, which therefore opens none of its private content.
    pub is_never_answered: bool,
    pub tags: Vec<TagStanding>,
    pub images: Vec<ImageStanding>,
    /// The names that the registry has deleted or refused, and when.
    pub withdrawn: Vec<(Reference, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagStanding {
    pub tag: Tag,
    pub digest: Digest,
    /// 0 for a name that only containerd has, if the time of its pull is not known.
    pub confirmed_ms: u64,
    /// When the registry last confirmed the record without a pull.
    pub renewed_ms: u64,
    /// When the node stops serving it.
    pub until_ms: u64,
    pub is_blocked: bool,
    /// False if the node has taken it on one node's word, or from containerd's names.
    pub vouches: bool,
    /// As in [`ClaimedRecord`](super::choice::ClaimedRecord).
    pub hides_public: bool,
}

/// An index, or an image without one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageStanding {
    pub digest: Digest,
    /// The node would give out its manifest.
    pub is_open: bool,
    pub is_blocked: bool,
    /// The node's runtime has it, as far as the node can tell.
    pub is_in_use: bool,
    /// containerd has it without a source label, as after an import, and no registry has sent it to
    /// the node.
    pub is_preloaded: bool,
    /// The platforms of which the node has more than the manifest.
    pub platforms: Vec<PlatformStanding>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlatformStanding {
    pub digest: Digest,
    /// `os/architecture[/variant]`; empty if unknown.
    pub name: String,
    /// The number of its blobs.
    pub blobs: usize,
    pub held: HeldBlobMask,
    /// The private blobs that the node would give out, or the public ones for which it has the
    /// proof.
    pub open: HeldBlobMask,
}

impl RepositoryStanding {
    /// A standing without records, which never expires.
    pub fn new(repository: Repository, kind: StandingKind) -> Self {
        Self {
            repository,
            kind,
            public_ms: 0,
            until_ms: u64::MAX,
            refused_ms: 0,
            seeds_decline: false,
            is_kept_on_node: false,
            is_never_answered: false,
            tags: Vec::new(),
            images: Vec::new(),
            withdrawn: Vec::new(),
        }
    }
}

impl OutageReport {
    /// Keeps the first repositories that fit `max_bytes`, and sorts all lists, as
    /// [changes](super::changes) need them.
    pub fn fit(&mut self, max_bytes: usize) {
        let (mut left, mut dropped) = (max_bytes, HashSet::new());
        for standing in &self.repositories {
            match left.checked_sub(wire::RepositoryStanding::from(standing).encoded_len()) {
                Some(rest) => left = rest,
                None => drop(dropped.insert(standing.repository.clone())),
            }
        }
        self.is_truncated |= !dropped.is_empty();
        self.repositories
            .retain(|standing| !dropped.contains(&standing.repository));
        self.sort();
    }

    /// The size of its repositories on the wire.
    pub fn bytes(&self) -> usize {
        let sizes = self.repositories.iter();
        sizes
            .map(|it| wire::RepositoryStanding::from(it).encoded_len())
            .sum()
    }
}

fn texts(entries: &[impl ToString]) -> Vec<String> {
    entries.iter().map(ToString::to_string).collect()
}

fn digest(digest: &Digest) -> Bytes {
    digest.to_wire().into()
}

/// The manager keeps these lists for every node, and most have one item. A list that has grown has
/// room for four.
fn all<W, T: TryFrom<W, Error = Invalid>>(received: Vec<W>) -> Result<Vec<T>, Invalid> {
    let mut parsed = Vec::with_capacity(received.len());
    for item in received {
        parsed.push(item.try_into()?);
    }
    Ok(parsed)
}

impl From<&OutageReport> for wire::OutageReport {
    fn from(report: &OutageReport) -> Self {
        Self {
            open_in_outage: texts(&report.open_in_outage),
            assume_down: texts(&report.assume_down),
            repositories: report.repositories.iter().map(Into::into).collect(),
            unnamed: report.unnamed.iter().map(digest).collect(),
            truncated: report.is_truncated,
            takes_tags_from_mirrors: report.takes_tags_from_mirrors,
            gossip: report.has_gossip,
            runtime_covers: report.runtime_covers.to_wire(),
            answers_claims: report.answers_claims,
        }
    }
}

impl TryFrom<wire::OutageReport> for OutageReport {
    type Error = Invalid;

    fn try_from(report: wire::OutageReport) -> Result<Self, Invalid> {
        let patterns = report.open_in_outage.iter().take(MAX_PATTERNS);
        let registries = report.assume_down.iter().take(MAX_PATTERNS);
        let unnamed = report.unnamed.iter().take(MAX_RUNTIME_IMAGES);
        Ok(Self {
            open_in_outage: patterns.map(|it| it.parse()).collect::<Result<_, _>>()?,
            assume_down: registries.map(|it| it.parse()).collect::<Result<_, _>>()?,
            unnamed: unnamed
                .map(|it| Digest::from_wire(it))
                .collect::<Result<_, _>>()?,
            repositories: all(report.repositories)?,
            is_truncated: report.truncated,
            takes_tags_from_mirrors: report.takes_tags_from_mirrors,
            has_gossip: report.gossip,
            runtime_covers: RuntimeCovers::from_wire(&report.runtime_covers)?,
            answers_claims: report.answers_claims,
        })
    }
}

impl From<&RepositoryStanding> for wire::RepositoryStanding {
    fn from(standing: &RepositoryStanding) -> Self {
        let kind = match standing.kind {
            StandingKind::Public => wire::StandingKind::Public,
            StandingKind::Private => wire::StandingKind::Private,
            StandingKind::Imported => wire::StandingKind::Imported,
        };
        let withdrawn = |(reference, at_ms): &(Reference, u64)| wire::WithdrawnName {
            reference: reference.to_string(),
            at_ms: *at_ms,
        };
        Self {
            repository: Some((&standing.repository).into()),
            kind: kind.into(),
            public_ms: standing.public_ms,
            until_ms: standing.until_ms,
            refused_ms: standing.refused_ms,
            seeds_decline: standing.seeds_decline,
            kept_on_node: standing.is_kept_on_node,
            never_answered: standing.is_never_answered,
            tags: standing.tags.iter().map(Into::into).collect(),
            images: standing.images.iter().map(Into::into).collect(),
            withdrawn: standing.withdrawn.iter().map(withdrawn).collect(),
        }
    }
}

impl TryFrom<wire::RepositoryStanding> for RepositoryStanding {
    type Error = Invalid;

    fn try_from(standing: wire::RepositoryStanding) -> Result<Self, Invalid> {
        let kind = match standing.kind() {
            wire::StandingKind::Public => StandingKind::Public,
            wire::StandingKind::Private => StandingKind::Private,
            wire::StandingKind::Imported => StandingKind::Imported,
            wire::StandingKind::Unspecified => return Err(Invalid::new("kind", "is missing")),
        };
        let repository = standing
            .repository
            .ok_or_else(|| Invalid::new("repository", "is missing"))?;
        let withdrawn = standing
            .withdrawn
            .iter()
            .map(|name| Ok((name.reference.parse()?, name.at_ms)));
        Ok(Self {
            repository: repository.try_into()?,
            kind,
            public_ms: standing.public_ms,
            until_ms: standing.until_ms,
            refused_ms: standing.refused_ms,
            seeds_decline: standing.seeds_decline,
            is_kept_on_node: standing.kept_on_node,
            is_never_answered: standing.never_answered,
            withdrawn: withdrawn.collect::<Result<_, Invalid>>()?,
            tags: all(standing.tags)?,
            images: all(standing.images)?,
        })
    }
}

impl From<&TagStanding> for wire::TagStanding {
    fn from(tag: &TagStanding) -> Self {
        Self {
            tag: tag.tag.to_string(),
            digest: digest(&tag.digest),
            confirmed_ms: tag.confirmed_ms,
            until_ms: tag.until_ms,
            blocked: tag.is_blocked,
            vouches: tag.vouches,
            renewed_ms: tag.renewed_ms,
            hides_public: tag.hides_public,
        }
    }
}

impl TryFrom<wire::TagStanding> for TagStanding {
    type Error = Invalid;

    fn try_from(tag: wire::TagStanding) -> Result<Self, Invalid> {
        Ok(Self {
            tag: tag.tag.parse()?,
            digest: Digest::from_wire(&tag.digest)?,
            confirmed_ms: tag.confirmed_ms,
            until_ms: tag.until_ms,
            is_blocked: tag.blocked,
            vouches: tag.vouches,
            renewed_ms: tag.renewed_ms,
            hides_public: tag.hides_public,
        })
    }
}

impl From<&ImageStanding> for wire::ImageStanding {
    fn from(image: &ImageStanding) -> Self {
        let platform = |platform: &PlatformStanding| wire::PlatformStanding {
            digest: digest(&platform.digest),
            name: platform.name.clone(),
            blobs: u32::try_from(platform.blobs).unwrap_or(u32::MAX),
            held: platform.held.to_wire(),
            open: platform.open.to_wire(),
        };
        Self {
            digest: digest(&image.digest),
            open: image.is_open,
            blocked: image.is_blocked,
            in_use: image.is_in_use,
            preloaded: image.is_preloaded,
            platforms: image.platforms.iter().map(platform).collect(),
        }
    }
}

impl TryFrom<wire::ImageStanding> for ImageStanding {
    type Error = Invalid;

    fn try_from(image: wire::ImageStanding) -> Result<Self, Invalid> {
        Ok(Self {
            digest: Digest::from_wire(&image.digest)?,
            is_open: image.open,
            is_blocked: image.blocked,
            is_in_use: image.in_use,
            is_preloaded: image.preloaded,
            platforms: all(image.platforms)?,
        })
    }
}

impl TryFrom<wire::PlatformStanding> for PlatformStanding {
    type Error = Invalid;

    fn try_from(platform: wire::PlatformStanding) -> Result<Self, Invalid> {
        let blobs = usize::try_from(platform.blobs)
            .ok()
            .filter(|blobs| *blobs <= MAX_BLOBS);
        Ok(Self {
            digest: Digest::from_wire(&platform.digest)?,
            name: bounded_text(&platform.name),
            blobs: blobs.ok_or_else(|| Invalid::new("image", "has too many blobs"))?,
            held: HeldBlobMask::from_wire(&platform.held)?,
            open: HeldBlobMask::from_wire(&platform.open)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;
    use proptest::prelude::*;

    use super::*;
    use crate::outage::runtimes::RuntimeCover;

    fn standing(name: &str, kind: StandingKind, tags: usize) -> RepositoryStanding {
        let (name, digest) = (name.parse::<ImageName>().unwrap(), Digest::sha256(b"a"));
        let tag = |number| TagStanding {
            tag: format!("v{number}").parse().unwrap(),
            digest,
            confirmed_ms: 1,
            renewed_ms: 7,
            until_ms: 2,
            vouches: true,
            is_blocked: true,
            hides_public: true,
        };
        let platform = PlatformStanding {
            digest,
            name: "linux/arm64".to_owned(),
            blobs: 2,
            held: HeldBlobMask::of([true, true]),
            open: HeldBlobMask::of([false, true]),
        };
        RepositoryStanding {
            public_ms: 3,
            refused_ms: 4,
            seeds_decline: true,
            tags: (0..tags).map(tag).collect(),
            images: vec![ImageStanding {
                digest,
                is_open: true,
                is_blocked: false,
                is_in_use: true,
                is_preloaded: true,
                platforms: vec![platform],
            }],
            withdrawn: vec![(name.reference, 5), (Reference::Digest(digest), 6)],
            ..RepositoryStanding::new(name.repository, kind)
        }
    }

    fn parse(bytes: &[u8]) -> Option<OutageReport> {
        wire::OutageReport::decode(bytes).ok()?.try_into().ok()
    }

    #[test]
    fn a_repository_that_does_not_fit_is_left_out_with_all_its_kinds() {
        let small = standing("r.test/small", StandingKind::Public, 1);
        let mut report = OutageReport {
            repositories: vec![
                standing("r.test/large", StandingKind::Public, 1),
                standing("r.test/large", StandingKind::Private, 50_000),
                small.clone(),
            ],
            ..OutageReport::default()
        };
        report.fit(MAX_REPORT_BYTES);
        assert_eq!(
            (report.repositories, report.is_truncated),
            (vec![small], true)
        );
    }

    proptest! {
        #[test]
        fn a_report_survives_the_wire_and_a_damaged_one_is_refused_or_valid(at: usize, byte: u8) {
            let report = OutageReport {
                open_in_outage: vec!["r.test/team/*".parse().unwrap()],
                repositories: vec![standing("r.test/team/app:1", StandingKind::Private, 1)],
                unnamed: vec![Digest::sha256(b"b")],
                is_truncated: true,
                takes_tags_from_mirrors: true,
                has_gossip: true,
                answers_claims: true,
                runtime_covers: RuntimeCovers::for_all(RuntimeCover::NeedsFlag),
                assume_down: vec!["r.test".parse().unwrap()],
            };
            let mut bytes = wire::OutageReport::from(&report).encode_to_vec();
            prop_assert_eq!(parse(&bytes), Some(report));
            let length = bytes.len();
            bytes[at % length] = byte;
            if let Some(other) = parse(&bytes) {
                prop_assert_eq!(parse(&wire::OutageReport::from(&other).encode_to_vec()), Some(other));
            }
        }
    }
}
