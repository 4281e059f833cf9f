//! Where a window turns if no scheduler finds it a usable source.
//!
//! - A guest has only the parents that it starts with. If none of them can send the next piece, it
//!   asks the content's owners in turn, and a seed among them downloads the content.
//! - A member may find only untrusted hashes, as for an image from before Darner's installation.
//!   With room, it gives way to a download into the store, and a seed then signs the content for
//!   later nodes. Without, it asks the seeds in turn, which fetch the content from its holders and
//!   sign it.
//!
//! After the owners, both read upstream.

use std::time::Duration;

use darner_mirror_peer_client::MAX_OWNERS;
use darner_proto::id::{Host, Role};
use darner_proto::scheduler::ReturnReason;
use darner_proto::{rendezvous, timeouts};

use super::{WindowPlan, WindowRole};
use crate::download::{DownloadAction, DownloadCore, DownloadState, SourceFailure};

#[derive(Debug)]
pub(super) struct WindowSources {
    /// The owners that have not been asked, the best last.
    owners: Vec<Host>,
    owner_asked_at: Duration,
    can_store: bool,
    /// Whether there are other nodes at all.
    pub(super) has_cluster: bool,
}

impl WindowSources {
    pub(super) fn new(core: &DownloadCore, plan: &WindowPlan) -> Self {
        let mut owners = rendezvous::order_by_weight(&core.id, &plan.owners, |host| host);
        owners.retain(|owner| owner.id != core.me);
        let has_cluster = !owners.is_empty();
        owners.retain(|owner| match plan.role {
            WindowRole::Member => owner.role == Role::Seed,
            WindowRole::Guest => plan.parents.iter().all(|parent| parent.host.id != owner.id),
        });
        Self {
            owners: owners.into_iter().take(MAX_OWNERS).rev().cloned().collect(),
            owner_asked_at: core.now,
            can_store: plan.can_store,
            has_cluster,
        }
    }
}

impl DownloadState {
    /// Parents that only might deliver are left to the last step.
    pub(in crate::download) fn find_source_for_guest(&mut self) {
        let Some(window) = self
            .core
            .window
            .as_ref()
            .filter(|_| self.core.is_guest() && !self.upstream.has_duty())
        else {
            return;
        };
        let now = self.core.now;
        let has_parent = self.exchange.may_deliver(self.core.first_missing());
        let silence = self
            .wait
            .without_contact_for(now)
            .min(now.saturating_sub(window.sources.owner_asked_at));
        if has_parent && silence < timeouts::OWNER_PROGRESS {
            return;
        }
        if !self.ask_next_owner() && !has_parent {
            self.begin_fallback();
        }
    }

    /// No trusted hashes are to be expected from the parents.
    pub(in crate::download) fn find_signer(&mut self) {
        let Some(window) = self
            .core
            .window
            .as_ref()
            .filter(|window| window.role == WindowRole::Member)
        else {
            return;
        };
        if !self.exchange.is_only_untrusted(self.core.first_missing())
            || self
                .exchange
                .follows_downloading_seed(!window.sources.can_store)
        {
            return;
        }
        if window.sources.can_store {
            self.end(DownloadAction::Fail(SourceFailure::NeedsStore));
        } else if !self.ask_next_owner() && !self.upstream.has_read_failed() {
            self.begin_fallback();
        }
    }

    /// Returns `false` if none is left.
    pub(super) fn ask_next_owner(&mut self) -> bool {
        let Some(window) = &mut self.core.window else {
            return false;
        };
        let Some(owner) = window.sources.owners.pop() else {
            return false;
        };
        window.sources.owner_asked_at = self.core.now;
        self.exchange.add_owner(&mut self.core, owner);
        self.wait.source_added(self.core.now);
        true
    }

    /// Why a guest has no source left, after a read has ended with `result`.
    pub(in crate::download) fn guest_failure(
        &self,
        result: Result<(), ReturnReason>,
    ) -> Option<ReturnReason> {
        let has_source =
            || self.upstream.has_duty() || self.exchange.may_deliver(self.core.first_missing());
        (self.core.is_guest() && !has_source())
            .then(|| result.err().unwrap_or(ReturnReason::Reader))
    }
}
