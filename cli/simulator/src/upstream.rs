//! The registry of the model, which redirects to object storage, and the ways to it.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_piece_planner::download::{BlobServer, DownloadEvent as TaskEvent};
use darner_proto::id::Role;
use darner_proto::scheduler::ReturnReason;

use crate::exchange::ExchangeId;
use crate::node::ContentId;
use crate::queue::{SimRng, nanos};
use crate::world::{SimEvent, World};

impl World {
    pub(crate) fn add_routes(&mut self) {
        self.network.add(self.plan.upstream, 1);
        if let Some(delay) = self.plan.upstream_queue {
            let losses = SimRng::new(self.plan.rng.below(u64::MAX));
            self.network.set_queue(self.upstream(), delay, losses);
        }
        if let Some(rate) = self.plan.seed_route() {
            self.network.add(rate.min(self.plan.upstream), 1);
        }
    }

    /// The links that upstream sends on.
    pub(crate) fn routes(&self) -> Range<u32> {
        self.upstream()..self.upstream() + 1 + u32::from(self.plan.seed_route().is_some())
    }

    fn route_of(&self, host: u32) -> u32 {
        match self.nodes[host as usize].host.role {
            Role::Seed => self.routes().end - 1,
            _ => self.upstream(),
        }
    }

    pub(crate) fn pause_upstream(&mut self, lasts: Duration) {
        for route in self.routes() {
            self.network
                .hold_uplink(route, self.queue.now + nanos(lasts));
        }
    }

    /// Sends a request. `answer` happens when the response's headers arrive.
    pub(crate) fn ask_upstream(&mut self, host: u32, answer: SimEvent) {
        let sent_at = self
            .network
            .message_sent_at(self.route_of(host), self.queue.now);
        self.queue.at(sent_at + self.plan.upstream_latency, answer);
    }

    pub(crate) fn probe(&mut self, host: u32, content: ContentId, number: u64) {
        if let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) {
            download.probe = Some(number);
            self.ask_upstream(host, SimEvent::ProbeAnswered(host, content, number));
        }
    }

    pub(crate) fn probe_answered(&mut self, host: u32, content: ContentId, number: u64) {
        let download = self.nodes[host as usize].downloads.get(&content);
        if !self.upstream_off && download.is_some_and(|one| one.probe == Some(number)) {
            self.task_event(host, content, TaskEvent::ProbeAnswered);
        }
    }

    /// A host that reads upstream at the moment.
    pub(crate) fn some_reader(&mut self) -> Option<u32> {
        let reads = self.exchanges.reads();
        let chosen = self.plan.rng.below(reads.len().max(1) as u64);
        let read = reads.get(usize::try_from(chosen).ok()?)?;
        Some(self.exchanges.get(*read)?.child)
    }

    /// Upstream answers a read.
    pub(crate) fn read_answered(&mut self, id: ExchangeId) {
        if self.upstream_off {
            return self.end_read(id, Err(ReturnReason::Unavailable));
        }
        let now = self.queue.now;
        let Some(exchange) = self.exchanges.get_mut(id) else {
            return;
        };
        let (child, content, read) = (exchange.child, exchange.content, exchange.number);
        let geometry = self.contents[usize::from(content)].geometry;
        let ranged = self.plan.ranges;
        if !ranged {
            exchange.pieces = 0..geometry.pieces();
            exchange.piece = 0;
        }
        (exchange.answered, exchange.sent_until) = (Some(now), exchange.piece);
        self.continue_read(id);
        self.counts.upstream_requests += 1;
        self.nodes[child as usize].upstream.answered();
        let server = BlobServer::Storage;
        self.task_event(
            child,
            content,
            TaskEvent::ReadAnswered {
                read,
                ranged,
                server,
            },
        );
    }

    /// Sends as much of a response as there is room for, once its earlier part has arrived.
    pub(crate) fn continue_read(&mut self, id: ExchangeId) -> Option<()> {
        let read = self.exchanges.get_mut(id).filter(|it| {
            it.parent.is_none() && it.answered.is_some() && it.piece == it.sent_until
        })?;
        let (child, content) = (read.child, read.content);
        let window = self.nodes[child as usize]
            .downloads
            .get(&content)
            .and_then(|it| it.task.window());
        let end = read
            .pieces
            .end
            .min(window.map_or(u32::MAX, |it| it.in_memory.end));
        read.sent_until = Some(end).filter(|end| *end > read.piece)?;
        let bytes = self.contents[usize::from(content)]
            .geometry
            .bytes_of_run(read.piece, end - read.piece);
        let ends = (self.route_of(child), child);
        let transfer = self
            .network
            .send(&mut self.queue, ends, bytes.end - bytes.start, 0);
        self.exchanges.carry(id, transfer);
        Some(())
    }

    /// The link that all hosts share to upstream. It comes after those of the hosts, and before the
    /// seeds' own.
    pub(crate) fn upstream(&self) -> u32 {
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn end_read(&mut self, id: ExchangeId, result: Result<(), ReturnReason>) {
        if let Some(exchange) = self.close(id) {
            let read = exchange.number;
            let ended = TaskEvent::ReadEnded { read, result };
            self.task_event(exchange.child, exchange.content, ended);
        }
    }
}
