//! Both ends of availability streams, on which a host announces new pieces to its children.

use std::ops::Range;
use std::rc::Rc;

use darner_mirror_piece_planner::download::DownloadEvent as TaskEvent;
use darner_mirror_piece_planner::uploads::{UploadChildId, UploadEvent as Upload};
use darner_proto::hash_states::pieces_per_run;
use darner_proto::id::Role;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::FailureKind;
use darner_proto::timeouts;

use crate::node::{
    ContentId, Download, Follower, SimBehaviour, SimDeparture, SimFollowedParent, SimReaderNews,
};
use crate::queue::{Time, nanos};
use crate::world::{SimEvent, World};

/// A child gets a frame at least this often.
const HEARTBEAT: Time = 1_000_000_000;

#[derive(Debug)]
pub(crate) struct SimAvailabilityFrame {
    parent: u32,
    available: Vec<Range<u32>>,
    /// The frame carries no signed hashes.
    lacks_hashes: bool,
    received: u64,
    complete: bool,
    reader: SimReaderNews,
    position: Option<DownloadPosition>,
}

impl World {
    /// A child's subscription arrives at the parent.
    pub(crate) fn subscribed(&mut self, child: u32, parent: u32, content: ContentId) {
        let back = self.latency(parent, child);
        let (wait, failure) = match self.departure_of(parent) {
            Some(SimDeparture::Left) => (back, FailureKind::Unreachable),
            Some(SimDeparture::Died) => (nanos(timeouts::CONNECT), FailureKind::Unreachable),
            None if self.offers(parent, content) => return self.follows(child, parent, content),
            None => (back, FailureKind::NotHeld),
        };
        let ended = SimEvent::Ended(child, parent, content, Some(failure));
        self.queue.after(wait, ended);
    }

    /// Whether the host offers the content. A seed that lacks it starts downloading it, unless it
    /// is private.
    fn offers(&mut self, host: u32, content: ContentId) -> bool {
        let node = &self.nodes[host as usize];
        if node.behaviour != SimBehaviour::Boaster
            && node.host.role == Role::Seed
            && !self.plan.is_private
            && !node.offers.contains_key(&content)
        {
            self.begin_download(host, content, None, false);
        }
        let node = &self.nodes[host as usize];
        node.offers.contains_key(&content) || node.behaviour == SimBehaviour::Boaster
    }

    fn follows(&mut self, child: u32, parent: u32, content: ContentId) {
        if self.nodes[parent as usize].behaviour == SimBehaviour::Boaster {
            let pieces = self.contents[usize::from(content)].geometry.pieces();
            let frame = self.new_frame(parent, content, vec![0..pieces]);
            return self.send_frame(child, parent, content, Rc::new(frame));
        }
        self.upload_followed(parent, content, Some(child));
        self.followed(parent, content);
        let Some(offer) = self.nodes[parent as usize].offers.get(&content) else {
            return;
        };
        let mut announced = offer.held.clone();
        // The stream of a window never completes, since it may yet drop pieces.
        let full = announced.is_full() && !self.is_window(parent, content);
        let mut unannounced = Vec::new();
        if let Some((withheld, until)) = self.withheld(parent, content, child) {
            unannounced = withheld.iter().collect();
            announced.subtract(&withheld);
            self.frame_at(parent, content, until);
        }
        if let Some(offer) = self.nodes[parent as usize].offers.get_mut(&content)
            && !(full && unannounced.is_empty())
        {
            offer.children.push(Follower { child, unannounced });
        }
        let frame = Rc::new(SimAvailabilityFrame {
            complete: full && announced.is_full(),
            ..self.new_frame(parent, content, announced.runs())
        });
        self.send_frame(child, parent, content, frame);
    }

    fn send_frame(
        &mut self,
        child: u32,
        parent: u32,
        content: ContentId,
        frame: Rc<SimAvailabilityFrame>,
    ) {
        let latency = self.latency(parent, child);
        self.queue
            .after(latency, SimEvent::FrameArrived(child, content, frame));
    }

    fn new_frame(
        &self,
        parent: u32,
        content: ContentId,
        available: Vec<Range<u32>>,
    ) -> SimAvailabilityFrame {
        let node = &self.nodes[parent as usize];
        SimAvailabilityFrame {
            parent,
            lacks_hashes: node.behaviour == SimBehaviour::Boaster,
            received: node.downloads.get(&content).map_or(1, |one| one.received),
            complete: false,
            reader: self.reader_news(parent, content),
            position: node
                .downloads
                .get(&content)
                .filter(|_| self.plan.has_windows)
                .map(|it| {
                    it.task
                        .window()
                        .map_or(DownloadPosition::of_file(it.task.held()), |window| {
                            window.position
                        })
                }),
            available,
        }
    }

    /// Announces a new piece to the host's children, after the one-way latency.
    pub(crate) fn offer_piece(&mut self, host: u32, content: ContentId, index: u32) {
        let Some(offer) = self.nodes[host as usize].offers.get_mut(&content) else {
            return;
        };
        if !offer.held.insert(index) {
            return;
        }
        offer.fresh.push(index);
        if !offer.children.is_empty() {
            self.upload_followed(host, content, None);
        }
        let at = self.queue.now + self.plan.latency.0;
        self.frame_at(host, content, at);
    }

    /// Announces the pieces from upstream that wait no longer. A run has its states once it is held
    /// without a gap before it.
    pub(crate) fn offer_pieces_with_states(&mut self, host: u32, content: ContentId) {
        let node = &mut self.nodes[host as usize];
        let (Some(download), Some(offer)) =
            (node.downloads.get(&content), node.offers.get_mut(&content))
        else {
            return;
        };
        if offer.awaiting_states.is_empty() {
            return;
        }
        let run = pieces_per_run(self.contents[usize::from(content)].geometry.size()).unwrap_or(1);
        let (waiting, hashed) = (
            download.task.awaiting_states(),
            download.task.held().end_of_run(0) / run * run,
        );
        let is_due = |index: &mut u32| *index < hashed || !waiting.contains(index);
        for index in Vec::from_iter(offer.awaiting_states.extract_if(.., is_due)) {
            self.offer_piece(host, content, index);
        }
    }

    fn frame_at(&mut self, host: u32, content: ContentId, at: Time) {
        if let Some(offer) = self.nodes[host as usize].offers.get_mut(&content)
            && at < offer.frame_due
        {
            offer.frame_due = at;
            self.queue.at(at, SimEvent::Frame(host, content));
        }
    }

    /// Sends a frame with the new pieces. Children in other zones get it later.
    pub(crate) fn frame(&mut self, host: u32, content: ContentId, heartbeat: bool) {
        let now = self.queue.now;
        if self.is_gone(host) {
            return;
        }
        let Some(offer) = self.nodes[host as usize].offers.get_mut(&content) else {
            return;
        };
        if !heartbeat && now < offer.frame_due {
            return;
        }
        offer.frame_due = Time::MAX;
        offer.last_frame = now;
        let mut fresh = std::mem::take(&mut offer.fresh);
        fresh.sort_unstable();
        let children = std::mem::take(&mut offer.children);
        let full = offer.held.is_full() && !self.is_window(host, content);
        let common = Rc::new(SimAvailabilityFrame {
            complete: full,
            ..self.new_frame(host, content, runs(&fresh))
        });
        let mut stay = Vec::with_capacity(children.len());
        let mut next = Time::MAX;
        for mut follower in children {
            let child = follower.child;
            let withheld = self.withheld(host, content, child);
            let plain = withheld.is_none() && follower.unannounced.is_empty();
            let frame = if plain {
                common.clone()
            } else {
                follower.unannounced.extend(&fresh);
                let (announced, unannounced, until) =
                    split_withheld(follower.unannounced, withheld);
                follower.unannounced = unannounced;
                next = next.min(until);
                let complete = full && follower.unannounced.is_empty();
                Rc::new(SimAvailabilityFrame {
                    complete,
                    ..self.new_frame(host, content, runs(&announced))
                })
            };
            if frame.complete {
                self.unwatch(host, content, child);
            } else {
                stay.push(follower);
            }
            let nothing = frame.available.is_empty() && !heartbeat;
            if !frame.complete && (nothing || self.knows(child, content, &frame)) {
                continue;
            }
            let longer = self.latency(host, child) - self.plan.latency.0;
            if longer == 0 {
                self.deliver_frame(child, content, frame);
            } else {
                let announced = SimEvent::FrameArrived(child, content, frame);
                self.queue.after(longer, announced);
            }
        }
        if let Some(offer) = self.nodes[host as usize].offers.get_mut(&content) {
            offer.children.extend(stay);
        }
        if next < Time::MAX {
            self.frame_at(host, content, next + self.plan.latency.0);
        }
    }

    /// What the host waits for as a reader, or else what it has heard of other readers.
    fn reader_news(&self, host: u32, content: ContentId) -> SimReaderNews {
        let Some(download) = self.nodes[host as usize].downloads.get(&content) else {
            return SimReaderNews::default();
        };
        let own = download
            .task
            .reader_wait()
            .map(|cause| (cause, self.queue.now));
        SimReaderNews {
            wait: own.or(download.reader.wait),
            ..download.reader
        }
    }

    /// Whether the child has all pieces of the frame, so that its task would ignore it.
    fn knows(&self, child: u32, content: ContentId, frame: &SimAvailabilityFrame) -> bool {
        let holders = &self.contents[usize::from(content)].holders;
        frame.position.is_none()
            && !frame.available.is_empty()
            && holders.has_all(child, &frame.available)
    }

    /// Delivers a frame, or defers it while the child's task would not act on it. Visiting every
    /// child for every piece of every parent would spend most of the time on cache misses.
    pub(crate) fn deliver_frame(
        &mut self,
        child: u32,
        content: ContentId,
        frame: Rc<SimAvailabilityFrame>,
    ) {
        let now = self.queue.now;
        if self.is_any_frozen() && self.is_frozen(child) {
            return self
                .queue
                .at(now, SimEvent::FrameArrived(child, content, frame));
        }
        let inboxes = &mut self.contents[usize::from(content)].inboxes;
        if !frame.complete
            && let Some(inbox) = inboxes.get_mut(child as usize)
            && now < inbox.saturated_until
        {
            inbox.deferred.push((now, frame));
            return;
        }
        self.catch_up(child, content);
        self.process_frame(now, child, content, &frame);
    }

    /// Processes the child's deferred frames. Called before any other event reaches it.
    pub(crate) fn catch_up(&mut self, child: u32, content: ContentId) {
        let inboxes = &mut self.contents[usize::from(content)].inboxes;
        let Some(inbox) = inboxes.get_mut(child as usize) else {
            return;
        };
        if inbox.deferred.is_empty() {
            return;
        }
        let mut announced = std::mem::take(&mut inbox.deferred);
        let decided = self.todo.len();
        for (at, frame) in announced.drain(..) {
            self.process_frame(at, child, content, &frame);
        }
        assert_eq!(
            self.todo.len(),
            decided,
            "a deferred frame caused an action"
        );
        self.contents[usize::from(content)].inboxes[child as usize].deferred = announced;
    }

    /// Processes a frame received at `now`, which may be in the past.
    fn process_frame(
        &mut self,
        now: Time,
        child: u32,
        content: ContentId,
        frame: &SimAvailabilityFrame,
    ) {
        if self.is_gone(child) {
            return;
        }
        let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) else {
            return;
        };
        let parents = &mut download.parents;
        let Some(at) = parents.iter().position(|one| one.parent == frame.parent) else {
            return;
        };
        parents[at].active_at = now;
        if frame
            .position
            .is_none_or(|it| it.first_kept <= download.task.held().end_of_run(0))
        {
            download.reader.merge(frame.reader);
        }
        let clock = download.clock(now);
        let Download {
            task,
            parents,
            signers,
            ..
        } = download;
        let signed_hashes = &self.contents[usize::from(content)].signed_hashes;
        let stated = frame.available.iter().cloned().flatten();
        let stated = stated.filter(|index| !frame.lacks_hashes && !task.held().contains(*index));
        // Each parent has proved the key of a private layer.
        let is_trusted = |signer| self.plan.is_private || signers.contains(signer);
        let runs = stated.filter_map(|index| {
            let signed = signed_hashes[index as usize].iter();
            signed.min_by_key(|(signer, _)| !is_trusted(signer))
        });
        let runs = runs.map(|(signer, run)| (run.clone(), is_trusted(signer)));
        let runs: Vec<_> = runs.collect();
        let offered = TaskEvent::Offered {
            parent: parents[at].id.clone(),
            available: frame.available.clone(),
            runs,
            received_bytes: frame.received,
            reader: frame.reader.report(now),
        };
        let moved = frame.position.map(|position| TaskEvent::ParentMoved {
            parent: parents[at].id.clone(),
            position,
        });
        let actions = moved
            .into_iter()
            .chain([offered])
            .flat_map(|event| task.apply(clock, event))
            .collect();
        let ended = frame.complete.then(|| parents.swap_remove(at).id);
        self.task_decided(child, content, actions);
        if let Some(parent) = ended {
            let failure = None;
            self.task_event(child, content, TaskEvent::LinkClosed { parent, failure });
        }
    }

    pub(crate) fn follow(&mut self, child: u32, parent: u32, content: ContentId) {
        let active_at = self.queue.now;
        let id = self.nodes[parent as usize].host.id.clone();
        if let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) {
            download.parents.retain(|one| one.parent != parent);
            download.parents.push(SimFollowedParent {
                parent,
                id,
                active_at,
            });
        }
        let subscribe = SimEvent::Subscribe {
            child,
            parent,
            content,
        };
        self.queue.after(self.latency(child, parent), subscribe);
    }

    pub(crate) fn unfollow(&mut self, child: u32, parent: u32, content: ContentId) {
        if let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) {
            download.parents.retain(|one| one.parent != parent);
        }
        if let Some(offer) = self.nodes[parent as usize].offers.get_mut(&content) {
            offer.children.retain(|one| one.child != child);
        }
        self.unwatch(parent, content, child);
    }

    pub(crate) fn unwatch(&mut self, host: u32, content: ContentId, child: u32) {
        let task = self.contents[usize::from(content)].task;
        let child = UploadChildId(u64::from(child));
        self.upload_event(host, Upload::Unwatched { child, task });
        self.followed(host, content);
    }

    /// The host's own download is told how many follow it.
    fn followed(&mut self, host: u32, content: ContentId) {
        let task = self.contents[usize::from(content)].task;
        let children = self.nodes[host as usize].uploader.uploads.children(&task);
        self.task_event(
            host,
            content,
            TaskEvent::Followed {
                has_children: children > 0,
            },
        );
    }

    /// A stream that was open has ended.
    pub(crate) fn stream_ended(
        &mut self,
        child: u32,
        parent: u32,
        content: ContentId,
        failure: Option<FailureKind>,
    ) {
        self.catch_up(child, content);
        let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) else {
            return;
        };
        let before = download.parents.len();
        download.parents.retain(|one| one.parent != parent);
        if download.parents.len() < before {
            let parent = self.nodes[parent as usize].host.id.clone();
            self.task_event(child, content, TaskEvent::LinkClosed { parent, failure });
        }
    }

    /// Sends heartbeats to children, and times out silent parents.
    pub(crate) fn tick_streams(&mut self, host: u32) {
        let now = self.queue.now;
        let node = &self.nodes[host as usize];
        let idle = node
            .offers
            .iter()
            .filter(|(_, offer)| !offer.children.is_empty() && now - offer.last_frame >= HEARTBEAT);
        let idle: Vec<_> = idle.map(|(content, _)| *content).collect();
        let mut silent = Vec::new();
        for (content, download) in &node.downloads {
            // A frame with nothing new is a sign of life too.
            let active_at = |one: &SimFollowedParent| {
                let offer = self.nodes[one.parent as usize].offers.get(content);
                offer.map_or(one.active_at, |offer| one.active_at.max(offer.last_frame))
            };
            let parents = download.parents.iter();
            let dead = parents.filter(|one| {
                now - active_at(one) >= nanos(timeouts::AVAILABILITY_STREAM)
                    && self.nodes[one.parent as usize].behaviour != SimBehaviour::Boaster
            });
            silent.extend(dead.map(|one| (*content, one.parent)));
        }
        for content in idle {
            self.frame(host, content, true);
        }
        for (content, parent) in silent {
            self.stream_ended(host, parent, content, Some(FailureKind::Slow));
        }
    }
}

/// Splits `pieces` into those to announce now and those withheld, with the time of their release.
fn split_withheld(
    mut pieces: Vec<u32>,
    withheld: Option<(PieceSet, Time)>,
) -> (Vec<u32>, Vec<u32>, Time) {
    pieces.sort_unstable();
    pieces.dedup();
    let Some((withheld, until)) = withheld else {
        return (pieces, Vec::new(), Time::MAX);
    };
    let (unannounced, announced): (Vec<_>, Vec<_>) = pieces
        .into_iter()
        .partition(|index| withheld.contains(*index));
    let until = if unannounced.is_empty() {
        Time::MAX
    } else {
        until
    };
    (announced, unannounced, until)
}

/// Groups ascending indexes into ranges.
fn runs(indexes: &[u32]) -> Vec<Range<u32>> {
    let mut runs = Vec::new();
    for index in indexes {
        extend(&mut runs, *index);
    }
    runs
}

/// Appends an index that is greater than all in `runs`.
pub(crate) fn extend(runs: &mut Vec<Range<u32>>, index: u32) {
    match runs.last_mut() {
        Some(last) if last.end == index => last.end += 1,
        _ => runs.push(index..index + 1),
    }
}
