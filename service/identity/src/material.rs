//! The key and certificate of a process, and the authorities it trusts: read from PEM, and checked
//! against each other before use.

use std::path::Path;
use std::sync::Arc;

use darner_proto::trust::Trust;
use darner_service::clock::unix_time;
use darner_service::pem::{self, PemError};
use darner_service::text_file::TextFileError;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use super::peer::{Peer, PeerNameError};

/// A private key with its certificate chain.
#[derive(Debug, Clone)]
pub struct KeyMaterial {
    pub(super) certified: Arc<CertifiedKey>,
    /// The node and role that the certificate names.
    pub peer: Peer,
}

/// Why a key, certificate or authority cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MaterialError {
    #[error("{path} {source}")]
    Read {
        path: String,
        #[source]
        source: TextFileError,
    },
    /// One part is missing or damaged.
    #[error("{what} {why}")]
    Part {
        /// Certificate, key or authorities.
        what: &'static str,
        why: String,
    },
    /// The key does not match the certificate, or is of an unknown kind.
    #[error("the key cannot be used with the certificate: {0}")]
    Key(#[source] rustls::Error),
    /// The certificate names no process of Darner.
    #[error("the certificate cannot be used")]
    Peer(#[source] PeerNameError),
    /// An authority's certificate cannot be read.
    #[error("the CA certificates cannot be used: {0}")]
    Authorities(#[source] rustls::Error),
    /// The certificate is expired, signed by another authority, or not for TLS servers and clients.
    #[error(
        "the certificate is not signed by the given CAs, is not valid now, or is not for both server and client authentication: {0}"
    )]
    Untrusted(#[source] rustls::Error),
    #[error("a key cannot be generated: {0}")]
    Make(#[source] rcgen::Error),
}

impl KeyMaterial {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        provider: &CryptoProvider,
    ) -> Result<Self, MaterialError> {
        let first = chain
            .first()
            .ok_or_else(|| part("certificate", &PemError::NoCertificate))?;
        let peer = Peer::of(first).map_err(MaterialError::Peer)?;
        let certified = CertifiedKey::from_der(chain, key, provider).map_err(MaterialError::Key)?;
        // `from_der` skips this check for keys that do not reveal their public half.
        certified.keys_match().map_err(MaterialError::Key)?;
        Ok(Self {
            certified: Arc::new(certified),
            peer,
        })
    }

    /// `certificates` begins with the one for `key`; each one signs the one before.
    pub(super) fn from_pem(
        certificates: &str,
        key: &str,
        provider: &CryptoProvider,
    ) -> Result<Self, MaterialError> {
        let chain = certificates_of("certificate", certificates)?;
        let key = pem::private_key(key).map_err(|error| part("key", &error))?;
        Self::new(chain, key, provider)
    }

    /// As [`Self::check`], for the authorities of `trust`.
    pub(super) fn check_against(&self, trust: &Trust) -> Result<(), MaterialError> {
        self.check(&roots(trust)?, &super::tls::provider())
    }

    /// Checks that `roots` signed the certificate and that it is valid now.
    pub(super) fn check(
        &self,
        roots: &RootCertStore,
        provider: &CryptoProvider,
    ) -> Result<(), MaterialError> {
        let (first, rest) = match self.certified.cert.split_first() {
            Some(split) => split,
            None => return Ok(()),
        };
        verify(
            first,
            rest,
            roots,
            provider,
            UnixTime::since_unix_epoch(unix_time()),
        )
        .map_err(MaterialError::Untrusted)?;
        // It has to be valid for TLS clients too.
        rustls::server::WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots.clone()),
            Arc::new(provider.clone()),
        )
        .build()
        .map_err(|error| MaterialError::Untrusted(rustls::Error::General(error.to_string())))?
        .verify_client_cert(first, rest, UnixTime::since_unix_epoch(unix_time()))
        .map_err(MaterialError::Untrusted)?;
        Ok(())
    }
}

/// Checks that `roots` signed the certificate of a server and that it is valid at `now`. [`Peer`]
/// reads its name.
pub(super) fn verify(
    first: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = ParsedCertificate::try_from(first)?;
    rustls::client::verify_server_cert_signed_by_trust_anchor(
        &parsed,
        roots,
        rest,
        now,
        provider.signature_verification_algorithms.all,
    )
}

/// Generates a P-256 key. The library's default, P-384, makes handshakes slower.
pub fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Generates a key and a certificate request for it. The issuer decides on the name.
pub fn request() -> Result<(KeyPair, Vec<u8>), MaterialError> {
    let key = new_key().map_err(MaterialError::Make)?;
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    let request = parameters
        .serialize_request(&key)
        .map_err(MaterialError::Make)?;
    Ok((key, request.der().to_vec()))
}

pub(super) fn roots(trust: &Trust) -> Result<RootCertStore, MaterialError> {
    let mut roots = RootCertStore::empty();
    for authority in &trust.authorities {
        let certificate = CertificateDer::from(authority.to_vec());
        roots.add(certificate).map_err(MaterialError::Authorities)?;
    }
    Ok(roots)
}

/// Fails if `pem` has no certificate.
pub(super) fn certificates_of(
    what: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, MaterialError> {
    pem::certificates(pem).map_err(|error| part(what, &error))
}

fn part(what: &'static str, error: &PemError) -> MaterialError {
    MaterialError::Part {
        what,
        why: error.to_string(),
    }
}

pub(super) fn read(path: &Path) -> Result<String, MaterialError> {
    pem::read(path).map_err(|source| MaterialError::Read {
        path: path.display().to_string(),
        source,
    })
}
