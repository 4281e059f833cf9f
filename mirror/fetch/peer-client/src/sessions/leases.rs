//! Tracks the leases for upstream reads that schedulers grant and revoke. Pure. The task decides
//! whether to use one.

use darner_proto::id::{HostId, TaskId};
use darner_proto::scheduler::{Lease, LeaseClaim, NodeMessage, ReturnReason};

use super::{SessionOutput, Sessions, TaskEvent};

impl Sessions {
    pub(super) fn lease(&mut self, scheduler: HostId, lease: Lease, out: &mut Vec<SessionOutput>) {
        let Some(registration) = self.tasks.get_mut(&lease.task) else {
            return out.push(SessionOutput::Begin(scheduler, lease));
        };
        let claim = LeaseClaim {
            lease: lease.lease,
            ranges: lease.ranges.clone(),
        };
        // A lease without ranges only invites the node to join, so there is nothing to claim.
        if claim.ranges.is_empty() {
            return;
        }
        if registration.scheduler.as_ref() == Some(&scheduler) {
            registration.join.lease = Some(claim);
            out.push(SessionOutput::Notify(lease.task, TaskEvent::Lease(lease)));
        } else {
            registration.join_secondary(scheduler, claim, out);
        }
    }

    pub(super) fn revoked(
        &mut self,
        scheduler: &HostId,
        task: TaskId,
        lease: u64,
        out: &mut Vec<SessionOutput>,
    ) {
        let Some(registration) = self.tasks.get_mut(&task) else {
            return;
        };
        if registration.scheduler.as_ref() != Some(scheduler) {
            // That scheduler still gets progress reports.
            return;
        }
        let claim = registration.join.lease.as_ref();
        if claim.is_some_and(|claim| claim.lease == lease) {
            registration.join.lease = None;
        }
        out.push(SessionOutput::Notify(task, TaskEvent::LeaseRevoked(lease)));
    }

    pub(super) fn lease_return(
        &mut self,
        task: TaskId,
        lease: u64,
        reason: ReturnReason,
        out: &mut Vec<SessionOutput>,
    ) {
        if let Some(registration) = self.tasks.get_mut(&task) {
            registration.join.lease = None;
        }
        let returned = NodeMessage::LeaseReturn {
            task,
            lease,
            reason,
        };
        self.to_scheduler(&task, returned, out);
    }
}
