//! The cluster's members and their configuration.

use std::sync::Arc;

use darner_api::members::{Degraded, MemberInfo, MemberQuery, NodePresence, NodeQuery, NodeRole};
use darner_api::page::List;
use darner_proto::id::{Host, HostId, Role};
use darner_proto_reports::shortcoming::{Shortcoming, is_note};
use serde::Serialize;

use super::Api;
use super::page::{Page, text};
use super::problem::Problem;
use super::roles::{Operator, Viewer};
use crate::clusters::assignment::ClusterSet;
use crate::database::members::departures;
use crate::figures::CounterBoard;
use crate::membership::{MemberKey, MemberRecord};
use crate::sort;

/// Maximum number of labels to filter by.
const MAX_LABELS: usize = 32;

/// The parsed filters of a [`MemberQuery`].
#[derive(Debug)]
struct MemberFilter<'a> {
    cluster: Option<&'a str>,
    labels: Vec<(&'a str, &'a str)>,
    id: &'a str,
}

/// The configuration that members receive.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Version))]
pub struct ConfigurationInfo {
    /// Increases with every change.
    pub version: u64,
    /// The number of schedulers in it.
    pub schedulers: usize,
    /// The number of seeds in it.
    pub seeds: usize,
    /// Whether processes communicate in plain text (`[identity] insecure`).
    pub insecure: bool,
}

/// Mirrors and seeds
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/nodes", tag = "cluster", params(NodeQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub async fn nodes(api: &Api, _: Viewer, query: NodeQuery) -> Result<List<MemberInfo>, Problem> {
    list(
        api,
        NodeRole::or_both(query.role),
        query.state,
        &query.into(),
    )
}

/// Remove a node that has left for good; it counts again if it returns
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/nodes/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The node's id")),
    responses((status = 204))))]
pub async fn remove_node(api: &Api, caller: Operator, id: String) -> Result<(), Problem> {
    let node: HostId = id.parse().map_err(|_| Problem::no_such("node", &id))?;
    let presence = api.members.with_state(|it| Some(it.node(&node)?.1));
    if presence.ok_or_else(|| Problem::no_such("node", &id))? == NodePresence::Up {
        return Err(Problem::conflict(format!(
            "{id} is up: stop its mirror first"
        )));
    }
    departures::audit_removal(&api.database, &node, &caller.actor()).await?;
    api.members.leave(node, "an operator removed it");
    Ok(())
}

/// Seeds: mirrors that read upstream for the others
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/seeds", tag = "cluster", params(MemberQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub(crate) async fn seeds(
    api: &Api,
    _: Viewer,
    query: MemberQuery,
) -> Result<List<MemberInfo>, Problem> {
    list(api, &[Role::Seed], None, &query)
}

/// Schedulers
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/schedulers", tag = "cluster", params(MemberQuery),
    responses((status = 200, body = List<MemberInfo>))))]
pub async fn schedulers(
    api: &Api,
    _: Viewer,
    query: MemberQuery,
) -> Result<List<MemberInfo>, Problem> {
    list(api, &[Role::Scheduler], None, &query)
}

/// The configuration of members
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/configuration", tag = "cluster",
    responses((status = 200, body = ConfigurationInfo))))]
pub async fn configuration(api: &Api, _: Viewer) -> Result<ConfigurationInfo, Problem> {
    let reported = api
        .members
        .with_state(|membership| membership.published().clone());
    Ok(ConfigurationInfo {
        version: reported.version,
        schedulers: reported.schedulers.len(),
        seeds: reported.seeds.len(),
        insecure: api.authority.is_none(),
    })
}

fn list(
    api: &Api,
    roles: &[Role],
    state: Option<NodePresence>,
    query: &MemberQuery,
) -> Result<List<MemberInfo>, Problem> {
    let page = Page {
        limit: query.limit,
        after: query.after.clone(),
    };
    let limit = page.limit()?;
    let after = page.after.as_deref().map(|after| parse_after(after, roles));
    let after = after.transpose()?;
    let (mut records, clusters) = select(api, roles, query)?;
    records.retain(|(record, presence)| {
        state.is_none_or(|state| state == *presence)
            && after
                .as_ref()
                .is_none_or(|after| MemberKey::of(&record.host) > *after)
    });
    let List { items, next } = List::of(records, limit, |(it, _)| {
        format!("{}:{}", it.host.role, it.host.id)
    });
    let items = api.counters.with_state(|board| {
        let items = items.iter();
        let items =
            items.map(|(record, presence)| member_info(record, *presence, &clusters, board));
        items.collect()
    });
    Ok(List { items, next })
}

type SelectedMembers = Vec<(MemberRecord, NodePresence)>;

/// The members and absent nodes that match the filters of `query`, by role and id.
pub(super) fn select(
    api: &Api,
    roles: &[Role],
    query: &MemberQuery,
) -> Result<(SelectedMembers, Arc<ClusterSet>), Problem> {
    let filter = member_filter(query)?;
    let (mut records, clusters): (Vec<_>, _) = api.members.with_state(|membership| {
        let schedulers = membership.of_role(Role::Scheduler, None);
        let all = membership
            .nodes()
            .chain(schedulers.map(|it| (it, NodePresence::Up)));
        let clusters = membership.clusters();
        let selected =
            all.filter(|(it, _)| roles.contains(&it.host.role) && filter.matches(it, clusters));
        (
            selected
                .map(|(it, presence)| (it.clone(), presence))
                .collect(),
            clusters.clone(),
        )
    });
    if let Some(name) = filter.cluster.filter(|name| !clusters.has(name)) {
        let why = format!("cluster: there is none called {name:?}");
        return Err(Problem::bad_request(why));
    }
    sort::by_key(&mut records, |(record, _)| MemberKey::of(&record.host));
    Ok((records, clusters))
}

fn parse_after(text: &str, roles: &[Role]) -> Result<MemberKey, Problem> {
    let bad = || Problem::bad_request("after: is not a `next` value of this list");
    let (name, id) = text.split_once(':').ok_or_else(bad)?;
    let role = roles.iter().find(|role| role.to_string() == name);
    let id: HostId = id.parse().map_err(|_| bad())?;
    let role = *role.ok_or_else(bad)?;
    Ok(MemberKey { role, id })
}

impl MemberFilter<'_> {
    fn matches(&self, MemberRecord { host, .. }: &MemberRecord, clusters: &ClusterSet) -> bool {
        let mut labels = self.labels.iter();
        host.id
            .as_str()
            .to_lowercase()
            .starts_with(&self.id.trim().to_lowercase())
            && labels.all(|(key, value)| host.labels.get(*key).is_some_and(|has| has == value))
            && self.cluster.is_none_or(|name| clusters.of(host) == name)
    }
}

/// Describes a member with its cluster and what it has reported.
pub(crate) fn member_info(
    record: &MemberRecord,
    state: NodePresence,
    clusters: &ClusterSet,
    board: &CounterBoard,
) -> MemberInfo {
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
    MemberInfo {
        id: id.to_string(),
        role: role.to_string(),
        state,
        address: address.clone(),
        labels: labels.clone(),
        cluster: clusters.of(&record.host).to_owned(),
        signing_key: signing_key.map(|key| format!("{key:?}")),
        upload_slots: *upload_slots,
        last_seen_ms: record.last_seen,
        version: board.node(&key).map(|reported| reported.version.clone()),
        degraded: degraded
            .filter(|it| !is_note(&it.part))
            .map(|Shortcoming { part, reason }| Degraded {
                part: part.clone(),
                reason: reason.clone(),
            })
            .collect(),
    }
}

fn member_filter(query: &MemberQuery) -> Result<MemberFilter<'_>, Problem> {
    let labels = text("label", query.label.as_ref())?.map(|labels| labels.split(','));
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
        cluster: text("cluster", query.cluster.as_ref())?,
        labels,
        id: text("id", query.id.as_ref())?.unwrap_or_default(),
    })
}
