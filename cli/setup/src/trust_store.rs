//! Copies the certificate authorities that a node's runtime trusts, for a mirror in a pod.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::host::HostRoot;

/// The bundles and directories that Go programs read on Linux.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
];
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Copy the CA certificates of a node into one file
///
/// A mirror with the file's directory in SSL_CERT_DIR then trusts the registries that the node's runtime trusts.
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
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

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
