//! Nodes that share layers, and parts of a cluster that fail.

mod cluster;
mod cluster_states;
mod clusters;
mod gossip;
mod joining;
mod limits;
mod process_failures;
mod relay;
mod schedulers;
mod vanished_hosts;
mod without_servers;
