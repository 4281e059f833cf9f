//! Finds out from the runtimes' files what they would get from the mirror in an outage, for
//! `darner images --outage`.
//!
//! It judges by the [entries](crate::mirror_entries) that the files list, whoever wrote them. A
//! runtime whose files do not name the mirror at all may not be in use, and does not count.

use std::collections::BTreeMap;
use std::path::Path;

use darner_proto::name::RegistryName;
use darner_proto_reports::outage::runtimes::{RuntimeCover, RuntimeCovers};
use toml::{Table, Value};

use crate::certs_dir::node_config;
use crate::host::HostRoot;
use crate::host_list::host_of;
use crate::mirror_entries::{DIGESTS, DIGESTS_ELEMENT, FIRST, FIRST_ELEMENT, outside_loopback};
use crate::node_copy;
use crate::runtimes::containerd::host_directories::{HostsRoot, RegistryDirectory, in_effect};
use crate::runtimes::containerd::settings::ContainerdSettings;
use crate::runtimes::containerd::{DOCKER_CERTS_DIR, config_path};
use crate::runtimes::{containers, docker};

/// What a running mirror has seen of its node.
#[derive(Debug, Clone, Copy, Default)]
pub struct RuntimeSigns {
    /// It runs in a pod on a Kubernetes node.
    pub is_in_pod: bool,
    /// A runtime has asked at an entry other than the plain address.
    pub has_used_first_entry: bool,
    /// A sidecar asks for the registries that fail.
    pub has_sidecar: bool,
}

/// What the runtimes of `host` get from the mirror at `mirror` (`host:port`). Blocks.
pub fn runtime_covers(host: &HostRoot, mirror: &str, signs: RuntimeSigns) -> RuntimeCovers {
    let found = [
        of_containerd(host, mirror, signs),
        of_docker(host, mirror),
        of_containers(host, mirror),
    ];
    match found.into_iter().flatten().reduce(|all, it| all.and(&it)) {
        Some(covers) => covers,
        None if signs.is_in_pod || signs.has_used_first_entry => {
            RuntimeCovers::for_all(RuntimeCover::Unknown)
        }
        None => RuntimeCovers::default(),
    }
}

/// One runtime's cover of each registry that its files name, and of all others.
struct ListedCovers {
    registries: BTreeMap<RegistryName, RuntimeCover>,
    others: RuntimeCover,
}

impl ListedCovers {
    fn new(registries: impl IntoIterator<Item = (String, RuntimeCover)>) -> Self {
        let registries = registries.into_iter();
        let parsed = registries.filter_map(|(name, cover)| Some((name.parse().ok()?, cover)));
        Self {
            registries: parsed.collect(),
            others: RuntimeCover::Bypassed,
        }
    }

    fn of_directories(all: Vec<RegistryDirectory>, mirror: &str, lacking: RuntimeCover) -> Self {
        let judge = |directory: &RegistryDirectory| {
            let text = directory.host.text(directory.file()).unwrap_or_default();
            cover_of(hosts_of(&text), mirror, lacking)
        };
        let (default, own): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.is_default());
        Self {
            others: default
                .first()
                .map_or(RuntimeCover::Bypassed, |it| judge(it)),
            ..Self::new(own.iter().map(|it| (it.registry.clone(), judge(it))))
        }
    }

    fn has(&self, is_wanted: impl Fn(RuntimeCover) -> bool) -> bool {
        is_wanted(self.others) || self.registries.values().copied().any(is_wanted)
    }

    fn if_mirror_is_named(self) -> Option<RuntimeCovers> {
        self.has(|it| it != RuntimeCover::Bypassed)
            .then(|| RuntimeCovers::new(self.registries, self.others))
    }
}

fn of_containerd(host: &HostRoot, mirror: &str, signs: RuntimeSigns) -> Option<RuntimeCovers> {
    let config = node_config(host);
    // Only from 2.2 does containerd read the customary directories without being told to.
    let settings = ContainerdSettings::read_from(config, host, None, |path| Ok(host.text(path)));
    let is_told = settings.is_ok_and(|it| !it.most_directories().is_empty());
    if !is_told && !signs.has_used_first_entry {
        return None;
    }
    let roots = config_path(host, config);
    let directories = in_effect(roots.iter().map(HostsRoot::directories));
    let mut covers =
        ListedCovers::of_directories(directories, mirror, RuntimeCover::NeedsDirectory);
    // While `_default` is another program's, the sidecar writes no directory, and so none for the
    // built-in registries.
    if signs.has_sidecar
        && covers.others == RuntimeCover::NeedsDirectory
        && covers.has(|it| it == RuntimeCover::HeldTags)
        && node_copy::write_failure(host).is_none()
    {
        covers.others = RuntimeCover::HeldTags;
    }
    covers.if_mirror_is_named()
}

/// Setup names the mirror in `daemon.json` if Docker may have the classic image store, which pulls
/// past the files in `certs.d`.
fn of_docker(host: &HostRoot, mirror: &str) -> Option<RuntimeCovers> {
    let text = host.text(docker::FILE).unwrap_or_default();
    let settings: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let urls = settings["registry-mirrors"]
        .as_array()
        .into_iter()
        .flatten();
    let urls = urls.filter_map(serde_json::Value::as_str);
    let hub = cover_of(urls, mirror, RuntimeCover::NeedsFlag);
    let classic = ListedCovers::new([("docker.io".to_owned(), hub)]).if_mirror_is_named();
    let directories = HostsRoot::new(host, DOCKER_CERTS_DIR).directories();
    let of_files = ListedCovers::of_directories(directories, mirror, RuntimeCover::NeedsFlag)
        .if_mirror_is_named();
    if settings["features"]["containerd-snapshotter"] == true {
        of_files.or(classic)
    } else {
        classic.or(of_files)
    }
}

/// Podman and CRI-O. For one registry, the first table of the last file applies.
fn of_containers(host: &HostRoot, mirror: &str) -> Option<RuntimeCovers> {
    let directory = Path::new(containers::DIRECTORY);
    let mut drop_ins = host.list(directory);
    drop_ins.retain(|it| it.ends_with(".conf"));
    let files = std::iter::once(containers::FILE.into())
        .chain(drop_ins.iter().map(|it| directory.join(it)));
    let files = Vec::from_iter(files.filter_map(|it| host.text(it)?.parse::<Table>().ok()));
    let judge = |table: &Table| {
        let name = table.get("prefix").or(table.get("location"))?.as_str()?;
        let locations = tables(table, "mirror").filter_map(|it| it.get("location")?.as_str());
        let cover = match table.get("blocked") {
            Some(Value::Boolean(true)) => RuntimeCover::Bypassed,
            _ => cover_of(locations, mirror, RuntimeCover::NeedsFlag),
        };
        Some((name.to_owned(), cover))
    };
    let registries = files.iter().flat_map(|it| tables(it, "registry").rev());
    ListedCovers::new(registries.filter_map(judge)).if_mirror_is_named()
}

fn tables<'a>(table: &'a Table, key: &str) -> impl DoubleEndedIterator<Item = &'a Table> + use<'a> {
    let items = table.get(key).and_then(Value::as_array);
    items.into_iter().flatten().filter_map(Value::as_table)
}

/// The URLs at which a `hosts.toml` resolves names.
fn hosts_of(text: &str) -> Vec<String> {
    let file: Table = text.parse().unwrap_or_default();
    let resolves = |entry: &Table| {
        let listed = entry.get("capabilities").and_then(Value::as_array);
        listed.is_none_or(|all| all.iter().any(|it| it.as_str() == Some("resolve")))
    };
    let hosts = file.get("host").and_then(Value::as_table);
    let hosts = hosts.into_iter().flatten();
    let hosts = hosts.filter_map(|(url, entry)| Some((url.as_str(), entry.as_table()?)));
    let server = file.get("server").and_then(Value::as_str);
    let all = hosts.chain(server.map(|url| (url, &file)));
    Vec::from_iter(all.filter(|it| resolves(it.1)).map(|it| it.0.to_owned()))
}

/// What a runtime gets that has these hosts for a registry. `lacking` is the result if no entry
/// gives it held tags.
fn cover_of(
    hosts: impl IntoIterator<Item = impl AsRef<str>>,
    mirror: &str,
    lacking: RuntimeCover,
) -> RuntimeCover {
    let (mut cover, mut has_plain_address) = (RuntimeCover::Bypassed, false);
    for url in hosts {
        let url = url.as_ref();
        if host_of(url) != mirror && host_of(url) != outside_loopback(mirror) {
            continue;
        }
        let has = |name: &str| url.split('/').any(|it| it == name.trim_start_matches('/'));
        if has(DIGESTS) || has(DIGESTS_ELEMENT) {
            return RuntimeCover::OwnLogin;
        }
        if has("redirect") {
            return lacking;
        }
        has_plain_address |= !has(FIRST) && !has(FIRST_ELEMENT);
        cover = lacking;
    }
    if has_plain_address {
        RuntimeCover::HeldTags
    } else {
        cover
    }
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::outage::runtimes::RuntimeCover::{
        Bypassed, HeldTags, NeedsDirectory, NeedsFlag, OwnLogin, Unknown,
    };

    use super::*;

    const MIRROR: &str = "127.0.0.1:7420";
    const CONFIG: (&str, &str) = (
        "etc/containerd/config.toml",
        "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/etc/containerd/certs.d'\n",
    );

    /// The covers of `docker.io` and of `r.test`.
    fn covers(files: &[(&str, &str)], signs: RuntimeSigns) -> [RuntimeCover; 2] {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let covers = runtime_covers(&HostRoot::new(root.path().into()), MIRROR, signs);
        ["docker.io", "r.test"].map(|it| covers.of(&it.parse().unwrap()))
    }

    fn hosts(paths: &[&str]) -> String {
        let table = |path| format!("[host.'https://{MIRROR}{path}']\n");
        paths.iter().map(table).collect()
    }

    #[test]
    fn containerd_needs_a_directory_with_the_plain_address_or_a_sidecar_that_writes_one() {
        let (first, both) = (hosts(&["/first"]), hosts(&["/first", ""]));
        let (redirect, digests) = (hosts(&["/redirect", ""]), hosts(&["/digests"]));
        let only_pull = hosts(&[""]) + "capabilities = ['pull']\n";
        for (hub, default, has_sidecar, expected) in [
            (&*both, &*first, false, [HeldTags, NeedsDirectory]),
            (&both, &first, true, [HeldTags, HeldTags]),
            (&first, &first, true, [NeedsDirectory, NeedsDirectory]),
            (&both, &redirect, false, [HeldTags, NeedsDirectory]),
            (&both, &digests, true, [HeldTags, OwnLogin]),
            (&both, "", true, [HeldTags, Bypassed]),
            (&only_pull, &first, false, [Bypassed, NeedsDirectory]),
        ] {
            let files = [
                CONFIG,
                ("etc/containerd/certs.d/docker.io/hosts.toml", hub),
                ("etc/containerd/certs.d/_default/hosts.toml", default),
            ];
            let signs = RuntimeSigns {
                has_sidecar,
                ..RuntimeSigns::default()
            };
            assert_eq!(covers(&files, signs), expected, "{files:?}");
        }
    }

    #[test]
    fn docker_and_podman_need_their_second_entry() {
        const OF_DOCKER: &str = "etc/docker/certs.d/r.test/hosts.toml";
        const OF_PODMAN: &str = "etc/containers/registries.conf.d/50-darner.conf";
        let classic = |paths: &[&str]| {
            let urls = Vec::from_iter(paths.iter().map(|it| format!("http://{MIRROR}{it}")));
            serde_json::json!({ "registry-mirrors": urls }).to_string()
        };
        let podman = |paths: &[&str]| {
            let entry = |it| format!("[[registry.mirror]]\nlocation = '{MIRROR}/r.test{it}'\n");
            "[[registry]]\nprefix = 'r.test'\n".to_owned()
                + &String::from_iter(paths.iter().map(entry))
        };
        let daemon = &docker::FILE[1..];
        for (path, text, expected) in [
            (daemon, classic(&["/first"]), [NeedsFlag, Bypassed]),
            (daemon, classic(&["/first", ""]), [HeldTags, Bypassed]),
            (OF_DOCKER, hosts(&["/first"]), [Bypassed, NeedsFlag]),
            (OF_DOCKER, hosts(&["/first", ""]), [Bypassed, HeldTags]),
            (
                OF_DOCKER,
                hosts(&["/digests/first", "/digests"]),
                [Bypassed, OwnLogin],
            ),
            (
                OF_PODMAN,
                podman(&["/darner__first"]),
                [Bypassed, NeedsFlag],
            ),
            (
                OF_PODMAN,
                podman(&["/darner__first", ""]),
                [Bypassed, HeldTags],
            ),
            (
                OF_PODMAN,
                podman(&["/darner__digests"]),
                [Bypassed, OwnLogin],
            ),
        ] {
            let found = covers(&[(path, &text)], RuntimeSigns::default());
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn dockers_image_store_decides_which_files_count() {
        for (is_containerd_store, expected) in [(true, HeldTags), (false, Bypassed)] {
            let daemon = serde_json::json!({
                "features": { "containerd-snapshotter": is_containerd_store },
                "registry-mirrors": [format!("http://{MIRROR}")],
            });
            let (daemon, both) = (daemon.to_string(), hosts(&["/first", ""]));
            let files = [
                (&docker::FILE[1..], &*daemon),
                ("etc/docker/certs.d/r.test/hosts.toml", &both),
            ];
            assert_eq!(covers(&files, RuntimeSigns::default())[1], expected);
        }
    }

    #[test]
    fn a_runtime_whose_files_are_not_found_is_unknown() {
        // Without `config_path`, containerd may ignore this file.
        let default = hosts(&[""]);
        let files = [("etc/containerd/certs.d/_default/hosts.toml", &*default)];
        for (files, is_in_pod, has_used_first_entry, expected) in [
            (&[][..], false, false, HeldTags),
            (&[], true, false, Unknown),
            (&[], false, true, Unknown),
            (&files, true, false, Unknown),
            (&files, true, true, HeldTags),
        ] {
            let signs = RuntimeSigns {
                is_in_pod,
                has_used_first_entry,
                has_sidecar: false,
            };
            assert_eq!(covers(files, signs), [expected; 2], "{signs:?}");
        }
    }
}
