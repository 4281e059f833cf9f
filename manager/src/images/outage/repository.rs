//! Combines the nodes' reports on one repository, in the order in which a new node would use their answers. Pure.
//!
//! An import comes first. Then a private tag that the registry has confirmed, then the public one, and last containerd's names.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use darner_api::outage::OutageCause;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::outage::records::{
    ClaimSource, HolderTrust, ImageState, RecordClaim, TagEvidence, TagNeed, TagStep,
};
use darner_proto::outage::report::{ImageStanding, RepositoryStanding, StandingKind, TagStanding};
use darner_proto::outage::tags::{TagChoice, TagClaim, choose_tag};
use darner_proto::scheduler::MAX_FOUND;

use super::{CauseDetail, NameForecast};
use StandingKind::{Imported, Private, Public};

/// A record that expires this soon counts as expired, since clocks differ and a pull takes time.
const EXPIRY_MARGIN_MS: u64 = 60_000;

type Outcome = Result<usize, OutageCause>;

#[derive(Debug, Clone, Copy)]
pub(super) struct NodeStanding<'a> {
    pub(super) standing: &'a RepositoryStanding,
    pub(super) is_seed: bool,
    /// The node's `open_in_outage` covers the repository.
    pub(super) lists: bool,
}

pub(super) struct RepositoryReports<'a> {
    pub(super) repository: &'a Repository,
    pub(super) standings: Vec<NodeStanding<'a>>,
    pub(super) is_listed_anywhere: bool,
    pub(super) is_listed_everywhere: bool,
    pub(super) has_seeds: bool,
    /// The number of the cluster's other nodes.
    pub(super) mirrors: usize,
    /// True unless a mirror has `tags_only_from_seeds`, or version 0.5.0.
    pub(super) takes_tags_from_mirrors: bool,
    pub(super) seeds_know_registry: bool,
    pub(super) has_silent_node: bool,
    pub(super) has_silent_seed: bool,
    pub(super) now_ms: u64,
}

/// One image under one kind of rules, on all nodes together.
#[derive(Default)]
struct MergedImage {
    is_open: bool,
    is_linked: bool,
    is_blocked: bool,
    is_in_use: bool,
    /// The nodes that have it from no registry.
    preloaded: usize,
    has_link_anywhere: bool,
    platforms: HashMap<Digest, Vec<MergedBlob>>,
}

#[derive(Clone, Default)]
struct MergedBlob {
    /// Nodes that have the bytes.
    holders: usize,
    /// Those of them that would give them out, or have the proof.
    givers: usize,
    is_open: bool,
}

struct MergedRepository<'r, 'a> {
    reports: &'r RepositoryReports<'a>,
    images: HashMap<(StandingKind, Digest), MergedImage>,
    withdrawn: HashMap<(StandingKind, &'a Reference), u64>,
    /// The registry's last word to anonymous clients was not a refusal.
    is_public: bool,
    is_kept_on_node: bool,
    /// The registry has answered none of the nodes that have its private images.
    is_never_answered: bool,
    seeds_decide: bool,
}

type NodeTag<'a> = (NodeStanding<'a>, &'a TagStanding);

impl<'a> RepositoryReports<'a> {
    pub(super) fn forecast(&self) -> Vec<NameForecast<'a>> {
        let merged = MergedRepository::new(self);
        let mut tags = BTreeMap::<&Tag, Vec<NodeTag<'a>>>::new();
        for node in &self.standings {
            node.standing
                .tags
                .iter()
                .for_each(|tag| tags.entry(&tag.tag).or_default().push((*node, tag)));
        }
        let mut untagged = BTreeSet::from_iter(
            merged
                .images
                .iter()
                .filter(|it| it.1.is_of_interest())
                .map(|it| it.0.1),
        );
        tags.retain(|_, records| records.iter().any(|it| untagged.contains(&it.1.digest)));
        let mut found = Vec::from_iter(
            tags.into_iter()
                .filter_map(|(tag, records)| merged.by_tag(tag, &records)),
        );
        untagged = &untagged - &found.iter().filter_map(|it| it.digest).collect();
        found.extend(untagged.into_iter().map(|digest| merged.by_digest(digest)));
        found
    }

    fn is_valid(&self, until_ms: u64) -> bool {
        until_ms > self.now_ms + EXPIRY_MARGIN_MS
    }
}

impl MergedImage {
    /// `answers` says whether the node would answer for the repository at all.
    fn add(&mut self, image: &ImageStanding, answers: bool) {
        self.is_open |= image.is_open && answers;
        self.is_linked |= image.is_open && image.is_linked && answers;
        self.is_blocked |= image.is_blocked;
        self.is_in_use |= image.is_in_use;
        self.preloaded += usize::from(image.is_preloaded);
        self.has_link_anywhere |= image.is_linked;
        for platform in &image.platforms {
            let blobs = self.platforms.entry(platform.digest).or_default();
            blobs.resize(blobs.len().max(platform.blobs), MergedBlob::default());
            for (at, blob) in blobs.iter_mut().enumerate().take(platform.blobs) {
                let (is_held, is_open) = (platform.held.has(at), answers && platform.open.has(at));
                blob.holders += usize::from(is_held);
                blob.givers += usize::from(is_held && is_open);
                blob.is_open |= is_open;
            }
        }
    }

    fn blobs(&self) -> impl Iterator<Item = &MergedBlob> {
        self.platforms.values().flatten()
    }

    fn is_whole(&self) -> bool {
        !self.platforms.is_empty() && self.blobs().all(|blob| blob.holders > 0)
    }

    fn is_of_interest(&self) -> bool {
        self.is_in_use || self.is_whole()
    }
}

impl<'r, 'a> MergedRepository<'r, 'a> {
    fn new(reports: &'r RepositoryReports<'a>) -> Self {
        let all = || reports.standings.iter().map(|node| node.standing);
        let mut merged = Self {
            reports,
            images: HashMap::new(),
            withdrawn: HashMap::new(),
            is_public: all().map(|it| it.public_ms).max() > all().map(|it| it.refused_ms).max(),
            is_kept_on_node: all().any(|it| it.is_kept_on_node),
            is_never_answered: all()
                .filter(|it| it.kind == Private)
                .all(|it| it.is_never_answered),
            seeds_decide: reports.has_seeds && !all().any(|it| it.seeds_decline),
        };
        for node in &reports.standings {
            let (standing, kind) = (node.standing, node.standing.kind);
            let answers = reports.is_valid(standing.until_ms)
                && (kind != Private || node.lists && !standing.is_never_answered);
            for image in &standing.images {
                merged
                    .images
                    .entry((kind, image.digest))
                    .or_default()
                    .add(image, answers);
            }
            for (reference, at_ms) in &standing.withdrawn {
                let known = merged.withdrawn.entry((kind, reference)).or_default();
                *known = (*at_ms).max(*known);
            }
        }
        merged
    }

    fn withdrawn_at(&self, kind: StandingKind, reference: &Reference) -> Option<u64> {
        self.withdrawn.get(&(kind, reference)).copied()
    }

    fn has(&self, kind: StandingKind, digest: Digest) -> bool {
        self.images.contains_key(&(kind, digest))
    }

    fn by_tag(&self, tag: &Tag, records: &[NodeTag<'a>]) -> Option<NameForecast<'a>> {
        let of_kind = |kind| {
            Vec::from_iter(
                records
                    .iter()
                    .copied()
                    .filter(|it| it.0.standing.kind == kind),
            )
        };
        let (imported, private, public) = (of_kind(Imported), of_kind(Private), of_kind(Public));
        let (reference, is_confirmed_private) = (
            Reference::Tag(tag.clone()),
            private.iter().any(|it| it.1.confirmed_ms > 0),
        );
        let is_answered_private = self.reports.is_listed_anywhere
            && private.iter().any(|it| it.0.lists && it.1.confirmed_ms > 0)
            && self.choose(&reference, &private, &public) != TagChoice::Public;
        let is_gone = !self.is_public
            || self.withdrawn_at(Public, &reference) >= newest(&public).map(|it| it.confirmed_ms);
        let (kind, (digest, outcome)) = if let Some(import) = newest(&imported) {
            (
                Imported,
                (import.digest, self.content(Imported, import.digest)),
            )
        } else if public.is_empty()
            || is_answered_private
            || is_gone && is_confirmed_private
            || !self.is_public && !private.is_empty() && self.reports.is_listed_anywhere
        {
            (Private, self.private_tag(&reference, &private, &public)?)
        } else if is_gone {
            (
                Public,
                (newest(&public)?.digest, Err(OutageCause::Withdrawn)),
            )
        } else {
            (Public, self.public_tag(&public)?)
        };
        let is_blocked = records.iter().any(|it| it.1.is_blocked);
        let mut found = self.result(
            reference,
            kind,
            digest,
            if is_blocked {
                Err(OutageCause::Blocked)
            } else {
                outcome
            },
        );
        found.is_deleted |=
            kind == Private && !public.is_empty() && is_gone && !is_confirmed_private;
        if kind == Public
            && outcome == Err(OutageCause::Unconfirmed)
            && self.chosen(Public, &public).is_none()
        {
            let is_valid = public.iter().any(|it| self.reports.is_valid(it.1.until_ms));
            found.detail = Some(if is_valid {
                CauseDetail::UnknownToSeeds
            } else {
                CauseDetail::Expired
            });
        }
        found.is_in_use = records.iter().any(|it| self.is_in_use(it.1.digest));
        Some(found)
    }

    /// What a new node would choose from the answers of the nodes that list the repository.
    fn choose(
        &self,
        reference: &Reference,
        private: &[NodeTag<'a>],
        public: &[NodeTag<'a>],
    ) -> TagChoice {
        let answering = private
            .iter()
            .filter(|it| it.0.lists && self.reports.is_valid(it.1.until_ms));
        let is_public = self.is_public
            && (!public.is_empty() || self.withdrawn_at(Public, reference).is_some());
        let public = public
            .iter()
            .filter(|it| it.0.lists && it.0.standing.public_ms > 0);
        let claims = answering
            .map(|it| TagClaim::of_record(it.1.digest, it.1.confirmed_ms, it.1.hides_public))
            .chain(public.map(|it| TagClaim::PublicTag {
                digest: it.1.digest,
                at_ms: it.1.confirmed_ms,
            }))
            .chain(
                self.withdrawn_at(Private, reference)
                    .map(|at_ms| TagClaim::Withdrawn { at_ms }),
            )
            .chain(is_public.then_some(TagClaim::Public));
        choose_tag(claims)
    }

    fn private_tag(
        &self,
        reference: &Reference,
        records: &[NodeTag<'a>],
        public: &[NodeTag<'a>],
    ) -> Option<(Digest, Outcome)> {
        let (last, closed) = (newest(records)?, self.closed());
        let cause = match self.choose(reference, records, public) {
            TagChoice::Confirmed { .. } if let Some(digest) = self.chosen(Private, records) => {
                return Some((digest, self.content(Private, digest)));
            }
            TagChoice::Confirmed { digest, .. } | TagChoice::Named(digest) => {
                return Some((digest, self.content(Private, digest)));
            }
            TagChoice::Withdrawn
                if self.withdrawn_at(Private, reference) >= Some(last.confirmed_ms) =>
            {
                OutageCause::Withdrawn
            }
            TagChoice::Disputed => closed.unwrap_or(OutageCause::Disputed),
            _ if records.iter().all(|it| !it.0.lists) => OutageCause::NotListed,
            TagChoice::Public | TagChoice::Withdrawn | TagChoice::Unknown => {
                closed.unwrap_or(OutageCause::Unconfirmed)
            }
        };
        Some((last.digest, Err(cause)))
    }

    /// The record that a new node would be served while the registry is down.
    fn chosen(&self, kind: StandingKind, records: &[NodeTag<'a>]) -> Option<Digest> {
        let reports = self.reports;
        let answering = records
            .iter()
            .filter(|(node, tag)| reports.is_valid(tag.until_ms) && (kind == Public || node.lists));
        let claims = answering.map(|(node, tag)| {
            let source = if node.is_seed && kind == Public {
                ClaimSource::Seed
            } else {
                ClaimSource::Holder
            };
            RecordClaim::new(source, tag.digest, tag.confirmed_ms)
        });
        let mut evidence = TagEvidence {
            trust: match (
                kind == Public && self.seeds_decide,
                reports.takes_tags_from_mirrors,
            ) {
                (false, _) => HolderTrust::Always,
                (true, true) => HolderTrust::WhileDown,
                (true, false) => HolderTrust::Never,
            },
            records: claims.collect(),
            has_asked_holders: true,
            earlier: Some(Vec::new()),
            // Version 0.5.0 falls back to no earlier image.
            is_down: Some(reports.takes_tags_from_mirrors),
            ..TagEvidence::default()
        };
        loop {
            match evidence.next_step() {
                TagStep::Need(TagNeed::Image(record)) => {
                    let state = match self.content(kind, record.digest) {
                        Err(OutageCause::LayersMissing) => ImageState::Missing,
                        Err(OutageCause::PartNotListed) if kind == Private => ImageState::Missing,
                        Err(OutageCause::Withdrawn) => ImageState::Withdrawn,
                        _ => ImageState::Held,
                    };
                    evidence.images.insert(record.digest, state);
                }
                TagStep::Newest(record) | TagStep::Earlier(record) => return Some(record.digest),
                TagStep::Withdrawn => {
                    return evidence
                        .images
                        .into_iter()
                        .find(|it| it.1 == ImageState::Withdrawn)
                        .map(|it| it.0);
                }
                TagStep::Need(_) | TagStep::Unknown => return None,
            }
        }
    }

    fn public_tag(&self, records: &[NodeTag<'a>]) -> Option<(Digest, Outcome)> {
        let Some(digest) = self.chosen(Public, records) else {
            let may_decline = self.seeds_decide
                && !self.reports.seeds_know_registry
                && records
                    .iter()
                    .any(|it| self.reports.is_valid(it.1.until_ms));
            let cause = if may_decline {
                OutageCause::SeedsMayDecline
            } else {
                OutageCause::Unconfirmed
            };
            return Some((newest(records)?.digest, Err(cause)));
        };
        // A node of version 0.5.0 asks only some holders, and those may all have an older record.
        let may_be_asked = |it: &&NodeTag<'a>| {
            !self.reports.takes_tags_from_mirrors
                && records.len() > MAX_FOUND
                && (it.0.is_seed || !self.seeds_decide)
        };
        let others = BTreeSet::from_iter(records.iter().filter(may_be_asked).map(|it| it.1.digest));
        let outcome = self.content(Public, digest);
        if others
            .into_iter()
            .any(|other| self.content(Public, other).is_err())
        {
            return Some((digest, outcome.and(Err(OutageCause::Unconfirmed))));
        }
        Some((digest, outcome))
    }

    fn by_digest(&self, digest: Digest) -> NameForecast<'a> {
        let kinds = if self.is_public {
            [Imported, Public, Private]
        } else {
            [Imported, Private, Public]
        };
        let mut outcomes = kinds
            .into_iter()
            .filter(|kind| self.has(*kind, digest))
            .map(|kind| (kind, self.content(kind, digest)));
        let first = outcomes
            .next()
            .unwrap_or((Private, Err(OutageCause::LayersMissing)));
        // A public manifest that is served leaves no occasion for the private rules.
        let is_final =
            first.1.is_ok() || first.0 == Public && self.images[&(Public, digest)].is_open;
        let (kind, outcome) = outcomes
            .find(|it| !is_final && it.1.is_ok())
            .unwrap_or(first);
        self.result(Reference::Digest(digest), kind, digest, outcome)
    }

    /// Why no private image of the repository would open on a new node.
    fn closed(&self) -> Option<OutageCause> {
        if self.is_kept_on_node {
            Some(OutageCause::KeptOnNode)
        } else if !self.reports.is_listed_anywhere {
            Some(OutageCause::NotListed)
        } else {
            let is_partly_listed = !self.reports.is_listed_everywhere;
            let unanswered = self.is_never_answered.then_some(OutageCause::Unconfirmed);
            unanswered.or(is_partly_listed.then_some(OutageCause::PartlyListed))
        }
    }

    /// The outcome of a pull by digest under one kind of rules.
    fn content(&self, kind: StandingKind, digest: Digest) -> Outcome {
        let (image, reference) = (self.images.get(&(kind, digest)), Reference::Digest(digest));
        let is_withdrawn = |kind, digest: &Digest| {
            self.withdrawn_at(kind, &Reference::Digest(*digest))
                .is_some()
        };
        let is_outdated =
            kind == Private && self.is_public && self.withdrawn_at(Public, &reference).is_some();
        let closed = self.closed().filter(|_| kind == Private);
        let Some(image) = image else {
            return Err(closed.unwrap_or(OutageCause::LayersMissing));
        };
        let cause = if image.is_blocked {
            OutageCause::Blocked
        } else if kind == Public && !self.is_public
            || is_outdated && !image.is_linked
            || image
                .platforms
                .keys()
                .chain([&digest])
                .any(|it| is_withdrawn(kind, it))
        {
            OutageCause::Withdrawn
        } else if let Some(closed) = closed {
            closed
        } else if !image.is_whole() {
            OutageCause::LayersMissing
        } else if image.is_open
            && image
                .blobs()
                .all(|blob| blob.givers > 0 || kind == Public && blob.is_open)
        {
            let holders = |blob: &MergedBlob| {
                if kind == Public {
                    blob.holders
                } else {
                    blob.givers
                }
            };
            return Ok(image.blobs().map(holders).min().unwrap_or(0));
        } else if kind != Private {
            OutageCause::Unconfirmed
        } else if self
            .reports
            .standings
            .iter()
            .any(|it| it.lists && it.standing.kind == Private)
        {
            OutageCause::PartNotListed
        } else {
            OutageCause::NotListed
        };
        Err(cause)
    }

    fn is_in_use(&self, digest: Digest) -> bool {
        let mut images = [Imported, Private, Public]
            .into_iter()
            .filter_map(|kind| self.images.get(&(kind, digest)));
        images.any(|image| image.is_in_use)
    }

    fn private_detail(&self, digest: Digest, outcome: Outcome) -> Option<CauseDetail> {
        let was_refused = self
            .reports
            .standings
            .iter()
            .any(|it| it.standing.refused_ms > 0);
        let unasked = self.images.get(&(Private, digest)).filter(|it| {
            it.preloaded > 0 && !it.has_link_anywhere && !was_refused && !self.has(Public, digest)
        });
        match unasked {
            Some(image) if image.preloaded == self.reports.mirrors && !image.is_blocked => {
                Some(CauseDetail::Preloaded)
            }
            Some(_) if outcome == Err(OutageCause::NotListed) => Some(CauseDetail::Unasked),
            _ => self.is_never_answered.then_some(CauseDetail::NeverAnswered),
        }
    }

    /// A silent node may hold what is missing, or know of a withdrawal or a newer tag.
    fn result(
        &self,
        reference: Reference,
        kind: StandingKind,
        digest: Digest,
        outcome: Outcome,
    ) -> NameForecast<'a> {
        let reports = self.reports;
        let has_say = match kind {
            Imported => false,
            Public
                if self.seeds_decide
                    && !reports.is_listed_anywhere
                    && reports.standings.iter().any(|it| it.is_seed) =>
            {
                reports.has_silent_seed
            }
            Public | Private => reports.has_silent_node,
        };
        NameForecast {
            name: Some((reports.repository, reference)),
            digest: Some(digest),
            detail: self
                .private_detail(digest, outcome)
                .filter(|_| kind == Private),
            has_seeds: reports.has_seeds,
            is_private: kind == Private || kind == Public && !self.is_public,
            is_in_use: self.is_in_use(digest),
            is_deleted: kind == Public && outcome == Err(OutageCause::Withdrawn),
            outcome: match outcome {
                Ok(_) if has_say => Err(OutageCause::NodesSilent),
                Err(
                    OutageCause::LayersMissing
                    | OutageCause::Unconfirmed
                    | OutageCause::PartNotListed
                    | OutageCause::SeedsMayDecline,
                ) if reports.has_silent_node => Err(OutageCause::NodesSilent),
                outcome => outcome,
            },
        }
    }
}

fn newest<'a>(records: &[NodeTag<'a>]) -> Option<&'a TagStanding> {
    records
        .iter()
        .map(|it| it.1)
        .max_by_key(|tag| (tag.confirmed_ms, tag.digest))
}
