//! The manager, its API, its console and its jobs.

pub(crate) mod absent_nodes;
mod api_description;
mod console;
mod images;
mod manager_api;
mod pipeline;
mod preheat;
mod preheat_progress;
mod pull_answers;
mod replicas;
mod rollout;
mod rules;
mod tasks;
