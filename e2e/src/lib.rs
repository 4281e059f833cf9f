//! The kit of the end-to-end tests. docs/CONTRIBUTING.md has an example.
//!
//! Every test runs in a [`scene`]: a directory and a time limit of its own. It starts a [`registry`] and a [`cluster`] of real
//! processes, and pulls with [`clients`]. The processes end with the scene, and their logs are printed if the test fails. Tests
//! [`wait`] for conditions, and sleep only where the passing of time is their subject.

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
