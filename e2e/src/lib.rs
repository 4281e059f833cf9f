//! The library of the end-to-end tests. It starts real `darner` processes, container runtimes and
//! browsers, a registry behind a proxy that counts requests and injects faults, and malicious
//! peers.
//!
//! Every test runs in a [`scene`]: a directory and a time limit of its own. The processes of a
//! scene end with it, and their logs are printed if the test fails. Tests wait for conditions
//! ([`wait`]), never for a fixed time.

pub mod authority;
pub mod balancer;
pub mod blob_key;
pub mod browser;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod comparison;
pub mod containerd;
pub mod copier;
pub mod damage;
pub mod darner;
pub mod docker;
pub mod environments;
pub mod file_commands;
pub mod hostile;
pub mod hub;
pub mod image;
pub mod interrupted_pull;
pub mod lookup;
pub mod machine;
pub mod members;
pub mod netns;
pub mod nginx;
pub mod noise;
pub mod objects;
pub mod operator;
pub mod podman;
pub mod postgres;
pub mod preheating;
pub mod process;
pub mod quirks;
pub mod raw;
pub mod registry;
pub mod runtime;
pub mod scene;
pub mod simulated_node;
pub mod skopeo;
pub mod stranger;
pub mod strict;
pub mod system;
pub mod test_member;
pub mod thin_link;
pub mod tokens;
pub mod tree;
pub mod tunnel;
pub mod upstream;
pub mod wait;
pub mod web;
