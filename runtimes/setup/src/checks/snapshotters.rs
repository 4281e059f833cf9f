//! Checks containerd's remote snapshotters. They read layers themselves, by their own settings
//! instead of `hosts.toml`.
//!
//! SOCI picks its host when it mounts a layer, so reads fail with `EIO` while the mirror is down.
//! It reads indexes, and layers without one, from the registry. Indexes of `soci create` need
//! `enable = true` under `[pull_modes.soci_v1]`.

use std::net::SocketAddr;
use std::path::Path;

use toml::{Table, Value};

use super::Finding;
use super::proxies;
use super::runtimes::address;
use crate::host::HostRoot;
use crate::runtimes::containerd;

const CHECK: &str = "snapshotter";
/// Others, such as fuse-overlayfs, get their layers from containerd.
const DOWNLOADING: [&str; 5] = ["soci", "stargz", "nydus", "overlaybd", "gcfs"];
const SOCI: &str = "/etc/soci-snapshotter-grpc/config.toml";
const STARGZ: &str = "/etc/containerd-stargz-grpc/config.toml";

/// `proxy` is the mirror's forward proxy, if it intercepts HTTPS.
pub(super) fn run_checks(host: &HostRoot, mirror: &str, proxy: Option<SocketAddr>) -> Vec<Finding> {
    let check = |name| match name {
        "soci" if is_parallel(host) == Some(true) => check_parallel(host, proxy),
        "soci" => check_mirrors(host, name, SOCI, mirror, &format!("{mirror}/v2/REGISTRY")),
        "stargz" => check_mirrors(host, name, STARGZ, mirror, address(mirror)),
        _ => unchecked(name),
    };
    installed(host).map(check).collect()
}

/// A pod sees only containerd's settings below `root`.
pub(super) fn of_node(root: &Path) -> Vec<Finding> {
    installed(&HostRoot::new(root.to_owned()))
        .map(unchecked)
        .collect()
}

fn installed(host: &HostRoot) -> impl Iterator<Item = &'static str> {
    let names = containerd::remote_snapshotters(host);
    DOWNLOADING
        .into_iter()
        .filter(move |kind| names.iter().any(|name| name.contains(kind)))
}

fn unchecked(name: &str) -> Finding {
    let found = "reads layers itself, and bypasses the mirror unless its own settings name it; these were not checked";
    Finding::warning(CHECK, name, found).fix("see \"Lazy pulling\" in docs/how-to/runtimes.md")
}

fn section(host: &HostRoot, file: &str, name: &str) -> Option<Value> {
    host.text(file)?.parse::<Table>().ok()?.remove(name)
}

fn is_parallel(host: &HostRoot) -> Option<bool> {
    section(host, SOCI, "pull_modes")?
        .get("parallel_pull_unpack")?
        .get("enable")?
        .as_bool()
}

fn check_parallel(host: &HostRoot, proxy: Option<SocketAddr>) -> Finding {
    // The kernel cuts the names of processes to 15 letters.
    let is_used = |proxy: SocketAddr| {
        proxies::uses_proxy(
            host,
            "soci-snapshotte",
            "soci-snapshotter.service",
            &proxy.to_string(),
        )
    };
    if proxy.is_some_and(is_used) {
        Finding::ok(
            CHECK,
            "soci",
            "pulls in parallel through the mirror's proxy",
        )
    } else {
        Finding::warning(
            CHECK,
            "soci",
            "bypasses the mirror: it pulls in parallel, directly from the registry",
        )
        .fix("set up [proxy] with a CA, and name it in HTTPS_PROXY of soci-snapshotter.service")
    }
}

/// `entry` is how the snapshotter's `file` must name the mirror.
fn check_mirrors(host: &HostRoot, name: &str, file: &str, mirror: &str, entry: &str) -> Finding {
    let resolver = section(host, file, "resolver");
    let registries = resolver
        .as_ref()
        .and_then(|resolver| resolver.get("host")?.as_table());
    let mirrored = registries
        .into_iter()
        .flatten()
        .filter_map(|(registry, settings)| {
            let first = settings.get("mirrors")?.get(0)?.get("host")?.as_str()?;
            let first = address(first)
                .split('/')
                .next()?
                .replace("localhost", "127.0.0.1");
            (first == address(mirror)).then_some(registry.as_str())
        });
    match mirrored.collect::<Vec<_>>().join(", ").as_str() {
        "" => Finding::warning(CHECK, name, "bypasses the mirror: it reads layers directly from the registry")
            .fix(format!("in {file}, write host = \"{entry}\" in the first [[resolver.host.\"REGISTRY\".mirrors]]")),
        registries => Finding::note(CHECK, name, format!("uses the mirror only for {registries}; lazy containers need it while they run")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshotters_that_bypass_the_mirror_are_named() {
        let root = tempfile::tempdir().unwrap();
        let after = |path: &str, text: &str| {
            let path = root.path().join(&path[1..]);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            let host = HostRoot::new(root.path().to_owned());
            let found = run_checks(
                &host,
                "http://127.0.0.1:7420",
                "127.0.0.1:7425".parse().ok(),
            );
            let found = found
                .iter()
                .map(|it| format!("{} {:?}", it.subject, it.level));
            found.collect::<Vec<_>>().join(", ")
        };
        let plugin = |name| format!("[proxy_plugins.{name}]\ntype = 'snapshot'\n");
        let mirror = |host| format!("[[resolver.host.'ghcr.io'.mirrors]]\nhost = '{host}'\n");
        let main = format!(
            "version = 2\nimports = ['more.toml']\n{}",
            plugin("fuse-overlayfs")
        );
        assert_eq!(after("/etc/containerd/config.toml", &main), "");
        let both = plugin("soci") + &plugin("stargz");
        assert_eq!(
            after("/etc/containerd/more.toml", &both),
            "soci Warning, stargz Warning"
        );
        assert_eq!(
            after(STARGZ, &mirror("other.test")),
            "soci Warning, stargz Warning"
        );
        assert_eq!(
            after(STARGZ, &mirror("localhost:7420")),
            "soci Warning, stargz Note"
        );
        let lazy = mirror("http://127.0.0.1:7420/v2/ghcr.io");
        assert_eq!(after(SOCI, &lazy), "soci Note, stargz Note");
        let parallel = lazy + "[pull_modes.parallel_pull_unpack]\nenable = true\n";
        assert_eq!(after(SOCI, &parallel), "soci Warning, stargz Note");
        let unit = "[Service]\nEnvironment=HTTPS_PROXY=http://127.0.0.1:7425\n";
        assert_eq!(
            after("/etc/systemd/system/soci-snapshotter.service", unit),
            "soci Ok, stargz Note"
        );
        assert_eq!(
            of_node(root.path()),
            [unchecked("soci"), unchecked("stargz")]
        );
    }
}
