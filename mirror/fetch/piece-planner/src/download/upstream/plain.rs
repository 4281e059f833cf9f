//! Reads from a registry that sends its blobs itself, and does not redirect to object storage.
//!
//! Such a registry, or the proxy before it, may handle ranges badly. A cold nginx cache fetches the
//! whole blob for each, Squid stores only whole responses, and some servers read up to the offset.
//! A registry that drains finishes its responses, but accepts no new request. So a download begins
//! with the *plain read*: the one `GET` that runtimes send.
//!
//! If that would take long, and the node does not lack CPU time, one range just ahead of it is the
//! *probe*. More ranges follow while they are answered promptly and gain speed. The plain read
//! pauses where they begin, and stays open. If they fail, it reads on through the pieces that they
//! have delivered. The sample of a private blob is a range too, so a late one is followed by no
//! probe, and by no other node's trial.
//!
//! A gateway may leave the download only two connections. One range beside a paused read would gain
//! nothing, so the rest of the blob is *split*: the plain read takes the first half, and the ranges
//! take the second.
//!
//! ```text
//! alone --(it would take long)--> probing --(a prompt byte)--> with ranges --(two connections are left)--> split
//!   ^-------(late or refused)--------'                            |    ^-------(three ranges have bytes)-----|
//!   '-------(no gain; or late or refused, and few are left)-------'------------------------------------------'
//! ```

use std::ops::Range;
use std::time::Duration;

use darner_mirror_limits::upstream::SMALL_BLOB;
use darner_proto::piece_set::PieceSet;

use super::giving_way::unneeded_pieces;
use super::ranges::is_divisible;
use super::{
    DownloadAction, DownloadCore, LaterRequests, RunningRangeRead, UpstreamReader, is_held,
    missing_in,
};
use crate::download::{BlobServer, PlainReadOrders};
use crate::parallelism::SpeedLimit;

/// A probe without gain reads about a fifth of a second's bytes twice. So the rest of the blob must
/// take this long, and [`PROBE_BACKOFF`] times as long after each such probe.
const WORTH_A_PROBE: Duration = Duration::from_secs(5);
const PROBE_BACKOFF: u32 = 4;
/// A cold nginx cache holds other requests back for five seconds, and then fetches the blob again.
/// The first probe must be given up before that.
const FIRST_PROBE_WITHIN: Duration = Duration::from_secs(3);
/// A range is late if it has no byte after this time and two latencies of the plain read.
const LATE: Duration = Duration::from_millis(500);
/// The same for a slow probe, after which another is sent.
const SLOW: Duration = Duration::from_millis(40);
const MAX_SLOW_PROBES: u32 = 3;
/// The probe begins where the plain read will be after this time and one latency. A server that
/// reads up to the offset is then late, and the plain read lasts until the gain is measured.
const PROBE_LEAD: Duration = Duration::from_secs(1);
/// The shortest measurement of the plain read's rate.
const RATE_SAMPLE: Duration = Duration::from_millis(150);
/// A connection starts slowly, and a busy CPU spoils a short measurement. So the less there is to
/// gain, the longer the rate is measured: until the product of both times has this many square
/// seconds, or for [`LONG_RATE_SAMPLE`].
const SAMPLE_TIMES_REST: f64 = 20.0;
const LONG_RATE_SAMPLE: Duration = Duration::from_secs(2);
/// In bytes per second. A slower reader is challenged whatever that costs the registry.
const MIN_UNCHALLENGED_RATE: f64 = (256 << 10) as f64;
/// A plain read cannot skip the pieces that ranges have delivered. For a split it reads one again
/// for this many missing ones, at most.
const MISSING_PER_REPEATED: u32 = 8;

/// What a download knows about a registry that sends the blob itself.
#[derive(Debug)]
pub(super) struct DirectRegistry {
    ranges: RangeVerdict,
    worth_a_probe: Duration,
    plain: Option<PlainRead>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeVerdict {
    /// With the delay of the last slow probe.
    Undecided {
        slow_probes: u32,
        last: Duration,
    },
    Prompt,
    /// A probe or the sample was late, or several were slow, or a cache is storing the plain read.
    Harmful,
}

impl RangeVerdict {
    const UNTRIED: Self = Self::Undecided {
        slow_probes: 0,
        last: Duration::ZERO,
    };
}

#[derive(Debug)]
struct PlainRead {
    number: u64,
    /// The pieces of its response. Beside ranges it is responsible only for the first of them.
    response: Range<u32>,
    answered_at: Duration,
    latency: Duration,
    phase: PlainPhase,
    /// The most connections that have had bytes at once since the last refusal, with this one.
    most_accepted: usize,
    /// A paused read is kept here, and not among the running ones.
    paused: Option<RunningRangeRead>,
    sent_orders: Option<PlainReadOrders>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlainPhase {
    /// Since this time, at which it had received these bytes.
    Alone(Duration, u64),
    /// With the number of the probe that has no byte yet. There is one at a time.
    Probing(Option<u64>),
    WithRanges,
    /// It is responsible for up to half of the missing pieces, and ranges read those that follow.
    Split,
}

// Questions.
impl UpstreamReader {
    fn plain(&self) -> Option<&PlainRead> {
        self.direct.as_ref()?.plain.as_ref()
    }

    fn plain_mut(&mut self) -> Option<&mut PlainRead> {
        self.direct.as_mut()?.plain.as_mut()
    }

    pub(super) fn is_plain(&self, number: u64) -> bool {
        self.plain().is_some_and(|plain| plain.number == number)
    }

    /// Whether a plain read is open, be it paused.
    pub(super) fn has_plain_read(&self) -> bool {
        self.plain().is_some()
    }

    /// Whether the registry sends the blob itself, and no ranges run beside the plain read.
    pub(super) fn avoids_ranges(&self) -> bool {
        let is_alone = |plain: &PlainRead| matches!(plain.phase, PlainPhase::Alone(..));
        self.direct.is_some() && self.plain().is_none_or(is_alone)
    }

    pub(in super::super) fn may_try_ranges(&self, core: &DownloadCore) -> bool {
        is_divisible(core) && self.lone_read(core.now).is_some()
    }

    /// Whether the registry would read the blob once more for a challenger's range, and this reader
    /// is too fast to justify that.
    pub(in super::super) fn is_costly_to_challenge(&self, now: Duration) -> bool {
        let rate = self.lone_read(now).and_then(|(_, rate)| rate);
        self.plain()
            .is_some_and(|it| is_late(self.sample_delay, it.latency))
            && rate.is_some_and(|rate| rate >= MIN_UNCHALLENGED_RATE)
    }

    pub(super) fn awaits_probe(&self) -> bool {
        self.plain()
            .is_some_and(|plain| matches!(plain.phase, PlainPhase::Probing(Some(_))))
    }

    /// Whether the ranges are meant to be far ahead of the plain read.
    pub(super) fn is_split(&self) -> bool {
        self.plain().is_some_and(|it| it.phase == PlainPhase::Split)
    }

    /// The running reads, and a paused one.
    pub(super) fn connections(&self) -> usize {
        self.reads.len() + usize::from(self.plain().is_some_and(|it| it.paused.is_some()))
    }

    /// The ranges beside the plain read that have got bytes, oldest first.
    fn accepted_ranges(&self) -> impl Iterator<Item = u64> {
        let reads = self.reads.iter();
        let accepted = reads.filter(|(number, read)| read.received > 0 && !self.is_plain(**number));
        accepted.map(|(number, _)| *number)
    }

    /// A gateway refuses a burst of requests before the registry has answered the first of them,
    /// and so hides how many it accepts. The connections therefore exceed the accepted ones by half
    /// at most.
    pub(super) fn awaits_responses(&self) -> bool {
        let most = |plain: &PlainRead| (plain.most_accepted * 3 / 2).max(2);
        self.plain()
            .is_some_and(|plain| self.connections() >= most(plain))
    }

    /// The plain read, if it runs alone, and its bytes per second once they are measured.
    fn lone_read(&self, now: Duration) -> Option<(&RunningRangeRead, Option<f64>)> {
        let plain = self.plain()?;
        let PlainPhase::Alone(since, before) = plain.phase else {
            return None;
        };
        let read = self.reads.get(&plain.number)?;
        let (took, bytes) = (now.saturating_sub(since), read.received - before);
        let rate = (took >= RATE_SAMPLE && bytes > 0).then(|| bytes as f64 / took.as_secs_f64());
        Some((read, rate))
    }

    /// Whether the plain read runs alone, and may take long enough for a probe.
    fn is_worth_a_probe(&self, core: &DownloadCore) -> bool {
        let (Some(direct), Some((read, rate))) = (&self.direct, self.lone_read(core.now)) else {
            return false;
        };
        let left = bytes_in(core, &read.pieces).saturating_sub(read.received);
        self.later_requests == LaterRequests::Accepted
            && self.ranged != Some(false)
            && !self.is_held_up
            && !self.lacks_cpu
            && is_divisible(core)
            && rate.is_none_or(|rate| left as f64 >= rate * direct.worth_a_probe.as_secs_f64())
    }

    /// Whether the plain read's rate is known, but from too short a measurement. A host that is
    /// known to limit each connection needs no long one: a probe there gains speed at any rate.
    fn is_rate_doubtful(&self, core: &DownloadCore) -> bool {
        let phase = self.plain().map(|it| it.phase);
        let (Some(PlainPhase::Alone(since, _)), Some((read, Some(rate)))) =
            (phase, self.lone_read(core.now))
        else {
            return false;
        };
        let sample = core.now.saturating_sub(since);
        let rest = bytes_in(core, &read.pieces).saturating_sub(read.received) as f64 / rate;
        self.width.limit != SpeedLimit::Connection
            && sample < LONG_RATE_SAMPLE
            && sample.as_secs_f64() * rest < SAMPLE_TIMES_REST
    }

    /// Whether no probe has been answered, and a cache would still hold one back.
    fn is_time_for_first_probe(&self, now: Duration) -> bool {
        let is_untried = |it: &DirectRegistry| it.ranges == RangeVerdict::UNTRIED;
        let is_new = |it: &PlainRead| now < it.answered_at + FIRST_PROBE_WITHIN;
        self.direct.as_ref().is_some_and(is_untried) && self.plain().is_some_and(is_new)
    }

    /// Whether the download would take more connections.
    fn wants_ranges(&self, core: &DownloadCore) -> bool {
        let is_harmless = match self.direct.as_ref().map(|it| it.ranges) {
            None | Some(RangeVerdict::Harmful) => false,
            Some(RangeVerdict::UNTRIED) => {
                self.is_time_for_first_probe(core.now) || self.width.limit == SpeedLimit::Connection
            }
            Some(_) => true,
        };
        is_harmless
            && self.may_widen(core)
            && self.is_worth_a_probe(core)
            && !self.is_rate_doubtful(core)
    }

    /// The piece at which a probe that is due takes over from the plain read.
    fn probe_position(&self, core: &DownloadCore) -> Option<u32> {
        let (read, rate) = self.lone_read(core.now)?;
        let pieces_in =
            |time: Duration| Some(core.geometry.pieces_in((rate? * time.as_secs_f64()) as u64));
        let position = arriving_piece(core, read).min(read.pieces.end - 1);
        let is_far_behind = core.held.end_of_run(position) - position > pieces_in(WORTH_A_PROBE)?;
        let room = core.window.as_ref().map_or(u32::MAX, |it| it.ahead() / 2);
        let lead = pieces_in(PROBE_LEAD + self.plain()?.latency)?.min(room);
        let has_reason = if core.demand.is_low_priority(core.now) {
            // A prefetch may get its client when the time for a first probe is over.
            self.is_time_for_first_probe(core.now) && self.is_worth_a_probe(core)
        } else {
            (self.width.reads > 1 || is_far_behind) && self.wants_ranges(core)
        };
        let is_due = has_reason && self.ceiling.at(core.now) > 1 && self.reads.len() == 1;
        is_due.then(|| position.saturating_add(lead).saturating_add(1))
    }
}

fn is_late(delay: Duration, plain_latency: Duration) -> bool {
    delay >= LATE + 2 * plain_latency
}

/// A read does not report the pieces that the node holds already, so its bytes count too.
fn arriving_piece(core: &DownloadCore, read: &RunningRangeRead) -> u32 {
    let by_bytes = read.pieces.start + (read.received / core.geometry.piece_length()) as u32;
    read.position.max(by_bytes)
}

/// Where a plain read of the pieces in `rest` must stop, so that it takes as long as one connection
/// for the `missing` ones behind it.
fn end_of_first_half(missing: &PieceSet, rest: Range<u32>) -> u32 {
    let count = missing.range(rest.clone()).count() as u32;
    let mut end = rest.start;
    for (index, taken) in missing.range(rest.clone()).zip(0..) {
        let passed = index - rest.start;
        if passed >= count - taken || passed - taken > count / MISSING_PER_REPEATED {
            break;
        }
        end = index + 1;
    }
    end
}

fn bytes_in(core: &DownloadCore, pieces: &Range<u32>) -> u64 {
    let count = pieces.end - pieces.start;
    let bytes = core.geometry.bytes_of_run(pieces.start, count);
    bytes.end - bytes.start
}

// Events.
impl UpstreamReader {
    /// The first response that has the whole blob, or much of it, becomes the plain read.
    pub(super) fn registry_answered(
        &mut self,
        core: &DownloadCore,
        number: u64,
        server: BlobServer,
    ) {
        let Some(read) = self.reads.get(&number) else {
            return;
        };
        let direct = self.direct.get_or_insert(DirectRegistry {
            ranges: RangeVerdict::UNTRIED,
            worth_a_probe: WORTH_A_PROBE,
            plain: None,
        });
        let is_long =
            read.pieces == (0..core.geometry.pieces()) || bytes_in(core, &read.pieces) > SMALL_BLOB;
        if direct.plain.is_some() || !is_long {
            return;
        }
        let latency = core.now.saturating_sub(read.stage.requested_at());
        if server == BlobServer::FillingCache || is_late(self.sample_delay, latency) {
            direct.ranges = RangeVerdict::Harmful;
        }
        direct.plain = Some(PlainRead {
            number,
            response: read.pieces.clone(),
            answered_at: core.now,
            latency,
            phase: PlainPhase::Alone(core.now, read.received),
            most_accepted: 1,
            paused: None,
            sent_orders: None,
        });
    }

    /// Upstream has answered `number` with the whole blob. Returns whether the plain read has all
    /// pieces, and replaces it.
    pub(super) fn falls_back_to_plain_read(
        &mut self,
        core: &mut DownloadCore,
        number: u64,
    ) -> bool {
        let all = 0..core.geometry.pieces();
        let Some(plain) = self.plain_mut() else {
            return false;
        };
        // The plain read has reconnected.
        if plain.number == number {
            plain.response = all;
        } else if plain.response != all {
            return false;
        }
        self.read_on_alone(core);
        true
    }

    /// While a probe is wanted, the next range is it.
    pub(super) fn range_requested(&mut self, number: u64) {
        if let Some(PlainPhase::Probing(probe)) = self.plain_mut().map(|it| &mut it.phase) {
            probe.get_or_insert(number);
        }
    }

    /// Headers are no sign of promptness: a server may send them before it reads up to the offset.
    pub(super) fn count_bytes(&mut self, core: &mut DownloadCore, number: u64, bytes: u64) {
        let plain = self.direct.as_mut().and_then(|it| it.plain.as_mut());
        let is_probe = plain
            .as_ref()
            .is_some_and(|it| it.phase == PlainPhase::Probing(Some(number)));
        let paused = plain.filter(|it| it.number == number);
        let paused = paused.and_then(|it| it.paused.as_mut());
        let Some(read) = paused.or(self.reads.get_mut(&number)) else {
            return;
        };
        let is_first = read.received == 0;
        read.received += bytes;
        let delay = core.now.saturating_sub(read.stage.requested_at());
        if is_probe {
            self.judge_probe(core, delay);
        }
        if is_first {
            self.count_accepted(core);
        }
    }

    /// Two ranges are only as fast as a split, and leave the plain read too far behind for another.
    /// So it takes three to end one. The plain read then pauses soon, and the ranges go on in
    /// order.
    fn count_accepted(&mut self, core: &DownloadCore) {
        let (accepted, lead) = (1 + self.accepted_ranges().count(), self.short_read(core));
        let Some(plain) = self.direct.as_mut().and_then(|it| it.plain.as_mut()) else {
            return;
        };
        plain.most_accepted = plain.most_accepted.max(accepted);
        if plain.phase == PlainPhase::Split && accepted > 3 {
            plain.phase = PlainPhase::WithRanges;
            if let Some(read) = self.reads.get_mut(&plain.number) {
                read.pieces.end = read.pieces.end.min(arriving_piece(core, read) + lead);
            }
        }
    }

    /// A slow probe may be chance, or the server may read quickly up to the offset. Then each
    /// further one is slower.
    fn judge_probe(&mut self, core: &mut DownloadCore, delay: Duration) {
        let Some(DirectRegistry {
            ranges,
            plain: Some(plain),
            ..
        }) = &mut self.direct
        else {
            return;
        };
        let is_slow = delay > SLOW + 2 * plain.latency;
        *ranges = match *ranges {
            RangeVerdict::Undecided { slow_probes, last } if is_slow && delay > last => {
                match slow_probes + 1 {
                    MAX_SLOW_PROBES => RangeVerdict::Harmful,
                    slow_probes => RangeVerdict::Undecided {
                        slow_probes,
                        last: delay,
                    },
                }
            }
            _ => RangeVerdict::Prompt,
        };
        match ranges {
            _ if core.demand.is_low_priority(core.now) => self.read_on_alone(core),
            RangeVerdict::Undecided { .. } => plain.phase = PlainPhase::Probing(None),
            RangeVerdict::Prompt => plain.phase = PlainPhase::WithRanges,
            RangeVerdict::Harmful => self.read_on_alone(core),
        }
    }

    /// Forgets the plain read if `select` chooses it. Returns its number if it was paused.
    pub(super) fn forget_plain_read(
        &mut self,
        select: impl Fn(u64, &Range<u32>) -> bool,
    ) -> Option<u64> {
        let plain = &mut self.direct.as_mut()?.plain;
        let plain = plain.take_if(|it| select(it.number, &it.response))?;
        plain.paused.map(|_| plain.number)
    }

    /// A single late range among many is only a slow connection.
    pub(in super::super) fn give_up_late_ranges(&mut self, core: &mut DownloadCore) {
        let Some(plain) = self.plain().filter(|_| !self.avoids_ranges()) else {
            return;
        };
        let ranges = self.reads.iter().filter(|(it, _)| **it != plain.number);
        let late = ranges.clone().filter(|(_, read)| {
            let waited = core.now.saturating_sub(read.stage.requested_at());
            read.received == 0 && is_late(waited, plain.latency)
        });
        if 4 * late.count() <= ranges.count() {
            return;
        }
        if let Some(direct) = &mut self.direct
            && direct.ranges != RangeVerdict::Prompt
        {
            direct.ranges = RangeVerdict::Harmful;
        }
        self.halve_connections(core);
    }

    /// A range is late or has failed. A gateway may be full, so half of the accepted connections
    /// are closed at once.
    pub(super) fn halve_connections(&mut self, core: &mut DownloadCore) {
        let mut kept: Vec<_> = self.accepted_ranges().collect();
        let Some(plain) = self.plain_mut() else {
            return;
        };
        let accepted = 1 + kept.len();
        let (plain_number, half) = (plain.number, (accepted / 2).max(1));
        plain.most_accepted = half;
        kept.truncate(half - 1);
        self.ceiling.failed(core.now, half);
        if kept.is_empty() {
            return self.read_on_alone(core);
        }
        self.cancel_reads(core, |number, _| {
            number != plain_number && !kept.contains(&number)
        });
        self.split_between_two_connections(core);
    }

    /// Gives the plain read its half if the ceiling allows two connections. A window has no room
    /// for the second half.
    pub(super) fn split_between_two_connections(&mut self, core: &mut DownloadCore) {
        let is_possible = self.ceiling.at(core.now) == 2
            && core.window.is_none()
            && core.demand.urgent().is_empty()
            && !core.demand.is_low_priority(core.now)
            && self.plain().map(|it| it.phase) == Some(PlainPhase::WithRanges);
        if !is_possible {
            return;
        }
        let mut missing = PieceSet::empty(core.geometry.pieces());
        for range in self.assigned(core) {
            missing.insert_beyond(range, &core.held);
        }
        if let Some(allowed) = core.demand.allowed() {
            missing.intersect(allowed);
        }
        let Some(plain) = self.direct.as_mut().and_then(|it| it.plain.as_mut()) else {
            return;
        };
        let number = plain.number;
        let Some(read) = plain.paused.as_mut().or(self.reads.get_mut(&number)) else {
            return;
        };
        let start = arriving_piece(core, read).min(plain.response.end);
        let end = end_of_first_half(&missing, start..plain.response.end);
        if end <= read.pieces.end.max(start) {
            return;
        }
        (read.pieces.end, read.in_the_way_since) = (end, None);
        plain.phase = PlainPhase::Split;
        self.reads
            .extend(plain.paused.take().map(|read| (number, read)));
        self.cancel_reads(core, |other, pieces| {
            other != number && pieces.start < end && pieces.end > start
        });
    }

    /// Makes the plain read responsible for its whole response again.
    pub(super) fn read_on_alone(&mut self, core: &mut DownloadCore) {
        let Some(plain) = self.direct.as_mut().and_then(|it| it.plain.as_mut()) else {
            return;
        };
        let number = plain.number;
        self.reads
            .extend(plain.paused.take().map(|read| (number, read)));
        if let Some(read) = self.reads.get_mut(&number) {
            (read.pieces, read.in_the_way_since) = (plain.response.clone(), None);
            plain.phase = PlainPhase::Alone(core.now, read.received);
        }
        self.cancel_reads(core, |other, _| other != number);
    }

    /// Frees the pieces of these reads for other requests. The plain read only pauses.
    pub(super) fn release_reads(&mut self, core: &mut DownloadCore, numbers: &[u64]) {
        let mut cancelled = numbers.to_vec();
        if let Some(plain) = self.direct.as_mut().and_then(|it| it.plain.as_mut())
            && numbers.contains(&plain.number)
        {
            plain.paused = self.reads.remove(&plain.number).or(plain.paused.take());
            cancelled.retain(|number| *number != plain.number);
        }
        self.cancel_reads(core, |number, _| cancelled.contains(&number));
    }
}

// The steps around the start of reads.
impl UpstreamReader {
    /// Pauses, resumes or closes the plain read.
    pub(super) fn steer_plain_read(&mut self, core: &mut DownloadCore, assigned: &[Range<u32>]) {
        let Some(plain) = self.plain() else {
            return;
        };
        let (number, is_alone) = (plain.number, self.avoids_ranges());
        let has_lost_probe = matches!(plain.phase, PlainPhase::Probing(Some(probe)) if !self.reads.contains_key(&probe));
        let Some(read) = self.reads.get(&number) else {
            let has_missing = |range: &Range<u32>| {
                let both = range.start.max(plain.response.start)..range.end.min(plain.response.end);
                !is_held(core, &both)
            };
            // A client that resumes a pull needs its next piece. Other urgent pieces would have to
            // wait behind it.
            let is_behind = |read: &RunningRangeRead| unneeded_pieces(core, read) > 0;
            let is_in_the_way = is_alone
                && !core.demand.urgent().is_empty()
                && plain.paused.as_ref().is_none_or(is_behind);
            if is_in_the_way || !assigned.iter().any(has_missing) {
                self.cancel_reads(core, |other, _| other == number);
            } else if (is_alone || has_lost_probe) && !core.demand.is_paused() {
                self.read_on_alone(core);
            }
            return;
        };
        if is_alone {
            return;
        }
        if has_lost_probe {
            self.read_on_alone(core);
        } else if is_held(core, &read.pieces) {
            self.release_reads(core, &[number]);
        } else if self.width.reads == 1 && !self.awaits_probe() {
            if let Some(direct) = &mut self.direct {
                direct.worth_a_probe = direct.worth_a_probe.saturating_mul(PROBE_BACKOFF);
            }
            self.read_on_alone(core);
        }
    }

    /// Starts a probe if one is due. `wanted` has the pieces that are to be read, those of the
    /// plain read included.
    pub(super) fn start_probe(&mut self, core: &mut DownloadCore, wanted: &PieceSet) {
        let (Some(position), Some(plain)) = (self.probe_position(core), self.plain()) else {
            return;
        };
        let (number, end) = (plain.number, plain.response.end.min(core.end_of_room()));
        let runs = wanted.runs().into_iter();
        let mut runs = runs.map(|run| run.start.max(position)..run.end.min(end));
        let Some(run) = runs.find(|run| !run.is_empty()) else {
            return;
        };
        let length = if core.demand.is_low_priority(core.now) {
            1
        } else {
            self.range_length(core, missing_in(core, run.clone()))
        };
        if let Some(read) = self.reads.get_mut(&number) {
            read.pieces.end = position;
        }
        if let Some(plain) = self.plain_mut() {
            plain.phase = PlainPhase::Probing(None);
        }
        let end = run.end.min(run.start.saturating_add(length));
        self.start_read(core, run.start..end, false);
    }

    /// Tells the driver how the plain read is to go on, if that has changed.
    pub(super) fn send_plain_read_orders(&mut self, core: &mut DownloadCore) {
        let is_parallel = self.is_parallel(core) || self.wants_ranges(core);
        let Some(plain) = self.direct.as_mut().and_then(|it| it.plain.as_mut()) else {
            return;
        };
        let orders = PlainReadOrders {
            read: plain.number,
            pause_at: self.reads.get(&plain.number).map_or(0, |it| it.pieces.end),
            is_parallel,
        };
        if plain.sent_orders.replace(orders) != Some(orders) {
            core.out.push(DownloadAction::SteerPlainRead(orders));
        }
    }
}
