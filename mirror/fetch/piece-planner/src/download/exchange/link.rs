//! What a download knows of one parent: its pieces, its speed and its failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, Role};
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::FailureKind;

use super::super::{DownloadAction, DownloadCore, SessionInput};
use super::awaited::ToldDemand;
use super::in_order::ParentPace;
use super::{PER_PARENT, smoothed};

/// An availability stream that ended early is opened again after this, doubling.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A parent is dropped after this many failures. Wrong data drops it at once.
const MAX_STRIKES: u32 = 4;
/// A dropped parent is retried after this long, because it may have restarted.
const DROPPED_FOR: Duration = Duration::from_secs(5);
/// The backoff for a busy parent that names no delay: about the transfer time of one run. It
/// doubles while the parent stays busy.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// The longest backoff, whatever delay the parent names.
const MAX_BUSY_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ParentLink {
    pub(super) host: Arc<Host>,
    /// Its position in the scheduler's list.
    pub(super) order: usize,
    /// Whether pieces enter the swarm there: it is a seed, or has signed hashes itself, as a mirror
    /// with a lease does.
    pub(super) is_source: bool,
    /// Whether the scheduler lists it with the whole content.
    pub(super) is_holder: bool,
    /// Whether it is in another zone.
    pub(super) is_far: bool,
    /// How long its last request took; `None` once another has been sent.
    pub(super) response_time: Option<Duration>,
    pub(super) stream: ParentStreamState,
    /// The missing pieces that it has.
    pub(super) has: PieceSet,
    /// Piece hashes signed by hosts we do not trust.
    pub(super) untrusted: BTreeMap<u32, Arc<PieceRun>>,
    pub(super) has_sent_hashes: bool,
    /// Its stream was opened with a request to compute piece hashes.
    pub(super) is_hashing: bool,
    pub(super) position: Option<DownloadPosition>,
    /// How long it has lately held up this node's window.
    pub(super) delay: Duration,
    /// This node has asked it as an owner, and no scheduler has named it yet.
    pub(super) is_owner: bool,
    pub(super) received_bytes: u64,
    pub(super) told: ToldDemand,
    pub(super) in_flight: u32,
    pub(super) max_in_flight: u32,
    pub(super) busy_until: Duration,
    pub(super) pace: Option<ParentPace>,
    /// How often in a row it answered "busy".
    busy: u32,
    /// The smoothed time that requests spend in its queue.
    pub(super) queue_time: Duration,
    /// A piece from it was late, and no request has completed since.
    pub(super) slow: bool,
    strikes: u32,
}

/// The availability stream of a parent.
#[derive(Debug, PartialEq)]
pub(super) enum ParentStreamState {
    Open,
    /// The parent has announced all pieces.
    Done,
    Broken {
        retry_at: Duration,
    },
    /// The parent is not used until `until`; if `None`, never again for this download.
    Dropped {
        until: Option<Duration>,
    },
}

impl ParentLink {
    pub(super) fn new(host: Host, order: usize, pieces: u32) -> Self {
        Self {
            is_source: host.role == Role::Seed,
            host: Arc::new(host),
            order,
            is_holder: false,
            is_far: false,
            response_time: None,
            stream: ParentStreamState::Open,
            has: PieceSet::empty(pieces),
            untrusted: BTreeMap::new(),
            has_sent_hashes: false,
            is_hashing: false,
            position: None,
            delay: Duration::ZERO,
            is_owner: false,
            received_bytes: 0,
            told: ToldDemand::default(),
            in_flight: 0,
            max_in_flight: PER_PARENT,
            busy_until: Duration::ZERO,
            pace: None,
            busy: 0,
            queue_time: Duration::ZERO,
            slow: false,
            strikes: 0,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(
            self.stream,
            ParentStreamState::Open | ParentStreamState::Done
        )
    }

    /// Whether it holds the content, and has not computed its piece hashes.
    pub(super) fn lacks_hashes(&self) -> bool {
        self.stream == ParentStreamState::Done && !self.has_sent_hashes && !self.is_hashing
    }

    pub(super) fn is_dropped(&self) -> bool {
        matches!(self.stream, ParentStreamState::Dropped { .. })
    }

    /// Whether it has neither failed nor been late since its last complete request.
    pub(super) fn is_reliable(&self) -> bool {
        self.strikes == 0 && !self.slow
    }

    pub(super) fn set_pace(&mut self, now: Duration, piece_time: Duration) {
        self.pace = Some(ParentPace {
            piece_time,
            measured_at: now,
        });
    }

    pub(super) fn can_be_asked(&self, now: Duration) -> bool {
        self.in_flight < self.max_in_flight && now >= self.busy_until && !self.is_dropped()
    }

    /// The sort key for choosing a parent, lowest first. With equal requests in flight, the shorter
    /// queue time wins, in steps of about one run. So a slow parent gets no more requests than it
    /// can serve.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let queue_time = self.queue_time.as_nanos() as u64 / BUSY_PAUSE.as_nanos() as u64;
        (
            self.slow,
            self.in_flight,
            self.is_source,
            queue_time,
            self.strikes,
            self.order,
        )
    }

    /// Opens its availability stream.
    pub(super) fn subscribe(&mut self, core: &mut DownloadCore) {
        self.open(core, false);
        core.out
            .push(DownloadAction::Subscribe(Host::clone(&self.host)));
    }

    pub(super) fn request_hashes(&mut self, core: &mut DownloadCore) {
        self.open(core, true);
        core.out
            .push(DownloadAction::RequestHashes(Host::clone(&self.host)));
    }

    fn open(&mut self, core: &DownloadCore, is_hashing: bool) {
        (self.stream, self.is_hashing) = (ParentStreamState::Open, is_hashing);
        self.position = None;
        self.told = ToldDemand::at_subscription(core);
    }

    pub(super) fn is_retry_due(&self, now: Duration) -> bool {
        match self.stream {
            ParentStreamState::Broken { retry_at } => now >= retry_at,
            ParentStreamState::Dropped { until } => until.is_some_and(|until| now >= until),
            ParentStreamState::Open | ParentStreamState::Done => false,
        }
    }

    /// A request has left its queue after `waited`.
    pub(super) fn dequeued(&mut self, waited: Duration) {
        self.queue_time = smoothed(self.queue_time, waited);
        self.busy = 0;
    }

    pub(super) fn request_done(&mut self, took: Duration) {
        self.response_time = Some(took);
        self.strikes = 0;
        self.slow = false;
    }

    /// Honours the parent's delay the first time; then backs off, to avoid a busy loop.
    pub(super) fn back_off(&mut self, now: Duration, again: Option<Duration>) {
        let backoff = BUSY_PAUSE * 2u32.pow(self.busy.min(6));
        let pause = match again {
            Some(again) if self.busy == 0 => again,
            again => again.unwrap_or_default().max(backoff),
        };
        self.busy += 1;
        self.max_in_flight = PER_PARENT;
        self.busy_until = now + pause.min(MAX_BUSY_BACKOFF);
    }

    /// It is asked last from now on, and the scheduler adds another parent.
    pub(super) fn mark_slow(&mut self, core: &mut DownloadCore) {
        if !std::mem::replace(&mut self.slow, true) {
            self.report(core, FailureKind::Slow);
        }
    }

    pub(super) fn stream_failed(&mut self, core: &mut DownloadCore, kind: FailureKind) {
        let retry_at = core.now + RETRY_PAUSE * 2u32.pow(self.strikes.min(MAX_STRIKES));
        self.stream = ParentStreamState::Broken { retry_at };
        self.strike(core, kind);
    }

    /// It cannot send pieces that it has announced.
    pub(super) fn lacks(&mut self, core: &mut DownloadCore, pieces: &[u32]) {
        for index in pieces {
            self.has.remove(*index);
        }
        // A window may have dropped them since its last frame.
        if !self.is_window() {
            self.strike(core, FailureKind::NotHeld);
        }
    }

    /// Counts a failure, drops the parent after too many, and reports it to the scheduler. A parent
    /// that sent wrong data is dropped for good.
    pub(super) fn strike(&mut self, core: &mut DownloadCore, kind: FailureKind) {
        self.strikes += 1;
        let wrong = matches!(kind, FailureKind::WrongBytes | FailureKind::WrongLength);
        if kind == FailureKind::WrongBytes {
            core.out
                .push(DownloadAction::ReportCorrupt(Host::clone(&self.host)));
        }
        if wrong || self.strikes >= MAX_STRIKES {
            let until = (!wrong).then_some(core.now + DROPPED_FOR);
            self.stream = ParentStreamState::Dropped { until };
            self.has = PieceSet::empty(self.has.pieces());
            self.untrusted.clear();
            core.out
                .push(DownloadAction::Unsubscribe(self.host.id.clone()));
        }
        if wrong || self.strikes >= 2 {
            self.report(core, kind);
        }
    }

    fn report(&self, core: &mut DownloadCore, kind: FailureKind) {
        core.report(SessionInput::ParentFailed(
            core.id,
            self.host.id.clone(),
            kind,
        ));
    }
}
