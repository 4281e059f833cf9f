//! What every process of Darner has: logs, metrics, traces, health, ordered shutdown, the clock and
//! TCP.
//!
//! Settings, identity, the manager's client, gossip, and the clients for Kubernetes and
//! OpenTelemetry are crates of their own in this folder. None of them depends on the mirror, the
//! scheduler or the manager.

pub mod access;
pub mod backoff;
pub mod beat;
pub mod clock;
pub mod fast_unpack;
pub mod file_lock;
pub mod health;
pub mod kubernetes;
pub mod member_files;
pub mod metrics;
pub mod pem;
pub mod pre_pull_unpacker;
pub mod printable;
pub mod replace;
pub mod secret;
pub mod shutdown;
pub mod simulation;
pub mod tcp;
pub mod telemetry;
pub mod text_file;
pub mod thread_times;
pub mod threads;
pub mod traces;
pub mod trust;
pub mod version;
