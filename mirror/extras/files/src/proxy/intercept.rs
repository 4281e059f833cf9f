//! Intercepts `https://` connections of programs on this machine, with a certificate authority that
//! the operator created and that these programs trust. It does so only for names that the authority
//! is limited to.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_service::clock::system_time;
use darner_service::pem;
use darner_service::text_file::TextFileError;
use darner_service_settings::ProxyAuthority;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_rustls::TlsAcceptor;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Host names with cached certificates; issuing one takes a millisecond.
const MAX_CACHED_CERTIFICATES: u64 = 1024;
/// Certificates are renewed early enough for clients whose clocks differ.
const CERTIFICATE_CACHE_TTL: Duration = Duration::from_secs(12 * 3600);
/// The time before and after issuing for which a certificate is valid.
const VALIDITY: Duration = Duration::from_secs(24 * 3600);

/// Issues certificates for permitted names. Clones share the state.
#[derive(Clone)]
pub(super) struct Interceptor(Arc<InterceptorInner>);

struct InterceptorInner {
    issuer: Issuer<'static, KeyPair>,
    /// The key of all issued certificates.
    key: KeyPair,
    authority: CertificateDer<'static>,
    permitted: Vec<String>,
    cached: LazyCache<String, Arc<ServerConfig>>,
}

#[derive(Debug, thiserror::Error)]
pub enum InterceptError {
    #[error("{0} {1}")]
    File(String, #[source] TextFileError),
    #[error("[proxy] ca_certificate is not one certificate in PEM form")]
    Certificate,
    #[error(
        "[proxy] ca_certificate is not that of a CA: it must be allowed to sign other certificates"
    )]
    NoAuthority,
    #[error(
        "[proxy] ca_certificate has no name constraints: limit it to the DNS names it is for, so that a stolen key cannot be used to impersonate others"
    )]
    Unlimited,
    #[error("[proxy] ca_key cannot be used")]
    Key(#[from] rcgen::Error),
    #[error("TLS cannot be set up with certificates that ca_key signs")]
    Tls(#[from] rustls::Error),
}

impl std::fmt::Debug for Interceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Interceptor")
            .field(&self.0.permitted)
            .finish()
    }
}

impl Interceptor {
    pub(super) fn new(files: &ProxyAuthority) -> Result<Self, InterceptError> {
        let certificate = read(&files.ca_certificate)?;
        let authority = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|_| InterceptError::Certificate)?;
        let permitted = permitted(&authority)?;
        let key = KeyPair::from_pem(&read(&files.ca_key)?)?;
        let issuer = Issuer::from_ca_cert_der(&authority, key)?;
        let interceptor = Self(Arc::new(InterceptorInner {
            issuer,
            key: darner_service_identity::new_key()?,
            authority,
            permitted,
            cached: LazyCache::expiring(MAX_CACHED_CERTIFICATES, CERTIFICATE_CACHE_TTL),
        }));
        // Detects a key that does not belong to the certificate.
        interceptor.config("probe.invalid")?;
        Ok(interceptor)
    }

    /// Whether the authority is permitted to sign for `host`.
    pub(super) fn is_for(&self, host: &str) -> bool {
        self.0.permitted.iter().any(|name| is_within(name, host))
    }

    /// Accepts TLS connections as `host`.
    pub(super) async fn acceptor(&self, host: &str) -> Result<TlsAcceptor, InterceptError> {
        if let Some(cached) = self.0.cached.get(&host.to_owned()).await {
            return Ok(cached.into());
        }
        let config = self.config(host)?;
        let cached = self.0.cached.insert(host.to_owned(), config.clone());
        cached.await;
        Ok(config.into())
    }

    fn config(&self, host: &str) -> Result<Arc<ServerConfig>, InterceptError> {
        let mut params = CertificateParams::new(vec![host.to_owned()])?;
        let now = system_time();
        params.not_before = (now - VALIDITY).into();
        params.not_after = (now + VALIDITY).into();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let leaf = params.signed_by(&self.0.key, &self.0.issuer)?;
        let chain = vec![leaf.der().clone(), self.0.authority.clone()];
        let key = PrivatePkcs8KeyDer::from(self.0.key.serialize_der());
        let mut config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from(key))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

fn read(path: &Path) -> Result<String, InterceptError> {
    pem::read(path).map_err(|error| InterceptError::File(path.display().to_string(), error))
}

/// The DNS names in the authority's name constraints.
fn permitted(authority: &CertificateDer<'_>) -> Result<Vec<String>, InterceptError> {
    let (_, parsed) =
        X509Certificate::from_der(authority).map_err(|_| InterceptError::Certificate)?;
    if !parsed.is_ca() {
        return Err(InterceptError::NoAuthority);
    }
    let constraints = parsed.name_constraints().ok().flatten();
    let subtrees = constraints.and_then(|found| found.value.permitted_subtrees.as_ref());
    let names: Vec<_> = subtrees
        .into_iter()
        .flatten()
        .filter_map(|subtree| match subtree.base {
            GeneralName::DNSName(name) => Some(name.trim_start_matches('.').to_ascii_lowercase()),
            _ => None,
        })
        .filter(|name| !name.is_empty())
        .collect();
    if names.is_empty() {
        Err(InterceptError::Unlimited)
    } else {
        Ok(names)
    }
}

/// A constraint covers the name itself and everything below it (RFC 5280, section 4.2.1.10).
fn is_within(name: &str, host: &str) -> bool {
    let above = host.strip_suffix(name);
    above.is_some_and(|above| above.is_empty() || above.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rcgen::{BasicConstraints, GeneralSubtree, IsCa, NameConstraints};

    use super::*;

    /// The files of an authority with the name constraints `names`.
    fn authority(directory: &Path, names: Option<&[&str]>, is_ca: bool) -> ProxyAuthority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        }
        params.name_constraints = names.map(|names| NameConstraints {
            permitted_subtrees: names
                .iter()
                .map(|name| GeneralSubtree::DnsName((*name).to_owned()))
                .collect(),
            excluded_subtrees: Vec::new(),
        });
        let certificate = params.self_signed(&key).unwrap();
        let file = |name: &str, text: String| -> PathBuf {
            let path = directory.join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        ProxyAuthority {
            ca_certificate: file("ca.pem", certificate.pem()),
            ca_key: file("ca.key", key.serialize_pem()),
        }
    }

    #[tokio::test]
    async fn an_authority_is_for_the_names_it_is_limited_to() {
        let directory = tempfile::tempdir().unwrap();
        let files = authority(directory.path(), Some(&["corp.example"]), true);
        let interceptor = Interceptor::new(&files).unwrap();
        assert!(interceptor.is_for("corp.example") && interceptor.is_for("a.b.corp.example"));
        for host in ["xcorp.example", "example", "corp.example.evil", "127.0.0.1"] {
            assert!(!interceptor.is_for(host), "{host}");
        }
        assert!(interceptor.acceptor("registry.corp.example").await.is_ok());
    }

    #[test]
    fn unconstrained_authority_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let unlimited = authority(directory.path(), None, true);
        let refused = Interceptor::new(&unlimited).unwrap_err();
        assert!(matches!(refused, InterceptError::Unlimited), "{refused}");
        let leaf = authority(directory.path(), Some(&["corp.example"]), false);
        let refused = Interceptor::new(&leaf).unwrap_err();
        assert!(matches!(refused, InterceptError::NoAuthority), "{refused}");
        let files = authority(directory.path(), Some(&["corp.example"]), true);
        std::fs::write(&files.ca_key, "nonsense").unwrap();
        assert!(Interceptor::new(&files).is_err());
    }
}
