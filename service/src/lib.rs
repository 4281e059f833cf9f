//! What the processes of Darner have in common: settings, logs, metrics, traces, health, ordered
//! shutdown, identity and TLS, cluster membership, and the connection to the manager.
//!
//! This crate does not depend on the mirror, the scheduler or the manager. The clients for Kubernetes and
//! OpenTelemetry are crates of their own in this folder, so that most crates build without them.

pub mod access;
pub mod admin;
pub mod backoff;
pub mod beat;
pub mod clock;
pub mod cloud;
pub mod config;
pub mod directory;
pub mod fast_unpack;
pub mod file_lock;
pub mod gossip;
pub mod health;
pub mod identity;
pub mod kubernetes;
pub mod listener;
pub mod metrics;
pub mod own_address;
pub mod pem;
pub mod postgres_url;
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
pub mod values;
pub mod version;

pub use config::settings;
