//! Checks in each runtime's settings that it falls back to the registry when the mirror is down.
//! Some settings prevent that.

use std::path::Path;

use toml::{Table, Value};

use super::Finding;
use super::runtimes::address;
use crate::host_list::HOSTS_FILE;
use crate::mirror_entries::{FIRST, REDIRECT, is_named_in, plain_address};
use crate::options::SetupOptions;
use crate::plan::HostView;
use crate::runtimes::containerd;
use crate::runtimes::{FoundRuntime, RuntimeFamily, containers, docker, k3s};

/// Checks an installed runtime.
pub(super) fn run_checks(
    view: HostView<'_>,
    found: &FoundRuntime,
    options: &SetupOptions,
) -> Vec<Finding> {
    let mirror = options.address();
    let checked = match found.runtime {
        RuntimeFamily::Containerd => host_files(view, found, mirror),
        RuntimeFamily::Docker => docker(view, found, options),
        RuntimeFamily::Containers => tables(view, mirror),
        RuntimeFamily::K3s => registries_yaml(view, mirror),
    };
    let FallbackCheck {
        named,
        broken,
        description,
    } = checked;
    if named == 0 || !broken.is_empty() {
        return broken;
    }
    vec![Finding::ok(
        "fall-back",
        found.runtime.to_string(),
        description,
    )]
}

/// The result for one runtime.
#[derive(Debug, Default)]
struct FallbackCheck {
    /// How many settings name the mirror.
    named: usize,
    broken: Vec<Finding>,
    /// Describes the fallback; shown if nothing is broken.
    description: &'static str,
}

/// Checks containerd's hosts.toml files that name the mirror, including those written by hand.
fn host_files(view: HostView<'_>, found: &FoundRuntime, mirror: &str) -> FallbackCheck {
    let mut checked = FallbackCheck {
        description: "without the mirror it goes on to the registry itself, request by request",
        ..FallbackCheck::default()
    };
    let version = found
        .programs
        .first()
        .and_then(|(_, version)| version.as_ref());
    let location = containerd::host_directory(view, version);
    for name in view.host.list(&location) {
        let path = location.join(name).join(HOSTS_FILE);
        let text = view.host.text(&path).unwrap_or_default();
        let Ok(table) = text.parse::<Table>() else {
            continue;
        };
        let (names, misconfiguration) = misconfiguration(&table, mirror);
        checked.named += usize::from(names);
        checked
            .broken
            .extend(without_held_tags(&path, &text, mirror));
        if let Some((found, fix)) = misconfiguration {
            let path = path.display().to_string();
            checked
                .broken
                .push(Finding::failure("hosts.toml", path, found).fix(fix));
        }
    }
    checked
}

fn without_held_tags(path: &Path, text: &str, mirror: &str) -> Option<Finding> {
    text.contains(&format!("{mirror}{REDIRECT}")).then(|| {
        let found = format!("lists the mirror's path {REDIRECT}, so its tags fail in an outage");
        Finding::warning("outage", path.display().to_string(), found).fix(format!(
            "`darner setup` again; in a file that you wrote, list {FIRST} as docs/how-to/runtimes.md shows"
        ))
    })
}

/// Whether a hosts.toml names the mirror, and what is wrong with how it does.
fn misconfiguration(table: &Table, mirror: &str) -> (bool, Option<(&'static str, &'static str)>) {
    let server = table.get("server").and_then(Value::as_str);
    if server.is_some_and(|server| address(server) == mirror) {
        let misconfiguration = (
            "has the mirror as its `server`: containerd 1.x ignores it there, and 2.x does not go \
             on to the registry when the mirror is down",
            "name it in a [host] table in place of `server`",
        );
        return (true, Some(misconfiguration));
    }
    let hosts = table.get("host").and_then(Value::as_table);
    let ours = hosts.into_iter().flatten();
    let ours = ours.filter(|(url, _)| address(plain_address(url)) == mirror);
    let mut names = false;
    for (url, host) in ours {
        names = true;
        let of_tls = host.get("ca").is_some() || host.get("skip_verify").is_some();
        if of_tls && !url.starts_with("https://") {
            let misconfiguration = (
                "has `ca` or `skip_verify` for a mirror on plain http: containerd 1.7 and later \
                 speak TLS to it first",
                "remove both from the mirror's table, or use https:// (`darner setup`)",
            );
            return (true, Some(misconfiguration));
        }
        if host.get("skip_verify").and_then(Value::as_bool) == Some(true) {
            let misconfiguration = (
                "has `skip_verify` for the mirror: any process that takes its port is trusted",
                "pin the mirror's CA instead: `darner setup`",
            );
            return (true, Some(misconfiguration));
        }
    }
    (names, None)
}

/// Docker always falls back to Docker Hub.
fn docker(view: HostView<'_>, found: &FoundRuntime, options: &SetupOptions) -> FallbackCheck {
    let texts = [view.host.text(docker::FILE), docker::hub_hosts(view.host)];
    let named = texts
        .iter()
        .flatten()
        .filter(|text| is_named_in(text, options.address()));
    let mut checked = FallbackCheck {
        named: named.count(),
        description: "without the mirror it goes on to the registry itself; what it had of an image from the \
              mirror it may fetch again",
        ..FallbackCheck::default()
    };
    if docker::trusts_any_hub(view.host, found.version()) {
        let found = "has a mirror whose certificate Docker does not check, and there is no hosts.toml for Docker \
                     Hub: Docker 28 and later then accept any certificate, and plain HTTP, for Docker Hub itself";
        checked.broken.push(
            Finding::failure("tls", docker::FILE, found)
                .fix("`darner setup docker`, which writes that hosts.toml; or remove the mirror"),
        );
    }
    if !options.wants_plain_http
        && let Some(url) = docker::unverified_entry(view.host, &options.mirror)
    {
        let found = format!(
            "has the mirror as {url}, where the classic image store verifies nothing: while the mirror is stopped, any \
             program on its port can supply images, and gets the Docker Hub password"
        );
        checked.broken.push(
            Finding::warning("tls", docker::FILE, found)
                .fix("`darner setup docker`; first remove the entry if you wrote it yourself"),
        );
    }
    checked
}

/// Checks the `registries.conf` tables (Podman, CRI-O) that name the mirror.
fn tables(view: HostView<'_>, mirror: &str) -> FallbackCheck {
    let mut checked = FallbackCheck {
        description: "without the mirror they go on to the registry itself; a pull that the mirror breaks \
              off in the middle fails, and has to be repeated",
        ..FallbackCheck::default()
    };
    for path in containers::files(view) {
        let text = view.host.text(&path).unwrap_or_default();
        let Ok(parsed) = text.parse::<Table>() else {
            continue;
        };
        let tables = parsed.get("registry").and_then(Value::as_array);
        for table in tables.into_iter().flatten() {
            let text = |key: &str| table.get(key).and_then(Value::as_str).unwrap_or_default();
            let is_mirror = |location: &str| location.split('/').next() == Some(mirror);
            let mirrors = table.get("mirror").and_then(Value::as_array);
            let mirrors = mirrors.into_iter().flatten();
            let named = mirrors.filter_map(|entry| entry.get("location")?.as_str());
            let is_mirrored = named.into_iter().any(is_mirror);
            checked.named += usize::from(is_mirrored);
            let name = match text("prefix") {
                "" => text("location"),
                prefix => prefix,
            };
            if is_mirror(text("location")) && !is_mirror(name) {
                let subject = format!("{} in {}", name, path.display());
                let found = "has the mirror as its `location`: there is no fallback when the mirror \
                             is down";
                checked.broken.push(
                    Finding::failure("fall-back", subject, found)
                        .fix("name the registry there, and the mirror in a [[registry.mirror]]"),
                );
            }
            if is_mirrored && table.get("blocked").and_then(Value::as_bool) == Some(true) {
                let subject = format!("{} in {}", name, path.display());
                let found = "is `blocked`, but its table still names the mirror, from which its images can be pulled";
                checked.broken.push(
                    Finding::failure("fall-back", subject, found).fix(
                        "`darner setup` again; in a table that you wrote, remove the mirror or `blocked`",
                    ),
                );
            }
        }
    }
    if let Some(path) = containers::own_drop_in(view) {
        let found = "overrides the tables in registries.conf, also those that block a registry";
        checked.broken.push(
            Finding::warning("registries.conf", path.display().to_string(), found)
                .fix("`darner setup` again"),
        );
    }
    if let Some(key) = containers::misplaced_key(view) {
        let found = format!("has `{key}` below the mirror's tables, where it has no effect");
        checked.broken.push(
            Finding::failure("registries.conf", containers::FILE, found)
                .fix("`darner setup` again, which moves the tables below it"),
        );
    }
    let outdated = containers::outdated(view);
    if !outdated.is_empty() {
        let found = "the mirror's table no longer fits the other settings of this host. It may \
                     overrule them, or make every pull fail";
        checked.broken.push(
            Finding::failure("registries.conf", outdated.join(", "), found)
                .fix("`darner setup` again"),
        );
    }
    checked
}

/// k3s and RKE2 fall back to the registry, unless that is disabled.
fn registries_yaml(view: HostView<'_>, mirror: &str) -> FallbackCheck {
    let mut checked = FallbackCheck {
        description: "without the mirror it goes on to the registry itself",
        ..FallbackCheck::default()
    };
    for directory in k3s::DIRECTORIES.map(Path::new) {
        let path = directory.join(k3s::FILE);
        let text = view.host.text(&path).unwrap_or_default();
        if !text.contains(mirror) {
            continue;
        }
        checked.named += 1;
        checked
            .broken
            .extend(without_held_tags(&path, &text, mirror));
        for file in k3s::files_with(view.host, directory, k3s::NO_DEFAULT) {
            let found = format!(
                "has `{}`: no registry is asked when the mirror is down",
                k3s::NO_DEFAULT
            );
            let subject = file.display().to_string();
            checked.broken.push(
                Finding::failure("fall-back", subject, found)
                    .fix("remove it there, and restart k3s or RKE2"),
            );
        }
        let bypassing = k3s::bypassing(&text, mirror);
        if !bypassing.is_empty() {
            let found = format!(
                "has credentials or TLS settings for {}, so those pulls bypass the mirror",
                bypassing.join(", ")
            );
            let subject = path.display().to_string();
            checked.broken.push(
                Finding::warning("registries.yaml", subject, found)
                    .fix("`darner setup` again, and restart k3s or RKE2"),
            );
        }
    }
    checked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misconfigured_host_files_are_detected() {
        let mirror = "127.0.0.1:7420";
        let checked = |text: &str| misconfiguration(&text.parse().unwrap(), mirror);
        let problem = |text: &str| checked(text).1.map(|(found, _)| found);
        let server = problem("server = \"http://127.0.0.1:7420/\"");
        assert!(server.unwrap().contains("server"));
        let tls = problem("[host.\"http://127.0.0.1:7420\"]\nskip_verify = true");
        assert!(tls.unwrap().contains("TLS"));
        let unverified = problem("[host.\"https://127.0.0.1:7420\"]\nskip_verify = true");
        assert!(unverified.unwrap().contains("any process"));
        for fine in [
            "server = \"https://a\"\n[host.\"http://127.0.0.1:7420\"]\ncapabilities = [\"pull\"]",
            "[host.\"https://127.0.0.1:7420\"]\nca = \"/a.crt\"",
        ] {
            assert_eq!(checked(fine), (true, None), "{fine}");
        }
        let other = "[host.\"https://other\"]\nskip_verify = true";
        assert_eq!(checked(other), (false, None));
    }
}
