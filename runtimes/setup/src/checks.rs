//! The checks of `darner doctor` that read the runtimes' files.
//!
//! ```text
//! checks --> runtimes       versions, mirror configuration
//!        |     |--> fallback    what they do without the mirror
//!        |     |--> hidden_files   what darner's hosts.toml files hide
//!        |     '--> proxies     proxies between them and the mirror
//!        |--> snapshotters   those that read layers past the mirror
//!        |--> unpacking      what slows containerd's unpacking
//!        |--> tls            the authorities that they were given for the mirror
//!        '--> finding        one line of the report
//! ```

use std::net::SocketAddr;
use std::path::Path;

use darner_service::kubernetes::NodeStatus;

mod fallback;
mod hidden_files;
pub(crate) mod proxies;
mod runtimes;
mod snapshotters;
mod tls;
mod unpacking;

use crate::host::HostRoot;
use crate::options::SetupOptions;
use crate::runtimes::containerd;
pub use darner_api::finding::{Finding, Level};
pub use tls::RuntimeTls;
pub use unpacking::{check_parallel_unpacking, suggest_fast_unpack};

/// Checks the runtimes of a host. `proxy` is the mirror's intercepting proxy, if it has one.
pub fn check_host(
    host: &HostRoot,
    options: &SetupOptions,
    proxy: Option<SocketAddr>,
) -> Vec<Finding> {
    let mut findings = runtimes::run_checks(host, options);
    findings.extend(snapshotters::run_checks(host, &options.mirror, proxy));
    if !containerd::is_only_dockers(host) {
        findings.extend(unpacking::run_checks(host));
    }
    findings
}

/// Checks the Kubernetes node whose files a pod has below `root`. `mirror` is a URL. `is_asked`
/// says whether the runtime has sent it a request.
pub fn check_node(root: &Path, node: &NodeStatus, mirror: &str, is_asked: bool) -> Vec<Finding> {
    let host = HostRoot::new(root.to_owned());
    let mut findings = vec![runtimes::of_node(&host, node, mirror, is_asked)];
    findings.extend(snapshotters::of_node(root));
    findings
}
