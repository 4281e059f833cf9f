//! Follows a history, and says what the cluster owes its clients. Pure.
//!
//! > While the registry works, a pull gets what a direct pull would get. Once it has stayed down,
//! > containerd gets the newest image that the cluster has pulled under that name.
//!
//! The model knows only what clients and operators can see. The promise has two exceptions, which
//! are the first two of these limits. Each limit is applied in one place, which cites its number:
//!
//! 1. A registry that is slower than 25 seconds counts as down.
//! 2. Where no mirror reaches a registry, the runtime's refusal there looks like an outage.
//! 3. A private image needs `open_in_outage` on the node that pulls it and on one that holds it,
//!    and both must find the registry down. Otherwise a credential keeps only the digests that the
//!    registry has resolved for it in the last hour.
//! 4. A public tag that only one other mirror knows fails.
//! 5. A tag never steps back, so a pull fails if no node can deliver the last image.
//! 6. One node can withhold a tag: one that lies, or one that is cut off and takes a listed tag for
//!    moved. A liar can also withhold a digest, once no seed has been able to ask the registry. If
//!    no member has a route, the runtime pulls a withheld tag directly, and the cluster may miss
//!    that the tag has moved.
//! 7. A failure that looks like a deliberate refusal is covered for a day.
//! 8. Docker gets a held tag only with `--held-tags`, and does not come back for one from a
//!    registry that hangs. For a registry without its own directory, containerd needs a second
//!    attempt.
//! 9. An image that containerd has pulled past a stopped mirror blocks older ones, and is served
//!    once the registry has confirmed it. The cluster knows nothing of Docker's.
//!
//! A pull or a withdrawal counts while a reachable member knows of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::event::{
    Access, AgingEvent, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnPull, DrawnRepository,
    DrawnTag, HUB, ImageKind, Login, Member, Opening, Outage, OutageKind, REGISTRIES, RuntimeKind,
    RuntimeSetup, Topology, Withdrawal,
};

pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// The longest time between two renewals of a name, while its registry works.
pub(super) const RENEWED_WITHIN: Duration = HOUR.saturating_mul(7);
/// The day of limit 7 begins with the last renewal.
pub(super) const LIMITED_COVER: Duration = HOUR.saturating_mul(17);
const SLOWEST_REGISTRY: Duration = Duration::from_secs(25);
/// A held tag waits for 15 seconds of failure, or for a hang's 25.
const HELD_TAG_WITHIN: Duration = Duration::from_secs(27);
/// Before it challenges the runtime, a mirror may look a digest up anonymously.
const HANGING_DIGEST_WITHIN: Duration = Duration::from_secs(30);
/// The mirror's quick retries, without any wait for the failure to last.
const WITHOUT_WAIT: Duration = Duration::from_secs(10);

/// What one pull may get.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Promise {
    /// The name resolves to no other image, even if the pull then fails.
    pub(super) allowed: Vec<DrawnImage>,
    pub(super) must_succeed: bool,
    /// The kubelet's first attempt may fail, if the registry has no directory yet.
    pub(super) may_take_two_attempts: bool,
    /// For the name, in a pull that must succeed.
    pub(super) resolves_within: Option<Duration>,
}

/// How a pull has ended.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PullOutcome {
    pub(super) resolved: Option<DrawnImage>,
    /// The runtime has the whole image, and has got no part of it past its mirror.
    pub(super) is_held: bool,
}

#[derive(Debug)]
pub(super) struct ClusterModel {
    pub(super) seeds: Vec<Member>,
    pub(super) nodes: Vec<DrawnNode>,
    pub(super) disturbed: BTreeMap<Member, Disturbance>,
    opening: Opening,
    /// The registry about which a mirror lies.
    pub(super) lied_about: Option<&'static str>,
    /// Since the first lie, there has been a time at which all seeds were disturbed, or the
    /// registry refused the seeds' addresses.
    has_lie_met_no_seed: bool,
    pub(super) outage: Option<Outage>,
    /// The sum of all [`AgingEvent::TimePasses`].
    time: Duration,
    /// When the first outage began. No history has a registry return for longer than a minute.
    pub(super) failing_since: Option<Duration>,
    /// The last push to each tag.
    pub(super) pushed: BTreeMap<DrawnTag, DrawnImage>,
    images: Vec<DrawnImage>,
    /// Each withdrawal at a registry, with the members that have seen it.
    withdrawals: Vec<(Withdrawal, BTreeSet<Member>)>,
    /// The images that the registry has resolved each name to, the latest last.
    pub(super) pulled: BTreeMap<DrawnName, Vec<PulledImage>>,
    pub(super) held: BTreeSet<(Member, DrawnImage)>,
    /// The private images that a node with `open_in_outage` has pulled.
    listed: BTreeSet<DrawnImage>,
    /// The listed tags that clients have tried on a node which could not ask the cluster whether
    /// they have moved.
    doubted: BTreeSet<DrawnName>,
    /// When the registry last resolved an image for [`Login::Member`] on a node.
    granted: BTreeMap<(DrawnNode, DrawnImage), Duration>,
}

/// The pulls of a name between two of its moves.
#[derive(Debug)]
pub(super) struct PulledImage {
    pub(super) image: DrawnImage,
    /// The nodes that have pulled it, and the seeds.
    known_to: BTreeSet<Member>,
    /// At least this many members know of it, whichever they are.
    copies: usize,
    /// Only a runtime's own record shows that the name has had this image.
    is_unconfirmed: bool,
}

impl ClusterModel {
    pub(super) fn new(topology: Topology, opening: Opening) -> Self {
        Self {
            seeds: topology.seeds(),
            nodes: Vec::new(),
            disturbed: BTreeMap::new(),
            opening,
            lied_about: None,
            has_lie_met_no_seed: false,
            outage: None,
            time: Duration::ZERO,
            failing_since: None,
            pushed: BTreeMap::new(),
            images: Vec::new(),
            withdrawals: Vec::new(),
            pulled: BTreeMap::new(),
            held: BTreeSet::new(),
            listed: BTreeSet::new(),
            doubted: BTreeSet::new(),
            granted: BTreeMap::new(),
        }
    }

    /// What a pull may get now.
    pub(super) fn promise(&self, pull: DrawnPull) -> Promise {
        let repository = pull.name.repository();
        let failure = match self.failure(repository) {
            // Limit 1.
            Some(OutageKind::Slow(delay) | OutageKind::SlowManifests(delay)) => {
                (delay > SLOWEST_REGISTRY).then_some(OutageKind::StorageHangs)
            }
            None if self.direct(pull).is_none() && self.lacks_routes(pull) => {
                Some(OutageKind::RefusesConnections)
            }
            other => other,
        };
        let (direct, is_tag) = (self.direct(pull), matches!(pull.name, DrawnName::Tag(_)));
        // Limit 8. Docker asks the plain address only after its own try has failed.
        let may_be_covered = !is_tag
            || pull.node.has_containerd()
            || pull.node.setup != RuntimeSetup::FirstEntryOnly && direct.is_none();
        let comes_back = |it: OutageKind| !is_tag || pull.node.has_containerd() || !it.hangs();
        let failure = failure.filter(|_| may_be_covered);
        let mut allowed = failure.map_or(Vec::new(), |it| self.covered(pull, it));
        allowed.extend(direct);
        let is_owed = |failure| comes_back(failure) && self.is_owed(pull, failure);
        let is_timed = |_: &OutageKind| !self.responds(repository) && self.disturbed.is_empty();
        Promise {
            must_succeed: direct.is_some()
                || !allowed.is_empty() && self.failure(repository).is_some_and(is_owed),
            allowed,
            may_take_two_attempts: is_tag
                && direct.is_none()
                && !self.is_calm()
                && pull.node.needs_sidecar(repository.registry),
            resolves_within: failure.filter(is_timed).map(|it| match pull.name {
                DrawnName::Tag(_) => HELD_TAG_WITHIN,
                DrawnName::Digest(_) if it.hangs() => HANGING_DIGEST_WITHIN,
                DrawnName::Digest(_) => WITHOUT_WAIT,
            }),
        }
    }

    /// The same after the node has got a held tag of the registry in this outage.
    pub(super) fn promise_after_held_tag(&self, pull: DrawnPull) -> Promise {
        let mut promise = self.promise(pull);
        if self
            .failure(pull.name.repository())
            .is_some_and(|it| !it.hangs())
        {
            promise.resolves_within = promise.resolves_within.and(Some(WITHOUT_WAIT));
        }
        promise
    }

    /// The same if the registry fails now, and is back within 15 seconds. A direct pull would fail,
    /// and its repetition would not.
    pub(super) fn promise_in_brief_failure(&self, pull: DrawnPull) -> Promise {
        Promise {
            allowed: Vec::from_iter(self.direct(pull)),
            may_take_two_attempts: pull.node.needs_sidecar(pull.name.repository().registry),
            ..Promise::default()
        }
    }

    /// Limits 2 and 3.
    fn lacks_routes(&self, pull: DrawnPull) -> bool {
        let pulled = self.pulled.get(&pull.name).into_iter().flatten();
        let mut holders = pulled.flat_map(|it| &it.known_to);
        let is_down_at_both_ends = pull.name.repository().access == Access::Listed
            && !self.has_route(Member::Mirror(pull.node))
            && holders.any(|it| !self.has_route(*it));
        is_down_at_both_ends || !self.members().any(|it| self.has_route(it))
    }

    /// What the runtime would get without Darner.
    pub(super) fn direct(&self, pull: DrawnPull) -> Option<DrawnImage> {
        let repository = pull.name.repository();
        let image = match pull.name {
            DrawnName::Tag(tag) => *self.pushed.get(&tag)?,
            DrawnName::Digest(image) => image,
        };
        let is_deleted = self.withdrawals(pull.name, image).any(|it| it.0.deletes());
        let may_read = match pull.login {
            Login::Member => true,
            Login::Anonymous | Login::Stranger => !self.is_private(repository),
            Login::Malformed => false,
        };
        (self.responds(repository) && may_read && !is_deleted).then_some(image)
    }

    /// The images that a pull may get in spite of the failure.
    fn covered(&self, pull: DrawnPull, failure: OutageKind) -> Vec<DrawnImage> {
        let is_allowed = |image: &DrawnImage| {
            let granted_at = self.granted.get(&(pull.node, *image));
            // Limit 3.
            let is_granted = pull.login == Login::Member
                && granted_at.is_some_and(|at| self.time < *at + HOUR)
                && (pull.name == image.by_digest()
                    || self.lists(Member::Mirror(pull.node), image.repository()));
            let is_known = |(withdrawal, seen_by): &(Withdrawal, BTreeSet<Member>)| {
                (withdrawal.deletes() || !is_granted)
                    && seen_by.iter().any(|it| self.tells(*it, pull))
            };
            (is_granted || self.is_open(pull, *image, failure))
                && !self.withdrawals(pull.name, *image).any(is_known)
        };
        let mut images = self.last_pulled(pull);
        images.retain(is_allowed);
        images
    }

    /// The last image under the name, and earlier ones only if no reachable member need know of a
    /// later one.
    pub(super) fn last_pulled(&self, pull: DrawnPull) -> Vec<DrawnImage> {
        let mut images = Vec::new();
        for pulled in self.pulled.get(&pull.name).into_iter().flatten().rev() {
            images.push(pulled.image);
            if self.reachable_copies(pulled, pull) > 0 {
                break;
            }
        }
        images
    }

    /// Limit 3.
    fn is_open(&self, pull: DrawnPull, image: DrawnImage, failure: OutageKind) -> bool {
        image.repository().access == Access::Public
            || self.lists(Member::Mirror(pull.node), image.repository())
                && self.listed.contains(&image)
                && failure.is_down()
                && (pull.login == Login::Member || !failure.checks_access())
    }

    /// Whether a liar can withhold the name (limit 6).
    pub(super) fn is_contested(&self, name: DrawnName) -> bool {
        self.lied_about == Some(name.repository().registry)
            && (matches!(name, DrawnName::Tag(_)) || self.has_lie_met_no_seed)
    }

    /// Whether the pull must succeed in spite of the failure.
    fn is_owed(&self, pull: DrawnPull, failure: OutageKind) -> bool {
        let Some(last) = self.pulled.get(&pull.name).and_then(|it| it.last()) else {
            return false;
        };
        let (image, repository) = (last.image, pull.name.repository());
        let (is_public, is_tag) = (
            repository.access == Access::Public,
            pull.name == image.by_tag(),
        );
        let holds = |member: &Member| {
            // A small store evicts the private layers that its runtime has discarded.
            let discards = matches!(member, Member::Mirror(it) if it.runtime == RuntimeKind::DiscardingContainerd);
            self.held.contains(&(*member, image))
                && self.tells(*member, pull)
                && (is_public || !discards)
        };
        // Limit 5.
        let is_held = last.known_to.iter().any(holds);
        // Limit 4.
        let is_trusted = |it: &Member| matches!(it, Member::Seed(_)) || it.is(pull.node);
        let mut telling = last.known_to.iter().filter(|it| self.tells(**it, pull));
        let is_vouched =
            !is_public || telling.any(is_trusted) || self.reachable_copies(last, pull) >= 2;
        // Limit 7.
        let has_expired = self
            .failing_since
            .is_some_and(|it| self.time >= it + LIMITED_COVER)
            && match failure {
                OutageKind::RefusesEveryone | OutageKind::UntrustedCertificate => true,
                OutageKind::RefusesAddresses => repository.registry == HUB,
                _ => false,
            };
        is_held
            && (is_vouched || !is_tag)
            && !last.is_unconfirmed
            && !self.is_contested(pull.name)
            && !self.doubted.contains(&pull.name)
            && !has_expired
            && !self.responds(repository)
            && self.is_open(pull, image, failure)
            && image.kind == ImageKind::Ordinary
            && !self.is_withdrawn(pull.name, image)
    }

    /// How many of the members that know of an image's pull are sure to tell the node.
    fn reachable_copies(&self, pulled: &PulledImage, pull: DrawnPull) -> usize {
        let telling = pulled.known_to.iter().filter(|it| self.tells(**it, pull));
        let silent = self.members().filter(|it| !self.tells(*it, pull)).count();
        let untrue = usize::from(self.lied_about == Some(pull.name.repository().registry));
        let of_any = pulled.copies.saturating_sub(silent + untrue);
        telling.count().max(of_any)
    }

    /// Whether the member tells the node of a pull what it knows of the name.
    fn tells(&self, member: Member, pull: DrawnPull) -> bool {
        let (node, repository) = (Member::Mirror(pull.node), pull.name.repository());
        let takes_part = |it| {
            self.is_reachable(it)
                && (repository.access == Access::Public || self.lists(it, repository))
        };
        member == node || takes_part(node) && takes_part(member)
    }

    /// Pulls are recorded by [`Self::record_pull`], since their outcome may be open.
    pub(super) fn apply(&mut self, event: &AgingEvent) {
        self.spread_pulls();
        match *event {
            AgingEvent::Push(image) => {
                self.pushed.insert(image.tag, image);
                self.images.push(image);
            }
            AgingEvent::Withdraw(it) => self.withdrawals.push((it, BTreeSet::new())),
            AgingEvent::Join(node, ref images) => {
                self.nodes.push(node);
                for image in images {
                    self.assume_pull(DrawnPull::of_workload(node, image.by_tag()));
                }
            }
            AgingEvent::Leave(node) => {
                self.nodes.retain(|other| *other != node);
                // A node that has joined during the outage has learned nothing from the registry.
                if self.held.iter().any(|it| it.0.is(node)) || self.failing_since.is_none() {
                    self.lose(Member::Mirror(node));
                }
            }
            AgingEvent::ReplaceSeed {
                number,
                keeps_store: false,
            } => self.lose(Member::Seed(number)),
            AgingEvent::Lie(tag) => {
                self.lied_about = Some(tag.repository.registry);
                // Another node may resolve the tag for the liar, at the real registry.
                let pull = DrawnPull {
                    node: self.nodes[0],
                    name: DrawnName::Tag(tag),
                    login: Login::Anonymous,
                };
                if let Some(image) = self.direct(pull) {
                    self.record_image(pull.name, image, None);
                }
            }
            AgingEvent::Disturb(ref members, how) => {
                self.disturbed.extend(members.iter().map(|it| (*it, how)));
            }
            AgingEvent::Recover => self.disturbed.clear(),
            AgingEvent::OutageBegins(outage) => self.fail(outage),
            AgingEvent::OutageEnds => self.outage = None,
            AgingEvent::TimePasses(time) => {
                self.time += time;
                if time >= RENEWED_WITHIN && self.is_calm() {
                    self.renew();
                }
            }
            AgingEvent::Check(node) if !self.is_reachable(Member::Mirror(node)) => {
                let is_listed_tag = |it: &&DrawnName| {
                    matches!(it, DrawnName::Tag(_)) && it.repository().access == Access::Listed
                };
                self.doubted
                    .extend(self.pulled.keys().filter(is_listed_tag));
            }
            AgingEvent::Restart(_)
            | AgingEvent::RestartScheduler
            | AgingEvent::ReplaceSeed { .. }
            | AgingEvent::LoseManager(_)
            | AgingEvent::Pull(_)
            | AgingEvent::PullInBriefFailure(..)
            | AgingEvent::RolloutIntoOutage { .. }
            | AgingEvent::StoreOverflows(_)
            | AgingEvent::Forecast(_)
            | AgingEvent::Check(_) => {}
        }
        let has_seed = self.seeds.iter().any(|it| !self.disturbed.contains_key(it))
            && !self
                .outage
                .is_some_and(|it| it.contains(&OutageKind::RefusesAddresses));
        self.has_lie_met_no_seed |= self.lied_about.is_some() && !has_seed;
    }

    pub(super) fn fail(&mut self, outage: Outage) {
        self.outage = Some(outage);
        if !outage.iter().all(|it| it.is_slow()) {
            self.failing_since.get_or_insert(self.time);
        }
    }

    /// Records a pull that has got what a direct one would.
    pub(super) fn assume_pull(&mut self, pull: DrawnPull) {
        let resolved = self.direct(pull);
        let is_held = resolved.is_some();
        self.record_pull(pull, PullOutcome { resolved, is_held });
    }

    pub(super) fn record_pull(&mut self, pull: DrawnPull, outcome: PullOutcome) {
        let node = Member::Mirror(pull.node);
        if self.disturbed.get(&node) == Some(&Disturbance::Stopped) {
            return self.record_pull_past_mirror(pull, outcome);
        }
        if let Some(image) = outcome.resolved.filter(|_| outcome.is_held) {
            self.held.insert((node, image));
        }
        let Some(image) = self.direct(pull) else {
            // The refusal of a client without access says nothing about a private name.
            let is_public = pull.name.repository().access == Access::Public;
            if self.is_calm() && (is_public || pull.login == Login::Member) {
                self.see_withdrawals(node, pull.name);
            }
            return;
        };
        // The mirror may have got the registry's response even if the runtime has not.
        let has_resolved = outcome.resolved == Some(image);
        // Limit 6.
        let may_be_unseen = self.lied_about == Some(image.repository().registry)
            && !self.members().any(|it| self.has_route(it));
        let has_resolved = has_resolved && !may_be_unseen;
        self.record_image(pull.name, image, has_resolved.then_some(node));
        if self.lists(node, image.repository()) {
            self.listed.insert(image);
        }
        if pull.login == Login::Member {
            self.granted.insert((pull.node, image), self.time);
        }
    }

    /// Limit 9.
    fn record_pull_past_mirror(&mut self, pull: DrawnPull, outcome: PullOutcome) {
        let (node, Some(image)) = (Member::Mirror(pull.node), outcome.resolved) else {
            return;
        };
        self.record_image(pull.name, image, pull.node.has_containerd().then_some(node));
        for name in [pull.name, image.by_digest()] {
            if let Some(last) = self.pulled.get_mut(&name).and_then(|it| it.last_mut()) {
                last.is_unconfirmed = true;
            }
        }
        if pull.node.runtime == RuntimeKind::Containerd {
            self.held.insert((node, image));
        }
        if pull.node.has_containerd() && self.lists(node, image.repository()) {
            self.listed.insert(image);
        }
    }

    fn record_image(&mut self, name: DrawnName, image: DrawnImage, known_to: Option<Member>) {
        for name in [name, image.by_digest()] {
            let all = self.pulled.entry(name).or_default();
            let mut last = all.pop_if(|it| it.image == image).unwrap_or(PulledImage {
                image,
                known_to: BTreeSet::new(),
                copies: 0,
                is_unconfirmed: false,
            });
            last.is_unconfirmed &= known_to.is_none();
            last.known_to.extend(known_to);
            all.push(last);
        }
    }

    /// The seeds, or else a second node, learn a holder's public name while the registry can
    /// confirm it.
    fn spread_pulls(&mut self) {
        if !self.is_calm() {
            return;
        }
        let mut pulled = std::mem::take(&mut self.pulled);
        for (name, all) in &mut pulled {
            let is_undisputed = all.len() == 1;
            let Some(last) = all.last_mut() else { continue };
            let holds = |it: &Member| {
                matches!(it, Member::Mirror(_)) && self.held.contains(&(*it, last.image))
            };
            if name.repository().access == Access::Public
                && last.known_to.iter().any(holds)
                && !self.is_withdrawn(*name, last.image)
                && (is_undisputed || self.pushed[&last.image.tag] == last.image)
            {
                last.known_to.extend(&self.seeds);
                last.copies = 2;
                last.is_unconfirmed = false;
            }
        }
        self.pulled = pulled;
    }

    /// A node leaves, or a seed loses its store.
    fn lose(&mut self, member: Member) {
        self.held.retain(|it| it.0 != member);
        for pulled in self.pulled.values_mut().flatten() {
            pulled.copies = pulled.copies.saturating_sub(1);
            pulled.known_to.remove(&member);
        }
        for (_, seen_by) in &mut self.withdrawals {
            seen_by.remove(&member);
        }
    }

    /// The holders of a public name learn whether the registry still has it.
    fn renew(&mut self) {
        let mut holders = Vec::new();
        for (name, all) in &self.pulled {
            if let Some(last) = all
                .last()
                .filter(|_| name.repository().access == Access::Public)
            {
                let holds = |it: &&Member| self.held.contains(&(**it, last.image));
                holders.extend(last.known_to.iter().filter(holds).map(|it| (*it, *name)));
            }
        }
        for (member, name) in holders {
            self.see_withdrawals(member, name);
        }
    }

    fn see_withdrawals(&mut self, member: Member, name: DrawnName) {
        let Some(last) = self.last_image(name) else {
            return;
        };
        for (withdrawal, seen_by) in &mut self.withdrawals {
            if withdrawal.covers(name, last) {
                seen_by.insert(member);
            }
        }
    }

    fn withdrawals(
        &self,
        name: DrawnName,
        image: DrawnImage,
    ) -> impl Iterator<Item = &(Withdrawal, BTreeSet<Member>)> {
        let all = self.withdrawals.iter();
        all.filter(move |it| it.0.covers(name, image))
    }

    pub(super) fn last_image(&self, name: DrawnName) -> Option<DrawnImage> {
        Some(self.pulled.get(&name)?.last()?.image)
    }

    pub(super) fn is_withdrawn(&self, name: DrawnName, image: DrawnImage) -> bool {
        self.withdrawals(name, image).next().is_some()
    }

    pub(super) fn is_private(&self, repository: DrawnRepository) -> bool {
        let mut withdrawals = self.withdrawals.iter();
        repository.access != Access::Public
            || withdrawals.any(|it| it.0 == Withdrawal::MakePrivate(repository))
    }

    /// Whether the repository has always been private, and the node's clients without access may
    /// get none of it now.
    pub(super) fn is_closed(&self, node: DrawnNode, repository: DrawnRepository) -> bool {
        let mut names = self
            .pulled
            .keys()
            .filter(|it| it.repository() == repository);
        let login = Login::Anonymous;
        repository.access != Access::Public
            && names.all(|&name| {
                self.promise(DrawnPull { node, name, login })
                    .allowed
                    .is_empty()
            })
    }

    /// A registry goes on serving the layers of a deleted image, so they open with their listed
    /// repository.
    pub(super) fn may_open_layers(&self, image: DrawnImage) -> bool {
        image.repository().access == Access::Listed && self.is_withdrawn(image.by_digest(), image)
    }

    /// Whether the node lists the image's repository, and no reachable node that does so holds the
    /// image.
    pub(super) fn is_outside_listed_images(&self, node: DrawnNode, image: DrawnImage) -> bool {
        let lists = |member| self.lists(member, image.repository());
        let holds = |it| lists(it) && self.is_reachable(it) && self.held.contains(&(it, image));
        lists(Member::Mirror(node)) && !self.members().any(holds)
    }

    /// Whether all images with this base layer are in such repositories.
    pub(super) fn has_closed_base(&self, node: DrawnNode, image: DrawnImage) -> bool {
        let mut sharing = self.images.iter().filter(|it| it.base == image.base);
        sharing.all(|it| it.kind != ImageKind::Ordinary || self.is_closed(node, it.repository()))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = Member> {
        let mirrors = self.nodes.iter().copied().map(Member::Mirror);
        self.seeds.iter().copied().chain(mirrors)
    }

    pub(super) fn failure(&self, repository: DrawnRepository) -> Option<OutageKind> {
        let position = REGISTRIES.iter().position(|it| *it == repository.registry);
        Some(self.outage?[position?])
    }

    /// Whether a runtime gets the registry's usual responses, however late.
    pub(super) fn responds(&self, repository: DrawnRepository) -> bool {
        self.failure(repository).is_none_or(OutageKind::is_slow)
    }

    /// Whether all members and registries work, and have time to catch up.
    pub(super) fn is_calm(&self) -> bool {
        self.outage.is_none() && self.failing_since.is_none() && self.disturbed.is_empty()
    }

    pub(super) fn is_reachable(&self, member: Member) -> bool {
        matches!(
            self.disturbed.get(&member),
            None | Some(Disturbance::Slow(_) | Disturbance::WithoutRoute(_))
        )
    }

    pub(super) fn has_route(&self, member: Member) -> bool {
        !matches!(
            self.disturbed.get(&member),
            Some(Disturbance::WithoutRoute(_) | Disturbance::Stopped)
        )
    }

    fn lists(&self, member: Member, repository: DrawnRepository) -> bool {
        repository.access == Access::Listed && self.opening.covers(member)
    }
}
