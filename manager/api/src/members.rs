//! Mirrors, seeds and schedulers, and the tokens that they join with.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use darner_proto::id::Role;
use serde::{Deserialize, Serialize};

/// The lifetimes that a join token can have.
pub const JOIN_TOKEN_SECONDS: RangeInclusive<u64> = 60..=366 * 24 * 3600;

/// A member of the cluster, as it describes itself.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Member))]
pub struct MemberInfo {
    /// Its id; one id in two roles is two members.
    pub id: String,
    /// `mirror`, `seed` or `scheduler`
    pub role: String,
    /// A mirror or seed is listed until it has left for good; a scheduler only while it is up.
    pub state: NodePresence,
    /// The `host:port` where others reach it.
    pub address: String,
    /// Its labels, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// The cluster that it belongs to.
    pub cluster: String,
    /// The key that verifies its signed piece hashes, hexadecimal.
    pub signing_key: Option<String>,
    /// How many pieces it uploads at the same time.
    pub upload_slots: u32,
    /// The last keep-alive, Unix time in ms.
    pub last_seen_ms: u64,
    /// The version of its program; null until it has reported it, and at managers that do not hear
    /// it.
    pub version: Option<String>,
    /// Problems that it reports although it works.
    pub degraded: Vec<Degraded>,
}

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum NodeRole {
    /// A node's mirror.
    Mirror,
    /// A mirror that reads upstream for the others.
    Seed,
}

/// Whether a node of the cluster reports to a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum NodePresence {
    /// It vanished, or was away for five minutes.
    Down,
    /// It may be restarting: it was shut down, or went while its manager was not running.
    Away,
    /// It reports.
    Up,
}

/// A problem of a process that works nevertheless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Degraded {
    /// The affected part, such as `runtime` or `store`.
    pub part: String,
    /// What is wrong, and what to do about it.
    pub reason: String,
}

/// The role that a process joins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Becomes))]
pub enum JoiningRole {
    /// A node's mirror.
    Mirror,
    /// A mirror that reads upstream for the others.
    Seed,
    /// A scheduler.
    Scheduler,
}

/// A request to create a join token.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewJoinToken {
    /// The role that it is for.
    pub role: JoiningRole,
    /// How many processes may join with it.
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 10000))]
    pub uses: u32,
    /// Its lifetime.
    #[cfg_attr(feature = "schema", schema(minimum = 60, maximum = 31622400))]
    #[serde(deserialize_with = "darner_service_settings::values::json::seconds")]
    pub expires_in_seconds: u64,
}

/// A join token without its secret.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct JoinTokenInfo {
    /// The id to revoke it by: its public part.
    pub id: String,
    /// The role that it is for.
    pub role: String,
    /// How many processes may join with it; null for any number.
    pub uses: Option<u32>,
    /// How many processes have joined with it.
    pub used: usize,
    /// Unix time in ms.
    pub expires_ms: u64,
}

/// A new join token.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MadeJoinToken {
    #[serde(flatten)]
    pub info: JoinTokenInfo,
    /// The token itself. It is shown only once.
    pub token: String,
    /// The command that joins a host with this token.
    pub command: String,
    /// Why the command cannot work on another host.
    pub warning: Option<String>,
}

/// Filters and paging of nodes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct NodeQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only nodes of this role.
    #[cfg_attr(feature = "schema", param(inline))]
    pub role: Option<NodeRole>,
    /// Only nodes in this state.
    #[cfg_attr(feature = "schema", param(inline))]
    pub state: Option<NodePresence>,
    /// Only members of this cluster.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub cluster: Option<String>,
    /// Only members with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub label: Option<String>,
    /// Only members whose id starts with this.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub id: Option<String>,
}

/// Filters and paging of members of one role.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct MemberQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only members of this cluster.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub cluster: Option<String>,
    /// Only members with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub label: Option<String>,
    /// Only members whose id starts with this.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 512))]
    pub id: Option<String>,
}

impl NodeRole {
    pub fn or_both(role: Option<Self>) -> &'static [Role] {
        match role {
            None => &[Role::Mirror, Role::Seed],
            Some(Self::Mirror) => &[Role::Mirror],
            Some(Self::Seed) => &[Role::Seed],
        }
    }
}

impl From<JoiningRole> for Role {
    fn from(role: JoiningRole) -> Self {
        match role {
            JoiningRole::Mirror => Self::Mirror,
            JoiningRole::Seed => Self::Seed,
            JoiningRole::Scheduler => Self::Scheduler,
        }
    }
}

/// The filters that do not depend on the role.
impl From<NodeQuery> for MemberQuery {
    fn from(query: NodeQuery) -> Self {
        Self {
            limit: query.limit,
            after: query.after,
            cluster: query.cluster,
            label: query.label,
            id: query.id,
        }
    }
}

/// Some nodes and all nodes, as people count them: seeds count only in a cluster without mirrors. The API's counts include them.
pub fn counted_nodes(
    (part, all): (usize, usize),
    (seeds_in_part, seeds): (usize, usize),
) -> (usize, usize) {
    if seeds == 0 || seeds >= all {
        (part, all)
    } else {
        (part.saturating_sub(seeds_in_part), all - seeds)
    }
}
