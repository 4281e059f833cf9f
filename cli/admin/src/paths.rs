//! The paths of the manager's API that several commands, or a command and the completion of its
//! arguments, use.

pub(super) const IMAGES: &str = "/api/v1/images";
pub(super) const JOBS: &str = "/api/v1/jobs";
/// Mirrors and seeds.
pub(super) const NODES: &str = "/api/v1/nodes";
pub(super) const OVERVIEW: &str = "/api/v1/overview";
pub(super) const SCHEDULERS: &str = "/api/v1/schedulers";
pub(super) const TASKS: &str = "/api/v1/tasks";
