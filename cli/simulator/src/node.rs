//! One host of the model: the production cores it runs, and what their drivers would keep.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::sessions::Sessions;
use darner_mirror_piece_planner::download::DownloadState;
use darner_mirror_piece_planner::parallelism::ReadParallelism;
use darner_mirror_piece_planner::window_memory::WindowShares;
use darner_proto::amounts::WaitCause;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, HostId, TaskId};
use darner_proto::name::Repository;
use darner_proto::peer::ReaderReport;
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::timeouts;
use darner_scheduler::swarm::SessionId;

use crate::exchange::ExchangeId;
use crate::offer::SimAvailabilityFrame;
use crate::queue::Time;
use crate::uploader::Uploader;

/// The index of a content.
pub(crate) type ContentId = u16;

/// What is pulled: a layer of an image.
#[derive(Debug)]
pub(crate) struct SimContent {
    pub(crate) task: TaskId,
    pub(crate) geometry: Geometry,
    pub(crate) source: Repository,
    /// For each piece, the hosts that have read it upstream, with their signed hashes.
    pub(crate) signed_hashes: Vec<Vec<(u32, Arc<PieceRun>)>>,
    /// Which hosts have which pieces. It is checked for every piece on every link, and per-host
    /// state would not fit the CPU cache.
    pub(crate) holders: SimPieceHolders,
    /// Deferred availability frames, indexed by host. Stored here for the same reason.
    pub(crate) inboxes: Vec<Inbox>,
}

/// Availability frames that a host has received but not processed yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// Its task would not act on a frame that arrives before this time.
    pub(crate) saturated_until: Time,
    pub(crate) deferred: Vec<(Time, Rc<SimAvailabilityFrame>)>,
}

impl SimContent {
    /// A download begins at `host`.
    pub(crate) fn reset_host(&mut self, host: u32) {
        self.holders.forget(host);
        let host = host as usize;
        let inboxes = self.inboxes.len().max(host + 1);
        self.inboxes.resize_with(inboxes, Inbox::default);
        self.inboxes[host] = Inbox::default();
    }
}

/// For each piece a bit for every host, so that a piece's children are looked up in one place.
#[derive(Debug)]
pub(crate) struct SimPieceHolders {
    words: Vec<u64>,
    /// Bitmap words per piece.
    width: usize,
}

impl SimPieceHolders {
    /// An empty bitmap for hosts numbered below `hosts`.
    pub(crate) fn new(pieces: u32, hosts: usize) -> Self {
        let width = hosts.div_ceil(64);
        Self {
            words: vec![0; pieces as usize * width],
            width,
        }
    }

    fn position(&self, host: u32, piece: u32) -> (usize, u64) {
        let word = piece as usize * self.width + host as usize / 64;
        (word, 1 << (host % 64))
    }

    pub(crate) fn add(&mut self, host: u32, piece: u32) {
        let (word, bit) = self.position(host, piece);
        self.words[word] |= bit;
    }

    /// Clears the host's pieces.
    fn forget(&mut self, host: u32) {
        let (first, bit) = self.position(host, 0);
        for word in self.words.iter_mut().skip(first).step_by(self.width) {
            *word &= !bit;
        }
    }

    /// Whether the host has all of it.
    pub(crate) fn has_all(&self, host: u32, pieces: &[Range<u32>]) -> bool {
        let has = |piece| {
            let (word, bit) = self.position(host, piece);
            self.words[word] & bit != 0
        };
        pieces.iter().cloned().flatten().all(has)
    }
}

/// How a host behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SimBehaviour {
    Honest,
    /// Sends wrong bytes for every piece.
    Liar,
    /// Announces all pieces but has none.
    Boaster,
}

/// How a host left the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SimDeparture {
    /// Its connections were closed.
    Left,
    /// It fell silent.
    Died,
}

#[derive(Debug)]
pub(crate) struct SimNode {
    pub(crate) host: Host,
    pub(crate) zone: u16,
    pub(crate) behaviour: SimBehaviour,
    pub(crate) gone: Option<SimDeparture>,
    pub(crate) has_room: bool,
    pub(crate) owners: Vec<Host>,
    pub(crate) window_memory: WindowShares,
    /// How fast its clients read from windows.
    pub(crate) client_rate: Option<u64>,
    pub(crate) is_restarting: bool,
    pub(crate) frozen_until: Time,
    pub(crate) disk_stalled_until: Time,
    /// The pieces that an earlier process wrote.
    pub(crate) partial: BTreeMap<ContentId, PieceSet>,
    pub(crate) sessions: Sessions,
    /// The open session with each scheduler.
    pub(crate) sessions_with: Vec<Option<SessionId>>,
    pub(crate) last_heartbeat: Time,
    pub(crate) downloads: BTreeMap<ContentId, Download>,
    pub(crate) offers: BTreeMap<ContentId, SimOffer>,
    pub(crate) stored: Vec<ContentId>,
    pub(crate) uploader: Uploader,
    /// What has come from upstream, for all its downloads.
    pub(crate) upstream: ReadParallelism,
    /// When its processor finishes verifying and writing the queued pieces.
    pub(crate) busy_until: Time,
    /// What its clients pull, and has not come yet.
    pub(crate) wanted: Vec<ContentId>,
    pub(crate) started: Option<Time>,
    pub(crate) finished: Option<Time>,
    pub(crate) failed: bool,
}

/// A content on its way to a host.
#[derive(Debug)]
pub(crate) struct Download {
    pub(crate) task: DownloadState,
    /// When it began, plus the time that its clock has skipped.
    pub(crate) began: Time,
    /// Its clock stands still until then.
    pub(crate) frozen_until: Time,
    pub(crate) parents: Vec<SimFollowedParent>,
    /// By the task's numbers, which only grow.
    pub(crate) exchanges: Vec<(u64, ExchangeId)>,
    /// Hosts whose signed piece hashes are trusted.
    pub(crate) signers: Vec<u32>,
    /// The piece the client reads, if one reads in order.
    pub(crate) cursor: Option<u32>,
    pub(crate) is_window: bool,
    /// For a window: where its client began, whether that is reading a piece, and what task and
    /// children were last told.
    pub(crate) first_piece: u32,
    pub(crate) is_client_busy: bool,
    pub(crate) window_length: u32,
    pub(crate) has_slow_client: bool,
    /// A corrupt piece was accepted.
    pub(crate) tainted: bool,
    pub(crate) received: u64,
    /// When it is to be woken next.
    pub(crate) wake: Time,
    /// The number of its probe that is under way.
    pub(crate) probe: Option<u64>,
    pub(crate) reader: SimReaderNews,
}

/// What a host knows of the readers of a content, with the times of the model's clock.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SimReaderNews {
    pub(crate) wait: Option<(WaitCause, Time)>,
    pub(crate) last_byte_at: Option<Time>,
}

impl SimReaderNews {
    /// Keeps the newer of each.
    pub(crate) fn merge(&mut self, other: Self) {
        let both = self.wait.into_iter().chain(other.wait);
        self.wait = both.max_by_key(|(_, at)| *at);
        self.last_byte_at = self.last_byte_at.max(other.last_byte_at);
    }

    pub(crate) fn report(self, now: Time) -> ReaderReport {
        let age = |at| Duration::from_nanos(now.saturating_sub(at));
        let wait = self.wait.map(|(cause, at)| (cause, age(at)));
        ReaderReport {
            wait: wait.filter(|(_, age)| *age < timeouts::READER_REPORT_LIFETIME),
            last_byte: self.last_byte_at.map(age),
            found_unavailable: false,
            is_rate_limited: false,
        }
    }
}

/// A parent whose availability stream is open.
#[derive(Debug)]
pub(crate) struct SimFollowedParent {
    pub(crate) parent: u32,
    pub(crate) id: HostId,
    pub(crate) active_at: Time,
}

/// What a host announces to its children for one content.
#[derive(Debug)]
pub(crate) struct SimOffer {
    pub(crate) children: Vec<Follower>,
    /// Pieces enter the swarm here.
    pub(crate) source: bool,
    pub(crate) fresh: Vec<u32>,
    /// When the next frame is due.
    pub(crate) frame_due: Time,
    pub(crate) last_frame: Time,
    pub(crate) held: PieceSet,
    /// Pieces from upstream that are written, and not yet in `held`.
    pub(crate) awaiting_states: Vec<u32>,
}

/// A child that follows the availability stream.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(crate) child: u32,
    /// Pieces held but not yet announced to this child.
    pub(crate) unannounced: Vec<u32>,
}

impl SimNode {
    /// Until then it takes in no bytes, and does not blame its parents for that.
    pub(crate) fn stalled_until(&self) -> Time {
        self.frozen_until.max(self.disk_stalled_until)
    }
}

impl Download {
    pub(crate) fn new(task: DownloadState, began: Time) -> Self {
        Self {
            task,
            began,
            frozen_until: 0,
            parents: Vec::new(),
            exchanges: Vec::new(),
            signers: Vec::new(),
            cursor: None,
            is_window: false,
            first_piece: 0,
            is_client_busy: false,
            window_length: 0,
            has_slow_client: false,
            tainted: false,
            received: 0,
            wake: Time::MAX,
            probe: None,
            reader: SimReaderNews::default(),
        }
    }

    /// The exchange with the task's request number `number`.
    pub(crate) fn exchange(&self, number: u64) -> Option<ExchangeId> {
        let at = self.index_of(number)?;
        Some(self.exchanges[at].1)
    }

    pub(crate) fn forget_exchange(&mut self, number: u64) {
        if let Some(at) = self.index_of(number) {
            self.exchanges.remove(at);
        }
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        let position = self
            .exchanges
            .binary_search_by_key(&number, |(one, _)| *one);
        position.ok()
    }

    /// The download's own clock.
    pub(crate) fn clock(&self, now: Time) -> Duration {
        Duration::from_nanos(now.max(self.frozen_until) - self.began)
    }
}

impl SimOffer {
    pub(crate) fn new(held: PieceSet, source: bool) -> Self {
        Self {
            children: Vec::new(),
            source,
            fresh: Vec::new(),
            frame_due: Time::MAX,
            last_frame: 0,
            held,
            awaiting_states: Vec::new(),
        }
    }

    pub(crate) fn written(&self) -> PieceSet {
        let mut written = self.held.clone();
        for index in &self.awaiting_states {
            written.insert(*index);
        }
        written
    }
}
