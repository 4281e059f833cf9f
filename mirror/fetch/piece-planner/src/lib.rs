//! A node's decisions in the exchange of pieces. Pure: the mirror and the simulator drive the same
//! state machines.
//!
//! [`download`] decides which pieces of one blob to request from which parent, and which to read
//! upstream. [`uploads`] decides which child is sent which piece, and [`parallelism`] on how many
//! connections the node reads upstream.
//!
//! The last node finishes soon after the first if every uplink always sends a piece that its
//! receiver needs. The five rules of the swarm achieve that. Try a change to them with
//! `darner simulate` first.
//!
//! | rule | in |
//! |---|---|
//! | Each piece enters once. | the scheduler's `swarm/leases.rs` |
//! | Every node has about twelve neighbours. | the scheduler's `swarm/overlay.rs` |
//! | A child keeps all its parents busy. | `download/exchange.rs` |
//! | The parent chooses what it sends. | `uploads.rs` |
//! | A source sends each piece once before it sends any twice. | `uploads/spread.rs` |

pub mod download;
pub mod parallelism;
pub mod uploads;
pub mod window_memory;

/// The download of content up to this size is spent in round trips; larger content keeps a link
/// busy.
pub const SMALL_CONTENT: u64 = 4 << 20;
