//! The scheduler: knows which node holds what, tells nodes which parents to fetch from, and leases
//! each missing piece to exactly one node, which reads it from upstream.
//!
//! [`swarm`] decides: a pure state machine without clock, socket or randomness. [`driver`] does the
//! I/O: it moves messages between the state machine and the nodes' streams. [`server`] puts the
//! role together.
//!
//! The scheduler dials no node, touches no content and sees no credential. Its state is soft: after
//! a restart, the nodes that connect send everything again. It grants no lease until they have had
//! time for that.

pub mod driver;
mod metrics;
pub mod server;
pub mod swarm;
