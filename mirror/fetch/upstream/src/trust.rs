//! TLS verification against certificates that the operator has configured, for the mirror or for
//! the container runtime.

use std::fmt;
use std::sync::Arc;

use darner_proto::name::RegistryName;
use darner_service::pem;
use darner_service::trust::ListedCertVerifier;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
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

/// A TLS configuration that trusts the certificates in `listed` (PEM), as authorities or as server
/// certificates. `identity` is the client certificate and its key, PEM.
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
    with_verifier(ListedCertVerifier { chains, listed }, identity)
}

/// Like [`config`], with only the system's certificates if none are listed. `None` if the system
/// has none.
pub(super) fn for_registry(
    listed: Option<&str>,
    extra_roots: ExtraTrustRoots,
    identity: Option<&str>,
) -> Result<Option<ClientConfig>, UpstreamFault> {
    match listed {
        Some(listed) => config(listed, extra_roots, identity).map(Some),
        None => {
            let system = Verifier::new(Arc::new(default_provider())).ok();
            system.map(|it| with_verifier(it, identity)).transpose()
        }
    }
}

fn with_verifier(
    verifier: impl ServerCertVerifier + 'static,
    identity: Option<&str>,
) -> Result<ClientConfig, UpstreamFault> {
    let provider = Arc::new(default_provider());
    let unusable =
        |_| UpstreamFault::Setup("its client_cert_file and client_key_file do not go together");
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ExpiryLast(verifier)));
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

/// Reports a certificate as expired only if nothing else is wrong with it, since that counts as an
/// outage. The library checks the dates before the issuer.
#[derive(Debug)]
struct ExpiryLast<V>(V);

impl<V: ServerCertVerifier> ServerCertVerifier for ExpiryLast<V> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify = |at| {
            self.0
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at)
        };
        verify(now).map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after,
                ..
            }) => verify(not_after).err().unwrap_or(error),
            other => other,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests;
