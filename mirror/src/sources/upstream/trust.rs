//! TLS verification against certificates that the operator has configured.
//!
//! Many small registries use one self-signed CA certificate, as `openssl req -x509` creates it, as their server
//! certificate. RFC 5280 chain validation rejects that. Go programs, and so other registry clients, accept it if it is
//! listed as trusted. So does this module, if it is exactly the listed certificate, matches the name, and is within its
//! validity period.

use std::sync::Arc;

use darner_service::pem;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_platform_verifier::Verifier;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

use super::error::UpstreamFault;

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
    let no_authority = UpstreamFault::Setup("its ca_file holds no authority");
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
    let mut config = match identity {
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
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Accepts a certificate that is listed, or signed by a listed authority.
#[derive(Debug)]
struct ListedCertVerifier {
    chains: Arc<dyn ServerCertVerifier>,
    listed: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for ListedCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.listed.contains(end_entity) {
            let (chains, others) = (&self.chains, intermediates);
            return chains.verify_server_cert(end_entity, others, server_name, ocsp_response, now);
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        check_validity_period(end_entity, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

fn check_validity_period(certificate: &[u8], now: UnixTime) -> Result<(), Error> {
    let bad = |_| Error::InvalidCertificate(CertificateError::BadEncoding);
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(bad)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let now = ASN1Time::from_timestamp(now).map_err(|_| Error::FailedToGetCurrentTime)?;
    let days = parsed.validity();
    let fault = if now < days.not_before {
        CertificateError::NotValidYet
    } else if now > days.not_after {
        CertificateError::Expired
    } else {
        return Ok(());
    };
    Err(Error::InvalidCertificate(fault))
}

#[cfg(test)]
mod tests;
