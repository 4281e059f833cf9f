//! A node may run several downloads of one blob, but schedulers and peers know only one. This
//! decides which.
//!
//! A download into the store replaces a window, whose client then reads from the store. A window
//! replaces only one whose client has gone.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use darner_mirror_piece_planner::download::SourceFailure;
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::DownloadFailure;
use crate::context::DownloadContext;

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct SwarmMembers(Arc<Mutex<HashMap<TaskId, SwarmMember>>>);

#[derive(Debug, Clone, Default)]
struct SwarmMember {
    /// `None` for a download into the store, and for a window that has not started yet.
    window: Option<Arc<DownloadContext>>,
    client_left: CancellationToken,
    replaced: CancellationToken,
    ended: CancellationToken,
}

/// To be dropped once the scheduler has been told that the download leaves.
#[derive(Debug)]
pub(crate) struct SwarmMembership {
    members: SwarmMembers,
    task: TaskId,
    member: SwarmMember,
}

impl SwarmMembers {
    pub(crate) async fn join_for_store(&self, task: TaskId) -> Option<SwarmMembership> {
        self.join(task, |_| true).await
    }

    /// `None` if another download stays the member.
    pub(crate) async fn join_for_window(&self, task: TaskId) -> Option<SwarmMembership> {
        self.join(task, |member| member.client_left.is_cancelled())
            .await
    }

    async fn join(
        &self,
        task: TaskId,
        replaces: impl Fn(&SwarmMember) -> bool,
    ) -> Option<SwarmMembership> {
        loop {
            let present = match self.0.lock().entry(task) {
                Entry::Occupied(present) => present.get().clone(),
                Entry::Vacant(vacant) => {
                    let member = vacant.insert(SwarmMember::default()).clone();
                    return Some(SwarmMembership {
                        members: self.clone(),
                        task,
                        member,
                    });
                }
            };
            if !replaces(&present) {
                return None;
            }
            present.replaced.cancel();
            present.ended.cancelled().await;
        }
    }

    pub(crate) fn window(&self, task: &TaskId) -> Option<Arc<DownloadContext>> {
        self.0.lock().get(task)?.window.clone()
    }

    pub(crate) fn has_window(&self, digest: &Digest) -> bool {
        self.0
            .lock()
            .values()
            .flat_map(|member| &member.window)
            .any(|window| window.shared.digest == *digest)
    }
}

impl SwarmMembership {
    /// Lets children read the window. Its client cancels the result when it leaves.
    pub(crate) fn offer(&self, window: &Arc<DownloadContext>) -> CancellationToken {
        if let Some(member) = self.members.0.lock().get_mut(&self.task) {
            member.window = Some(window.clone());
        }
        self.member.client_left.clone()
    }

    /// Stops the window when another download is to replace it. Never returns.
    pub(crate) async fn give_way<T>(&self, window: &DownloadContext) -> T {
        self.member.replaced.cancelled().await;
        window
            .stop(DownloadFailure::Source(SourceFailure::NeedsStore))
            .await;
        std::future::pending().await
    }
}

impl Drop for SwarmMembership {
    fn drop(&mut self) {
        self.members.0.lock().remove(&self.task);
        self.member.ended.cancel();
    }
}
