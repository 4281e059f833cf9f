//! A host whose process ends and starts again. It keeps its store, and its clients ask again.

use darner_mirror_peer_client::sessions::{SessionInput, Sessions};
use darner_mirror_piece_planner::download::DownloadEvent as TaskEvent;
use darner_proto::piece_set::PieceSet;

use crate::fault::{RESTART, SimFaultEvent};
use crate::node::{ContentId, SimDeparture, SimOffer};
use crate::uploader::Uploader;
use crate::world::{SimEvent, World};

impl World {
    pub(crate) fn stop_for_restart(&mut self, host: u32) {
        let node = &mut self.nodes[host as usize];
        let written = node
            .offers
            .iter()
            .map(|(content, offer)| (*content, offer.written()));
        node.partial.extend(written);
        node.is_restarting = true;
        self.stop_process(host, SimDeparture::Left);
        self.queue
            .after(RESTART, SimEvent::Fault(SimFaultEvent::NodeBack(host)));
    }

    pub(crate) fn start_again(&mut self, host: u32) {
        let node = &mut self.nodes[host as usize];
        if !std::mem::take(&mut node.is_restarting) {
            return;
        }
        node.gone = None;
        node.uploader = Uploader::new(self.plan.slots);
        node.sessions = Sessions::default();
        node.window_memory = Default::default();
        node.sessions
            .apply(SessionInput::Schedulers(self.control_plane.view()));
        for content in &node.stored {
            if let Some(held) = node.partial.remove(content) {
                node.offers.insert(*content, SimOffer::new(held, false));
            }
        }
        let is_pulling = node.started.is_some() && !node.failed;
        for scheduler in self.control_plane.numbers() {
            self.connect_to_scheduler(host, scheduler);
        }
        self.queue.after(Self::TICK, SimEvent::Tick(host));
        if is_pulling {
            self.pull_next_layers(host);
        }
    }

    /// The pieces of an earlier process are checked.
    pub(crate) fn restored(&mut self, host: u32, content: ContentId, pieces: &PieceSet) {
        for index in pieces.iter() {
            self.gained(host, content, index);
            let restored = TaskEvent::Restored {
                index,
                is_intact: true,
            };
            self.arrived(host, content, index, restored);
        }
    }
}
