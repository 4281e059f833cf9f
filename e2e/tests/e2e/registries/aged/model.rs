//! Follows a history, and says what the cluster owes its clients in an outage.
//!
//! A node holds every image that its runtime has pulled, except fillers. A name has no expectation if the promise allows
//! both outcomes: no holder of the image is left, or no node that is left could have seen the withdrawal. No node renews a listed
//! private name, so only a client's pull sees that it has moved or is deleted.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{
    AgingEvent, DrawnImage, DrawnName, DrawnNode, DrawnTag, Expectation, NodeExpectations, Opening,
    OutageKind, REGISTRIES, RenewalRound, RuntimeKind, Topology, Withdrawal,
};

/// The default of `tag_stale`.
const STALE_HOURS: u64 = 24;
const HEADS_PER_NAME: usize = 2;

#[derive(Debug)]
pub(super) struct ClusterModel {
    has_seed: bool,
    opening: Opening,
    /// The present failure of each registry.
    outage: Option<[OutageKind; 2]>,
    hours: u64,
    pub(super) nodes: Vec<DrawnNode>,
    /// The last push to each tag.
    pub(super) pushed: BTreeMap<DrawnTag, DrawnImage>,
    /// The image that the registry last named for a client's pull of each tag.
    pub(super) named: BTreeMap<DrawnTag, DrawnImage>,
    /// Every name that any runtime has pulled.
    pulled: BTreeSet<DrawnName>,
    /// The pulls of the nodes that are still there.
    held: BTreeSet<(DrawnNode, DrawnName)>,
    /// The pulls since the present seed has joined.
    through_seed: BTreeSet<DrawnName>,
    withdrawals: Vec<KnownWithdrawal>,
    /// The images that a node with `open_in_outage` has pulled.
    ever_listed: BTreeSet<DrawnImage>,
}

#[derive(Debug)]
struct KnownWithdrawal {
    withdrawal: Withdrawal,
    at_hour: u64,
    /// From this hour on, no record from before the withdrawal is valid.
    expired_at: Option<u64>,
    /// The nodes whose pull or renewal the registry has refused.
    witnesses: BTreeSet<DrawnNode>,
}

impl KnownWithdrawal {
    fn covers(&self, name: DrawnName) -> bool {
        match self.withdrawal {
            Withdrawal::DeleteTag(tag) => !name.is_digest && name.image.tag == tag,
            Withdrawal::DeleteImage(image) => name.image == image,
            Withdrawal::MakePrivate(repository) => name.image.repository() == repository,
        }
    }
}

impl ClusterModel {
    pub(super) fn new(topology: Topology, opening: Opening) -> Self {
        Self {
            opening,
            outage: None,
            has_seed: topology == Topology::WithSeed,
            hours: 0,
            nodes: Vec::new(),
            pushed: BTreeMap::new(),
            named: BTreeMap::new(),
            pulled: BTreeSet::new(),
            held: BTreeSet::new(),
            through_seed: BTreeSet::new(),
            withdrawals: Vec::new(),
            ever_listed: BTreeSet::new(),
        }
    }

    pub(super) fn apply(&mut self, event: &AgingEvent) {
        match *event {
            AgingEvent::Push(image) => drop(self.pushed.insert(image.tag, image)),
            AgingEvent::Withdraw(withdrawal) => self.withdraw(withdrawal),
            AgingEvent::Join(node, ref images) => {
                self.nodes.push(node);
                for image in images {
                    self.pull(node, image.by_tag());
                }
            }
            AgingEvent::Leave(node) => {
                self.nodes.retain(|other| *other != node);
                self.held.retain(|(holder, _)| *holder != node);
            }
            AgingEvent::ReplaceSeed => {
                self.through_seed.clear();
                // Only mirrors know what a moved tag resolved to, and a seed does not trust them with tags.
                self.named
                    .retain(|tag, image| tag.repository.is_listed || self.pushed[tag] == *image);
            }
            AgingEvent::Pull(node, name) | AgingEvent::PullWithLogin(node, name) => {
                self.pull(node, name);
            }
            AgingEvent::RefusedPull(_, name) if name.image.repository().is_listed => {}
            AgingEvent::RefusedPull(node, name) | AgingEvent::RefusedPullWithLogin(node, name) => {
                self.witness(node, name)
            }
            AgingEvent::Outage(kinds) => self.outage = Some(kinds),
            AgingEvent::HoursPass(hours, _) => {
                self.hours += hours;
                for (node, name) in self.held.clone() {
                    if self.is_current(name) && !name.image.repository().is_listed {
                        self.witness(node, name);
                    }
                }
            }
            AgingEvent::HoursPassInOutage(hours) => self.hours += hours,
            AgingEvent::Restart(_)
            | AgingEvent::RestartSeed
            | AgingEvent::StoreOverflows(_)
            | AgingEvent::AnHourPasses
            | AgingEvent::Forecast(..)
            | AgingEvent::Check(..) => {}
        }
    }

    fn pull(&mut self, node: DrawnNode, name: DrawnName) {
        if !name.is_digest {
            self.named.insert(name.image.tag, name.image);
        }
        self.pulled.insert(name);
        self.ever_listed
            .extend(self.opening.covers(node).then_some(name.image));
        self.held.insert((node, name));
        self.through_seed.extend(self.has_seed.then_some(name));
    }

    fn withdraw(&mut self, withdrawal: Withdrawal) {
        if matches!(withdrawal, Withdrawal::MakePrivate(repository) if repository.is_listed) {
            return;
        }
        let mut known = KnownWithdrawal {
            withdrawal,
            at_hour: self.hours,
            expired_at: Some(self.hours + STALE_HOURS + 1),
            witnesses: BTreeSet::new(),
        };
        if !self.pulled.iter().any(|name| known.covers(*name)) {
            known.expired_at = Some(self.hours);
        } else if matches!(withdrawal, Withdrawal::DeleteImage(_)) {
            // Other names may keep the repository public, and with it the digest.
            known.expired_at = None;
        }
        self.withdrawals.push(known);
    }

    fn witness(&mut self, node: DrawnNode, name: DrawnName) {
        for known in self.withdrawals.iter_mut().filter(|it| it.covers(name)) {
            known.witnesses.insert(node);
        }
    }

    /// Whether no later pull has replaced the image under this name.
    fn is_current(&self, name: DrawnName) -> bool {
        name.is_digest || self.named.get(&name.image.tag) == Some(&name.image)
    }

    pub(super) fn is_withdrawn(&self, name: DrawnName) -> bool {
        self.withdrawals.iter().any(|known| known.covers(name))
    }

    /// The nodes that have pulled the image by this name. Any pull of an image counts for its digest.
    pub(super) fn holders(&self, name: DrawnName) -> Vec<DrawnNode> {
        let held = self.held.iter().filter(|(_, it)| includes(*it, name));
        held.map(|(node, _)| *node).collect()
    }

    /// Before an outage, they are those for a 503.
    pub(super) fn expectations(&self, node: DrawnNode) -> NodeExpectations {
        let pulled = self.pulled.iter();
        let names: BTreeSet<_> = pulled.flat_map(|it| [*it, it.image.by_digest()]).collect();
        let expectation = |name: DrawnName| match name.image.repository() {
            repository if repository.is_listed => self.of_listed(node, name),
            _ => self.of_public(name),
        };
        (
            node,
            names
                .into_iter()
                .filter_map(|name| Some((name, expectation(name)?)))
                .collect(),
        )
    }

    fn of_listed(&self, node: DrawnNode, name: DrawnName) -> Option<Expectation> {
        let mut failures = REGISTRIES
            .into_iter()
            .zip(self.outage.into_iter().flatten());
        let is_up = failures.any(|(registry, kind)| {
            registry == name.image.repository().registry && !kind.is_down()
        });
        let lists = |node: &DrawnNode| self.opening.covers(*node);
        if is_up || !lists(&node) {
            return Some(Expectation::Withheld);
        }
        if self.is_withdrawn(name) {
            let mut covering = self.withdrawals.iter().filter(|it| it.covers(name));
            let is_known = covering.any(|known| {
                self.nodes
                    .iter()
                    .any(|it| lists(it) && known.witnesses.contains(it))
            });
            return is_known.then_some(Expectation::Withheld);
        }
        let holders = Vec::from_iter(self.holders(name).into_iter().filter(lists));
        // A small store evicts the layers that its runtime has discarded.
        let is_kept = holders
            .iter()
            .any(|it| it.runtime != RuntimeKind::DiscardingContainerd);
        let was_ever_listed = self.ever_listed.contains(&name.image);
        match (is_kept && self.is_current(name), was_ever_listed) {
            (true, _) => Some(Expectation::Served),
            (false, true) => None,
            (false, false) => Some(Expectation::Withheld),
        }
    }

    fn of_public(&self, name: DrawnName) -> Option<Expectation> {
        if self.is_withdrawn(name) {
            let is_in_force = |known: &KnownWithdrawal| {
                known.expired_at.is_some_and(|hours| hours <= self.hours)
                    || self.nodes.iter().any(|it| known.witnesses.contains(it))
            };
            let mut covering = self.withdrawals.iter().filter(|it| it.covers(name));
            return covering.any(is_in_force).then_some(Expectation::Withheld);
        }
        if name.image.is_filler || !self.is_current(name) {
            return None;
        }
        if !self.holders(name).is_empty() {
            return Some(Expectation::Served);
        }
        let is_at_seed = self.through_seed.iter().any(|it| includes(*it, name));
        is_at_seed.then_some(Expectation::ServedIfSeedStores)
    }

    pub(super) fn next_round(&self) -> RenewalRound {
        // A holder asks for itself unless a seed gives it a recent answer. A seed that has just restarted may give none.
        let of_seed = self.pulled.iter().filter(|_| self.has_seed);
        let names = of_seed.chain(self.held.iter().map(|(_, name)| name));
        let repositories = self.pushed.keys().map(|tag| (tag.repository, 0));
        let mut max_heads: BTreeMap<_, _> = repositories.collect();
        for name in names {
            *max_heads.entry(name.image.repository()).or_default() += HEADS_PER_NAME;
        }
        // The first refusal of a name has the owners check it again, which is no renewal.
        let recent = self
            .withdrawals
            .iter()
            .filter(|it| it.at_hour == self.hours);
        for known in recent {
            for name in self.pulled.iter().filter(|name| known.covers(**name)) {
                max_heads.remove(&name.image.repository());
            }
        }
        // A mirror asks whether containerd's private images have turned public.
        max_heads.retain(|repository, _| !repository.is_listed);
        let is_due = |name: &&DrawnName| {
            !name.is_digest
                && !name.image.repository().is_listed
                && self.of_public(**name) == Some(Expectation::Served)
        };
        RenewalRound {
            due: self
                .pulled
                .iter()
                .filter(is_due)
                .map(|name| name.image.tag)
                .collect(),
            max_heads,
        }
    }
}

fn includes(pulled: DrawnName, name: DrawnName) -> bool {
    pulled == name || pulled.image.by_digest() == name
}
