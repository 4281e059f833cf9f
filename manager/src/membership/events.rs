//! Inputs and outputs of the membership's state machine.

use std::sync::Arc;

use darner_proto::id::{Host, HostId, Role};
use darner_proto::manager::Configuration;
use darner_proto::trust::Trust;

use super::roster::{Departure, RosterChanges};
use super::{MemberKey, RemoteMembers};
use crate::clusters::assignment::ClusterSet;

#[derive(Debug, Clone)]
pub enum MembershipEvent {
    /// A host registers, for the first time or again.
    Register(Host),
    KeepAlive(MemberKey),
    Deregister(MemberKey),
    /// An absent node has left for good.
    Leave(HostId),
    /// The database has these changes of the roster now.
    RosterStored(RosterChanges),
    /// The departures were read from the database.
    RosterRead(Vec<Departure>),
    /// A member subscribes to the configuration.
    Watch {
        /// The version that the member holds; 0 for none.
        known_version: u64,
    },
    /// The members that other managers hear now.
    RemoteMembers(RemoteMembers),
    /// The trusted authorities or revocations were read again.
    Trust(Trust),
    /// The clusters were read again.
    SetClusters(ClusterSet),
    /// Checks the deadlines.
    Tick,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipAction {
    Publish(Arc<Configuration>),
    /// The stored state has changed.
    Store,
    /// Members had time to report: answer the requests held back by [`MembershipAction::Wait`].
    Settled,
    /// Hold the answer back until [`MembershipAction::Settled`].
    Wait,
    /// The host is not a member and has to register again.
    Unknown,
    Refuse(MembershipRefusal),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipRefusal {
    /// The limit of hosts in this role is reached.
    #[error("the cluster has {max} hosts of role {role} already, which is the maximum")]
    Full { role: Role, max: usize },
    /// No manager can have published this version.
    #[error("known_version: {0} cannot have been published by a manager")]
    Version(u64),
}
