//! Running downloads.

use serde::{Deserialize, Serialize};

/// The kind of content of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum TaskKind {
    /// A layer of an image.
    Layer,
    /// A file.
    File,
}

/// A download that is running on nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TaskSummary {
    /// The digest of a layer, or the key of a file.
    pub id: String,
    /// A public image or model that has this layer; null while no node has reported one.
    pub image: Option<String>,
    /// Its size.
    pub size_bytes: u64,
    /// Number of its pieces.
    pub pieces: u32,
    /// The repositories that it belongs to, as `registry/repository`.
    pub sources: Vec<String>,
    /// Number of participating nodes.
    pub nodes: u32,
    /// Participants that have every piece.
    pub complete_nodes: u32,
    /// Nodes that hold all of it, participating or not.
    pub holders: u32,
    /// Number of leases to read it from the registry.
    pub leases: u32,
    /// The progress of all participants together, 0 to 1.
    pub progress: f64,
    /// Their total download speed; null in the first response.
    pub bytes_per_second: Option<u64>,
}

/// The running downloads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TaskList {
    /// The downloads, those with the most participants first.
    pub items: Vec<TaskSummary>,
    /// The value of `after` for the following page; null on the last.
    pub next: Option<String>,
    /// Number of tasks that schedulers know; only the largest are listed if there are very many.
    pub tasks: u64,
    /// Schedulers in the cluster.
    pub schedulers: usize,
    /// Schedulers that have answered.
    pub answering: usize,
}

/// A range of pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Run))]
pub struct PieceRange {
    /// The first piece, from 0.
    pub first: u32,
    /// The number of pieces.
    pub count: u32,
}

/// A participant of a task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct TaskNode {
    /// The node.
    pub node: String,
    /// Whether it is a seed.
    pub seed: bool,
    /// Its progress, 0 to 1.
    pub progress: f64,
    /// Its download speed; null in the first response.
    pub bytes_per_second: Option<u64>,
    /// Pieces that it has.
    pub held: Vec<PieceRange>,
    /// Pieces that it reads from the registry.
    pub reading: Vec<PieceRange>,
    /// Its parents: the nodes that it fetches from.
    pub parents: Vec<String>,
}

/// A running download with its participants.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ShownTask {
    #[serde(flatten)]
    pub task: TaskSummary,
    /// Copies of the rarest piece among the listed nodes and those that hold all of it.
    pub least_copies: u32,
    /// Average number of copies of a piece.
    pub mean_copies: f64,
    /// Up to some hundreds of the participants, seeds first.
    pub participants: Vec<TaskNode>,
}

/// Filters and paging of tasks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct TaskQuery {
    /// Maximum number of items.
    #[cfg_attr(feature = "schema", param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// Only content of this kind.
    #[cfg_attr(feature = "schema", param(inline))]
    pub kind: Option<TaskKind>,
    /// Only content of this registry, by the name that clients use.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 253))]
    pub registry: Option<String>,
    /// Only content of this repository, in full and without the registry.
    #[cfg_attr(feature = "schema", param(min_length = 1, max_length = 255))]
    pub repository: Option<String>,
}
