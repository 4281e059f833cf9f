//! The manager: keeps the list of the cluster's members and sends every member the configuration:
//! which nodes are schedulers, which are seeds, which certificates are trusted.
//!
//! Goals: members find each other without being configured one by one, and a configuration version
//! never goes backwards, whether the manager restarts, loses its database or has its clock set
//! back. Non-goals: image pulls do not pass through the manager. While it is down, members go on
//! with the last configuration they received ([`darner_service_directory`]).
//!
//! [`membership`] is the pure state machine; [`members`] gives it the clock and carries out its
//! actions; [`database`] stores what must survive a restart; [`authority`] issues certificates;
//! [`users`] has accounts, sessions and API tokens; [`clusters`] divides the nodes and sets rules
//! for them; [`jobs`] loads images onto nodes ahead of time; [`figures`] sums the members'
//! counters; [`images`] lists which nodes hold which images, and [`removals`] removes them;
//! [`pulls`] keeps records of pulls and totals of traffic; [`swarms`] asks schedulers for running
//! downloads. [`rpc`] serves members over gRPC. `operations` has what people and programs can do,
//! `api` offers that as JSON, and `web` serves it.
//!
//! The console, the Kubernetes controller and the `server` that assembles all of them are crates of
//! their own in this folder.
#![allow(
    missing_debug_implementations,
    reason = "types are public only for the crates beside this one"
)]

pub mod api;
pub mod authority;
pub mod clusters;
pub mod database;
pub mod figures;
pub mod hooks;
pub mod images;
pub mod imports;
pub mod jobs;
pub mod members;
pub mod membership;
pub mod metrics;
pub mod oidc;
pub mod operations;
pub mod pending_mirrors;
pub mod pulls;
pub mod random;
pub mod removals;
pub mod rpc;
mod sites;
pub mod sort;
pub mod swarms;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod time;
pub mod users;
pub mod web;
