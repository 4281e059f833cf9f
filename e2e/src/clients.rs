//! Programs that pull from a mirror or use the console: the tests' own HTTP clients, and the real
//! ones.

pub mod browser;
pub mod containerd;
pub mod copier;
pub mod docker;
pub mod http;
pub mod podman;
pub mod raw;
pub mod runtime;
pub mod skopeo;
pub mod stranger;
pub mod system;
