//! Hosts without room, whose downloads go into windows.

use std::time::Duration;

use darner_mirror_exchange::download::{DownloadEvent, DownloadState, WindowLength, WindowPlan};
use darner_mirror_swarm::sessions::SessionInput;
use darner_proto::id::{Host, Role};
use darner_proto::piece_map::trusted_hosts;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Parent, WantedNodes};

use crate::node::{ContentId, Download};
use crate::queue::nanos;
use crate::world::{SimEvent, SimPendingWork, World};

impl World {
    pub(crate) fn find_parents(&mut self, host: u32, content: ContentId) {
        let find = self.find(content);
        self.todo.push_back(SimPendingWork::Input(host, find));
    }

    fn find(&self, content: ContentId) -> SessionInput {
        SessionInput::Find {
            request: content.into(),
            key: self.contents[usize::from(content)].task,
            wanted: WantedNodes::HoldersAndDownloads,
        }
    }

    /// The scheduler has answered [`World::find_parents`].
    pub(crate) fn begin_window(&mut self, host: u32, content: ContentId, found: Vec<Host>) {
        let node = &mut self.nodes[host as usize];
        if node.gone.is_some()
            || node.downloads.contains_key(&content)
            || !node.wanted.contains(&content)
        {
            return;
        }
        let finds = node.empty_finds.remove(&content).unwrap_or(0) + 1;
        if self.plan.is_private && found.is_empty() && finds < WindowPlan::PRIVATE_FINDS {
            node.empty_finds.insert(content, finds);
            let retry = SimEvent::Input(host, Box::new(self.find(content)));
            return self
                .queue
                .after(nanos(WindowPlan::PRIVATE_FIND_INTERVAL), retry);
        }
        let node = &self.nodes[host as usize];
        let seeds = node.owners.iter().filter(|owner| owner.role == Role::Seed);
        let signers = trusted_hosts(seeds, node.owners.iter().chain(&found));
        let signers = signers
            .filter_map(|signer| self.number_of(&signer.id))
            .collect();
        let described = &mut self.contents[usize::from(content)];
        described.reset_host(host);
        let geometry = described.geometry;
        let held = PieceSet::empty(geometry.pieces());
        let origins = vec![described.source.clone().into()];
        let mut task = DownloadState::new(
            Duration::ZERO,
            described.task,
            node.host.id.clone(),
            held,
            geometry,
            origins,
        );
        task.set_location(&node.host);
        let actions = task.start_in_window(WindowPlan {
            pieces: 0..geometry.pieces(),
            length: WindowLength::of(geometry),
            parents: found
                .into_iter()
                .map(|host| Parent {
                    host,
                    complete: false,
                })
                .collect(),
            owners: node.owners.clone(),
            needs_parent: false,
        });
        let download = Download {
            signers,
            cursor: Some(0),
            ..Download::new(task, self.queue.now)
        };
        self.nodes[host as usize]
            .downloads
            .insert(content, download);
        self.task_decided(host, content, actions);
    }

    /// The client reads all that it can, after the piece `index` has arrived.
    pub(crate) fn move_window(&mut self, host: u32, content: ContentId, index: u32) {
        let Some(download) = self.nodes[host as usize].downloads.get_mut(&content) else {
            return;
        };
        let length = WindowLength::of(self.contents[usize::from(content)].geometry);
        let piece = Some(download.task.held().end_of_run(0));
        let before = std::mem::replace(&mut download.cursor, piece).unwrap_or(0);
        assert!(
            index < length.end_at(before),
            "a piece has arrived beyond the window"
        );
        let reader = DownloadState::WINDOW_READER;
        self.task_event(host, content, DownloadEvent::Cursor { reader, piece });
    }
}
