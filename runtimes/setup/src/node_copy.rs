//! Copies containerd's settings for a container that must not see the node's own files.
//!
//! The copy has the node's paths and links, so the same code reads both. It has config files and
//! `hosts.toml` files without their credentials, and the CA certificates that they name. Of keys
//! and all other files it has at most the names.

use std::collections::BTreeSet;
use std::path::Path;

use crate::certs_dir::CertsDirArgs;
use crate::host::HostRoot;
use crate::host_list::HostList;
use crate::owned_tree::{OwnedTree, TreeEntry};
use crate::runtimes::containerd::authorities::{authority_files, valid_certificates};
use crate::runtimes::containerd::host_directories::HostsRoot;
use crate::runtimes::containerd::{CONFIG, config_files, config_path, redacted_config};

/// The file of the copy that says why the pod cannot write `hosts.toml`.
const WRITE_FAILURE: &str = "/darner-write-failure";
/// Replaces a file that cannot be parsed, and cannot be parsed either.
const INVALID: &str = "see this file on the node\n";

pub(crate) fn write_failure(copy: &HostRoot) -> Option<String> {
    copy.text(WRITE_FAILURE)
}

pub(crate) fn read(directory: &CertsDirArgs, write_failure: Option<String>) -> OwnedTree {
    let node = directory.node();
    let mut tree = OwnedTree::default();
    tree.insert("/etc".into(), TreeEntry::Directory);
    if let Some(why) = write_failure {
        tree.insert(WRITE_FAILURE.into(), TreeEntry::File(why));
    }
    let mut copy =
        |path: &Path, redact: fn(&str) -> Option<String>| add(&mut tree, &node, path, redact);
    let mut roots = Vec::new();
    for config in BTreeSet::from([CONFIG.into(), directory.config()]) {
        for file in config_files(&node, &config) {
            copy(&file, redacted_config);
        }
        roots.extend(config_path(&node, &config));
    }
    let registries = Vec::from_iter(roots.iter().flat_map(HostsRoot::directories));
    for registry in registries
        .iter()
        .chain(&directory.readable_root().directories())
    {
        for file in authority_files(&node, registry) {
            if *file.host == node {
                copy(&file.path, |text| Some(valid_certificates(text)));
            }
        }
    }
    let mut names = Vec::from_iter(roots.into_iter().map(|root| root.path));
    for registry in registries {
        copy(&registry.file(), |text| {
            Some(HostList::parse(text).ok()?.redacted().text())
        });
        names.extend(
            node.list(&registry.path)
                .iter()
                .map(|it| registry.path.join(it)),
        );
        names.push(registry.path);
    }
    for name in names {
        copy(&name, |_| Some(String::new()));
    }
    tree
}

/// A file that cannot be read becomes a directory, which also exists and has no text.
fn add(tree: &mut OwnedTree, node: &HostRoot, path: &Path, redact: fn(&str) -> Option<String>) {
    let Some((path, links)) = node.trace(path) else {
        return;
    };
    for (link, target) in links {
        tree.insert(link, TreeEntry::Link(target));
    }
    if let Some(text) = node.text(&path) {
        tree.insert(
            path,
            TreeEntry::File(redact(&text).unwrap_or_else(|| INVALID.to_owned())),
        );
    } else if node.exists(&path) {
        tree.insert(path, TreeEntry::Directory);
    }
}
