//! Puts a download that a scheduler has started into the trace of the pull that needs it.
//!
//! A seed gets its lease from a scheduler, which knows no traces. The child that waits for the
//! content asks the seed at about the same time, and sometimes after a small download has ended.
//! That request adopts the download's spans.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use darner_proto::digest::Digest;
use parking_lot::Mutex;

use super::recorder::SpanIds;
use super::{ParentKind, SpanNode, TraceParent, is_on};
use crate::shutdown::ProcessShutdown;

/// A download that no request has adopted after this time gets a trace of its own.
pub const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits on the downloads that wait, and on the ended spans of each. Beyond them a download gets
/// its own trace.
const MAX_ORPHANS: usize = 1024;
const MAX_ENDED_SPANS: usize = 64;

static ORPHANS: Mutex<BTreeMap<Digest, Arc<Adoption>>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Default)]
pub(super) struct Adoption {
    /// Set once: the request that has adopted the spans, or `None` if none came.
    parent: OnceLock<Option<SpanIds>>,
    /// Spans that have ended before that, with their end times.
    ended: Mutex<Vec<(Arc<SpanNode>, SystemTime)>>,
}

/// The parent for a download of `content` that no request has started.
pub fn await_request(content: &Digest, shutdown: &ProcessShutdown) -> TraceParent {
    if !is_on() {
        return TraceParent::default();
    }
    let mut orphans = ORPHANS.lock();
    let has_room = orphans.len() < MAX_ORPHANS;
    let adoption = match orphans.entry(*content) {
        Entry::Vacant(entry) if has_room => entry.insert(Arc::default()).clone(),
        Entry::Vacant(_) => return TraceParent::default(),
        Entry::Occupied(entry) => {
            return TraceParent(Some(ParentKind::Awaited(entry.get().clone())));
        }
    };
    drop(orphans);
    let (content, waiting, process) = (*content, adoption.clone(), shutdown.clone());
    shutdown.spawn(async move {
        let _ = tokio::time::timeout(ADOPTION_TIMEOUT, process.draining()).await;
        ORPHANS.lock().remove(&content);
        waiting.decide(None);
    });
    TraceParent(Some(ParentKind::Awaited(adoption)))
}

/// Makes the current span the parent of the download of `content`, if that waits for one. Returns
/// whether it did.
pub fn adopt(content: &Digest) -> bool {
    let Some(request) = TraceParent::current().ids() else {
        return false;
    };
    let adoption = ORPHANS.lock().get(content).cloned();
    adoption.is_some_and(|adoption| adoption.decide(Some(request)))
}

impl Adoption {
    pub(super) fn is_open(&self) -> bool {
        self.parent.get().is_none()
    }

    pub(super) fn parent(&self) -> Option<SpanIds> {
        self.parent.get()?.clone()
    }

    pub(super) fn export_later(&self, node: Arc<SpanNode>, end: SystemTime) {
        let mut ended = self.ended.lock();
        ended.push((node, end));
        let is_full = ended.len() >= MAX_ENDED_SPANS;
        drop(ended);
        // Another thread may have decided since the caller looked.
        if is_full || !self.is_open() {
            self.decide(None);
        }
    }

    /// Sets the parent unless it is set already, and exports the spans that have ended. Returns
    /// whether it set it.
    fn decide(&self, parent: Option<SpanIds>) -> bool {
        let is_first = self.parent.set(parent).is_ok();
        let ended = std::mem::take(&mut *self.ended.lock());
        for (node, end) in ended {
            node.export(end);
        }
        is_first
    }
}
