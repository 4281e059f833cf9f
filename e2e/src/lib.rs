//! The kit of the end-to-end tests. docs/CONTRIBUTING.md has an example.
//!
//! Every test runs in a [`scene`]: a directory and a time limit of its own. It starts a
//! [`registry`] and a [`cluster`] of real processes, and pulls with [`clients`]. The processes end
//! with the scene, and their logs are printed if the test fails. Tests [`wait`] for conditions, and
//! sleep only where the passing of time is their subject.
//!
//! | to get | use |
//! |---|---|
//! | other settings, or named nodes | `TestCluster::builder` |
//! | no servers | that builder's `start_without_servers()`, and `TestClient::new(mirror, NAME)?.pull(image)` |
//! | a registry that fails or is slow | `upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Status(500)).times(1))`, `upstream.throttle` |
//! | a registry that wants credentials | `upstream.guard(TestUpstreamAuth::Basic(header))`, and a client's `with_credentials` |
//! | images of your own | `ImageMaker::new(&content, "my/app").push("v1", &[GeneratedLayer::file("a", 1000)])` with a `darner_mock::RegistryContent`, and `TestUpstream::serving` |
//! | the real registry | `DistributionRegistry` and `TestUpstream::in_front_of` |
//! | a real runtime, or a command of Darner | `e2e/src/clients`, `e2e/src/commands` |
//! | something that happens later | `wait::until` |
//! | more cases in `./test all` | `machine::is_full_run()`, or a number of seeds from `DARNER_RANDOM_RUNS` |
//! | a time limit whose margin the summary reports | `wait::check_time`; `quirks::RecordedWaits` finds a wait that a margin would hide |
//!
//! A test of `./test` that names another machine returns early unless `darner_mock::is_isolated()`.
//! A unit test that lacks a tool calls `darner_mock::report_skipped` and returns.

pub mod clients;
pub mod cluster;
pub mod commands;
pub mod darner;
pub mod data;
pub mod machine;
pub mod network;
pub mod origins;
pub mod peers;
pub mod process;
pub mod registry;
pub mod scene;
pub mod wait;
