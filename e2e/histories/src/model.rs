//! Follows a history, and says what the cluster owes its clients. Pure.
//!
//! | content | the promise |
//! |---|---|
//! | public | It pulls on every node for as long as the outage lasts, if a responding node holds it. A tag resolves to what the registry last named for a pull. |
//! | listed in `open_in_outage` | The same among the nodes that list it, while its registry is down. Otherwise it is like other private content. |
//! | private | Only a member's login gets its manifest or its own layers, in whatever repository a client asks. A refusal does not show what is held. |
//! | withdrawn | It does not return once a responding member has seen the withdrawal. |
//!
//! The guide has a table of the failures that are not "down". They allow less: a tag needs a seed's record where there are seeds, no
//! earlier image stands in for a missing one, and some end the cover after a day.
//!
//! A node holds every image that its runtime has pulled, except fillers. A name has no expectation if the promises allow both
//! outcomes. The model knows only what clients and operators can see, and nothing of owners, records or probes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::event::{
    Access, AgingEvent, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnRepository, DrawnTag,
    HUB, ImageKind, Login, Member, Opening, Outage, OutageKind, REGISTRIES, RuntimeKind, Topology,
    Withdrawal,
};

pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// The longest time between two renewals of a name, while its registry works.
pub(super) const RENEWED_WITHIN: Duration = HOUR.saturating_mul(7);
/// The shortest cover of the failures that end it after a day.
pub(super) const LIMITED_COVER: Duration = HOUR.saturating_mul(17);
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
    /// The repositories of the images that a runtime has pulled without its mirror.
    before_install: BTreeSet<DrawnRepository>,
    /// The pulls that all seeds have had a part in, since they last lost a store.
    through_seeds: BTreeSet<DrawnName>,
    /// The tags of which the seeds may have an earlier record, or none: they have missed a pull, or lost a store.
    unknown_to_seeds: BTreeSet<DrawnTag>,
    /// The tags that had moved on when a seed lost its store. The registry cannot confirm their holders' records, so the seed's
    /// new record outranks no node's own.
    unconfirmed_at_seeds: BTreeSet<DrawnTag>,
    /// When the first outage began. No history has a registry return for longer than a minute.
    failing_since: Option<Duration>,
    withdrawals: Vec<KnownWithdrawal>,
    /// A node needs two repositories to see that a registry refuses everyone. A jump of the clock or an expired certificate cuts
    /// its connections, so the node then renews its names with only its own knowledge. Likewise, a node needs one manifest to see
    /// that Harbor has lost its database.
    taken_for_withdrawn: BTreeSet<DrawnRepository>,
    /// The pulls of rollouts, whether or not they have ended.
    begun_pulls: Vec<(DrawnNode, DrawnName)>,
}

#[derive(Debug)]
struct KnownWithdrawal {
    withdrawal: Withdrawal,
    at: Duration,
    /// It counts without a witness, since no node had the name, or all have renewed it since.
    is_common_knowledge: bool,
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
            before_install: BTreeSet::new(),
            through_seeds: BTreeSet::new(),
            unknown_to_seeds: BTreeSet::new(),
            unconfirmed_at_seeds: BTreeSet::new(),
            failing_since: None,
            withdrawals: Vec::new(),
            taken_for_withdrawn: BTreeSet::new(),
            begun_pulls: Vec::new(),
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
                    self.before_install.insert(image.repository());
                }
            }
            AgingEvent::Leave(node) => self.nodes.retain(|other| *other != node),
            AgingEvent::ReplaceSeed {
                keeps_store: false, ..
            } => {
                self.through_seeds.clear();
                let moved = self
                    .pushed
                    .values()
                    .filter(|it| self.last_named(it.tag) != Some(**it));
                let moved = Vec::from_iter(moved.map(|it| it.tag));
                self.unconfirmed_at_seeds.extend(moved);
                if self.failing_since.is_some() {
                    self.unknown_to_seeds.extend(self.named.keys());
                }
            }
            AgingEvent::Disturb(member, how) => {
                self.disturbed.insert(member, how);
                if let (Member::Mirror(node), Disturbance::Expired) = (member, how) {
                    self.renew_alone(node);
                }
            }
            AgingEvent::Recover(member) => {
                self.disturbed.remove(&member);
                if self.failing_since.is_none() {
                    self.unknown_to_seeds.clear();
                }
            }
            AgingEvent::Pull(node, name, _) => self.pull(node, name),
            AgingEvent::RefusedPull(node, name, login) => {
                // The refusal of a client without access says nothing about a private name.
                if name.repository().access == Access::Public || login == Login::Member {
                    self.witness(node, name);
                }
            }
            AgingEvent::RolloutIntoOutage {
                ref nodes,
                image,
                outage,
                ..
            } => {
                self.begun_pulls
                    .extend(nodes.iter().map(|it| (*it, image.by_tag())));
                self.name(image);
                self.fail(outage);
            }
            AgingEvent::OutageBegins(outage) => self.fail(outage),
            AgingEvent::OutageEnds => self.outage = None,
            AgingEvent::TimePasses(time) => {
                self.time += time;
                for node in self.nodes.clone() {
                    self.renew_alone(node);
                }
                if time >= RENEWED_WITHIN && self.outage.is_none() {
                    self.renew();
                }
            }
            AgingEvent::Restart(_)
            | AgingEvent::RestartScheduler
            | AgingEvent::LoseManager(_)
            | AgingEvent::CheckAlone(_)
            | AgingEvent::ReplaceSeed { .. }
            | AgingEvent::StoreOverflows(_)
            | AgingEvent::Forecast(_) => {}
            AgingEvent::Check(_) => self.ask_without_known_manifest(),
        }
    }

    /// While every holder of a registry's images is cut off, no probe knows a manifest, and each finds the registry healthy.
    /// Harbor's empty challenge is then a deletion.
    fn ask_without_known_manifest(&mut self) {
        let pulled = self.pulls.iter().map(|(_, name)| name.repository());
        let deleted = Vec::from_iter(pulled.filter(|it| {
            self.failure(*it) == Some(OutageKind::DatabaseFails)
                && it.access == Access::Public
                && !self.disturbed.is_empty()
                && self.known_projects(it.registry, true) == 0
        }));
        self.taken_for_withdrawn.extend(deleted);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failing_since.is_some()
    }

    fn fail(&mut self, outage: Outage) {
        self.outage = Some(outage);
        self.failing_since.get_or_insert(self.time);
    }

    fn pull(&mut self, node: DrawnNode, name: DrawnName) {
        let is_heard = |seed: &Member| self.responds(*seed) && self.responds(Member::Mirror(node));
        if !self.seeds.iter().all(is_heard) {
            self.unknown_to_seeds.insert(name.image.tag);
        }
        if !name.is_digest && self.outage.is_none() {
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
        self.unconfirmed_at_seeds.remove(&image.tag);
        let named = self.named.entry(image.tag).or_default();
        if !named.contains(&image) {
            named.push(image);
        }
    }

    fn withdraw(&mut self, withdrawal: Withdrawal) {
        let mut known = KnownWithdrawal {
            withdrawal,
            at: self.time,
            is_common_knowledge: false,
            witnesses: BTreeSet::new(),
        };
        known.is_common_knowledge = !self.pulls.iter().any(|(_, name)| known.covers(*name));
        self.withdrawals.push(known);
    }

    /// Nodes renew only the public names that they hold, so only a client's pull sees that another one is deleted.
    fn renew(&mut self) {
        for known in &mut self.withdrawals {
            let mut covered = self.pulls.iter().filter(|(_, name)| known.covers(*name));
            let is_held = covered.any(|(node, name)| {
                self.nodes.contains(node)
                    || !self.seeds.is_empty()
                        && self.through_seeds.contains(name)
                        && !self.before_install.contains(&name.repository())
            });
            known.is_common_knowledge |= self.disturbed.is_empty()
                && is_held
                && match known.withdrawal {
                    Withdrawal::DeleteTag(tag) => tag.repository.access == Access::Public,
                    Withdrawal::MakePrivate(_) => true,
                    // No node may hold the image under a current name.
                    Withdrawal::DeleteImage(_) => false,
                };
        }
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

    pub(super) fn is_deleted(&self, image: DrawnImage) -> bool {
        let deletes = |known: &KnownWithdrawal| matches!(known.withdrawal, Withdrawal::DeleteImage(it) if it == image);
        self.withdrawals.iter().any(deletes)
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

    /// Whether `open_in_outage` may open the repository to such a client of the node now.
    fn is_opened(&self, node: DrawnNode, repository: DrawnRepository, login: Login) -> bool {
        let opens =
            |it: OutageKind| it.is_down() && (login == Login::Member || !it.checks_access());
        repository.access == Access::Listed
            && self.lists(node)
            && self.failure(repository).is_some_and(opens)
    }

    /// The projects of a registry of which undisturbed nodes give out an image, with or without the listed ones.
    pub(super) fn known_projects(&self, registry: &str, with_listed: bool) -> usize {
        let pulled = self.pulls.iter().map(|(_, name)| *name).filter(|name| {
            let repository = name.repository();
            repository.registry == registry
                && (repository.access == Access::Public
                    || with_listed && repository.access == Access::Listed)
                && name.image.kind == ImageKind::Ordinary
                && !self.is_withdrawn(*name)
                && !self.taken_for_withdrawn.contains(&repository)
                && self
                    .givers(*name)
                    .iter()
                    .any(|it| !self.disturbed.contains_key(&Member::Mirror(*it)))
        });
        BTreeSet::from_iter(pulled.map(DrawnName::repository)).len()
    }

    /// Whether the repository's held images are promised in this outage, by now.
    fn is_covered(&self, repository: DrawnRepository) -> bool {
        let is_public = repository.access == Access::Public;
        let is_first_day = self
            .failing_since
            .is_some_and(|it| self.time < it + LIMITED_COVER);
        match self.failure(repository) {
            None => false,
            _ if self.taken_for_withdrawn.contains(&repository) => false,
            Some(OutageKind::RefusesEveryone | OutageKind::UntrustedCertificate) => is_first_day,
            Some(OutageKind::RefusesAddresses) => is_first_day || repository.registry != HUB,
            Some(OutageKind::DatabaseFails) => {
                is_public && is_first_day || self.known_projects(repository.registry, true) >= 2
            }
            // Only a public manifest gets past the check of access without credentials.
            Some(OutageKind::StorageFails | OutageKind::StorageHangs) => {
                is_public || self.known_projects(repository.registry, false) >= 1
            }
            Some(_) => true,
        }
    }

    /// A node without peers renews its names. Only one of the registries ever refuses everyone.
    fn renew_alone(&mut self, node: DrawnNode) {
        let pulled = self.pulls.iter().filter(|(by, _)| *by == node);
        let refused = pulled.map(|(_, name)| name.repository()).filter(|it| {
            self.failure(*it) == Some(OutageKind::RefusesEveryone) && !self.is_private(*it)
        });
        let refused = BTreeSet::from_iter(refused);
        if refused.len() == 1 {
            self.taken_for_withdrawn.extend(refused);
            // The other nodes hear of that, and may be left with one repository too.
            if self.known_projects(HUB, false) < 2 {
                let all = self.pushed.keys().map(|it| it.repository);
                let public = all.filter(|it| it.registry == HUB && it.access == Access::Public);
                self.taken_for_withdrawn.extend(public);
            }
        }
    }

    /// Whether the repository has always been private, and is not opened on the node now.
    pub(super) fn is_closed(&self, node: DrawnNode, repository: DrawnRepository) -> bool {
        repository.access != Access::Public && !self.is_opened(node, repository, Login::Anonymous)
    }

    /// The listed images of a registry that still checks access.
    pub(super) fn served_only_to_members(
        &self,
        node: DrawnNode,
    ) -> Vec<(DrawnName, Vec<DrawnImage>)> {
        let all = self.expectations(node, Login::Member).into_iter();
        all.filter_map(|(name, expectation)| match expectation {
            Expectation::Served(images) if self.is_closed(node, name.repository()) => {
                Some((name, images))
            }
            _ => None,
        })
        .collect()
    }

    /// The public names that a node serves without any peer in an outage, since it has pulled them.
    pub(super) fn served_alone(&self, node: DrawnNode) -> Vec<(DrawnName, Vec<DrawnImage>)> {
        let pulled = self.pulls.iter().filter(|(by, _)| *by == node);
        let served = pulled.map(|(_, name)| *name).filter(|name| {
            let repository = name.repository();
            // The node alone may know too few projects to tell a missing database from a deletion.
            let is_plain = |it: OutageKind| it.is_down() && it != OutageKind::DatabaseFails;
            repository.access == Access::Public
                && name.image.kind == ImageKind::Ordinary
                && self.failure(repository).is_some_and(is_plain)
                && self.is_current(*name)
                && !self.is_withdrawn(*name)
                && !self.taken_for_withdrawn.contains(&repository)
        });
        Vec::from_iter(
            BTreeSet::from_iter(served)
                .into_iter()
                .map(|it| (it, vec![it.image])),
        )
    }

    /// What such a client gets from the node without the registry's consent.
    pub(super) fn expectations(
        &self,
        node: DrawnNode,
        login: Login,
    ) -> Vec<(DrawnName, Expectation)> {
        let pulled = self.pulls.iter().map(|(_, name)| *name);
        let named = self.named.values().flatten().map(|image| image.by_tag());
        let names = pulled
            .flat_map(|it| [it, it.image.by_digest()])
            .chain(named);
        let expected = |name| Some((name, self.expectation(node, name, login)?));
        BTreeSet::from_iter(names)
            .into_iter()
            .filter_map(expected)
            .collect()
    }

    fn expectation(&self, node: DrawnNode, name: DrawnName, login: Login) -> Option<Expectation> {
        let repository = name.repository();
        if repository.access != Access::Public {
            let mut pulls = self.pulls.iter().chain(&self.begun_pulls);
            let was_ever_listed =
                pulls.any(|(by, it)| it.image.tag == name.image.tag && self.lists(*by));
            let is_open = self.is_opened(node, repository, login)
                && (was_ever_listed || !self.is_pulled(name));
            if !is_open {
                return Some(Expectation::Withheld);
            }
        }
        if self.is_withdrawn(name) {
            return self
                .is_withdrawal_known(name)
                .then_some(Expectation::Withheld);
        }
        let is_covered = self.is_covered(repository) && name.image.kind == ImageKind::Ordinary;
        if !is_covered || !self.is_current(name) {
            return None;
        }
        let is_held = |name| !self.is_withdrawn(name) && !self.givers(name).is_empty();
        let any = if name.is_digest {
            vec![name.image]
        } else {
            self.named(name.image.tag).to_vec()
        };
        let is_down = self.failure(repository).is_some_and(OutageKind::is_down);
        let is_unknown_to_seeds = !name.is_digest
            && repository.access == Access::Public
            && self.unknown_to_seeds.contains(&name.image.tag);
        if is_unknown_to_seeds && !is_down {
            return None;
        }
        if is_held(name) {
            let mut allowed = any;
            let is_unconfirmed = repository.access == Access::Public
                && self.unconfirmed_at_seeds.contains(&name.image.tag);
            allowed.retain(|it| {
                *it == name.image
                    || is_unknown_to_seeds
                    || self.may_pass_for(*it, name.image)
                    || is_unconfirmed && self.holders(it.by_tag()).contains(&node)
            });
            return Some(Expectation::Served(allowed));
        }
        if is_down && !name.is_digest && any.iter().any(|it| is_held(it.by_tag())) {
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
            Disturbance::Frozen | Disturbance::Partitioned | Disturbance::Expired => false,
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
        covering.any(|known| known.is_common_knowledge || known.witnesses.iter().any(can_tell))
    }

    /// Whether all images with this base layer are closed to the node's clients without access, and always were private.
    pub(super) fn has_closed_base(&self, node: DrawnNode, image: DrawnImage) -> bool {
        let mut sharing = self.images.iter().filter(|it| it.base == image.base);
        sharing.all(|it| it.kind != ImageKind::Ordinary || self.is_closed(node, it.repository()))
    }

    /// The most `HEAD`s for manifests that the next round of renewals may send. A missing repository has no limit.
    pub(super) fn renewal_limits(&self) -> BTreeMap<DrawnRepository, usize> {
        let mut limits = BTreeMap::from_iter(self.pushed.keys().map(|tag| (tag.repository, 0)));
        // A tag that has moved may stand for the newer image, or for the earlier one that the node holds.
        let heads =
            |name: &DrawnName| HEADS_PER_NAME + usize::from(self.named(name.image.tag).len() > 1);
        // A holder asks for itself unless a seed gives it a recent answer. A seed that has just restarted may give none.
        let pulls = BTreeSet::from_iter(self.pulls.iter().chain(&self.begun_pulls).copied());
        let of_holders = pulls.iter().filter(|(node, _)| self.nodes.contains(node));
        for (_, name) in of_holders {
            *limits.entry(name.repository()).or_default() += heads(name);
        }
        for name in BTreeSet::from_iter(pulls.iter().map(|(_, name)| *name)) {
            *limits.entry(name.repository()).or_default() += heads(&name) * self.seeds.len();
        }
        // The first refusal of a name has the owners check it again, which is no renewal.
        let answered_until = self.failing_since.unwrap_or(self.time);
        for known in self
            .withdrawals
            .iter()
            .filter(|it| answered_until < it.at + RENEWED_WITHIN)
        {
            for (_, name) in pulls.iter().filter(|(_, name)| known.covers(*name)) {
                limits.remove(&name.repository());
            }
        }
        // A node asks only whether a private repository from before its install has turned public.
        for (repository, limit) in &mut limits {
            if repository.access != Access::Public {
                *limit = usize::from(self.before_install.contains(repository));
            }
        }
        limits.retain(|it, _| it.access == Access::Public || self.failing_since.is_none());
        limits
    }
}

fn includes(pulled: DrawnName, name: DrawnName) -> bool {
    pulled == name || pulled.image.by_digest() == name
}
