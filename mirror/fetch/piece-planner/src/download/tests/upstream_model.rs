//! A model of a node that reads upstream, and of the servers that it reads from.

use super::*;
use crate::parallelism::ReadParallelism;

pub(super) const MB: u64 = 1_000_000;
const STEP_MS: u64 = 5;
/// How long the node's connection slots keep further ranges to half of a gateway's connections.
const HALVED_MS: u64 = 60_000;

/// What answers the requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ModelServer {
    Storage,
    Registry,
    /// Counts a request from its arrival, and refuses one too many before the registry has answered
    /// the others.
    Gateway,
    /// Passes ranges on, and says that it lacks the blob.
    Squid,
    /// Holds ranges back until the blob's first request is five seconds old. It then fetches the
    /// whole blob for each.
    ColdNginx,
    /// Sends headers, and then reads up to the offset at this multiple of a connection's rate.
    Skipping(u64),
    /// Answers each request with the whole blob.
    WithoutRanges,
}

/// Rates are in bytes per second.
#[derive(Debug, Clone, Copy)]
pub(super) struct ModelStorage {
    pub(super) server: ModelServer,
    pub(super) link: u64,
    pub(super) connection: u64,
    /// On average.
    pub(super) latency_ms: u64,
    /// More requests at once are refused.
    pub(super) max_open: usize,
    /// The request with this number gets a twentieth of the rate.
    pub(super) slow_request: usize,
    pub(super) later_requests: LaterRequests,
    /// How long the sample of a private blob has taken.
    pub(super) sample_ms: u64,
    /// From the first of these times until the second, new requests are refused.
    pub(super) drains_ms: (u64, u64),
}

pub(super) const LIMITED: ModelStorage = ModelStorage {
    server: ModelServer::Storage,
    link: 1000 * MB,
    connection: 1_500_000,
    latency_ms: 5,
    max_open: usize::MAX,
    slow_request: usize::MAX,
    later_requests: LaterRequests::Accepted,
    sample_ms: 0,
    drains_ms: (0, 0),
};
pub(super) const THIN_LINK: ModelStorage = ModelStorage {
    link: 10 * MB,
    connection: 1000 * MB,
    ..LIMITED
};

#[derive(Debug, Default)]
pub(super) struct ReadOutcome {
    pub(super) ms: u64,
    pub(super) requests: usize,
    pub(super) refused: usize,
    /// With those that the server has read and not sent.
    pub(super) bytes: u64,
    /// Responses that had a whole blob, and were read to their end.
    pub(super) whole_responses: usize,
    pub(super) most_open: usize,
    /// The same while a gateway's refusal limits further ranges.
    pub(super) most_open_when_halved: usize,
    /// The time in which the server accepted no further request.
    pub(super) ms_full: u64,
    pub(super) ms_with_several: u64,
    /// The greatest distance of a received byte from the first missing one.
    pub(super) most_ahead: u64,
}

struct ModelRequest {
    pieces: Range<u32>,
    parallel: Option<TaskId>,
    answer_at: Option<u64>,
    is_one_too_many: bool,
    slowdown: u64,
    received: u64,
    is_plain: bool,
    /// The bytes that the server has yet to read before it sends any.
    to_skip: u64,
    pause_at: u32,
    is_paused: bool,
}

/// A download's position in the list, and the number of its read.
type RequestKey = (usize, u64);

pub(super) struct ModelNode {
    pub(super) storage: ModelStorage,
    /// Whether a client waits for each blob.
    pub(super) has_clients: bool,
    parallelism: ReadParallelism,
    downloads: Vec<DownloadState>,
    open: BTreeMap<RequestKey, ModelRequest>,
    most_accepted: usize,
    /// The connection slots' limit for further ranges, and the time at which it ends.
    halved: (usize, u64),
    ms: u64,
    outcome: ReadOutcome,
}

impl ModelNode {
    pub(super) fn new(storage: ModelStorage) -> Self {
        Self {
            storage,
            has_clients: false,
            parallelism: ReadParallelism::default(),
            downloads: Vec::new(),
            open: BTreeMap::new(),
            most_accepted: 0,
            halved: (0, 0),
            ms: 0,
            outcome: ReadOutcome::default(),
        }
    }

    /// Reads blobs of these sizes at once.
    pub(super) fn read(&mut self, sizes: &[u64]) -> ReadOutcome {
        self.downloads.clear();
        self.most_accepted = 0;
        for (blob, size) in sizes.iter().enumerate() {
            let geometry = Geometry::of(*size);
            let id = Digest::sha256(&blob.to_le_bytes());
            let held = PieceSet::empty(geometry.pieces());
            let mut download = DownloadState::new(
                at(self.ms),
                id,
                "me".parse().unwrap(),
                held,
                geometry,
                Vec::new(),
            );
            download.set_later_requests(self.storage.later_requests);
            download.set_sample_delay(Duration::from_millis(self.storage.sample_ms));
            self.downloads.push(download);
            if self.has_clients {
                let (reader, piece) = (1, Some(0));
                self.apply(blob, DownloadEvent::Cursor { reader, piece });
            }
            self.apply(blob, lease(1, vec![0..geometry.pieces()]));
        }
        while !self.downloads.iter().all(|it| it.held().is_full()) {
            assert!(
                !self.open.is_empty() && self.outcome.ms < 600_000,
                "{:?}",
                self.outcome
            );
            self.step();
        }
        std::mem::take(&mut self.outcome)
    }

    fn step(&mut self) {
        self.ms += STEP_MS;
        self.outcome.ms += STEP_MS;
        self.outcome.most_open = self.outcome.most_open.max(self.open.len());
        if self.ms < self.halved.1 {
            let most = &mut self.outcome.most_open_when_halved;
            *most = self.open.len().max(*most);
        }
        let is_full = self.accepted().count() >= self.storage.max_open;
        self.outcome.ms_full += STEP_MS * u64::from(is_full);
        let sending = self.accepted().filter(|it| !it.is_paused).count();
        self.outcome.ms_with_several += STEP_MS * u64::from(sending > self.downloads.len());
        let rate = self
            .storage
            .connection
            .min(self.storage.link / sending.max(1) as u64);
        for key in self.open.keys().copied().collect::<Vec<_>>() {
            match self.open.get(&key).map(|request| request.answer_at) {
                Some(None) => self.send(key, rate * STEP_MS / 1000),
                Some(Some(at)) if at <= self.ms => self.answer(key),
                _ => {}
            }
        }
        if self.ms.is_multiple_of(100) {
            (0..self.downloads.len()).for_each(|blob| self.apply(blob, DownloadEvent::Tick));
        }
    }

    fn accepted(&self) -> impl Iterator<Item = &ModelRequest> {
        self.open.values().filter(|it| it.answer_at.is_none())
    }

    fn answer(&mut self, key @ (blob, read): RequestKey) {
        let (from, until) = self.storage.drains_ms;
        let is_one_too_many = self.open[&key].is_one_too_many;
        if is_one_too_many {
            self.halved = (self.most_accepted / 2, self.ms + HALVED_MS);
        }
        if is_one_too_many
            || self.accepted().count() >= self.storage.max_open
            || (from..until).contains(&self.ms)
        {
            self.outcome.refused += 1;
            self.close(key);
            let result = Err(ReturnReason::Unavailable);
            return self.apply(blob, DownloadEvent::ReadEnded { read, result });
        }
        let geometry = self.downloads[blob].core.geometry;
        let (request, all) = (self.open.get_mut(&key).unwrap(), 0..geometry.pieces());
        match self.storage.server {
            ModelServer::Storage => {}
            ModelServer::WithoutRanges => request.pieces = all.clone(),
            _ if request.is_plain => request.pieces = all.clone(),
            ModelServer::ColdNginx if self.outcome.ms < 5000 => return,
            ModelServer::ColdNginx => self.outcome.bytes += geometry.size(),
            ModelServer::Skipping(_) => {
                request.to_skip = geometry.bytes_of(request.pieces.start).start
            }
            ModelServer::Registry | ModelServer::Gateway | ModelServer::Squid => {}
        }
        request.answer_at = None;
        let ranged = request.pieces != all;
        self.most_accepted = self.most_accepted.max(self.accepted().count());
        let server = match self.storage.server {
            ModelServer::Storage => BlobServer::Storage,
            ModelServer::Squid => BlobServer::FillingCache,
            _ => BlobServer::Registry,
        };
        self.parallelism.answered();
        self.apply(
            blob,
            DownloadEvent::ReadAnswered {
                read,
                ranged,
                server,
            },
        );
    }

    fn send(&mut self, key @ (blob, read): RequestKey, bytes: u64) {
        let core = &self.downloads[blob].core;
        let (geometry, request) = (core.geometry, self.open.get_mut(&key).unwrap());
        let range = geometry.bytes_of_run(request.pieces.start, request.pieces.len() as u32);
        let from = range.start + request.received;
        if let (ModelServer::Skipping(factor), 1..) = (self.storage.server, request.to_skip) {
            let skipped = request
                .to_skip
                .min(factor * self.storage.connection * STEP_MS / 1000);
            request.to_skip -= skipped;
            self.outcome.bytes += skipped;
            return;
        }
        let pauses = geometry.piece_at(from) >= request.pause_at;
        match (std::mem::replace(&mut request.is_paused, pauses), pauses) {
            (false, true) => self.parallelism.ended(at(self.ms), request.parallel),
            (true, false) => self.parallelism.began(at(self.ms), request.parallel),
            _ => {}
        }
        if pauses {
            return;
        }
        let to = range.end.min(from + bytes / request.slowdown);
        let bytes = to - from;
        request.received += bytes;
        let end = if to == range.end {
            request.pieces.end
        } else {
            geometry.piece_at(to)
        };
        let ahead = to.saturating_sub(geometry.bytes_of(core.first_missing()).start);
        let new = (geometry.piece_at(from)..end).filter(|index| !core.held.contains(*index));
        let new: Vec<_> = new.collect();
        self.outcome.whole_responses += usize::from(range.start == 0 && to == geometry.size());
        self.outcome.most_ahead = self.outcome.most_ahead.max(ahead);
        self.outcome.bytes += bytes;
        self.parallelism.received(at(self.ms), bytes);
        let width = self.parallelism.width();
        self.apply(blob, DownloadEvent::ReadBytes { read, bytes, width });
        for index in new {
            self.apply(blob, DownloadEvent::ReadPiece { index });
        }
        if to == range.end {
            self.close(key);
            self.apply(
                blob,
                DownloadEvent::ReadEnded {
                    read,
                    result: Ok(()),
                },
            );
        }
    }

    fn close(&mut self, key: RequestKey) {
        if let Some(request) = self.open.remove(&key).filter(|it| !it.is_paused) {
            self.parallelism.ended(at(self.ms), request.parallel);
        }
    }

    fn steer(&mut self, blob: usize, orders: PlainReadOrders) {
        let Some(request) = self.open.get_mut(&(blob, orders.read)) else {
            return;
        };
        request.pause_at = orders.pause_at;
        let parallel = orders.is_parallel.then_some(self.downloads[blob].core.id);
        let before = std::mem::replace(&mut request.parallel, parallel);
        if before != parallel && !request.is_paused {
            self.parallelism.ended(at(self.ms), before);
            self.parallelism.began(at(self.ms), parallel);
        }
    }

    fn apply(&mut self, blob: usize, event: DownloadEvent) {
        let mut without_slot = Vec::new();
        for action in self.downloads[blob].apply(at(self.ms), event) {
            match action {
                DownloadAction::Read {
                    read,
                    is_additional: true,
                    ..
                } if self.ms < self.halved.1 && self.open.len() >= self.halved.0 => {
                    without_slot.push(read);
                }
                DownloadAction::Read {
                    read,
                    pieces,
                    is_parallel,
                    is_plain,
                    ..
                } => {
                    self.outcome.requests += 1;
                    let is_slow = self.outcome.requests == self.storage.slow_request;
                    let is_one_too_many = self.storage.server == ModelServer::Gateway
                        && self.open.len() >= self.storage.max_open;
                    let latency = self.storage.latency_ms * (5 + read * 7 % 11) / 10;
                    let request = ModelRequest {
                        pieces,
                        parallel: is_parallel.then_some(self.downloads[blob].core.id),
                        answer_at: Some(self.ms + if is_one_too_many { 0 } else { latency }),
                        is_one_too_many,
                        slowdown: if is_slow { 20 } else { 1 },
                        received: 0,
                        is_plain,
                        to_skip: 0,
                        pause_at: u32::MAX,
                        is_paused: false,
                    };
                    self.parallelism.began(at(self.ms), request.parallel);
                    self.open.insert((blob, read), request);
                }
                DownloadAction::SteerPlainRead(orders) => self.steer(blob, orders),
                DownloadAction::CancelRead(read) => self.close((blob, read)),
                _ => {}
            }
        }
        for read in without_slot {
            self.apply(blob, DownloadEvent::NoRoom { read });
        }
    }
}

pub(super) fn read(storage: ModelStorage, sizes: &[u64]) -> ReadOutcome {
    ModelNode::new(storage).read(sizes)
}
