//! The parent's side of piece requests: drives the uploads state machine, as the mirror's upload
//! queue does.

use std::time::Duration;

use darner_mirror_piece_planner::download::RequestEnd;
use darner_mirror_piece_planner::uploads::{
    Holding, UploadAction, UploadChildId, UploadEvent as Upload, Uploads,
};
use darner_proto::peer::Priority;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::FailureKind;

use crate::exchange::ExchangeId;
use crate::node::{ContentId, SimContent, SimNode, SimOffer};
use crate::queue::{Time, nanos};
use crate::world::{SimEvent, World};

#[derive(Debug)]
pub(crate) struct Uploader {
    pub(crate) uploads: Uploads,
    /// When the timer that is set goes off.
    timer: Time,
}

impl Uploader {
    pub(crate) fn new(slots: u32) -> Self {
        Self {
            uploads: Uploads::new(slots),
            timer: Time::MAX,
        }
    }
}

impl World {
    pub(crate) fn upload_requested(&mut self, parent: u32, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else {
            return;
        };
        let content = exchange.content;
        let mut want = Vec::with_capacity(exchange.want.len());
        for (index, _) in &exchange.want {
            super::offer::extend(&mut want, *index);
        }
        let (child, is_window) = (
            UploadChildId(u64::from(exchange.child)),
            self.is_window(exchange.child, content),
        );
        let SimNode {
            uploader, offers, ..
        } = &mut self.nodes[parent as usize];
        let Some(offer) = offers.get(&content) else {
            return self.refuse(id, FailureKind::NotHeld);
        };
        let request_event = Upload::Asked {
            request: id.number(),
            child,
            priority: Priority::Awaited,
            is_window,
            holding: holding(&self.contents[usize::from(content)], offer),
            want: &want,
        };
        let now = Duration::from_nanos(self.queue.now);
        let actions = uploader.uploads.apply(now, request_event);
        self.uploads_decided(parent, actions);
    }

    /// Tells the uploads state machine of a new child or, with `None`, of new pieces.
    pub(crate) fn upload_followed(&mut self, host: u32, content: ContentId, new: Option<u32>) {
        let is_window = new.is_some_and(|child| self.is_window(child, content));
        let SimNode {
            uploader, offers, ..
        } = &mut self.nodes[host as usize];
        let Some(offer) = offers.get(&content) else {
            return;
        };
        let holding = holding(&self.contents[usize::from(content)], offer);
        let child = new.map(|child| UploadChildId(u64::from(child)));
        let followed = match child {
            Some(child) => Upload::Watched {
                child,
                is_window,
                holding,
            },
            None => Upload::Has(holding),
        };
        let now = Duration::from_nanos(self.queue.now);
        let actions = uploader.uploads.apply(now, followed);
        self.uploads_decided(host, actions);
    }

    /// Passes any other event to the uploads state machine.
    pub(crate) fn upload_event(&mut self, host: u32, event: Upload<'_>) {
        let now = Duration::from_nanos(self.queue.now);
        let actions = self.nodes[host as usize].uploader.uploads.apply(now, event);
        self.uploads_decided(host, actions);
    }

    pub(crate) fn upload_timer(&mut self, host: u32) {
        let now = self.queue.now;
        let uploader = &mut self.nodes[host as usize].uploader;
        if now < uploader.timer {
            return;
        }
        uploader.timer = Time::MAX;
        if uploader
            .uploads
            .next()
            .is_some_and(|next| nanos(next) <= now)
        {
            self.upload_event(host, Upload::Tick);
        } else {
            self.set_timer(host);
        }
    }

    fn set_timer(&mut self, host: u32) {
        let uploader = &mut self.nodes[host as usize].uploader;
        if let Some(next) = uploader.uploads.next().map(nanos)
            && next < uploader.timer
        {
            uploader.timer = next;
            self.queue.at(next, SimEvent::UploadTimer(host));
        }
    }

    fn uploads_decided(&mut self, parent: u32, actions: Vec<UploadAction>) {
        for action in actions {
            match action {
                UploadAction::Busy { request, again } => {
                    self.counts.busy += 1;
                    // The header carries whole milliseconds.
                    let again = u64::try_from(again.as_millis()).unwrap_or(u64::MAX);
                    let again = Some(Duration::from_millis(again));
                    let id = ExchangeId::numbered(request);
                    self.refuse_with(id, RequestEnd::Busy { again });
                }
                UploadAction::NotHeld { request } => {
                    self.refuse(ExchangeId::numbered(request), FailureKind::NotHeld);
                }
                UploadAction::Send { request, pieces } => {
                    self.send_run(parent, ExchangeId::numbered(request), pieces);
                }
            }
        }
        self.set_timer(parent);
    }

    /// The pieces not to announce to a child yet, and until when.
    pub(crate) fn withheld(
        &self,
        host: u32,
        content: ContentId,
        child: u32,
    ) -> Option<(PieceSet, Time)> {
        let now = Duration::from_nanos(self.queue.now);
        let task = &self.contents[usize::from(content)].task;
        let uploads = &self.nodes[host as usize].uploader.uploads;
        let withheld = uploads.withheld(now, task, UploadChildId(u64::from(child)))?;
        Some((withheld.pieces, nanos(withheld.until)))
    }
}

fn holding<'a>(content: &SimContent, offer: &'a SimOffer) -> Holding<'a> {
    Holding {
        task: content.task,
        geometry: content.geometry,
        held: &offer.held,
        source: offer.source,
    }
}
