//! Follows a history, and says what the cluster owes its clients. Pure.
//!
//! | content | the promise |
//! |---|---|
//! | public | In an outage it pulls on every node, if a responding node holds it. A tag resolves to what the registry last named for a pull. |
//! | listed in `open_in_outage` | The same among the nodes that list it, while its registry is down. Otherwise it is like other private content. |
//! | private | Only a member's login gets its manifest or its own layers, in whatever repository a client asks. A refusal does not show what is held. |
//! | withdrawn | It does not return once a responding member has seen the withdrawal. |
//!
//! A node holds every image that its runtime has pulled, except fillers. A name has no expectation if the promises allow both
//! outcomes. The model knows only what clients and operators can see, and nothing of owners, records or probes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::event::{
    Access, AgingEvent, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnRepository, DrawnTag,
    ImageKind, Login, Member, Opening, Outage, OutageKind, REGISTRIES, RuntimeKind, Topology,
    Withdrawal,
};

pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// The longest time between two renewals of a name, while its registry works.
pub(super) const RENEWED_WITHIN: Duration = HOUR.saturating_mul(7);
/// A name that no node renews is forgotten after this time.
const FORGOTTEN_AFTER: Duration = HOUR.saturating_mul(25);
/// A node that has one answer for a public tag waits this long for a newer one.
const NEWER_WITHIN: Duration = Duration::from_secs(1);
const HEADS_PER_NAME: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expectation {
    /// It pulls, as one of these images.
    Served(Vec<DrawnImage>),
    /// No responding mirror has pulled the image. It pulls if one of these seeds has all of its blobs.
    ServedIfStored(Vec<Member>),
    Withheld,
}

#[derive(Debug)]
pub(super) struct ClusterModel {
    pub(super) seeds: Vec<Member>,
    opening: Opening,
    pub(super) outage: Option<Outage>,
    /// The sum of all [`AgingEvent::TimePasses`].
    time: Duration,
    pub(super) nodes: Vec<DrawnNode>,
    pub(super) disturbed: BTreeMap<Member, Disturbance>,
    /// The last push to each tag.
    pub(super) pushed: BTreeMap<DrawnTag, DrawnImage>,
    images: Vec<DrawnImage>,
    /// The images that the registry has named for pulls of each tag, in order.
    named: BTreeMap<DrawnTag, Vec<DrawnImage>>,
    /// By [`Self::time`], so pulls without a pause between them have the same.
    first_named_at: BTreeMap<DrawnImage, Duration>,
    last_named_at: BTreeMap<DrawnImage, Duration>,
    /// Every pull that has succeeded, in order.
    pub(super) pulls: Vec<(DrawnNode, DrawnName)>,
    /// The pulls that all seeds have had a part in, since they last lost a store.
    through_seeds: BTreeSet<DrawnName>,
    withdrawals: Vec<KnownWithdrawal>,
}

#[derive(Debug)]
struct KnownWithdrawal {
    withdrawal: Withdrawal,
    at: Duration,
    /// From this time on it counts without a witness.
    counts_at: Option<Duration>,
    /// The nodes whose pull or renewal the registry has refused, while all members were reachable.
    witnesses: BTreeSet<DrawnNode>,
}

impl KnownWithdrawal {
    fn covers(&self, name: DrawnName) -> bool {
        match self.withdrawal {
            Withdrawal::DeleteTag(tag) => !name.is_digest && name.image.tag == tag,
            Withdrawal::DeleteImage(image) => name.image == image,
            Withdrawal::MakePrivate(repository) => name.repository() == repository,
        }
    }
}

impl ClusterModel {
    pub(super) fn new(topology: Topology, opening: Opening) -> Self {
        Self {
            seeds: topology.seeds(),
            opening,
            outage: None,
            time: Duration::ZERO,
            nodes: Vec::new(),
            disturbed: BTreeMap::new(),
            pushed: BTreeMap::new(),
            images: Vec::new(),
            named: BTreeMap::new(),
            first_named_at: BTreeMap::new(),
            last_named_at: BTreeMap::new(),
            pulls: Vec::new(),
            through_seeds: BTreeSet::new(),
            withdrawals: Vec::new(),
        }
    }

    /// The pulls of a rollout may fail. Those that succeed are applied after it.
    pub(super) fn apply(&mut self, event: &AgingEvent) {
        match *event {
            AgingEvent::Push(image) => {
                self.pushed.insert(image.tag, image);
                self.images.push(image);
            }
            AgingEvent::Withdraw(withdrawal) => self.withdraw(withdrawal),
            AgingEvent::Join(node, ref images) => {
                self.nodes.push(node);
                for image in images {
                    self.pull(node, image.by_tag());
                }
            }
            AgingEvent::Leave(node) => self.nodes.retain(|other| *other != node),
            AgingEvent::ReplaceSeed {
                keeps_store: false, ..
            } => self.through_seeds.clear(),
            AgingEvent::Disturb(member, how) => drop(self.disturbed.insert(member, how)),
            AgingEvent::Recover(member) => drop(self.disturbed.remove(&member)),
            AgingEvent::Pull(node, name, _) => self.pull(node, name),
            AgingEvent::RefusedPull(node, name, login) => {
                // The refusal of a client without access says nothing about a private name.
                if name.repository().access == Access::Public || login == Login::Member {
                    self.witness(node, name);
                }
            }
            AgingEvent::RolloutIntoOutage { image, outage, .. } => {
                self.name(image);
                self.outage = Some(outage);
            }
            AgingEvent::OutageBegins(outage) => self.outage = Some(outage),
            AgingEvent::OutageEnds => self.outage = None,
            AgingEvent::TimePasses(time) => {
                self.time += time;
                if time >= RENEWED_WITHIN && self.outage.is_none() {
                    self.renew();
                }
            }
            AgingEvent::Restart(_)
            | AgingEvent::RestartScheduler
            | AgingEvent::ReplaceSeed { .. }
            | AgingEvent::StoreOverflows(_)
            | AgingEvent::Forecast(_)
            | AgingEvent::Check(_) => {}
        }
    }

    fn pull(&mut self, node: DrawnNode, name: DrawnName) {
        if !name.is_digest {
            self.name(name.image);
        }
        self.pulls.push((node, name));
        if self.disturbed.is_empty() {
            self.through_seeds.insert(name);
        }
    }

    fn name(&mut self, image: DrawnImage) {
        self.first_named_at.entry(image).or_insert(self.time);
        self.last_named_at.insert(image, self.time);
        let named = self.named.entry(image.tag).or_default();
        if !named.contains(&image) {
            named.push(image);
        }
    }

    fn withdraw(&mut self, withdrawal: Withdrawal) {
        let mut known = KnownWithdrawal {
            withdrawal,
            at: self.time,
            counts_at: Some(self.time + FORGOTTEN_AFTER),
            witnesses: BTreeSet::new(),
        };
        let covered = self.pulls.iter().find(|(_, name)| known.covers(*name));
        match covered {
            None => known.counts_at = Some(self.time),
            // Other names may keep the repository public, and with it the digest. Private names do not expire.
            Some((_, name))
                if matches!(withdrawal, Withdrawal::DeleteImage(_))
                    || name.repository().access != Access::Public =>
            {
                known.counts_at = None;
            }
            Some(_) => {}
        }
        self.withdrawals.push(known);
    }

    /// Nodes renew only public names, so only a client's pull sees that a private one is deleted.
    fn renew(&mut self) {
        for (node, name) in self.pulls.clone() {
            let is_public = name.repository().access == Access::Public;
            if is_public && self.nodes.contains(&node) && self.is_current(name) {
                self.witness(node, name);
            }
        }
    }

    fn witness(&mut self, node: DrawnNode, name: DrawnName) {
        if self.disturbed.is_empty() {
            for known in self.withdrawals.iter_mut().filter(|it| it.covers(name)) {
                known.witnesses.insert(node);
            }
        }
    }

    /// The image that the registry last named for a pull of the tag.
    pub(super) fn last_named(&self, tag: DrawnTag) -> Option<DrawnImage> {
        self.named(tag).last().copied()
    }

    /// The images that the registry has named for pulls of the tag, in order.
    pub(super) fn named(&self, tag: DrawnTag) -> &[DrawnImage] {
        self.named.get(&tag).map_or(&[], Vec::as_slice)
    }

    /// Whether no later pull has replaced the image under this name.
    fn is_current(&self, name: DrawnName) -> bool {
        name.is_digest || self.last_named(name.image.tag) == Some(name.image)
    }

    pub(super) fn is_withdrawn(&self, name: DrawnName) -> bool {
        self.withdrawals.iter().any(|known| known.covers(name))
    }

    pub(super) fn is_private(&self, repository: DrawnRepository) -> bool {
        let made_private = |known: &KnownWithdrawal| matches!(known.withdrawal, Withdrawal::MakePrivate(it) if it == repository);
        repository.access != Access::Public || self.withdrawals.iter().any(made_private)
    }

    /// A slow member responds within the timeouts for a first answer.
    pub(super) fn responds(&self, member: Member) -> bool {
        matches!(
            self.disturbed.get(&member),
            None | Some(Disturbance::Slow(_))
        )
    }

    fn lists(&self, node: DrawnNode) -> bool {
        self.opening.covers(Member::Mirror(node))
    }

    /// The responding nodes that have pulled the image by this name. Any pull of an image counts for its digest.
    pub(super) fn holders(&self, name: DrawnName) -> Vec<DrawnNode> {
        let has_pulled = |node| {
            let mut pulls = self.pulls.iter();
            pulls.any(|(by, it)| *by == node && includes(*it, name))
        };
        let nodes = self.nodes.iter().copied();
        let nodes = nodes.filter(|it| self.responds(Member::Mirror(*it)) && has_pulled(*it));
        nodes.collect()
    }

    /// The holders that are to give the image out in an outage.
    pub(super) fn givers(&self, name: DrawnName) -> Vec<DrawnNode> {
        let mut holders = self.holders(name);
        if name.repository().access != Access::Public {
            // A small store evicts the private layers that its runtime has discarded.
            holders.retain(|it| self.lists(*it) && it.runtime != RuntimeKind::DiscardingContainerd);
            // A holder first waits five seconds for a hanging registry, so a stall takes it past the six of its own timeout.
            if self
                .failure(name.repository())
                .is_some_and(OutageKind::hangs)
            {
                holders.retain(|it| !self.disturbed.contains_key(&Member::Mirror(*it)));
            }
        }
        holders
    }

    pub(super) fn failure(&self, repository: DrawnRepository) -> Option<OutageKind> {
        let position = REGISTRIES
            .iter()
            .position(|it| *it == repository.registry)?;
        Some(self.outage?[position])
    }

    /// Whether `open_in_outage` opens the repository to all clients of the node now.
    fn is_opened(&self, node: DrawnNode, repository: DrawnRepository) -> bool {
        repository.access == Access::Listed
            && self.lists(node)
            && self.failure(repository).is_some_and(OutageKind::is_down)
    }

    /// Whether the repository has always been private, and is not opened on the node now.
    pub(super) fn is_closed(&self, node: DrawnNode, repository: DrawnRepository) -> bool {
        repository.access != Access::Public && !self.is_opened(node, repository)
    }

    /// What a client without access gets from the node.
    pub(super) fn expectations(&self, node: DrawnNode) -> Vec<(DrawnName, Expectation)> {
        let pulled = self.pulls.iter().map(|(_, name)| *name);
        let named = self.named.values().flatten().map(|image| image.by_tag());
        let names = pulled
            .flat_map(|it| [it, it.image.by_digest()])
            .chain(named);
        let expected = |name| Some((name, self.expectation(node, name)?));
        BTreeSet::from_iter(names)
            .into_iter()
            .filter_map(expected)
            .collect()
    }

    fn expectation(&self, node: DrawnNode, name: DrawnName) -> Option<Expectation> {
        let repository = name.repository();
        if repository.access != Access::Public {
            let mut pulls = self.pulls.iter();
            let was_ever_listed =
                pulls.any(|(by, it)| it.image.tag == name.image.tag && self.lists(*by));
            let is_open =
                self.is_opened(node, repository) && (was_ever_listed || !self.is_pulled(name));
            if !is_open {
                return Some(Expectation::Withheld);
            }
        }
        if self.is_withdrawn(name) {
            return self
                .is_withdrawal_known(name)
                .then_some(Expectation::Withheld);
        }
        let is_covered = self.outage.is_some() && name.image.kind == ImageKind::Ordinary;
        if !is_covered || !self.is_current(name) {
            return None;
        }
        let is_held = |name| !self.is_withdrawn(name) && !self.givers(name).is_empty();
        let any = if name.is_digest {
            vec![name.image]
        } else {
            self.named(name.image.tag).to_vec()
        };
        if is_held(name) {
            let mut allowed = any;
            allowed.retain(|it| *it == name.image || self.may_pass_for(*it, name.image));
            return Some(Expectation::Served(allowed));
        }
        if !name.is_digest && any.iter().any(|it| is_held(it.by_tag())) {
            return Some(Expectation::Served(any));
        }
        let is_at_seeds = repository.access == Access::Public
            && self.disturbed.is_empty()
            && self.through_seeds.iter().any(|it| includes(*it, name));
        is_at_seeds.then(|| Expectation::ServedIfStored(self.seeds.clone()))
    }

    /// Whether a slow member excuses an earlier image of a tag. Nodes order two pulls only as exactly as a response is timely,
    /// and wait only briefly for a newer public image.
    fn may_pass_for(&self, earlier: DrawnImage, latest: DrawnImage) -> bool {
        let are_close = self.last_named_at.get(&earlier) == self.first_named_at.get(&latest);
        let is_public = latest.repository().access == Access::Public;
        self.disturbed.values().any(|how| match *how {
            Disturbance::Slow(stall) => are_close || is_public && stall >= NEWER_WITHIN,
            Disturbance::Frozen | Disturbance::Partitioned => false,
        })
    }

    fn is_pulled(&self, name: DrawnName) -> bool {
        self.pulls.iter().any(|(_, it)| it.image == name.image)
    }

    fn is_withdrawal_known(&self, name: DrawnName) -> bool {
        let is_public = name.repository().access == Access::Public;
        let can_tell = |node: &DrawnNode| {
            self.nodes.contains(node)
                && self.disturbed.is_empty()
                && (is_public || self.lists(*node))
        };
        let mut covering = self.withdrawals.iter().filter(|it| it.covers(name));
        covering.any(|known| {
            known.counts_at.is_some_and(|at| at <= self.time)
                || known.witnesses.iter().any(can_tell)
        })
    }

    /// Whether all images with this base layer are closed to the node's clients without access, and always were private.
    pub(super) fn has_closed_base(&self, node: DrawnNode, image: DrawnImage) -> bool {
        let mut sharing = self.images.iter().filter(|it| it.base == image.base);
        sharing.all(|it| it.kind != ImageKind::Ordinary || self.is_closed(node, it.repository()))
    }

    /// The most `HEAD`s for manifests that the next round of renewals may send. A missing repository has no limit.
    pub(super) fn renewal_limits(&self) -> BTreeMap<DrawnRepository, usize> {
        let mut limits = BTreeMap::from_iter(self.pushed.keys().map(|tag| (tag.repository, 0)));
        // A holder asks for itself unless a seed gives it a recent answer. A seed that has just restarted may give none.
        let pulls = BTreeSet::from_iter(self.pulls.iter().copied());
        let of_holders = pulls.iter().filter(|(node, _)| self.nodes.contains(node));
        for (_, name) in of_holders {
            *limits.entry(name.repository()).or_default() += HEADS_PER_NAME;
        }
        for name in BTreeSet::from_iter(pulls.iter().map(|(_, name)| *name)) {
            *limits.entry(name.repository()).or_default() += HEADS_PER_NAME * self.seeds.len();
        }
        // The first refusal of a name has the owners check it again, which is no renewal.
        for known in self
            .withdrawals
            .iter()
            .filter(|it| self.time < it.at + RENEWED_WITHIN)
        {
            for (_, name) in pulls.iter().filter(|(_, name)| known.covers(*name)) {
                limits.remove(&name.repository());
            }
        }
        // A mirror asks whether containerd's private images have turned public.
        limits.retain(|repository, _| repository.access == Access::Public);
        limits
    }
}

fn includes(pulled: DrawnName, name: DrawnName) -> bool {
    pulled == name || pulled.image.by_digest() == name
}
