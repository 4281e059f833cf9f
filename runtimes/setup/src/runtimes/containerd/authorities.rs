//! The certificate authorities that containerd's files name for each registry, for the mirror
//! beside it. Client certificates and `skip_verify` are left out: what a mirror reads with them
//! would reach nodes that have neither.
//!
//! The list passes between two containers of a pod, and is never stored beyond it.
//!
//! These CAs count for the registry, its token service and its storage. On a host, the mirror's
//! user must be able to read them. With the chart they must be in `certsDir` or below `/etc`, and
//! those outside the sidecar's mounts are read only when the pod starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_service::pem;
use parking_lot::Mutex;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::host_directories::{HostsRoot, RegistryDirectory, in_effect};
use super::{CONFIG, config_path};
use crate::host::HostRoot;
use crate::host_list::{DEFAULT_DIRECTORY, HostList, own_host, url_of};
use crate::trust_store::certificates_in;

/// Where a mirror in a pod finds the list of `darner setup hosts-file --authorities`, which can
/// read more of the node.
const LIST_OF_POD: &str = "/run/darner-node/authorities.json";
/// A request to a registry reads the files again if they were last read longer ago.
const MAX_AGE: Duration = Duration::from_secs(1);

/// By registry, or `_default`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuthorityList(BTreeMap<String, Vec<HostAuthority>>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HostAuthority {
    /// The scheme, host and port; `None` for those of the registry itself.
    origin: Option<String>,
    pem: String,
}

/// Follows the files of one node.
#[derive(Debug)]
pub struct ContainerdAuthorities {
    node: HostRoot,
    list_of_pod: PathBuf,
    last: Mutex<Option<(Instant, AuthorityList)>>,
}

impl AuthorityList {
    /// Leaves out what cannot be read. Absolute paths in hosts.toml files are those of `node`.
    pub(crate) fn read(node: &HostRoot, roots: &[HostsRoot]) -> Self {
        let directories = in_effect(roots.iter().map(HostsRoot::directories));
        Self(
            directories
                .iter()
                .map(|it| (it.registry.clone(), authorities_in(node, it)))
                .collect(),
        )
    }

    /// Those of the registry's directory for this host, or else those with which containerd would
    /// read the host as a registry.
    fn of(&self, registry: &str, endpoint: &Url) -> Option<String> {
        let wanted = Some(endpoint.origin().ascii_serialization());
        let other_host = (origin(own_host(registry)) != wanted).then(|| endpoint.authority());
        [registry].into_iter().chain(other_host).find_map(|name| {
            let listed = self.0.get(name).or(self.0.get(DEFAULT_DIRECTORY))?.iter();
            let fitting =
                listed.filter(|it| it.origin.clone().or_else(|| origin(own_host(name))) == wanted);
            let pem: String = fitting.map(|it| it.pem.as_str()).collect();
            (!pem.is_empty()).then_some(pem)
        })
    }
}

fn origin(host: &str) -> Option<String> {
    Some(url_of(host)?.origin().ascii_serialization())
}

/// A file of CA certificates that applies to a registry.
pub(crate) struct AuthorityFile<'a> {
    origin: Option<String>,
    pub(crate) host: &'a HostRoot,
    pub(crate) path: PathBuf,
}

fn authorities_in(node: &HostRoot, directory: &RegistryDirectory) -> Vec<HostAuthority> {
    let mut files = authority_files(node, directory);
    // Darner's files name the mirror twice, and the registry both in a table and as `server`.
    let mut seen = BTreeSet::new();
    files.retain(|it| seen.insert((it.origin.clone(), it.path.clone())));
    let found = files.into_iter().filter_map(|file| {
        Some(HostAuthority {
            pem: valid_certificates(&file.host.text(file.path)?),
            origin: file.origin,
        })
    });
    found.collect()
}

pub(crate) fn valid_certificates(text: &str) -> String {
    let is_valid =
        |pem: &String| pem::certificates(pem).is_ok_and(|it| pem::authorities(&it).is_ok());
    certificates_in(&pem::tidy(text)).filter(is_valid).collect()
}

pub(crate) fn authority_files<'a>(
    node: &'a HostRoot,
    directory: &'a RegistryDirectory,
) -> Vec<AuthorityFile<'a>> {
    let parsed = directory
        .host
        .text(directory.file())
        .and_then(|text| HostList::parse(&text).ok());
    let beside =
        (!parsed.as_ref().is_some_and(HostList::has_tables)).then(|| directory.certificates());
    let files = parsed.iter().chain(&beside).flat_map(HostList::authorities);
    let found = files.map(|(url, file)| {
        // In a pod the directory has a mount of its own, from which a link may lead to the node's
        // other files.
        let path = directory.path.join(file);
        let (host, path) = match std::fs::read_link(&path) {
            _ if file.is_absolute() => (node, path),
            Ok(target) if target.is_absolute() && directory.host.is_running() => (node, target),
            _ => (&directory.host, path),
        };
        AuthorityFile {
            origin: url.map(|url| origin(url).unwrap_or_default()),
            host,
            path,
        }
    });
    found.collect()
}

impl ContainerdAuthorities {
    pub fn new(node: HostRoot) -> Self {
        Self {
            node,
            list_of_pod: LIST_OF_POD.into(),
            last: Mutex::default(),
        }
    }

    fn read(&self) -> AuthorityList {
        let listed = std::fs::read(&self.list_of_pod).ok();
        let listed = listed.and_then(|json| serde_json::from_slice(&json).ok());
        listed.unwrap_or_else(|| {
            AuthorityList::read(&self.node, &config_path(&self.node, CONFIG.as_ref()))
        })
    }

    /// The authorities that containerd trusts for `registry` at `endpoint`, in PEM form.
    pub fn of(&self, registry: &RegistryName, endpoint: &Url) -> Option<String> {
        if endpoint.scheme() != "https" {
            return None;
        }
        let mut last = self.last.lock();
        last.take_if(|(read_at, _)| read_at.elapsed() > MAX_AGE);
        let (_, list) = last.get_or_insert_with(|| {
            let list = self.read();
            (Instant::now(), list)
        });
        list.of(registry.as_str(), endpoint)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const PEM: &str = include_str!("../../../../../cli/tests/cli/doctor/nobody.pem");

    #[test]
    fn an_authority_counts_only_where_containerd_would_use_it() {
        let root = tempfile::tempdir().unwrap();
        let with_key =
            format!("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n{PEM}");
        for (path, text) in [
            ("containerd/certs.d/beside.test_5000_/a.crt", PEM),
            (
                "containerd/certs.d/docker.io/hosts.toml",
                "[host.'cache.test']\nca = ['/gone', '/etc/own.pem']",
            ),
            ("containerd/certs.d/docker.io/unread.crt", PEM),
            ("containerd/certs.d/cache.test/README", ""),
            (
                "containerd/certs.d/relative.test/hosts.toml",
                "ca = 'a.pem'\n[host]",
            ),
            ("containerd/certs.d/relative.test/a.pem", PEM),
            (
                "containerd/certs.d/damaged.test/a.crt",
                "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            ),
            ("docker/certs.d/damaged.test/hidden.crt", PEM),
            ("docker/certs.d/_default/a.crt", PEM),
            ("own.pem", &with_key),
        ] {
            let path = root.path().join("etc").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let authorities = ContainerdAuthorities {
            node: HostRoot::new(root.path().to_owned()),
            list_of_pod: root.path().join("list"),
            last: Mutex::default(),
        };
        let list = authorities.read();
        for (registry, host, is_trusted) in [
            ("beside.test:5000", "beside.test:5000", true),
            ("docker.io", "cache.test", true),
            ("docker.io", "registry-1.docker.io", false),
            ("docker.io", "relative.test", true),
            ("cache.test", "cache.test", false),
            ("damaged.test", "damaged.test", false),
            ("any.test", "any.test", true),
        ] {
            assert_eq!(
                list.of(registry, &url_of(host).unwrap()).is_some(),
                is_trusted,
                "{registry} at {host}"
            );
        }

        let json = serde_json::to_string(&list).unwrap();
        assert!(!json.contains("KEY"));
        fs::write(&authorities.list_of_pod, json).unwrap();
        fs::remove_dir_all(root.path().join("etc")).unwrap();
        assert_eq!(authorities.read(), list);
    }
}
