//! TLS verification against certificates that the operator has configured, for the mirror or for the container runtime.

use std::fmt;
use std::sync::Arc;

use darner_proto::name::RegistryName;
use darner_service::pem;
use darner_service::trust::ListedCertVerifier;
use rustls::ClientConfig;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls_platform_verifier::Verifier;
use url::Url;

use super::error::UpstreamFault;

/// The certificate authorities that the node's container runtime trusts besides the system's.
pub trait RuntimeAuthorities: fmt::Debug + Send + Sync {
    /// The valid certificates, in PEM, that apply now when `registry` is read from `endpoint`.
    fn of(&self, registry: &RegistryName, endpoint: &Url) -> Option<String>;
}

/// Which authorities are trusted besides the listed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExtraTrustRoots {
    /// Only the listed ones.
    ListedOnly,
    /// The system's too: a private registry may keep its blobs in cloud storage.
    System,
}

/// A TLS configuration that trusts the certificates in `listed` (PEM), as authorities or as server certificates.
/// `identity` is the client certificate and its key, PEM.
pub(super) fn config(
    listed: &str,
    extra_roots: ExtraTrustRoots,
    identity: Option<&str>,
) -> Result<ClientConfig, UpstreamFault> {
    let in_ca = |error| UpstreamFault::Pem("ca_file", error);
    let listed = pem::certificates(listed).map_err(in_ca)?;
    let roots = pem::authorities(&listed).map_err(in_ca)?;
    let provider = Arc::new(default_provider());
    let no_authority = UpstreamFault::Setup("its ca_file holds no CA certificate");
    let chains: Arc<dyn ServerCertVerifier> = match extra_roots {
        ExtraTrustRoots::ListedOnly => {
            let roots = Arc::new(roots);
            let chains = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
            chains.build().map_err(|_| no_authority)?
        }
        ExtraTrustRoots::System => {
            let chains = Verifier::new_with_extra_roots(listed.clone(), provider.clone());
            Arc::new(chains.map_err(|_| no_authority)?)
        }
    };
    let unusable =
        |_| UpstreamFault::Setup("its client_cert_file and client_key_file do not go together");
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ListedCertVerifier { chains, listed }));
    let config = match identity {
        None => config.with_no_client_auth(),
        Some(pem) => {
            let key = pem::private_key(pem);
            let key = key.map_err(|error| UpstreamFault::Pem("client_key_file", error))?;
            let chain = pem::certificates(pem);
            let chain = chain.map_err(|error| UpstreamFault::Pem("client_cert_file", error))?;
            let credential = config.with_client_auth_cert(chain, key);
            credential.map_err(unusable)?
        }
    };
    Ok(config)
}

#[cfg(test)]
mod tests;
