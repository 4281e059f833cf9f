//! Running downloads between nodes, as schedulers report them at this moment.
//!
//! Schedulers know no names or digests of private images, so neither do the users of this API.

use axum::response::Response;
use darner_api::tasks::{
    PieceRange, ShownTask, TaskKind, TaskList, TaskNode, TaskQuery, TaskSummary,
};
use darner_proto::geometry::Geometry;
use darner_proto::id::{Role, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::name::{RegistryName, RepositoryName};
use darner_proto::piece_set::PieceSet;
use darner_proto_reports::swarms::{PartView, TaskView};
use serde::Serialize;

use super::Api;
use super::images::visibility_of;
use super::live::LiveState;
use super::page::Page;
use super::problem::Problem;
use super::roles::Viewer;
use crate::images::Visibility;
use crate::sort;
use crate::swarms::view::{RunningTask, RunningTaskDetails, SwarmsView};

/// The parsed filters of a [`TaskQuery`].
#[derive(Debug, Default)]
pub(crate) struct TaskFilter {
    kind: Option<TaskKind>,
    registry: Option<RegistryName>,
    repository: Option<RepositoryName>,
}

/// A node that exchanges pieces with others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SwarmNode {
    /// The node.
    pub node: String,
    /// Whether it is a seed.
    pub seed: bool,
    /// Its label `zone`, if it has one.
    pub zone: Option<String>,
}

/// A link from a parent to a child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SwarmLink {
    /// The parent, which sends.
    pub from: String,
    /// The child, which fetches.
    pub to: String,
    /// The number of tasks with this link.
    pub tasks: u32,
}

/// The links between parents and children.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Topology {
    /// The nodes that have links.
    pub nodes: Vec<SwarmNode>,
    /// Up to some thousands of the links.
    pub links: Vec<SwarmLink>,
}

/// Running downloads
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/tasks", tag = "tasks", params(TaskQuery),
    responses((status = 200, body = TaskList))))]
pub async fn list(api: &Api, caller: Viewer, query: TaskQuery) -> Result<TaskList, Problem> {
    let filter = task_filter(&query)?;
    let page = Page {
        limit: query.limit,
        after: query.after,
    };
    let limit = page.limit()?;
    let from = page.after.as_deref().map(str::parse::<usize>).transpose();
    let from =
        from.map_err(|_| Problem::bad_request("after: is not a `next` value of this list"))?;
    let snapshot = api.swarms.all().await;
    let mut list = listed(&snapshot, &filter, from.unwrap_or(0), limit);
    add_images(api, visibility_of(&caller), &mut list.items);
    Ok(list)
}

fn add_images(api: &Api, visibility: Visibility, tasks: &mut [TaskSummary]) {
    if tasks.is_empty() {
        return;
    }
    let blobs = tasks
        .iter()
        .filter_map(|task| task.id.parse().ok())
        .collect();
    let mut names = api
        .images
        .with_state(|catalog| catalog.names_of_blobs(visibility, &blobs));
    for task in tasks {
        api.images.with_state(|catalog| {
            task.sources
                .retain(|name| !catalog.hides_name(visibility, name))
        });
        task.image = task
            .id
            .parse::<TaskId>()
            .ok()
            .and_then(|blob| names.remove(&blob));
    }
}

/// The largest tasks, sent again whenever they change
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/tasks/events", tag = "tasks",
    responses((status = 200, content_type = "text/event-stream", body = String,
            description = "events `tasks`, each with a TaskList; reconnect when it ends"))))]
pub(crate) async fn all_events(api: &Api, caller: Viewer) -> Result<Response, Problem> {
    let visibility = visibility_of(&caller);
    let streams = &api.streams;
    let api = api.clone();
    let follow = move || {
        let api = api.clone();
        async move {
            let snapshot = api.swarms.all().await;
            let mut list = listed(&snapshot, &TaskFilter::default(), 0, MAX_STREAMED_TASKS);
            add_images(&api, visibility, &mut list.items);
            Ok(LiveState::json("tasks", &list))
        }
    };
    streams.follow(follow).await
}

/// How many tasks an event stream covers.
const MAX_STREAMED_TASKS: usize = 100;

/// A task with the pieces of each node, and the links between nodes
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/tasks/{id}", tag = "tasks",
    params(("id" = String, Path, description = "The task's id")),
    responses((status = 200, body = ShownTask))))]
pub async fn show(api: &Api, caller: Viewer, id: String) -> Result<ShownTask, Problem> {
    find_task(api, visibility_of(&caller), &id).await
}

/// A task, sent again whenever it changes, until no node takes part any more
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/tasks/{id}/events", tag = "tasks",
    params(("id" = String, Path, description = "The task's id")),
    responses((status = 200, content_type = "text/event-stream", body = String,
            description = "events `task`, each with a ShownTask; reconnect when it ends"))))]
pub(crate) async fn events(api: &Api, caller: Viewer, id: String) -> Result<Response, Problem> {
    let visibility = visibility_of(&caller);
    let streams = &api.streams;
    let api = api.clone();
    let follow = move || {
        let (api, id) = (api.clone(), id.clone());
        async move {
            let task = find_task(&api, visibility, &id).await?;
            Ok(LiveState::json("task", &task))
        }
    };
    streams.follow(follow).await
}

/// The links between parents and children of all tasks
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/swarm", tag = "tasks",
    responses((status = 200, body = Topology))))]
pub async fn swarm(api: &Api, _: Viewer) -> Result<Topology, Problem> {
    let snapshot = api.swarms.all().await;
    Ok(topology(api, &snapshot))
}

async fn find_task(api: &Api, visibility: Visibility, id: &str) -> Result<ShownTask, Problem> {
    let absent = || Problem::no_such("running task", id);
    let task = TaskId::parse_key(id).map_err(|_| absent())?;
    let snapshot = api.swarms.task(&task).await.ok_or_else(absent)?;
    let mut shown = ShownTask::from(&*snapshot);
    add_images(api, visibility, std::slice::from_mut(&mut shown.task));
    Ok(shown)
}

pub(crate) fn listed(
    snapshot: &SwarmsView,
    filter: &TaskFilter,
    from: usize,
    limit: usize,
) -> TaskList {
    let matching = snapshot.views.iter().filter(|one| filter.fits(&one.view));
    let mut rest = matching.skip(from);
    TaskList {
        items: rest.by_ref().take(limit).map(TaskSummary::from).collect(),
        next: rest.next().map(|_| (from + limit).to_string()),
        tasks: snapshot.tasks,
        schedulers: snapshot.schedulers,
        answering: snapshot.answering,
    }
}

fn topology(api: &Api, snapshot: &SwarmsView) -> Topology {
    let ends = snapshot
        .links
        .iter()
        .flat_map(|link| [&link.parent, &link.child]);
    let ends = sort::distinct(ends);
    let nodes = api.members.with_state(|members| {
        let of = |role, id: &darner_proto::id::HostId| {
            members.get(&crate::membership::MemberKey {
                role,
                id: id.clone(),
            })
        };
        let nodes = ends.into_iter().map(|id| {
            let seed = of(Role::Seed, id);
            let record = seed.or_else(|| of(Role::Mirror, id));
            SwarmNode {
                node: id.to_string(),
                seed: seed.is_some(),
                zone: record.and_then(|record| record.host.labels.get("zone").cloned()),
            }
        });
        nodes.collect()
    });
    let links = snapshot.links.iter().map(|link| SwarmLink {
        from: link.parent.to_string(),
        to: link.child.to_string(),
        tasks: link.tasks,
    });
    Topology {
        nodes,
        links: links.collect(),
    }
}

impl TaskFilter {
    fn fits(&self, view: &TaskView) -> bool {
        let is_layer = view.task.is_of_content();
        let fits = |kind| (kind == TaskKind::Layer) == is_layer;
        self.kind.is_none_or(fits) && self.matches_source(view)
    }

    /// Whether one of the task's sources matches.
    fn matches_source(&self, view: &TaskView) -> bool {
        if self.registry.is_none() && self.repository.is_none() {
            return true;
        }
        view.repositories.iter().any(|one| {
            let registry = self.registry.as_ref();
            let repository = self.repository.as_ref();
            registry.is_none_or(|name| *name == one.registry)
                && repository.is_none_or(|name| *name == one.name)
        })
    }
}

impl From<&RunningTask> for TaskSummary {
    fn from(snapshot: &RunningTask) -> Self {
        summary(&snapshot.view, snapshot.bytes_per_second)
    }
}

fn summary(view: &TaskView, bytes_per_second: Option<u64>) -> TaskSummary {
    let pieces = Geometry::of(view.size).pieces();
    let wanted = u64::from(pieces) * u64::from(view.participants);
    TaskSummary {
        id: view.task.to_string(),
        image: None,
        size_bytes: view.size,
        pieces,
        sources: view.repositories.iter().map(ToString::to_string).collect(),
        nodes: view.participants,
        complete_nodes: view.complete,
        holders: view.holders,
        leases: view.leases,
        progress: ratio(view.held_pieces, wanted),
        bytes_per_second,
    }
}

impl From<&RunningTaskDetails> for ShownTask {
    fn from(snapshot: &RunningTaskDetails) -> Self {
        let copies = snapshot.copies();
        let sum = snapshot.rates.values().copied().reduce(u64::saturating_add);
        let parts = snapshot.parts().into_iter();
        Self {
            task: summary(&snapshot.view, sum),
            least_copies: copies.least,
            mean_copies: copies.mean,
            participants: parts
                .map(|part| node(part, snapshot.rates.get(&part.host).copied()))
                .collect(),
        }
    }
}

fn node(part: &PartView, bytes_per_second: Option<u64>) -> TaskNode {
    TaskNode {
        node: part.host.to_string(),
        seed: part.role == Role::Seed,
        progress: ratio(part.held.len().into(), part.held.pieces().into()),
        bytes_per_second,
        held: runs(&part.held),
        reading: runs(&part.reading),
        parents: part.parents.iter().map(ToString::to_string).collect(),
    }
}

fn runs(set: &PieceSet) -> Vec<PieceRange> {
    let runs = set.runs().into_iter().map(|run| PieceRange {
        first: run.start,
        count: run.end - run.start,
    });
    runs.collect()
}

#[allow(
    clippy::cast_precision_loss,
    reason = "a ratio for people, of numbers far below 2^53"
)]
fn ratio(part: u64, whole: u64) -> f64 {
    match whole {
        0 => 1.0,
        whole => part as f64 / whole as f64,
    }
}

pub(crate) fn task_filter(query: &TaskQuery) -> Result<TaskFilter, Problem> {
    let bad = |name: &str, error: Invalid| Problem::bad_request(format!("{name}: {error}"));
    let registry = query.registry.as_deref().map(str::parse).transpose();
    let repository = query.repository.as_deref().map(str::parse).transpose();
    Ok(TaskFilter {
        kind: query.kind,
        registry: registry.map_err(|error| bad("registry", error))?,
        repository: repository.map_err(|error| bad("repository", error))?,
    })
}
