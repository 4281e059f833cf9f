//! A node's decisions in the exchange of pieces. Pure: the mirror and the simulator drive the same two state machines.
//!
//! [`download`] decides which pieces of one blob to request from which parent, and which to read upstream. [`uploads`]
//! decides which child is sent which piece.

pub mod download;
pub mod uploads;

/// The download of content up to this size is spent in round trips; larger content keeps a link busy.
pub const SMALL_CONTENT: u64 = 4 << 20;
