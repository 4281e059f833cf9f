//! The mirrors whose pods do not start. The Kubernetes controller finds them, and the manager's
//! health reports them.

use std::fmt;

use darner_proto::id::HostId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingMirror {
    pub node: HostId,
    pub pod: String,
    pub is_unschedulable: bool,
    /// In the words of the scheduler or the kubelet.
    pub why: String,
}

pub trait PendingMirrors: fmt::Debug + Send + Sync {
    /// Those whose pods have been pending for longer than a start takes.
    fn pending(&self, now_ms: u64) -> Vec<PendingMirror>;
}
