//! Bytes on their way: requests and their answers, pieces as they come, and what goes wrong.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_piece_planner::download::{DownloadEvent as TaskEvent, RequestEnd};
use darner_mirror_piece_planner::uploads::UploadEvent as Upload;
use darner_proto::id::HostId;
use darner_proto::piece_map::PieceRun;
use darner_proto::scheduler::FailureKind;
use darner_proto::timeouts;

use crate::exchange::{Exchange, ExchangeId};
use crate::network::TransferId;
use crate::node::{ContentId, SimBehaviour, SimDeparture};
use crate::queue::{Time, nanos};
use crate::world::{SimEvent, World};

/// A parent that sends nothing for this long has failed.
const STALL_TIMEOUT: Time = 2_000_000_000;
/// A transfer that takes longer reports progress before its piece is complete.
const PROGRESS_AFTER: Time = 500_000_000;

impl World {
    pub(crate) fn open_exchange(&mut self, exchange: Exchange) -> ExchangeId {
        let (child, content, number) = (exchange.child, exchange.content, exchange.number);
        if exchange.parent.is_none() {
            self.nodes[child as usize]
                .upstream
                .began(Duration::from_nanos(self.queue.now), exchange.parallel);
        }
        let id = self.exchanges.add(exchange);
        if let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) {
            download.exchanges.push((number, id));
        }
        id
    }

    /// A request arrives at the parent.
    pub(crate) fn request_arrived(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else {
            return;
        };
        let Some(parent) = exchange.parent else {
            return;
        };
        match self.nodes[parent as usize].gone {
            Some(SimDeparture::Left) => return self.refuse(id, FailureKind::Unreachable),
            Some(SimDeparture::Died) => return,
            None => {}
        }
        if self.nodes[parent as usize].behaviour == SimBehaviour::Boaster {
            return self.refuse(id, FailureKind::NotHeld);
        }
        self.upload_requested(parent, id);
    }

    pub(crate) fn refuse(&mut self, id: ExchangeId, kind: FailureKind) {
        self.refuse_with(id, RequestEnd::Failed(kind));
    }

    pub(crate) fn refuse_with(&mut self, id: ExchangeId, end: RequestEnd) {
        let Some(exchange) = self.exchanges.get(id) else {
            return;
        };
        let delay = exchange
            .parent
            .map_or(0, |parent| self.latency(parent, exchange.child));
        self.queue.after(delay, SimEvent::Refused(id, end));
    }

    /// The parent sends these pieces.
    pub(crate) fn send_run(&mut self, parent: u32, id: ExchangeId, pieces: Range<u32>) {
        let offers = &self.nodes[parent as usize].offers;
        let exchange = self.exchanges.get_mut(id);
        let Some(exchange) = exchange.filter(|one| {
            offers
                .get(&one.content)
                .is_some_and(|offer| offer.held.contains(pieces.start))
        }) else {
            // The child has hung up, or what it waits for is no longer there.
            self.refuse(id, FailureKind::NotHeld);
            let request = id.number();
            return self.upload_event(parent, Upload::Gone { request });
        };
        exchange.piece = pieces.start;
        exchange.pieces = pieces.clone();
        exchange.holds_slot = true;
        let (child, content) = (exchange.child, exchange.content);
        let geometry = self.contents[usize::from(content)].geometry;
        let bytes = geometry.bytes_of_run(pieces.start, pieces.end - pieces.start);
        let delay = self.latency(parent, child);
        self.queue.after(delay, SimEvent::Answered(id));
        let bytes = bytes.end - bytes.start;
        let ends = (parent, child);
        let transfer = self.network.send(&mut self.queue, ends, bytes, delay);
        self.exchanges.carry(id, transfer);
    }

    /// The answer begins to arrive: the child learns what is sent.
    pub(crate) fn answered(&mut self, id: ExchangeId) {
        let now = self.queue.now;
        let Some(exchange) = self.exchanges.get_mut(id) else {
            return;
        };
        exchange.answered = Some(now);
        exchange.active_at = now;
        let (child, content) = (exchange.child, exchange.content);
        let chosen = TaskEvent::Chosen {
            request: exchange.number,
            pieces: exchange.pieces.clone(),
        };
        self.task_event(child, content, chosen);
    }

    pub(crate) fn sent(&mut self, transfer: TransferId) {
        let Some(id) = self.exchanges.of(transfer) else {
            return;
        };
        if let Some(exchange) = self.exchanges.get_mut(id)
            && let Some(parent) = exchange.parent
            && std::mem::take(&mut exchange.holds_slot)
        {
            let (content, pieces) = (exchange.content, exchange.pieces.clone());
            let request = id.number();
            // Only sources and windows track which pieces they have sent.
            let offer = self.nodes[parent as usize].offers.get(&content);
            if offer.is_some_and(|offer| offer.source) || self.is_window(parent, content) {
                self.task_event(parent, content, TaskEvent::Copied { pieces });
            }
            self.upload_event(parent, Upload::Sent { request });
        }
    }

    pub(crate) fn bytes_arrived(&mut self, transfer: TransferId, bytes: u32) {
        let now = self.queue.now;
        let Some(id) = self.exchanges.of(transfer) else {
            return;
        };
        let Some(exchange) = self.exchanges.get_mut(id) else {
            return;
        };
        exchange.active_at = now;
        exchange.got += u64::from(bytes);
        self.counts.bytes_arrived(exchange, u64::from(bytes));
        let (child, content, parent) = (exchange.child, exchange.content, exchange.parent);
        let read = exchange.number;
        let geometry = self.contents[usize::from(content)].geometry;
        let mut whole = Vec::new();
        while exchange.piece < exchange.pieces.end {
            let piece = geometry.bytes_of(exchange.piece);
            let length = piece.end - piece.start;
            if exchange.got < length {
                break;
            }
            exchange.got -= length;
            whole.push((exchange.piece, length));
            exchange.piece += 1;
        }
        if let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) {
            download.received += u64::from(bytes);
            if parent.is_none() && download.task.reads_for_all() {
                download.reader.last_byte_at = Some(now);
            }
        }
        if parent.is_none() {
            let bytes = u64::from(bytes);
            let node = &mut self.nodes[child as usize].upstream;
            node.received(Duration::from_nanos(now), bytes);
            let width = node.width();
            self.task_event(child, content, TaskEvent::ReadBytes { read, bytes, width });
        }
        for (piece, length) in whole {
            self.process(id, child, content, piece, length);
        }
    }

    /// Verifying and writing take their time, one piece after the other. containerd writes its own
    /// copy.
    fn process(&mut self, id: ExchangeId, host: u32, content: ContentId, piece: u32, length: u64) {
        let has_containerd =
            self.plan.has_containerd && !self.nodes[host as usize].wanted.is_empty();
        let copies = match (has_containerd, self.is_window(host, content)) {
            (true, true) => 0,
            (true, false) => 2,
            (false, _) => 1,
        };
        match self.write(host, copies * length) {
            Some(at) => self.queue.at(at, SimEvent::Written(id, piece)),
            None => self.written(id, piece),
        }
    }

    /// When the host has written this many more bytes; `None` if that takes no time.
    pub(crate) fn write(&mut self, host: u32, bytes: u64) -> Option<Time> {
        let rate = self.plan.store_rate.filter(|_| bytes > 0)?;
        let node = &mut self.nodes[host as usize];
        node.busy_until =
            node.busy_until.max(self.queue.now) + bytes.saturating_mul(1_000_000_000) / rate.max(1);
        Some(node.busy_until)
    }

    /// A piece of an exchange is there whole: it is checked, and then it is held.
    pub(crate) fn written(&mut self, id: ExchangeId, piece: u32) {
        let Some(exchange) = self.exchanges.get(id) else {
            return;
        };
        let (child, content, number) = (exchange.child, exchange.content, exchange.number);
        let last = piece + 1 == exchange.pieces.end;
        let Some(parent) = exchange.parent else {
            self.record_signed_hash(child, content, piece);
            if let Some(offer) = self.nodes[child as usize].offers.get_mut(&content) {
                offer.source = true;
                offer.awaiting_states.push(piece);
            }
            self.advance_client(child, content, piece);
            self.arrived(child, content, piece, TaskEvent::ReadPiece { index: piece });
            if last {
                self.end_read(id, Ok(()));
            }
            return;
        };
        let wanted = exchange.want.iter().find(|(index, _)| *index == piece);
        let Some(expected) = wanted.map(|(_, run)| run.hashes[0]) else {
            return self.end_exchange(id, RequestEnd::Failed(FailureKind::WrongLength));
        };
        let liar = self.nodes[parent as usize].behaviour == SimBehaviour::Liar;
        let sent = if liar {
            corrupt_hash(parent, piece)
        } else {
            piece_hash(content, piece)
        };
        if sent != expected {
            self.counts.wrong_pieces += 1;
            return self.end_exchange(id, RequestEnd::Failed(FailureKind::WrongBytes));
        }
        self.counts.pieces += 1;
        if liar && let Some(download) = self.nodes[child as usize].downloads.get_mut(&content) {
            self.counts.wrong_accepted += 1;
            download.tainted = true;
        }
        self.gained(child, content, piece);
        self.arrived(child, content, piece, TaskEvent::Arrived { index: piece });
        if last {
            assert!(
                self.exchanges
                    .get(id)
                    .is_none_or(|one| one.number == number)
            );
            self.end_exchange(id, RequestEnd::Done);
        }
    }

    /// Records the reader's signed hash of a piece. A child may trust only some of its readers.
    pub(crate) fn record_signed_hash(&mut self, reader: u32, content: ContentId, piece: u32) {
        let signer: &HostId = &self.nodes[reader as usize].host.id;
        let signed = &mut self.contents[usize::from(content)].signed_hashes[piece as usize];
        if signed.iter().all(|(host, _)| *host != reader) {
            let run = PieceRun {
                first: piece,
                hashes: vec![piece_hash(content, piece)],
                signer: signer.clone(),
                signature: Vec::new(),
            };
            signed.push((reader, Arc::new(run)));
        }
    }

    pub(crate) fn end_exchange(&mut self, id: ExchangeId, end: RequestEnd) {
        if let Some(exchange) = self.close(id) {
            let request = exchange.number;
            let ended = TaskEvent::RequestEnded { request, end };
            self.task_event(exchange.child, exchange.content, ended);
        }
    }

    pub(crate) fn cancel(&mut self, host: u32, content: ContentId, number: u64) {
        let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) else {
            return;
        };
        download.probe.take_if(|probe| *probe == number);
        if let Some(id) = download.exchange(number) {
            self.close(id);
        }
    }

    /// Ends an exchange: stops its transfer and frees its upload slot.
    pub(crate) fn close(&mut self, id: ExchangeId) -> Option<Exchange> {
        let exchange = self.exchanges.remove(id)?;
        let node = &mut self.nodes[exchange.child as usize];
        if exchange.parent.is_none() {
            node.upstream
                .ended(Duration::from_nanos(self.queue.now), exchange.parallel);
        }
        if let Some(download) = node.downloads.get_mut(&exchange.content) {
            download.forget_exchange(exchange.number);
        }
        if let Some(transfer) = exchange.transfer {
            self.network.stop(transfer);
        }
        if let Some(parent) = exchange.parent
            && (exchange.holds_slot || exchange.answered.is_none())
        {
            let request = id.number();
            self.upload_event(parent, Upload::Gone { request });
        }
        Some(exchange)
    }

    /// Times out silent parents, and reports slow transfers to their tasks.
    pub(crate) fn tick_exchanges(&mut self, host: u32) {
        let now = self.queue.now;
        let downloads = self.nodes[host as usize].downloads.values();
        let open = downloads.flat_map(|download| &download.exchanges);
        let (mut late, mut slow) = (Vec::new(), Vec::new());
        for (_, id) in open {
            let Some(one) = self.exchanges.get(*id).filter(|one| one.parent.is_some()) else {
                continue;
            };
            let last_arrival = one
                .transfer
                .map_or(0, |id| self.network.last_batched_arrival(id));
            let excused_until = self.nodes[host as usize].stalled_until();
            let silent = now.saturating_sub(one.active_at.max(last_arrival).max(excused_until));
            match one.answered {
                Some(_) if silent >= STALL_TIMEOUT => late.push(*id),
                Some(at) if now - at >= PROGRESS_AFTER && silent < PROGRESS_AFTER => {
                    slow.push(one.content);
                }
                None if silent >= nanos(timeouts::PEER_RESPONSE) => late.push(*id),
                _ => {}
            }
        }
        slow.dedup();
        for content in slow {
            self.task_event(host, content, TaskEvent::PartialPiece);
        }
        for id in late {
            self.counts.timeouts += 1;
            self.end_exchange(id, RequestEnd::Failed(FailureKind::Slow));
        }
    }
}

fn piece_hash(content: ContentId, piece: u32) -> [u8; 32] {
    let mut hash = [1; 32];
    hash[..2].copy_from_slice(&content.to_be_bytes());
    hash[2..6].copy_from_slice(&piece.to_be_bytes());
    hash
}

/// The hash of a corrupt piece.
fn corrupt_hash(liar: u32, piece: u32) -> [u8; 32] {
    let mut hash = [2; 32];
    hash[..4].copy_from_slice(&liar.to_be_bytes());
    hash[4..8].copy_from_slice(&piece.to_be_bytes());
    hash
}
