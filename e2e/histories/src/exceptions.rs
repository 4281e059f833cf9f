//! The cases in which Darner is known to break a promise of the [model](crate::model). Pure.
//!
//! An exception excuses a failed pull, an earlier image of the same tag, or the form of a refusal. None excuses serving private
//! or withdrawn content.

use std::collections::BTreeSet;
use std::time::Duration;

use darner_proto::scheduler::MAX_FOUND;

use crate::event::{Access, AgingEvent, DrawnName, DrawnNode, DrawnTag, Member, OutageKind};
use crate::model::{ClusterModel, HOUR};

/// The shortest cover that the README promises.
pub(super) const COVER: Duration = HOUR.saturating_mul(17);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KnownException {
    /// A public name expires when the outage has lasted for [`COVER`].
    Expired,
    /// Nodes take a public tag only from a seed. In an outage a seed cannot learn one, so this happens if it has lost its store.
    EmptySeed,
    /// The same for a tag's last pull, if a seed has been away from that pull until the outage began.
    UnheardPull,
    /// A tag has moved to an image that no responding node holds. The cluster does not fall back to the image that it has.
    MovedToUnheldImage,
    /// A listed image's base layer came with an image that is neither still public nor listed in the same registry.
    BaseOfUnlistedImage,
    /// Without seeds, a node asks only eight of a public tag's holders, and those may all have an earlier image.
    ManyHolders,
    /// Behind a gateway without a route, the first request for held private content gets 503, and other requests 404.
    GatewayShowsHeld,
    /// A public image's base layer came from another registry, and the outage began while its proof waited for a stalled node.
    UnprovedBase,
}

/// For a refusal that differs from that of an unknown digest.
pub(super) fn excuse_refusal(model: &ClusterModel, name: DrawnName) -> Option<KnownException> {
    let has_no_route = model.failure(name.repository()) == Some(OutageKind::NoRoute);
    has_no_route.then_some(KnownException::GatewayShowsHeld)
}

/// Follows a history for what the exceptions depend on.
#[derive(Debug, Default)]
pub(super) struct ExceptionFacts {
    /// The time since the first outage began. No history has a registry return for longer than a minute.
    failing_for: Option<Duration>,
    has_empty_seed: bool,
    /// The tags that were pulled while the node and a seed could not reach each other, until they can with a working registry.
    unheard: BTreeSet<DrawnTag>,
    /// The tags that were pulled beside a stalled member, until time passes with a working registry.
    unproved: BTreeSet<DrawnTag>,
}

impl ExceptionFacts {
    /// `model` has applied the event.
    pub(super) fn apply(&mut self, event: &AgingEvent, model: &ClusterModel) {
        if model.outage.is_none() && self.failing_for.is_none() {
            match *event {
                AgingEvent::Pull(node, name, _) => {
                    let is_heard = |seed: &Member| {
                        model.responds(*seed) && model.responds(Member::Mirror(node))
                    };
                    if !model.seeds.iter().all(is_heard) {
                        self.unheard.insert(name.image.tag);
                    }
                    if !model.disturbed.is_empty() {
                        self.unproved.insert(name.image.tag);
                    }
                }
                AgingEvent::Recover(_) => {
                    self.unheard.clear();
                    self.unproved.clear();
                }
                AgingEvent::TimePasses(_) => self.unproved.clear(),
                _ => {}
            }
            return;
        }
        let failing_for = self.failing_for.get_or_insert_default();
        match *event {
            AgingEvent::ReplaceSeed { keeps_store, .. } => self.has_empty_seed |= !keeps_store,
            AgingEvent::TimePasses(time) => *failing_for += time,
            _ => {}
        }
    }

    pub(super) fn excuse(&self, model: &ClusterModel, name: DrawnName) -> Option<KnownException> {
        let (is_public, is_tag) = (name.repository().access == Access::Public, !name.is_digest);
        let givers = model.givers(name);
        let has_many_holders = || {
            let images = model.named(name.image.tag);
            let holders = images.iter().flat_map(|it| model.holders(it.by_tag()));
            images.len() > 1 && BTreeSet::from_iter(holders).len() > MAX_FOUND
        };
        let origin_of_base = |node: &DrawnNode| {
            let mut pulls = model.pulls.iter();
            let first = pulls.find(|(by, it)| by == node && it.image.base == name.image.base);
            first.map(|(_, origin)| *origin)
        };
        let has_foreign_base = |node: &DrawnNode| {
            origin_of_base(node)
                .is_some_and(|origin| origin.repository().registry != name.repository().registry)
        };
        let has_closed_base = |node: &DrawnNode| {
            origin_of_base(node).is_some_and(|origin| match origin.repository().access {
                Access::Public => model.is_withdrawn(origin.image.by_digest()),
                Access::Listed => has_foreign_base(node),
                Access::Unlisted => true,
            })
        };
        if is_public && self.failing_for.is_some_and(|it| it >= COVER) {
            Some(KnownException::Expired)
        } else if is_public && is_tag && self.has_empty_seed {
            Some(KnownException::EmptySeed)
        } else if is_public && is_tag && self.unheard.contains(&name.image.tag) {
            Some(KnownException::UnheardPull)
        } else if is_tag && givers.is_empty() && model.named(name.image.tag).len() > 1 {
            Some(KnownException::MovedToUnheldImage)
        } else if !is_public && givers.iter().all(has_closed_base) {
            Some(KnownException::BaseOfUnlistedImage)
        } else if is_public && is_tag && model.seeds.is_empty() && has_many_holders() {
            Some(KnownException::ManyHolders)
        } else if is_public
            && self.unproved.contains(&name.image.tag)
            && givers.iter().all(has_foreign_base)
        {
            Some(KnownException::UnprovedBase)
        } else {
            None
        }
    }
}
