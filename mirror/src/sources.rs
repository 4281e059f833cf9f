//! Where downloads read from: peers (`swarm`), a `relay` and registries (`upstream`), within the node's limits.

pub mod bandwidth;
pub mod relay;
pub mod swarm;
pub mod upstream;
