//! The messages that Darner's processes exchange, and the types into which they are parsed on
//! arrival. Pure.
//!
//! *Nodes* (mirrors, some of them seeds) hold content; a *scheduler* knows which node holds what
//! and which may read upstream; a *manager* knows the cluster's members.
//!
//! A message that passed its parser needs no second check. Version N talks to N-1: unknown fields
//! are ignored, numbers are never reused, and each session starts with [`PROTOCOL`]. This crate has
//! no I/O, no retries and makes no decisions.

pub mod blocked;
pub mod digest;
pub mod figures;
pub mod file;
pub mod geometry;
pub mod gossip;
pub mod hash_states;
pub mod holdings;
pub mod hub;
pub mod id;
pub mod imports;
pub mod invalid;
pub mod link;
pub mod manager;
pub mod name;
pub mod oci;
pub mod outage;
pub mod pattern;
pub mod peer;
pub mod piece_map;
pub mod piece_set;
pub mod position;
pub mod preheat;
pub mod pulls;
pub mod removal;
pub mod rendezvous;
pub mod rules;
pub mod scheduler;
pub mod shortcoming;
pub mod sites;
pub mod swarms;
pub mod timeouts;
pub mod trust;

/// The messages and services that `tests/reference.rs` generates from `wire/*.proto`.
#[allow(
    missing_debug_implementations,
    unreachable_pub,
    clippy::all,
    clippy::excessive_nesting,
    clippy::unwrap_used,
    clippy::unused_async,
    clippy::allow_attributes_without_reason,
    reason = "generated code; the .proto files carry the documentation"
)]
pub mod wire {
    include!("../wire/generated.rs");
}

/// The version of the wire protocol. A peer with another version is refused with a message that
/// names both.
pub const PROTOCOL: u32 = 2;
