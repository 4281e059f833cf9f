//! Reads the certificate authority that the mirror on this host created, for the runtimes to trust.
//! Only the certificates are taken from the file.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use crate::host::HostRoot;

/// The path for a mirror that runs as a service.
const DEFAULT_PATH: &str = "/var/lib/darner/registry-tls/authority.pem";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
const MAX_BYTES: u64 = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum MirrorAuthorityError {
    /// The mirror has not created one, or has another data directory.
    #[error(
        "nothing was changed: the mirror's CA certificate {path} cannot be read; start the mirror without `[registry] tls = false`, or name the file with --ca: it is registry-tls/authority.pem in the mirror's data directory"
    )]
    Absent {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("nothing was changed: {0} has no certificate in PEM form in it")]
    NoCertificate(PathBuf),
}

/// Reads the certificates in the given file, or in that of a mirror that runs as a service.
pub(crate) fn read(named: Option<&Path>, host: &HostRoot) -> Result<String, MirrorAuthorityError> {
    let path = match named {
        Some(path) => path.to_owned(),
        None => host.resolve(Path::new(DEFAULT_PATH)),
    };
    let mut text = String::new();
    let read =
        fs::File::open(&path).and_then(|file| file.take(MAX_BYTES).read_to_string(&mut text));
    if let Err(source) = read {
        return Err(MirrorAuthorityError::Absent { path, source });
    }
    let certificates = certificates(&text);
    if certificates.is_empty() || validate_pem(&certificates).is_none() {
        Err(MirrorAuthorityError::NoCertificate(path))
    } else {
        Ok(certificates)
    }
}

/// Leaves out anything else in the file, such as a private key.
fn certificates(text: &str) -> String {
    let mut found = String::new();
    let mut rest = text;
    while let Some(begin) = rest.find(BEGIN) {
        let Some(length) = rest[begin..].find(END) else {
            break;
        };
        let end = begin + length + END.len();
        found.push_str(&rest[begin..end]);
        found.push('\n');
        rest = &rest[end..];
    }
    found
}

fn validate_pem(pem: &str) -> Option<()> {
    let taken = reqwest::Certificate::from_pem_bundle(pem.as_bytes()).ok()?;
    (!taken.is_empty()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_are_taken_from_a_file() {
        let pem = format!("{BEGIN}\nMIIB\n{END}");
        let text = format!(
            "a note\n-----BEGIN PRIVATE KEY-----\ncanary\n-----END PRIVATE KEY-----\n{pem}\n{pem}\n{BEGIN}\nhalf"
        );
        assert_eq!(certificates(&text), format!("{pem}\n{pem}\n"));
        assert_eq!(certificates("nothing"), "");
    }

    #[test]
    fn missing_or_invalid_authority_fails_with_advice() {
        let directory = tempfile::tempdir().unwrap();
        let host = HostRoot::new(directory.path().to_owned());
        let absent = read(None, &host).unwrap_err();
        assert!(absent.to_string().contains("tls = false"), "{absent}");
        let file = directory.path().join("ca.pem");
        fs::write(&file, "nothing").unwrap();
        let none = read(Some(&file), &host).unwrap_err();
        assert!(
            matches!(none, MirrorAuthorityError::NoCertificate(_)),
            "{none}"
        );
    }
}
