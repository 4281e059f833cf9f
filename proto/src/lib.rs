//! The messages that Darner's processes exchange, and the types into which they are parsed on
//! arrival. Pure.
//!
//! *Nodes* (mirrors, some of them seeds) hold content; a *scheduler* knows which node holds what
//! and which may read upstream; a *manager* knows the cluster's members.
//!
//! A message that passed its parser needs no second check. Version N talks to N-1: unknown fields
//! are ignored, numbers are never reused, and each session starts with [`PROTOCOL`]. This crate has
//! no I/O, no retries and makes no decisions.

pub mod amounts;
pub mod blocked;
pub mod digest;
pub mod file;
pub mod geometry;
pub mod gossip;
pub mod hash_states;
pub mod hub;
pub mod id;
pub mod invalid;
mod json;
pub mod link;
pub mod manager;
pub mod name;
pub mod oci;
pub mod pattern;
pub mod peer;
pub mod piece_map;
pub mod piece_set;
pub mod position;
pub mod rendezvous;
pub mod rules;
pub mod scheduler;
pub mod timeouts;
pub mod trust;

pub use darner_proto_wire as wire;

/// The version of the wire protocol. A peer with another version is refused with a message that
/// names both.
pub const PROTOCOL: u32 = 2;
