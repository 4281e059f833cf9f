//! Certificates and keys in PEM (RFC 7468), tolerant of how people copy and join such files.

use std::path::Path;

use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::text_file::{self, TextFileError};

/// Why PEM cannot be used. The messages follow the name of the file or setting.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    #[error("has no certificate in PEM form")]
    NoCertificate,
    #[error("has a damaged certificate, number {number} in it: {why}")]
    Certificate {
        /// Counted from 1.
        number: usize,
        why: String,
    },
    #[error("has no private key in PEM form")]
    NoKey,
    /// The key needs a passphrase, which a service cannot ask for.
    #[error(
        "has a private key with a passphrase; write it without one: openssl pkey -in KEY -out NEW"
    )]
    Encrypted,
    /// The key does not match the certificate, or is of an unknown kind.
    #[error("does not match: the certificate and the private key are not of one pair ({0})")]
    Pair(#[source] rustls::Error),
}

/// Reads a PEM file, and applies [`tidy`].
///
/// # Errors
/// It cannot be read.
pub fn read(path: &Path) -> Result<String, TextFileError> {
    text_file::read_lossy(path).map(|text| tidy(&text))
}

/// Puts each boundary on a line of its own. Parsers skip a section that begins within a line, which
/// is where `cat` puts it after a file without a final newline, or that is indented.
pub fn tidy(text: &str) -> String {
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines = text.lines().map(str::trim);
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// The certificates in `pem`, at least one.
///
/// # Errors
/// There is none, or one is damaged.
pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let damaged = |index: usize, why: String| PemError::Certificate {
        number: index + 1,
        why,
    };
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).enumerate();
    let found = found.map(|(index, found)| found.map_err(|why| damaged(index, why.to_string())));
    let found: Vec<_> = found.collect::<Result<_, _>>()?;
    if found.is_empty() {
        Err(PemError::NoCertificate)
    } else {
        Ok(found)
    }
}

/// A root store with `certificates`.
///
/// # Errors
/// A certificate cannot be an authority.
pub fn authorities(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, PemError> {
    let mut roots = RootCertStore::empty();
    for (index, certificate) in certificates.iter().enumerate() {
        let added = roots.add(certificate.clone());
        added.map_err(|error| PemError::Certificate {
            number: index + 1,
            why: error.to_string(),
        })?;
    }
    Ok(roots)
}

/// The private key in `pem`.
///
/// # Errors
/// It is missing, or needs a passphrase.
pub fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| {
        if pem.contains("ENCRYPTED") {
            PemError::Encrypted
        } else {
            PemError::NoKey
        }
    })
}

/// A certificate chain with its private key.
///
/// # Errors
/// One of them is missing, or they do not match.
pub fn certified_key(certificate: &str, key: &str) -> Result<CertifiedKey, PemError> {
    let (chain, key) = (certificates(certificate)?, private_key(key)?);
    CertifiedKey::from_der(chain, key, &default_provider()).map_err(PemError::Pair)
}

#[cfg(test)]
mod tests {
    use rcgen::generate_simple_self_signed;

    use super::*;

    fn certificate_and_key() -> (String, String) {
        let generated = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    #[test]
    fn every_certificate_is_found_however_the_file_was_joined() {
        let ((one, key), (other, _)) = (certificate_and_key(), certificate_and_key());
        let (one, other) = (one.trim(), other.trim());
        let indented = one.replace('\n', "\n  ");
        for (joined, count) in [
            (format!("{one}\n{other}"), 2),
            (format!("{one}{other}"), 2),
            (format!("{one}{other}{one}\n"), 3),
            (format!("{}{one}", key.trim()), 1),
            (format!("# From -----BEGIN CERTIFICATE----- on:\n{one}"), 1),
            (format!("{one}\r\n{other}\r\n"), 2),
            (format!("{other}\n  {indented}\n"), 2),
        ] {
            let found = certificates(&tidy(&joined)).unwrap();
            assert_eq!(found.len(), count, "{joined}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let with_comment = [b"# Autorit\xe9\n", one.as_bytes()].concat();
        for bytes in [with_comment, format!("\u{feff}{one}").into_bytes()] {
            std::fs::write(file.path(), bytes).unwrap();
            let found = certificates(&read(file.path()).unwrap()).unwrap();
            assert_eq!(authorities(&found).unwrap().len(), 1);
        }
    }

    #[test]
    fn unusable_pem_is_refused_with_the_reason() {
        let ((one, key), (_, other_key)) = (certificate_and_key(), certificate_and_key());
        assert!(certified_key(&one, &key).is_ok());
        let damaged = format!("{one}{}", one.replace("MII", "M!I"));
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        for (certificate, key, message) in [
            (&key, &key, "no certificate"),
            (&damaged, &key, "number 2"),
            (&one, &one, "no private key"),
            (&one, &encrypted, "passphrase"),
            (&one, &other_key, "does not match"),
        ] {
            let error = certified_key(certificate, key).unwrap_err().to_string();
            assert!(error.contains(message), "{error} is not {message}");
        }
    }
}
