//! Gives a mirror in a pod the CA certificates that its node's runtime trusts: a copy of all of
//! them when the pod starts, and a mount of the node's CA bundle for those that an operator adds
//! later.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use darner_service::telemetry::with_causes;

use crate::host::HostRoot;
use crate::owned_tree::{OwnedTree, TreeEntry};

/// The bundles and directories that Go programs read on Linux.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
];
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];
/// The bundles that `update-ca-certificates` and `update-ca-trust` write: the path that Go programs
/// read, and the real file.
const GENERATED_BUNDLES: [(&str, &str); 3] = [
    (DEBIAN_BUNDLE, DEBIAN_BUNDLE),
    (RED_HAT_BUNDLE, RED_HAT_BUNDLE),
    ("/etc/ssl/ca-bundle.pem", SUSE_BUNDLE),
];
const DEBIAN_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
const RED_HAT_BUNDLE: &str = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem";
const SUSE_BUNDLE: &str = "/var/lib/ca-certificates/ca-bundle.pem";
/// The last part of the chart's host path for the bundle's directory.
const VOLUME: &str = "/bundle";
/// Where the chart mounts that volume in the mirror's container.
const MOUNT: &str = "/run/darner-trust-store";
const END_OF_KEY: &str = "PRIVATE KEY-----";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Copy the CA certificates of a node into one file
///
/// A mirror with the file's directory in SSL_CERT_DIR then trusts the registries that the node's
/// runtime trusts.
#[derive(Debug, Args)]
pub struct TrustStoreArgs {
    /// Where the node's /etc is mounted, without the /etc
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(crate) root: PathBuf,
    /// The file to write
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/darner/node-authorities/all.pem"
    )]
    pub(crate) file: PathBuf,
}

impl TrustStoreArgs {
    /// Each certificate once, in PEM. Files that cannot be read are left out.
    pub(crate) fn read(&self) -> BTreeSet<String> {
        let host = HostRoot::new(self.root.clone());
        let listed = DIRECTORIES.iter().map(Path::new).flat_map(|directory| {
            let names = host.list(directory).into_iter();
            names.map(|name| directory.join(name))
        });
        let files = BUNDLES.iter().map(PathBuf::from).chain(listed);
        let texts: Vec<_> = files.filter_map(|path| host.text(path)).collect();
        texts
            .iter()
            .flat_map(|text| certificates_in(text))
            .collect()
    }
}

/// Links the mirror's volume to the directory of the node's bundle, as [`crate::node_files`] does
/// for the sidecar, and returns the bundle's path on the node. The volume is a directory because
/// updates replace the bundle by a rename. Without a usable bundle, the volume is an empty
/// directory, so that the pod still starts.
pub(crate) fn link_volume(node: &HostRoot, links: &Path) -> Result<&'static Path, String> {
    let bundle = find_bundle(node);
    let entry = match bundle.as_ref().ok().and_then(|it| it.parent()) {
        Some(directory) => TreeEntry::Link(directory.to_owned()),
        None => TreeEntry::Directory,
    };
    let mut tree = OwnedTree::default();
    tree.insert(VOLUME.into(), entry);
    tree.write(links).map_err(|error| with_causes(&error))?;
    bundle
}

/// Creates `link` to the mounted bundle, for a directory in `SSL_CERT_DIR`. The mount itself must
/// not be in that variable: Red Hat's directory also has the CAs for email and code signing.
pub(crate) fn link_mounted_bundle(bundle: &Path, link: &Path) -> io::Result<()> {
    if link.is_symlink() {
        fs::remove_file(link)?;
    }
    let name = bundle.file_name().unwrap_or_default();
    symlink(Path::new(MOUNT).join(name), link)
}

fn find_bundle(node: &HostRoot) -> Result<&'static Path, String> {
    let found = GENERATED_BUNDLES.into_iter().find(|&(path, real)| {
        let traced = node.trace(Path::new(path));
        // The init container sees only /etc, so SUSE's link is the only evidence of its bundle.
        traced.is_some_and(|(it, _)| it == Path::new(real)) && (path != real || node.exists(real))
    });
    let (_, real) = found.ok_or("the node has no CA bundle in a known place")?;
    let bundle = Path::new(real);
    match bundle.parent().and_then(|it| file_with_key(node, it)) {
        Some(file) => Err(format!("{} has a private key", file.display())),
        None => Ok(bundle),
    }
}

/// Skips links, which in the mirror's container do not lead to the node's other directories.
fn file_with_key(node: &HostRoot, directory: &Path) -> Option<PathBuf> {
    let mut entries = fs::read_dir(node.resolve(directory)).ok()?.flatten();
    entries.find_map(|entry| {
        let (path, kind) = (directory.join(entry.file_name()), entry.file_type().ok()?);
        if kind.is_dir() {
            return file_with_key(node, &path);
        }
        let has_key = kind.is_file() && node.text(&path)?.contains(END_OF_KEY);
        has_key.then_some(path)
    })
}

/// Each certificate in a PEM file, without the keys that it may have too.
pub(crate) fn certificates_in(text: &str) -> impl Iterator<Item = String> {
    let bodies = text
        .split(BEGIN)
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(END)?.0.trim()));
    bodies.map(|body| format!("{BEGIN}\n{body}\n{END}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Sandbox;

    /// The target of the volume's link; `None` if the volume is an empty directory.
    fn volume_of(node: &Sandbox) -> Option<PathBuf> {
        let links = node.path("/links");
        let linked = link_volume(&HostRoot::new(node.path("/")), &links);
        let volume = links.join("bundle");
        let target = volume.read_link().ok();
        assert_eq!(linked.ok().and_then(Path::parent), target.as_deref());
        assert!(target.is_some() || fs::read_dir(volume).unwrap().next().is_none());
        target
    }

    #[test]
    fn the_volume_is_the_directory_of_the_real_bundle() {
        let debian = Sandbox::new(&[(DEBIAN_BUNDLE, "")]);
        assert_eq!(volume_of(&debian), Some("/etc/ssl/certs".into()));

        let red_hat = Sandbox::new(&[(RED_HAT_BUNDLE, ""), ("/etc/ssl/certs/README", "")]);
        symlink(RED_HAT_BUNDLE, red_hat.path(DEBIAN_BUNDLE)).unwrap();
        let extracted = "/etc/pki/ca-trust/extracted/pem";
        assert_eq!(volume_of(&red_hat), Some(extracted.into()));

        let suse = Sandbox::new(&[("/etc/ssl/openssl.cnf", "")]);
        assert_eq!(volume_of(&suse), None);
        symlink(SUSE_BUNDLE, suse.path("/etc/ssl/ca-bundle.pem")).unwrap();
        assert_eq!(volume_of(&suse), Some("/var/lib/ca-certificates".into()));
    }

    #[test]
    fn a_directory_with_a_private_key_is_not_mounted() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nk\n-----END EC PRIVATE KEY-----\n";
        let node = Sandbox::new(&[(DEBIAN_BUNDLE, ""), ("/etc/ssl/private/a.pem", key)]);
        symlink("../private/a.pem", node.path("/etc/ssl/certs/a.pem")).unwrap();
        assert!(volume_of(&node).is_some());
        let inside = node.path("/etc/ssl/certs/private");
        fs::rename(node.path("/etc/ssl/private"), inside).unwrap();
        assert_eq!(volume_of(&node), None);
    }

    #[test]
    fn the_link_names_only_the_tls_bundle_and_replaces_an_earlier_link() {
        let data = tempfile::tempdir().unwrap();
        let link = data.path().join("bundle.pem");
        for bundle in [DEBIAN_BUNDLE, RED_HAT_BUNDLE] {
            link_mounted_bundle(Path::new(bundle), &link).unwrap();
        }
        let expected = Path::new("/run/darner-trust-store/tls-ca-bundle.pem");
        assert_eq!(link.read_link().unwrap(), expected);
    }

    #[test]
    fn links_stay_below_the_root_and_keys_are_left_out() {
        let root = tempfile::tempdir().unwrap();
        let (certs, pki) = (
            root.path().join("etc/ssl/certs"),
            root.path().join("etc/own"),
        );
        for folder in [&certs, &pki] {
            fs::create_dir_all(folder).unwrap();
        }
        let pem = |body: &str| format!("{BEGIN}\n{body}\n{END}\n");
        let key = "-----BEGIN PRIVATE KEY-----\nk\n-----END PRIVATE KEY-----\n";
        fs::write(certs.join("bundle.crt"), pem("a") + key + &pem("b")).unwrap();
        fs::write(pki.join("company.pem"), pem("c") + &pem("a")).unwrap();
        symlink("/etc/own/company.pem", certs.join("company.pem")).unwrap();
        symlink("/usr/share/missing.pem", certs.join("missing.pem")).unwrap();
        let args = TrustStoreArgs {
            root: root.path().to_owned(),
            file: PathBuf::new(),
        };
        assert_eq!(args.read(), ["a", "b", "c"].map(pem).into());
    }
}
