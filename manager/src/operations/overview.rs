//! An overview of the cluster, and its registries and nodes: their present state from the nodes'
//! counters, and the last week's traffic.

use axum::response::Response;
use darner_api::members::MemberInfo;
use darner_api::overview::{
    ClusterHealth, FormerNode, OpenRepository, Overview, RunningVersion, ServedBytes,
};
use darner_api::pulls::totals::TrafficSums;
use darner_proto::id::{HostId, Role};
use darner_service::clock::now_ms;
use serde::{Deserialize, Serialize};

use super::Api;
use super::health::{NodeCount, problems, unscheduled};
use super::images::visibility_of;
use super::live::LiveState;
use super::members::member_info;
use super::problem::Problem;
use super::roles::Viewer;
use crate::figures::history::{ChartSpan, Point};
use crate::figures::{CLUSTER_TOTALS, ClusterTraffic, CounterBoard};
use crate::images::Visibility;
use crate::membership::MemberKey;
use crate::pulls::traffic_rows::{TrafficScope, WeekTraffic};
use crate::sort;

/// Maximum number of former nodes in the overview.
const MAX_FORMER_MEMBERS: usize = 100;
/// Maximum number of open repositories in the overview.
const MAX_OPEN_REPOSITORIES: usize = 200;
/// Maximum number of versions in the overview.
const MAX_VERSIONS: usize = 10;

/// A point of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PastPoint {
    /// Unix time in ms.
    pub at_ms: i64,
    /// Bytes sent to clients until then.
    pub served_bytes: ServedBytes,
    /// Bytes received from registries until then.
    pub upstream_bytes: u64,
    /// Requests sent to registries until then.
    pub upstream_requests: u64,
}

/// The history of a span of time. It leaves out what a node had counted before this manager first heard
/// it. While nothing changes, there are two points.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Past {
    /// The points, oldest first.
    pub items: Vec<PastPoint>,
}

/// A span of time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub enum PastSpan {
    /// Half an hour, in steps of 5 s.
    #[default]
    #[serde(rename = "30m")]
    HalfHour,
    /// Six hours, in steps of a minute.
    #[serde(rename = "6h")]
    SixHours,
    /// A day, in steps of 4 minutes.
    #[serde(rename = "24h")]
    Day,
}

/// Selects a part of the history.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub(crate) struct PastQuery {
    /// How far back.
    #[serde(default)]
    #[cfg_attr(test, param(inline, required = false))]
    pub span: PastSpan,
}

/// A registry with the nodes' counters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UpstreamInfo {
    /// Its id.
    pub registry: String,
    /// Nodes that have sent requests to it since they started.
    pub nodes: usize,
    /// Requests sent to it.
    pub requests: u64,
    /// Bytes of layers and files received from it.
    pub bytes: u64,
    /// Reads that failed.
    pub errors: u64,
    /// The lowest rate limit of any node in the registry's window, if it reports one.
    pub limit: Option<u64>,
    /// The lowest remaining quota of any node.
    pub remaining: Option<u64>,
    /// Until when nodes back off because the registry asked for it, Unix time in seconds.
    pub quiet_until: Option<u64>,
    /// When the rate limit resets, Unix time in seconds; null if the registry does not name a time.
    pub resets_at: Option<u64>,
    /// The time in which `limit` requests are allowed, if the registry names it.
    pub window_seconds: Option<u64>,
    /// The latest error of any node, also if the registry works again. Missing and private images do not count.
    pub last_error: Option<UpstreamLastError>,
    /// When the manager last heard of a read that succeeded, Unix time in ms; null if it has not since its start.
    pub last_success_ms: Option<u64>,
    /// Reads that failed since the last one that succeeded; null if there are few.
    pub failing: Option<FailingReads>,
}

/// A read from a registry that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UpstreamLastError {
    /// What failed, and why.
    pub message: String,
    /// When it failed, Unix time in ms.
    pub at_ms: u64,
    /// The node that read.
    pub node: String,
}

/// Reads from a registry that failed, with none in between that succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FailingReads {
    /// Their number.
    pub reads: u64,
    /// The first of them, Unix time in ms.
    pub since_ms: u64,
}

/// Registries that nodes have sent requests to.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Upstreams))]
pub struct UpstreamList {
    /// The start of the sums, Unix time in ms: a week ago, or when the manager began to count.
    pub since_ms: u64,
    /// The registries by name.
    pub items: Vec<UpstreamInfo>,
}

/// A node with its counters.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Node))]
pub struct NodeDetails {
    #[serde(flatten)]
    pub member: MemberInfo,
    /// Null until it has reported, and at managers that do not hear it.
    pub counted: Option<NodeCounters>,
}

/// A node's traffic, and its present state.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Counted))]
pub struct NodeCounters {
    /// The start of the sums, Unix time in ms: the start of the day (UTC) a week ago, or when the manager began to count.
    pub since_ms: u64,
    /// Bytes of layers and files sent to clients.
    pub served_bytes: ServedBytes,
    /// Requests of clients.
    pub requests: u64,
    /// Failed requests.
    pub errors: u64,
    /// Bytes sent to other nodes.
    pub uploaded_bytes: u64,
    /// Downloads in progress.
    pub running: u64,
    /// Bytes in its store.
    pub held_bytes: u64,
    /// Bytes that it reads from its container runtime's files, and keeps no second copy of.
    pub shared_bytes: u64,
    /// Capacity of its store in bytes.
    pub capacity_bytes: u64,
    /// Requests sent to registries.
    pub upstream_requests: u64,
    /// Bytes of layers and files received from them.
    pub upstream_bytes: u64,
    /// The version of its program.
    pub version: String,
}

/// An overview of the cluster
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/overview", tag = "cluster",
    responses((status = 200, body = Overview))))]
pub async fn overview(api: &Api, caller: Viewer) -> Result<Overview, Problem> {
    Ok(build_overview(api, visibility_of(&caller)).await)
}

/// An overview of the cluster, sent again whenever it changes
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/overview/events", tag = "cluster",
    responses((status = 200, content_type = "text/event-stream", body = String,
            description = "events `overview`, each with an Overview; reconnect when it ends"))))]
pub(crate) async fn events(api: &Api, caller: Viewer) -> Result<Response, Problem> {
    let streams = &api.streams;
    let api = api.clone();
    let visibility = visibility_of(&caller);
    let follow = move || {
        let api = api.clone();
        async move {
            Ok(LiveState::json(
                "overview",
                &build_overview(&api, visibility).await,
            ))
        }
    };
    streams.follow(follow).await
}

/// The traffic of the last half hour, or of a longer time
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/overview/past", tag = "cluster", params(PastQuery),
    responses((status = 200, body = Past))))]
pub(crate) async fn past(
    api: &Api,
    _: Viewer,
    PastQuery { span }: PastQuery,
) -> Result<Past, Problem> {
    let points = api.counters.with_state(|board| board.history(span.into()));
    let items = points.into_iter().map(PastPoint::from).collect();
    Ok(Past { items })
}

/// Registries with the nodes' counters
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/upstreams", tag = "cluster",
    responses((status = 200, body = UpstreamList))))]
pub async fn upstreams(api: &Api, _: Viewer) -> Result<UpstreamList, Problem> {
    let week = api.pulls.week(TrafficScope::Registries).await;
    Ok(UpstreamList {
        since_ms: week.since_ms,
        items: api
            .counters
            .with_state(|board| upstream_infos(board, &week)),
    })
}

/// A node with its counters
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/nodes/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The node's id")),
    responses((status = 200, body = NodeDetails))))]
pub async fn node(api: &Api, _: Viewer, id: String) -> Result<NodeDetails, Problem> {
    let absent = || Problem::no_such("node", &id);
    let host: HostId = id.parse().map_err(|_| absent())?;
    let found = api.members.with_state(|membership| {
        let (record, presence) = membership.node(&host)?;
        Some((record.clone(), presence, membership.clusters().clone()))
    });
    let (record, presence, clusters) = found.ok_or_else(absent)?;
    let key = MemberKey::of(&record.host);
    let week = api.pulls.week(TrafficScope::Node(&key)).await;
    let node = api.counters.with_state(|board| NodeDetails {
        member: member_info(&record, presence, &clusters, board),
        counted: NodeCounters::new(&key, board, &week),
    });
    Ok(node)
}

async fn build_overview(api: &Api, visibility: Visibility) -> Overview {
    let week = api.pulls.week(TrafficScope::Registries).await;
    let totals = week.total();
    let saving = TrafficSums::of_bytes(totals.served.total(), totals.upstream_bytes)
        .with_preheats(0, totals.preheat_upstream);
    let jobs_running = api.jobs.running();
    let (version, [mirrors, seeds, schedulers], unscheduled) =
        api.members.with_state(|membership| {
            let roles = [Role::Mirror, Role::Seed, Role::Scheduler];
            let counts = roles.map(|role| membership.count(role));
            (
                membership.published().version,
                counts,
                unscheduled(membership),
            )
        });
    let problems = problems(api, visibility, week.is_unread);
    let problems = Vec::from_iter(problems.into_iter().map(Into::into));
    let nodes = api.members.with_state(NodeCount::new);
    let sites = api.sites.sums(now_ms());
    api.counters.with_state(|board| {
        let (gauges, rates) = (board.gauges(), board.rates());
        let gone = board.former_members().into_iter().take(MAX_FORMER_MEMBERS);
        let gone = gone.map(|gone| FormerNode {
            id: gone.key.id.to_string(),
            role: gone.key.role.to_string(),
            since_ms: gone.since_ms.unsigned_abs(),
            stopped: gone.stopped,
        });
        let (open, unlisted) = board.open_repositories();
        let listed = match visibility {
            Visibility::All => MAX_OPEN_REPOSITORIES,
            Visibility::Public => 0,
        };
        let unlisted = unlisted as usize + open.len().saturating_sub(listed);
        let open = open.into_iter().take(listed);
        let open = open.map(|(name, nodes)| OpenRepository {
            name: name.to_owned(),
            nodes,
        });
        Overview {
            health: ClusterHealth::of(&problems),
            remarks: problems.iter().map(|one| one.what.clone()).collect(),
            problems,
            nodes_up: nodes.up,
            nodes: nodes.all(),
            cluster_seeds: nodes.seeds,
            version,
            insecure: api.authority.is_none(),
            temporary: api.is_temporary,
            mirrors,
            seeds,
            schedulers,
            reporting: gauges.nodes,
            since_ms: week.since_ms,
            served_bytes: totals.served.into(),
            requests: totals.requests,
            errors: totals.errors,
            uploaded_bytes: totals.uploaded_bytes,
            upstream_requests: totals.upstream_requests,
            upstream_bytes: totals.upstream_bytes,
            saved_bytes: saving.saved_or_zero(),
            hit_ratio: saving.hit_ratio(),
            served_per_second: ServedBytes::from(rates.served).total(),
            upstream_per_second: rates.upstream_bytes,
            running: gauges.running,
            held_bytes: gauges.held_bytes,
            shared_bytes: gauges.shared_bytes,
            capacity_bytes: gauges.capacity_bytes,
            jobs_running,
            unscheduled,
            gone: gone.collect(),
            open_repositories: open.collect(),
            open_repositories_unlisted: unlisted,
            versions: running_versions(board),
            sites,
        }
    })
}

fn running_versions(board: &CounterBoard) -> Vec<RunningVersion> {
    let mut counts = board.versions();
    *counts.entry(darner_service::version::full()).or_default() += 1;
    let running = |(version, processes)| RunningVersion { version, processes };
    let mut versions: Vec<_> = counts.into_iter().map(running).collect();
    sort::by_key(&mut versions, |it| std::cmp::Reverse(it.processes));
    versions.truncate(MAX_VERSIONS);
    versions
}

fn upstream_infos(board: &CounterBoard, week: &WeekTraffic) -> Vec<UpstreamInfo> {
    let quotas = board.quotas();
    let stored = week.by_name.keys().filter_map(|name| name.parse().ok());
    let registries = sort::distinct(stored.chain(board.registries().cloned()));
    let infos = registries.iter().map(|registry| {
        let total = week.by_name.get(registry.as_str());
        let total = total.copied().unwrap_or_default();
        let quota = quotas.get(registry).copied().unwrap_or_default();
        UpstreamInfo {
            registry: registry.to_string(),
            nodes: quota.nodes,
            requests: total.upstream_requests,
            bytes: total.upstream_bytes,
            errors: total.upstream_errors,
            limit: quota.limit,
            remaining: quota.remaining,
            quiet_until: Some(quota.quiet_until).filter(|until| *until > 0),
            resets_at: quota.resets_at,
            window_seconds: quota.window_seconds,
            last_error: board
                .last_error(registry)
                .map(|(node, error)| UpstreamLastError {
                    message: error.message.clone(),
                    at_ms: error.at_ms,
                    node: node.to_string(),
                }),
            last_success_ms: board.last_success_ms(registry),
            failing: board.failed_reads(registry).map(|failed| FailingReads {
                reads: failed.count,
                since_ms: failed.since_ms,
            }),
        }
    });
    infos.collect()
}

impl From<PastSpan> for ChartSpan {
    fn from(span: PastSpan) -> Self {
        match span {
            PastSpan::HalfHour => Self::HalfHour,
            PastSpan::SixHours => Self::SixHours,
            PastSpan::Day => Self::Day,
        }
    }
}

impl From<Point<CLUSTER_TOTALS>> for PastPoint {
    fn from((at_ms, totals): Point<CLUSTER_TOTALS>) -> Self {
        let totals = ClusterTraffic::from(totals);
        Self {
            at_ms,
            served_bytes: totals.served.into(),
            upstream_bytes: totals.upstream_bytes,
            upstream_requests: totals.upstream_requests,
        }
    }
}

impl NodeCounters {
    /// `None` unless the node has reported to this manager.
    pub fn new(key: &MemberKey, board: &CounterBoard, week: &WeekTraffic) -> Option<Self> {
        let (figures, traffic) = (board.node(key)?, week.of_node(key));
        Some(Self {
            since_ms: week.since_ms,
            served_bytes: traffic.served.into(),
            requests: traffic.requests,
            errors: traffic.errors,
            uploaded_bytes: traffic.uploaded_bytes,
            running: figures.running,
            held_bytes: figures.held_bytes,
            shared_bytes: figures.shared_bytes,
            capacity_bytes: figures.capacity_bytes,
            upstream_requests: traffic.upstream_requests,
            upstream_bytes: traffic.upstream_bytes,
            version: figures.version.clone(),
        })
    }
}
