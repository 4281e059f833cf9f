//! The mirror: a registry front end on every node that serves images and files from the node's
//! disk, from peers and, as a last resort, from the upstream registry.
//!
//! [`server`] connects the parts. [`control`] carries out the manager's orders. [`frontends`] parse requests and send
//! responses. [`content`] resolves names, authorises reads, and downloads content. Each of these layers uses only those
//! after it.
//!
//! Content comes from peers ([`darner_mirror_swarm`]), a site's [`relay`] or a registry ([`darner_mirror_upstream`]), and
//! goes into [`darner_mirror_store`]. The names of those crates begin with this one's, so that the log filter
//! `darner_mirror=debug` covers them.

pub mod content;
mod control;
pub mod frontends;
pub mod relay;
pub mod server;
