//! What the driver does only for a download into a window.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadEvent, WindowExtent, WindowPlan,
};
use darner_mirror_piece_planner::window_memory::WindowClaim;
use darner_proto::file::ContentOrigin;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, Outcome};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{DownloadDriver, DownloadInbox, TICK, drive};
use crate::PieceWindow;
use crate::buffers::WindowReservation;
use crate::context::DownloadContext;
use crate::members::SwarmMembership;

/// Keeps a window's memory in step with the state machine.
pub(crate) struct WindowDriver {
    window: Arc<PieceWindow>,
    /// Shared with the client, which may read on after the download has ended.
    memory: Arc<Mutex<WindowReservation>>,
    /// The last extent and its time.
    applied: Option<(WindowExtent, Duration)>,
    /// What the state machine was last told.
    length: Option<u32>,
    is_backed: bool,
}

impl WindowDriver {
    pub(crate) fn new(window: Arc<PieceWindow>, memory: Arc<Mutex<WindowReservation>>) -> Self {
        Self {
            window,
            memory,
            applied: None,
            length: None,
            is_backed: false,
        }
    }
}

/// Runs a download into a window, until neither its client nor a child needs it. Without a
/// `membership` it is a guest.
pub(crate) async fn run_in_window(
    context: Arc<DownloadContext>,
    window: WindowDriver,
    plan: WindowPlan,
    origin: ContentOrigin,
    membership: Option<SwarmMembership>,
    inbox: DownloadInbox,
) {
    let (geometry, pieces) = (context.shared.geometry, window.window.clone());
    let mut driver = DownloadDriver::new(
        context.clone(),
        PieceSet::empty(geometry.pieces()),
        vec![origin],
    );
    driver.window = Some(window);
    driver.update_later_requests().await;
    let actions = driver.state.start_in_window(plan);
    let ended = match &membership {
        None => drive(&mut driver, actions, mpsc::channel(1).1, inbox).await,
        Some(membership) => {
            let join = Join {
                task: context.task,
                size: geometry.size(),
                repositories: context.repositories_for_scheduler(driver.state.origins()),
                held: driver.state.held().clone(),
                lease: None,
                window: driver.state.window().map(|it| it.position),
            };
            let scheduler_events = context.swarm.join(join).await;
            let ended = tokio::select! {
                ended = drive(&mut driver, actions, scheduler_events, inbox) => ended,
                never = membership.give_way(&context) => never,
            };
            // The node holds no copy, and has not failed as a reader.
            context
                .report(SessionInput::Leave(context.task, Outcome::Abandoned))
                .await;
            ended
        }
    };
    drop(membership);
    pieces.close(ended.err());
    pieces.release_removed_file(|| true);
}

impl DownloadDriver {
    /// Moves the window, and tells the state machine of its memory and of the runtime's file.
    pub(super) fn follow_window(&mut self, now: Duration) -> Vec<DownloadAction> {
        let mut actions = Vec::new();
        while let Some((driver, extent)) = self.window.as_mut().zip(self.state.window()) {
            if driver
                .applied
                .as_ref()
                .is_some_and(|(last, at)| *last == extent && now < *at + TICK / 2)
            {
                break;
            }
            driver.window.move_to(&extent);
            let shared = &self.context.shared;
            let (store, mut wanted) = (&self.context.store, extent.clone());
            if !self.state.has_readers() {
                driver
                    .window
                    .release_removed_file(|| store.is_runtime_disk_near_eviction());
                // The store offers the runtime's file from now on.
                if store.size_of(&shared.digest).is_some() {
                    wanted.wanted_length = 0;
                    if store.runtime_evidence().will_keep(&shared.digest) {
                        actions.extend(self.state.apply(now, DownloadEvent::WindowSuperseded));
                    }
                }
            }
            let length = driver
                .memory
                .lock()
                .claim(WindowClaim::of(shared.geometry, &wanted));
            driver.applied = Some((extent, now));
            if driver.length.replace(length) != Some(length) {
                actions.extend(self.state.apply(now, DownloadEvent::WindowLength(length)));
            }
            let is_backed = driver.window.is_backed();
            if std::mem::replace(&mut driver.is_backed, is_backed) != is_backed {
                actions.extend(
                    self.state
                        .apply(now, DownloadEvent::WindowBacked(is_backed)),
                );
            }
        }
        actions
    }
}
