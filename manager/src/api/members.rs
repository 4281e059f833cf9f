//! The cluster's members and their configuration.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use darner_proto::id::{Host, HostId, Role};
use darner_proto::shortcoming::Shortcoming;
use serde::{Deserialize, Serialize};

use super::Api;
use super::body::Query;
use super::page::{List, Page, text};
use super::problem::Problem;
use crate::clusters::assignment::ClusterSet;
use crate::figures::CounterBoard;
use crate::membership::{MemberKey, MemberRecord, MembershipState};

/// Maximum number of labels to filter by.
const MAX_LABELS: usize = 32;

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) enum NodeRole {
    /// A node's mirror.
    Mirror,
    /// A mirror that reads upstream for the others.
    Seed,
}

/// Filters and paging of nodes.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub(crate) struct NodeQuery {
    /// Maximum number of items.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<usize>,
    /// `next` of the previous page.
    pub(crate) after: Option<String>,
    /// Only nodes of this role.
    #[cfg_attr(test, param(inline))]
    pub(crate) role: Option<NodeRole>,
    /// Only members of this cluster.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) cluster: Option<String>,
    /// Only members with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) label: Option<String>,
    /// Only members whose id starts with this.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) id: Option<String>,
}

/// Filters and paging of members of one role.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub(crate) struct MemberQuery {
    /// Maximum number of items.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<usize>,
    /// `next` of the previous page.
    pub(crate) after: Option<String>,
    /// Only members of this cluster.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) cluster: Option<String>,
    /// Only members with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) label: Option<String>,
    /// Only members whose id starts with this.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) id: Option<String>,
}

/// The parsed filters of a [`MemberQuery`].
#[derive(Debug)]
struct MemberFilter<'a> {
    cluster: Option<&'a str>,
    labels: Vec<(&'a str, &'a str)>,
    id: &'a str,
}

/// A member of the cluster, as it describes itself.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Member))]
pub(crate) struct MemberInfo {
    /// Its id; one id in two roles is two members.
    pub(crate) id: String,
    /// `mirror`, `seed` or `scheduler`
    pub(crate) role: String,
    /// The `host:port` where others reach it.
    pub(crate) address: String,
    /// Its labels, such as `zone`.
    pub(crate) labels: BTreeMap<String, String>,
    /// The cluster that it belongs to.
    pub(crate) cluster: String,
    /// The key that verifies its signed piece hashes, hexadecimal.
    pub(crate) signing_key: Option<String>,
    /// How many pieces it uploads at the same time.
    pub(crate) upload_slots: u32,
    /// The last keep-alive, Unix time in ms.
    pub(crate) last_seen_ms: u64,
    /// The version of its program; null until it has reported it, and at managers that do not hear
    /// it.
    pub(crate) version: Option<String>,
    /// Problems that it reports although it works.
    pub(crate) degraded: Vec<Degraded>,
}

/// A problem of a process that works nevertheless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Degraded {
    /// The affected part, such as `runtime` or `store`.
    pub(crate) part: String,
    /// What is wrong, and what to do about it.
    pub(crate) reason: String,
}

/// The configuration that members receive.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Version))]
pub(crate) struct ConfigurationInfo {
    /// Increases with every change.
    pub(crate) version: u64,
    /// The number of schedulers in it.
    pub(crate) schedulers: usize,
    /// The number of seeds in it.
    pub(crate) seeds: usize,
    /// Whether processes communicate in plain text (`[identity] insecure`).
    pub(crate) insecure: bool,
}

/// Mirrors and seeds
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/nodes", tag = "cluster", params(NodeQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub(crate) async fn nodes(
    State(api): State<Api>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<List<MemberInfo>>, Problem> {
    let roles: &[Role] = match query.role {
        None => &[Role::Mirror, Role::Seed],
        Some(NodeRole::Mirror) => &[Role::Mirror],
        Some(NodeRole::Seed) => &[Role::Seed],
    };
    list(&api, roles, &query.into())
}

/// Seeds: mirrors that read upstream for the others
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/seeds", tag = "cluster", params(MemberQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub(crate) async fn seeds(
    State(api): State<Api>,
    Query(query): Query<MemberQuery>,
) -> Result<Json<List<MemberInfo>>, Problem> {
    list(&api, &[Role::Seed], &query)
}

/// Schedulers
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/schedulers", tag = "cluster", params(MemberQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub(crate) async fn schedulers(
    State(api): State<Api>,
    Query(query): Query<MemberQuery>,
) -> Result<Json<List<MemberInfo>>, Problem> {
    list(&api, &[Role::Scheduler], &query)
}

/// The configuration of members
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/configuration", tag = "cluster",
    responses((status = 200, body = ConfigurationInfo))))]
pub(crate) async fn configuration(State(api): State<Api>) -> Json<ConfigurationInfo> {
    let reported = api
        .members
        .with_state(|membership| membership.published().clone());
    Json(ConfigurationInfo {
        version: reported.version,
        schedulers: reported.schedulers.len(),
        seeds: reported.seeds.len(),
        insecure: api.authority.is_none(),
    })
}

fn list(api: &Api, roles: &[Role], query: &MemberQuery) -> Result<Json<List<MemberInfo>>, Problem> {
    let filter = query.filter()?;
    let page = Page {
        limit: query.limit,
        after: query.after.clone(),
    };
    let limit = page.limit()?;
    let after = page.after.as_deref().map(|after| parse_after(after, roles));
    let after = after.transpose()?;
    let (records, clusters) = api.members.with_state(|membership| {
        let matches_filter = |record: &MemberRecord| filter.matches(record, membership.clusters());
        let records = records(membership, roles, after.as_ref(), matches_filter);
        let records: Vec<_> = records.take(limit + 1).cloned().collect();
        (records, membership.clusters().clone())
    });
    if let Some(name) = filter.cluster.filter(|name| !clusters.has(name)) {
        let why = format!("cluster: there is none called {name:?}");
        return Err(Problem::bad_request(why));
    }
    let key = |record: &MemberRecord| format!("{}:{}", record.host.role, record.host.id);
    let List { items, next } = List::of(records, limit, key);
    let items = api.counters.with_state(|board| {
        let items = items.iter();
        let items = items.map(|record| MemberInfo::new(record, &clusters, board));
        items.collect()
    });
    Ok(Json(List { items, next }))
}

fn records<'a>(
    membership: &'a MembershipState,
    roles: &'a [Role],
    after: Option<&'a MemberKey>,
    matches_filter: impl Fn(&MemberRecord) -> bool,
) -> impl Iterator<Item = &'a MemberRecord> {
    let from = after.and_then(|after| roles.iter().position(|role| *role == after.role));
    roles[from.unwrap_or(0)..]
        .iter()
        .flat_map(move |role| {
            let after = after.filter(|after| after.role == *role);
            membership.of_role(*role, after.map(|after| &after.id))
        })
        .filter(move |record| matches_filter(record))
}

fn parse_after(text: &str, roles: &[Role]) -> Result<MemberKey, Problem> {
    let bad = || Problem::bad_request("after: is not a `next` value of this list");
    let (name, id) = text.split_once(':').ok_or_else(bad)?;
    let role = roles.iter().find(|role| role.to_string() == name);
    let id: HostId = id.parse().map_err(|_| bad())?;
    let role = *role.ok_or_else(bad)?;
    Ok(MemberKey { role, id })
}

impl MemberQuery {
    fn filter(&self) -> Result<MemberFilter<'_>, Problem> {
        let labels = text("label", self.label.as_ref())?.map(|labels| labels.split(','));
        let labels = labels.into_iter().flatten().map(|label| {
            let parts = label.split_once('=').filter(|(key, _)| !key.is_empty());
            let bad = || Problem::bad_request(format!("label: {label:?} is not key=value"));
            parts.ok_or_else(bad)
        });
        let labels: Vec<_> = labels.collect::<Result<_, _>>()?;
        if labels.len() > MAX_LABELS {
            let why = format!("label: has more than {MAX_LABELS} labels");
            return Err(Problem::bad_request(why));
        }
        Ok(MemberFilter {
            cluster: text("cluster", self.cluster.as_ref())?,
            labels,
            id: text("id", self.id.as_ref())?.unwrap_or_default(),
        })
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

impl MemberFilter<'_> {
    fn matches(&self, MemberRecord { host, .. }: &MemberRecord, clusters: &ClusterSet) -> bool {
        let mut labels = self.labels.iter();
        host.id.as_str().starts_with(self.id)
            && labels.all(|(key, value)| host.labels.get(*key).is_some_and(|has| has == value))
            && self.cluster.is_none_or(|name| clusters.of(host) == name)
    }
}

impl MemberInfo {
    /// Describes a member with its cluster and what it has reported.
    pub(crate) fn new(record: &MemberRecord, clusters: &ClusterSet, board: &CounterBoard) -> Self {
        let Host {
            id,
            address,
            role,
            labels,
            signing_key,
            upload_slots,
        } = &*record.host;
        let key = MemberKey::of(&record.host);
        let degraded = board.shortcomings(&key).iter();
        Self {
            id: id.to_string(),
            role: role.to_string(),
            address: address.clone(),
            labels: labels.clone(),
            cluster: clusters.of(&record.host).to_owned(),
            signing_key: signing_key.map(|key| format!("{key:?}")),
            upload_slots: *upload_slots,
            last_seen_ms: record.last_seen,
            version: board.node(&key).map(|reported| reported.version.clone()),
            degraded: degraded
                .map(|Shortcoming { part, reason }| Degraded {
                    part: part.clone(),
                    reason: reason.clone(),
                })
                .collect(),
        }
    }
}
