//! Edits and checks the files that make container runtimes pull through a mirror. It sends no
//! request, and neither prints nor logs.
//!
//! Only the necessary settings are written; keys, comments and their order in files of other
//! programs and people stay. A journal records the original contents. A runtime that cannot be
//! configured without side effects is refused, and the other runtimes are still set up. A run that
//! is interrupted at any point is rolled back, and no service is restarted.
//!
//! ```text
//! session   one run on a host: recover, plan, apply, probe, then commit or roll back
//!  |--> choices    the flags of earlier runs, to which this one adds its own
//!  |--> runtimes   finds runtimes and decides which files each needs
//!  |     |--> host_list        the hosts in a hosts.toml, for containerd, Docker and k3s
//!  |     '--> mirror_entries   the addresses under which they list the mirror
//!  |--> service    lets the mirror's service read the runtime's layers; fast_unpack adds a service beside it
//!  |--> plan       compares these files with the host: which have to change
//!  |     '--> edit      changes the text of one file
//!  |--> apply      makes the changes under a journal, with which they can be undone
//!  |     |--> journal   the original files, and the changes in progress
//!  |     '--> step      atomic operations of the file system
//!  |--> reload     makes runtimes read their changed files
//!  '--> report     the output
//!
//! node      the commands of a mirror's pod, which keep no journal
//!  |--> node_files   the init container: decides what the sidecar gets of the node
//!  '--> hosts_file   the sidecar: maintains hosts.toml, and the mirror's copy of the settings (node_copy)
//!        '--> failing_registries   those that have a directory only during an outage
//! ca_file   the runtimes' copies of the mirror's CA certificate, for both
//! checks    what `darner doctor` finds in the same files
//! bypass    what a running mirror finds in them
//! runtime_covers  what they let the runtimes get in an outage
//! platform  the step that a node of a Kubernetes platform needs
//! pull_settings   what fast unpacking must know of containerd and Docker
//! ```
//!
//! The module of one runtime uses the shared modules, and never that of another.

mod apply;
mod authority;
mod bolt;
mod bypass;
mod ca_file;
mod certs_dir;
mod checks;
mod choices;
mod discard;
mod edit;
mod error;
mod failing_registries;
mod fast_unpack;
mod file_kind;
mod host;
mod host_list;
mod hosts_file;
mod images;
mod journal;
mod mirror_entries;
mod node;
mod node_bypass;
mod node_copy;
mod node_files;
mod options;
mod owned_tree;
mod plan;
mod platform;
mod probe;
mod pull_settings;
mod reload;
mod report;
mod runtime_covers;
mod runtimes;
mod service;
mod session;
mod step;
#[cfg(test)]
mod tests;
mod trust_store;

pub use bypass::{why_host_bypasses, why_node_bypasses};
pub use checks::{
    Finding, Level, RuntimeTls, check_host, check_node, check_parallel_unpacking,
    suggest_fast_unpack,
};
pub use choices::{ForgottenChoice, SetupChoices};
pub use error::{NodeError, SetupError};
pub use failing_registries::{FailingRegistries, MAX_FAILING_REGISTRIES};
pub use host::HostRoot;
pub use node::{NodeCommand, mirror_url};
pub use node_bypass::NodeBypass;
pub use node_files::SidecarMounts;
pub use options::{Adoption, MirrorUpstream, SetupOptions};
pub use platform::advice_for_node;
pub use probe::{ProbeFailure, ProbeReport};
pub use pull_settings::{ContainerdPullSettings, RunningContainerd};
pub use report::SetupReport;
pub use runtime_covers::{RuntimeSigns, runtime_covers};
pub use runtimes::containerd::authorities::ContainerdAuthorities;
pub use runtimes::{FoundRuntime, RuntimeChoice, RuntimeFamily};
pub use session::SetupRun;
