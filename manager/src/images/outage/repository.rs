//! Predicts a new node's pulls from one repository. Pure.
//!
//! An import comes first. Otherwise [`choose_tag`] picks a tag's image from the nodes' claims, as
//! it does for a pull, and the nodes together must be able to give out all of that image.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::oci::ImageName;
use darner_proto_reports::outage::choice::{
    ClaimSource, ClaimedRecord, RecordWeight, TagClaim, TagGap, choose_tag, unknown_image,
};
use darner_proto_reports::outage::report::StandingKind::{self, Imported, Private, Public};
use darner_proto_reports::outage::runtimes::RuntimeCover;

use super::cluster::{ClusterReports, NewNode, NodeStanding};
use super::image::{ImageCover, MergedImage};
use super::kept::{KeptStanding, KeptTag};
use super::{ForecastNode, NameForecast, Obstacle};
use crate::sort;

pub(super) struct RepositoryReports<'c, 'a> {
    cluster: &'c ClusterReports<'a>,
    repository: &'a Repository,
    standings: Vec<NodeStanding<'a>>,
    images: HashMap<(StandingKind, Digest), MergedImage<'a>>,
    /// The time of each name's latest withdrawal.
    withdrawn: HashMap<(StandingKind, &'a Reference), u64>,
    /// When the registry last refused anonymous clients the whole repository.
    refused_ms: Option<u64>,
    /// The registry has served anonymous clients since then.
    is_public: bool,
    /// Why the holders would open no private image, even to a node that lists the repository.
    holders_obstacle: Option<Obstacle>,
    new_nodes: Vec<NewNode>,
    worst_runtime: Option<(RuntimeCover, &'a HostId)>,
    has_silent_node: bool,
}

/// One node's record of a tag.
struct NodeRecord<'a> {
    node: &'a ForecastNode,
    kind: StandingKind,
    tag: &'a KeptTag,
    is_expired: bool,
}

/// The image that a pull ends at.
struct PredictedPull {
    kind: StandingKind,
    digest: Digest,
    outcome: Result<ImageCover, Obstacle>,
}

impl<'c, 'a> RepositoryReports<'c, 'a> {
    pub(super) fn new(
        cluster: &'c ClusterReports<'a>,
        repository: &'a Repository,
        standings: Vec<NodeStanding<'a>>,
    ) -> Self {
        let (mut equal_images, mut withdrawn) = (BTreeMap::new(), HashMap::new());
        for &(node, standing) in &standings {
            let (kind, answers) = (standing.shared.kind, standing.until_ms > cluster.horizon_ms);
            for image in &standing.images {
                let key = (Arc::as_ptr(image), kind, node.is_up, answers);
                equal_images.entry(key).or_insert((image, 0)).1 += 1;
            }
            for (reference, at_ms) in standing.withdrawn.iter().filter(|_| node.is_up) {
                let latest = withdrawn.entry((kind, reference)).or_insert(0);
                *latest = (*at_ms).max(*latest);
            }
        }
        let mut images = HashMap::<_, MergedImage<'a>>::new();
        for ((_, kind, is_up, answers), (image, nodes)) in equal_images {
            let merged = images.entry((kind, image.digest)).or_default();
            if is_up {
                merged.add(image, kind, answers, nodes);
            } else {
                merged.add_of_down_node(image);
            }
        }
        let latest = |time: fn(&KeptStanding) -> u64| {
            let times = standings.iter().map(|it| time(it.1));
            times.filter(|at_ms| *at_ms > 0).max()
        };
        let refused_ms = latest(|it| it.refused_ms);
        let seeds_decline = standings
            .iter()
            .any(|it| it.0.is_up && it.1.shared.seeds_decline);
        Self {
            is_public: latest(|it| it.public_ms) > refused_ms,
            holders_obstacle: holders_obstacle(&standings),
            new_nodes: cluster.new_nodes(repository, seeds_decline),
            worst_runtime: cluster.worst_runtime(&repository.registry),
            has_silent_node: cluster.has_silent_node(&standings),
            cluster,
            repository,
            standings,
            images,
            withdrawn,
            refused_ms,
        }
    }

    /// An image is listed by its digest only if no tag resolves to it.
    pub(super) fn forecast(&self) -> Vec<NameForecast> {
        let mut tags = BTreeMap::<&Tag, Vec<_>>::new();
        for &(node, standing) in &self.standings {
            for tag in &standing.tags {
                let record = NodeRecord {
                    node,
                    kind: standing.shared.kind,
                    tag,
                    is_expired: tag.until_ms <= self.cluster.horizon_ms,
                };
                record.add_to(tags.entry(&tag.shared.tag).or_default());
            }
        }
        let of_interest = self.images.iter().filter(|it| it.1.is_of_interest());
        let digests = BTreeSet::from_iter(of_interest.map(|((_, digest), _)| *digest));
        let unknown = unknown_image();
        let mut found = Vec::new();
        for (tag, mut records) in tags {
            let mut named = records.iter().map(|it| it.tag.shared.digest);
            if named.any(|it| digests.contains(&it) || it == unknown) {
                sort::by_key(&mut records, |it| {
                    Reverse((it.tag.confirmed_ms, it.tag.shared.digest, it.kind))
                });
                let reference = Reference::Tag(tag.clone());
                let pull = self.on_any_new_node(|new| self.pull_tag(&reference, &records, new));
                found.extend(pull.map(|pull| self.conclude(reference, &records, pull)));
            }
        }
        for digest in &digests - &found.iter().filter_map(|it| it.digest).collect() {
            let pull = self.on_any_new_node(|new| self.pull_digest(digest, new));
            found.extend(pull.map(|pull| self.conclude(Reference::Digest(digest), &[], pull)));
        }
        found
    }

    fn on_any_new_node(
        &self,
        pull: impl Fn(NewNode) -> Option<PredictedPull>,
    ) -> Option<PredictedPull> {
        let pulls = self.new_nodes.iter().copied().filter_map(pull);
        pulls.reduce(|mut one, other| {
            if one.outcome.is_ok() != other.outcome.is_ok() {
                one.outcome = Err(Obstacle::SettingsDiffer);
            }
            one
        })
    }

    /// `records` begins with the newest.
    fn pull_tag(
        &self,
        tag: &Reference,
        records: &[NodeRecord<'a>],
        new: NewNode,
    ) -> Option<PredictedPull> {
        let is_import = |it: &&NodeRecord<'a>| it.kind == Imported && it.node.is_up;
        if let Some(import) = records.iter().find(is_import) {
            return Some(self.pull_image(Imported, import.tag.shared.digest, new));
        }
        let gap = match choose_tag(&self.claims(tag, records, new), new.trust) {
            Ok(chosen) => {
                let kind = if chosen.is_private { Private } else { Public };
                return Some(self.pull_image(kind, chosen.digest, new));
            }
            Err(gap) => gap,
        };
        let (kind, digest) = records.first().map(|it| (it.kind, it.tag.shared.digest))?;
        let obstacle = match gap {
            TagGap::Withdrawn => Obstacle::Withdrawn,
            TagGap::Unknown if self.withdrawn.contains_key(&(kind, tag)) => Obstacle::Withdrawn,
            _ if let Some(closed) = self.closed(kind, new) => closed,
            TagGap::Superseded => Obstacle::Superseded,
            TagGap::Unvouched => Obstacle::Unvouched,
            TagGap::Unknown if new.trust.ignores_mirrors => Obstacle::UnknownToSeeds,
            TagGap::Unknown => Obstacle::Expired,
        };
        Some(PredictedPull {
            kind,
            digest,
            outcome: Err(obstacle),
        })
    }

    fn claims(
        &self,
        tag: &Reference,
        records: &[NodeRecord<'a>],
        new: NewNode,
    ) -> Vec<(ClaimSource, TagClaim)> {
        let is_asked_for = |kind| kind == Public || kind == Private && new.lists;
        let asked = records
            .iter()
            .filter(|it| it.node.is_up && is_asked_for(it.kind));
        let withdrawn_ms = |kind| self.withdrawn.get(&(kind, tag)).copied();
        // In a public repository, an anonymous client's 404 also outranks containerd's names.
        let of_names = withdrawn_ms(Public).filter(|_| self.is_public).map(|_| 0);
        let withdrawals = [
            (withdrawn_ms(Public).max(self.refused_ms), false),
            (
                withdrawn_ms(Private).or(of_names).filter(|_| new.lists),
                true,
            ),
        ];
        let withdrawals = withdrawals.into_iter().filter_map(|(at_ms, is_private)| {
            at_ms.map(|at_ms| TagClaim::Withdrawal { at_ms, is_private })
        });
        let records = asked.map(NodeRecord::claim);
        // A seed learns of a withdrawal soon after a mirror.
        Vec::from_iter(records.chain(withdrawals.map(|it| (ClaimSource::Seed, it))))
    }

    fn pull_digest(&self, digest: Digest, new: NewNode) -> Option<PredictedPull> {
        let has = |kind| self.images.contains_key(&(kind, digest));
        let kinds = if self.is_public {
            [Imported, Public, Private]
        } else {
            [Imported, Private, Public]
        };
        let kind = kinds.into_iter().find(|kind| has(*kind))?;
        Some(self.pull_image(kind, digest, new))
    }

    fn pull_image(&self, kind: StandingKind, digest: Digest, new: NewNode) -> PredictedPull {
        let image = self.images.get(&(kind, digest));
        let is_withdrawn = |digest: &Digest| {
            let has = |kind| {
                self.withdrawn
                    .contains_key(&(kind, &Reference::Digest(*digest)))
            };
            has(kind) || kind == Private && self.is_public && has(Public)
        };
        let platforms = image.into_iter().flat_map(|it| it.platforms.keys());
        let outcome = match image {
            _ if platforms.chain([&digest]).any(is_withdrawn) => Err(Obstacle::Withdrawn),
            _ if let Some(closed) = self.closed(kind, new) => Err(closed),
            Some(image) if let Some(cover) = image.cover() => Ok(cover),
            Some(image) if !image.is_whole() => Err(Obstacle::LayersMissing),
            Some(_) if kind == Private => Err(Obstacle::PartNotListed),
            Some(_) => Err(Obstacle::Expired),
            None => Err(Obstacle::NotHeld),
        };
        PredictedPull {
            kind,
            digest,
            outcome,
        }
    }

    /// Why the new node would get no image of that kind from the repository.
    fn closed(&self, kind: StandingKind, new: NewNode) -> Option<Obstacle> {
        match (kind, self.holders_obstacle) {
            (Public, _) if !self.is_public => Some(Obstacle::Withdrawn),
            (Public | Imported, _) => None,
            (Private, Some(Obstacle::KeptOnNode)) => Some(Obstacle::KeptOnNode),
            (Private, _) if !new.lists => Some(Obstacle::NotListed),
            (Private, obstacle) => obstacle,
        }
    }

    /// Why a runtime would not get an image that its mirror could give it.
    fn runtime_obstacle(&self, reference: &Reference, kind: StandingKind) -> Option<Obstacle> {
        let is_held_tag = matches!(reference, Reference::Tag(_)) && kind != Imported;
        match self.worst_runtime?.0 {
            RuntimeCover::HeldTags => None,
            RuntimeCover::Bypassed => Some(Obstacle::RuntimeBypasses),
            _ if !is_held_tag => None,
            RuntimeCover::Unknown => Some(Obstacle::RuntimeUnknown),
            RuntimeCover::NeedsDirectory => Some(Obstacle::RuntimeNeedsDirectory),
            RuntimeCover::NeedsFlag => Some(Obstacle::RuntimeNeedsFlag),
            RuntimeCover::OwnLogin => Some(Obstacle::RuntimeHasOwnLogin),
        }
    }

    /// Adds what holds for any name: blocks, preloaded images, the runtimes' settings, and the
    /// nodes that are silent or down.
    fn conclude(
        &self,
        reference: Reference,
        records: &[NodeRecord<'a>],
        pull: PredictedPull,
    ) -> NameForecast {
        let (kind, digest) = (pull.kind, pull.digest);
        let digests = BTreeSet::from_iter(
            records
                .iter()
                .map(|it| it.tag.shared.digest)
                .chain([digest]),
        );
        let image = self.images.get(&(kind, digest));
        let is_blocked = image.is_some_and(|it| it.is_blocked)
            || records
                .iter()
                .any(|it| it.node.is_up && it.tag.shared.is_blocked);
        // No registry has sent or refused such an image, which is therefore not known to be
        // private.
        let preloaded = image
            .filter(|_| kind == Private && self.refused_ms.is_none())
            .map_or(0, |it| it.preloaded);
        let is_on_down_node =
            image.is_some_and(|it| it.is_on_down_node) || records.iter().any(|it| !it.node.is_up);
        let outcome = match pull.outcome {
            _ if is_blocked => Err(Obstacle::Blocked),
            _ if preloaded > 0 && preloaded == self.cluster.mirrors => Err(Obstacle::Preloaded),
            Err(Obstacle::NotListed) if preloaded > 0 => Err(Obstacle::PartlyPreloaded),
            Err(obstacle) if !obstacle.is_lack() => Err(obstacle),
            Ok(_) if let Some(obstacle) = self.runtime_obstacle(&reference, kind) => Err(obstacle),
            Ok(_) if !self.cluster.finds_holders => Err(Obstacle::NoScheduler),
            Ok(cover) if kind == Imported => Ok(cover),
            _ if self.has_silent_node => Err(Obstacle::NodesSilent),
            Err(_) if is_on_down_node => Err(Obstacle::HolderDown),
            outcome => outcome,
        };
        let is_in_use = |digest| {
            let images = [Imported, Private, Public].map(|kind| self.images.get(&(kind, digest)));
            images.into_iter().flatten().any(|image| image.is_in_use)
        };
        NameForecast {
            text: ImageName::new(self.repository.clone(), reference).to_string(),
            repository: Some(self.repository.clone()),
            digest: Some(digest).filter(|it| *it != unknown_image()),
            is_private: kind == Private || kind == Public && !self.is_public,
            is_in_use: digests.into_iter().any(is_in_use),
            is_deleted: kind == Public && outcome == Err(Obstacle::Withdrawn),
            has_seeds: self.cluster.has_seeds,
            runtime_node: self.worst_runtime.map(|it| it.1.clone()),
            outcome,
        }
    }
}

impl NodeRecord<'_> {
    /// Keeps the two newest of records that differ only in their times: two nodes vouch as well as
    /// thousands.
    fn add_to(self, records: &mut Vec<Self>) {
        let origin = |it: &Self| (it.kind, it.is_expired, it.node.is_up, it.node.is_seed());
        let times = |it: &Self| (it.tag.confirmed_ms, it.tag.renewed_ms);
        let mut alike = records
            .iter_mut()
            .filter(|it| it.tag.shared == self.tag.shared && origin(it) == origin(&self));
        let (Some(one), Some(other)) = (alike.next(), alike.next()) else {
            return records.push(self);
        };
        let older = if times(one) < times(other) {
            one
        } else {
            other
        };
        if times(older) < times(&self) {
            *older = self;
        }
    }

    fn claim(&self) -> (ClaimSource, TagClaim) {
        let source = if self.node.is_seed() {
            ClaimSource::Seed
        } else {
            ClaimSource::Mirror
        };
        let record = ClaimedRecord {
            digest: self.tag.shared.digest,
            pulled_ms: self.tag.confirmed_ms,
            seen_ms: self.tag.confirmed_ms.max(self.tag.renewed_ms),
            weight: match self.tag.shared.vouches {
                _ if self.is_expired => RecordWeight::Expired,
                true => RecordWeight::Vouching,
                false => RecordWeight::Unvouched,
            },
            is_private: self.kind == Private,
            hides_public: self.tag.shared.hides_public,
        };
        (source, TagClaim::Record(record))
    }
}

fn holders_obstacle(standings: &[NodeStanding<'_>]) -> Option<Obstacle> {
    let private = || standings.iter().filter(|it| it.1.shared.kind == Private);
    if private().any(|it| it.1.shared.is_kept_on_node) {
        Some(Obstacle::KeptOnNode)
    } else if private().all(|it| it.1.shared.is_never_answered) {
        Some(Obstacle::NeverAnswered)
    } else {
        let is_closed = private().all(|it| it.1.until_ms == 0);
        is_closed.then_some(Obstacle::NotListed)
    }
}
