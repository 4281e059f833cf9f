//! What Darner changes on a host, and how its runtimes pull afterwards.

mod fast_unpack;
mod host_files;
mod nodes;
mod setup;
mod setup_containerd;
mod setup_docker;
mod setup_k3s;
mod setup_podman;
mod setup_tls;
mod two_entries;
mod uninstall;
