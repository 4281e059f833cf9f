//! The end-to-end tests, in one program: it is linked once, and its tests run side by side.
//!
//! Tests with tight deadlines, or with enough nodes to time out on a busy machine, are in modules
//! called `timed`: `./test extended` runs those last, a few at a time. An `#[ignore]` names the
//! command that runs its test.

mod access;
mod downloads;
mod example;
mod harness;
mod hostile;
mod hosts;
mod layering;
mod manager;
mod operation;
mod protocol;
mod registries;
mod store;
mod swarm;
