//! Carries out what a host's tasks decide, as the mirror's driver does.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_peer_client::sessions::{SessionInput, TaskEvent as SessionTaskEvent};
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadEvent as TaskEvent, DownloadState, SourceFailure,
};
use darner_proto::id::{HostId, Role};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, Lease, LeaseClaim, Outcome, SchedulerMessage};

use crate::exchange::Exchange;
use crate::node::{ContentId, Download, SimBehaviour, SimOffer};
use crate::world::{SimEvent, SimPendingWork, World};

/// All of the model's clients share one reader id.
const READER: u64 = 1;

impl World {
    /// The host's clients ask for their images.
    pub(crate) fn begin(&mut self, host: u32) {
        self.nodes[host as usize].started = Some(self.queue.now);
        if !self.is_gone(host) {
            self.pull_next_layers(host);
        }
    }

    /// Starts the host's next layers, up to the number that it pulls concurrently.
    pub(crate) fn pull_next_layers(&mut self, host: u32) {
        let wanted = &self.nodes[host as usize].wanted;
        let next_layers: Vec<_> = wanted
            .iter()
            .take(self.plan.layers_in_parallel)
            .copied()
            .collect();
        for content in next_layers {
            let downloads = &self.nodes[host as usize].downloads;
            if !downloads.contains_key(&content) {
                if self.stores(host, content) {
                    self.begin_download(host, content, None, false);
                } else {
                    self.begin_window(host, content, 0);
                }
            }
            let downloads = &self.nodes[host as usize].downloads;
            let read = downloads
                .get(&content)
                .is_none_or(|one| one.cursor.is_some());
            if self.plan.in_order && !read {
                self.move_cursor(host, content, 0);
            }
        }
    }

    /// Begins a download, under a lease or not.
    pub(crate) fn begin_download(
        &mut self,
        host: u32,
        content: ContentId,
        lease: Option<(HostId, Lease)>,
        clean: bool,
    ) {
        let described = &mut self.contents[usize::from(content)];
        described.reset_host(host);
        let (id, geometry) = (described.task, described.geometry);
        let held = PieceSet::empty(geometry.pieces());
        let source = described.source.clone();
        let node = &mut self.nodes[host as usize];
        let me = node.host.id.clone();
        let restoring = node.partial.remove(&content).filter(|_| !clean);
        let restoring = restoring.unwrap_or_else(|| held.clone());
        let join = Join {
            task: id,
            size: geometry.size(),
            repositories: if self.plan.is_private {
                Vec::new()
            } else {
                vec![source.clone()]
            },
            held: restoring.clone(),
            window: None,
            lease: lease.as_ref().map(|(_, lease)| LeaseClaim {
                lease: lease.lease,
                ranges: lease.ranges.clone(),
            }),
        };
        let sources = vec![source.into()];
        let mut task = DownloadState::new(Duration::ZERO, id, me, held.clone(), geometry, sources);
        task.set_location(&node.host);
        task.set_restoring(restoring.clone());
        if !restoring.is_empty() {
            self.queue
                .after(0, SimEvent::Restored(host, content, Box::new(restoring)));
        }
        let download = Download::new(task, self.queue.now);
        node.downloads.insert(content, download);
        self.report_download_count(host);
        let node = &mut self.nodes[host as usize];
        let source = node.host.role == Role::Seed;
        node.offers.insert(content, SimOffer::new(held, source));
        self.todo
            .push_back(SimPendingWork::Input(host, SessionInput::Join(join)));
        if let Some((scheduler, lease)) = lease {
            let leased = SessionInput::Received(scheduler, SchedulerMessage::Lease(lease));
            self.todo.push_back(SimPendingWork::Input(host, leased));
        }
        if let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) {
            let actions = download.task.start(Duration::ZERO, clean).into_iter();
            self.todo
                .extend(actions.map(|action| SimPendingWork::Task(host, content, action)));
        }
    }

    /// Handles a lease for a task that the host's sessions do not know.
    pub(crate) fn take_lease(&mut self, host: u32, scheduler: HostId, lease: Lease) {
        let Some(content) = self.content_of(&lease.task) else {
            return;
        };
        let node = &self.nodes[host as usize];
        assert!(
            !self.plan.is_private || node.host.role != Role::Seed,
            "a seed has got a lease for a private layer"
        );
        if !node.has_room || self.plan.is_private {
            let declined = SessionInput::Declined(scheduler, lease);
            self.todo.push_back(SimPendingWork::Input(host, declined));
        } else if node.stored.contains(&content) {
            let held = SessionInput::Held(vec![lease.task]);
            self.todo.push_back(SimPendingWork::Input(host, held));
        } else if node.downloads.contains_key(&content) {
            let leased = TaskEvent::Scheduler(SessionTaskEvent::Lease(lease));
            self.task_event(host, content, leased);
        } else {
            self.begin_download(host, content, Some((scheduler, lease)), false);
        }
    }

    /// Trusts the signers that the scheduler names; without a scheduler, the seeds that it named
    /// before.
    pub(crate) fn note_signers(&mut self, host: u32, content: ContentId, event: &SessionTaskEvent) {
        let named: Vec<_> = match event {
            SessionTaskEvent::Parents { signers, .. } => signers.iter().map(|(id, _)| id).collect(),
            SessionTaskEvent::NoScheduler { owners, .. } => {
                owners.iter().map(|owner| &owner.id).collect()
            }
            _ => return,
        };
        let named: Vec<_> = named
            .into_iter()
            .filter_map(|id| self.number_of(id))
            .collect();
        if let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) {
            for signer in named {
                if !download.signers.contains(&signer) {
                    download.signers.push(signer);
                }
            }
        }
    }

    pub(crate) fn tick(&mut self, host: u32) {
        if self.is_gone(host) {
            return;
        }
        self.heartbeat(host);
        self.todo
            .push_back(SimPendingWork::Input(host, SessionInput::Tick));
        self.tick_streams(host);
        self.tick_exchanges(host);
        self.update_own_waits(host);
        let contents = self.nodes[host as usize].downloads.keys();
        for content in contents.copied().collect::<Vec<_>>() {
            self.task_event(host, content, TaskEvent::Tick);
        }
        self.queue.after(Self::TICK, SimEvent::Tick(host));
    }

    /// Does what a task has decided.
    pub(crate) fn do_task(&mut self, host: u32, content: ContentId, action: DownloadAction) {
        match action {
            DownloadAction::Subscribe(parent) | DownloadAction::RequestHashes(parent) => {
                if let Some(parent) = self.number_of(&parent.id) {
                    self.follow(host, parent, content);
                }
            }
            DownloadAction::Unsubscribe(parent) => {
                if let Some(parent) = self.number_of(&parent) {
                    self.unfollow(host, parent, content);
                }
            }
            DownloadAction::Fetch {
                request,
                parent,
                want,
                ..
            } => {
                let Some(parent) = self.number_of(&parent.id) else {
                    return;
                };
                let (child, sender) = (&self.nodes[host as usize], &self.nodes[parent as usize]);
                let exchange = Exchange {
                    parent: Some(parent),
                    from_seed: sender.host.role == Role::Seed,
                    crosses_zones: sender.zone != child.zone,
                    want,
                    ..self.exchange(host, content, request, 0..0)
                };
                let id = self.open_exchange(exchange);
                let delay = self.latency(host, parent);
                self.queue.after(delay, SimEvent::RequestArrived(id));
            }
            DownloadAction::Read {
                read,
                pieces,
                is_parallel,
                ..
            } => {
                let id = self.open_exchange(Exchange {
                    parallel: is_parallel.then_some(self.contents[usize::from(content)].task),
                    ..self.exchange(host, content, read, pieces)
                });
                self.ask_upstream(host, SimEvent::ReadAnswered(id));
            }
            DownloadAction::CancelFetch(number) | DownloadAction::CancelRead(number) => {
                self.cancel(host, content, number);
            }
            DownloadAction::Report(input) => {
                self.todo.push_back(SimPendingWork::Input(host, input))
            }
            DownloadAction::Probe { read, .. } => self.probe(host, content, read),
            // The model's clients all need the whole content, which parents then fetch anyway.
            DownloadAction::TellAwaited { .. } => {}
            // Object storage gets no plain reads.
            DownloadAction::SteerPlainRead(_) => {}
            // The model only counts doubts: a liar would not check its copy.
            DownloadAction::ReportCorrupt(_) => self.counts.corruption_reports += 1,
            DownloadAction::MarkUntrusted => self.counts.untrusted += 1,
            DownloadAction::Complete if self.is_window(host, content) => {
                self.leave_swarm(host, content, Outcome::Abandoned)
            }
            DownloadAction::Fail(SourceFailure::NeedsStore) => {
                self.give_way_to_store(host, content)
            }
            DownloadAction::Complete => self.complete(host, content),
            DownloadAction::Fail(_) => self.download_failed(host, content),
        }
    }

    fn exchange(
        &self,
        child: u32,
        content: ContentId,
        number: u64,
        pieces: Range<u32>,
    ) -> Exchange {
        Exchange {
            child,
            content,
            number,
            parent: None,
            parallel: None,
            from_seed: false,
            crosses_zones: false,
            want: Vec::new(),
            piece: pieces.start,
            pieces,
            answered: None,
            got: 0,
            sent_until: 0,
            transfer: None,
            holds_slot: false,
            active_at: self.queue.now,
        }
    }

    /// Tells each download of the host how many run concurrently.
    pub(crate) fn report_download_count(&mut self, host: u32) {
        let downloads = &self.nodes[host as usize].downloads;
        let count = u32::try_from(
            downloads
                .values()
                .filter(|it| !it.task.held().is_full())
                .count(),
        )
        .unwrap_or(u32::MAX);
        for content in downloads.keys().copied().collect::<Vec<_>>() {
            self.task_event(
                host,
                content,
                TaskEvent::RunningDownloads { downloads: count },
            );
        }
    }

    /// A piece is verified and written.
    pub(crate) fn gained(&mut self, host: u32, content: ContentId, index: u32) {
        self.offer_piece(host, content, index);
        self.advance_client(host, content, index);
    }

    /// The host's client gets a written piece, also one that children are not offered yet.
    pub(crate) fn advance_client(&mut self, host: u32, content: ContentId, index: u32) {
        let node = &self.nodes[host as usize];
        let (Some(download), Some(offer)) =
            (node.downloads.get(&content), node.offers.get(&content))
        else {
            return;
        };
        if !download.is_window && download.cursor == Some(index) {
            let next = if offer.awaiting_states.is_empty() {
                offer.held.end_of_run(index)
            } else {
                offer.written().end_of_run(index)
            };
            if next < offer.held.pieces() {
                self.move_cursor(host, content, next);
            }
        }
    }

    /// Reports a received piece to the host's task.
    pub(crate) fn arrived(&mut self, host: u32, content: ContentId, index: u32, event: TaskEvent) {
        self.contents[usize::from(content)].holders.add(host, index);
        self.task_event(host, content, event);
    }

    fn move_cursor(&mut self, host: u32, content: ContentId, piece: u32) {
        if let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) {
            download.cursor = Some(piece);
        }
        let moved = TaskEvent::Cursor {
            reader: READER,
            piece: Some(piece),
        };
        self.task_event(host, content, moved);
    }

    /// All pieces have arrived: checks the whole digest.
    fn complete(&mut self, host: u32, content: ContentId) {
        let task = self.contents[usize::from(content)].task;
        let node = &mut self.nodes[host as usize];
        let Some(download) = node.downloads.remove(&content) else {
            return;
        };
        if download.tainted {
            self.counts.mismatches += 1;
            let failed = SessionInput::Leave(task, Outcome::Failed);
            self.todo.push_back(SimPendingWork::Input(host, failed));
            return self.begin_download(host, content, None, true);
        }
        self.hold(host, content);
        self.layer_pulled(host, content);
    }

    /// The host has all of the content on its disk.
    pub(crate) fn hold(&mut self, host: u32, content: ContentId) {
        let task = self.contents[usize::from(content)].task;
        self.nodes[host as usize].stored.push(content);
        for input in [
            SessionInput::Held(vec![task]),
            SessionInput::Leave(task, Outcome::Complete),
        ] {
            self.todo.push_back(SimPendingWork::Input(host, input));
        }
    }

    pub(crate) fn layer_pulled(&mut self, host: u32, content: ContentId) {
        self.report_download_count(host);
        let node = &mut self.nodes[host as usize];
        let before = node.wanted.len();
        node.wanted.retain(|wanted| *wanted != content);
        let last = before > 0 && node.wanted.is_empty();
        let is_pulling = node.started.is_some() && !node.failed;
        if last {
            self.nodes[host as usize].finished = Some(self.queue.now);
            self.ended(host);
        } else if is_pulling {
            self.pull_next_layers(host);
        }
    }

    /// Ends a download that leaves no copy.
    pub(crate) fn leave_swarm(&mut self, host: u32, content: ContentId, outcome: Outcome) {
        let task = self.contents[usize::from(content)].task;
        let node = &mut self.nodes[host as usize];
        let Some(download) = node.downloads.remove(&content) else {
            return;
        };
        node.window_memory.release(content.into());
        for (_, exchange) in download.exchanges {
            self.close(exchange);
        }
        for followed in download.parents {
            self.unfollow(host, followed.parent, content);
        }
        self.report_download_count(host);
        let node = &mut self.nodes[host as usize];
        let children = node.offers.remove(&content);
        for child in children.into_iter().flat_map(|offer| offer.children) {
            let failure = Some(darner_proto::scheduler::FailureKind::Slow);
            self.unwatch(host, content, child.child);
            let ended = SimEvent::Ended(child.child, host, content, failure);
            self.queue.after(self.latency(host, child.child), ended);
        }
        self.todo.push_back(SimPendingWork::Input(
            host,
            SessionInput::Leave(task, outcome),
        ));
    }

    fn download_failed(&mut self, host: u32, content: ContentId) {
        self.leave_swarm(host, content, Outcome::Failed);
        let node = &mut self.nodes[host as usize];
        if node.wanted.contains(&content) && !node.failed {
            node.failed = true;
            self.ended(host);
        }
    }

    /// The host's pull has finished or failed.
    fn ended(&mut self, host: u32) {
        if self.is_measured(host) {
            self.counts.unfinished -= 1;
        }
    }

    /// Whether the host is one whose pull is measured.
    pub(crate) fn is_measured(&self, host: u32) -> bool {
        let node = &self.nodes[host as usize];
        node.behaviour == SimBehaviour::Honest
            && host as usize >= self.plan.seeds + self.plan.holders
    }
}
