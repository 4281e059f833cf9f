//! Gets the pieces that clients wait for ahead of the others: requests urgent ones by themselves,
//! and tells parents that are still downloading which pieces no parent has yet.

use std::ops::Range;
use std::time::Duration;

use darner_proto::peer::{AwaitedPieces, MAX_WANTED_RANGES, Priority};
use darner_proto::piece_set::PieceSet;

use super::link::{ParentLink, ParentStreamState};
use super::{
    DownloadAction, DownloadCore, PER_PARENT, ParentRequestStage, PeerExchange, REQUEST_WIDTH,
};

/// A parent forgets what a child waits for, so that it does not work for a client that has left.
const REPEAT_EVERY: Duration = Duration::from_secs(1);

/// What a parent knows of this node's clients, through its current availability stream.
#[derive(Debug, Default)]
pub(super) struct ToldDemand {
    /// The stream's request said that a client needs all of the content.
    pub(super) awaits_all: bool,
    /// The parent has answered, so it has a download to apply the demand to.
    pub(super) is_answered: bool,
    version: u64,
    at: Duration,
}

impl ToldDemand {
    pub(super) fn at_subscription(core: &DownloadCore) -> Self {
        Self {
            awaits_all: core.demand.awaits_all(),
            ..Self::default()
        }
    }
}

impl PeerExchange {
    /// Requests the urgent pieces, beyond the limits on other requests. The `leased` ones come from
    /// upstream.
    pub(in super::super) fn request_urgent(
        &mut self,
        core: &mut DownloadCore,
        leased: &[Range<u32>],
    ) {
        let mut open = without(core.demand.urgent(), leased);
        open.intersect(self.expected.known());
        // Any other queued request leaves the choice to the parent, which may pass these pieces
        // over.
        let sure = self.requests.values().filter(|request| {
            request.priority == Priority::Urgent || request.stage == ParentRequestStage::Receiving
        });
        for index in sure.flat_map(|request| &request.pieces) {
            open.remove(*index);
        }
        let width = open.len().div_ceil(PER_PARENT).min(REQUEST_WIDTH) as usize;
        loop {
            let links = self.links.values();
            let usable = links.filter(|link| self.takes_urgent(core.now, link));
            let holders = usable.filter(|link| open.iter().any(|index| link.has.contains(index)));
            let Some(link) = holders.min_by_key(|link| (link.is_far, link.rank())) else {
                return;
            };
            let offered = open.iter().filter(|index| link.has.contains(*index));
            let (parent, pieces): (_, Vec<_>) =
                (link.host.id.clone(), offered.take(width).collect());
            for index in &pieces {
                open.remove(*index);
            }
            self.send(core, parent, pieces, false);
        }
    }

    fn takes_urgent(&self, now: Duration, link: &ParentLink) -> bool {
        let requests = self.requests.values();
        let urgent =
            requests.filter(|one| one.priority == Priority::Urgent && one.parent == link.host.id);
        now >= link.busy_until && !link.is_dropped() && urgent.count() < PER_PARENT as usize
    }

    /// Tells parents of the awaited pieces that none of them has. They pass that on until it
    /// reaches the lease holder.
    pub(in super::super) fn tell_parents(
        &mut self,
        core: &mut DownloadCore,
        leased: impl FnOnce(&DownloadCore) -> Vec<Range<u32>>,
    ) {
        let (demand, now) = (&core.demand, core.now);
        let is_due = |link: &ParentLink| {
            let told = &link.told;
            link.stream == ParentStreamState::Open
                && told.is_answered
                && !(told.awaits_all && demand.urgent().is_empty())
                && (told.version != demand.version() || now >= told.at + REPEAT_EVERY)
        };
        if demand.awaited().is_empty() || !self.links.values().any(is_due) {
            return;
        }
        let mut lacking = without(demand.awaited(), &leased(core));
        for link in self.links.values() {
            lacking.subtract(&link.has);
        }
        let first_runs = |set: &PieceSet| set.runs().into_iter().take(MAX_WANTED_RANGES).collect();
        let all = first_runs(&lacking);
        lacking.intersect(demand.urgent());
        let pieces = AwaitedPieces {
            all,
            urgent: first_runs(&lacking),
        };
        for link in self.links.values_mut().filter(|link| is_due(link)) {
            (link.told.version, link.told.at) = (demand.version(), now);
            let news = if link.told.awaits_all {
                &pieces.urgent
            } else {
                &pieces.all
            };
            if !news.is_empty() {
                core.out.push(DownloadAction::TellAwaited {
                    parent: link.host.clone(),
                    pieces: pieces.clone(),
                });
            }
        }
    }
}

fn without(pieces: &PieceSet, ranges: &[Range<u32>]) -> PieceSet {
    let mut excluded = PieceSet::empty(pieces.pieces());
    for range in ranges {
        excluded.insert_range(range.clone());
    }
    let mut left = pieces.clone();
    left.subtract(&excluded);
    left
}
