//! TLS configurations: version 1.3 only, with certificates on both sides. A new configuration, with
//! an empty session cache, is made whenever key, certificate or authorities change, so that no
//! session outlives the trust it was based on.

use std::sync::Arc;

use darner_service::clock::unix_time;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme,
};

use super::material::{self, MaterialError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/2, for gRPC.
    Grpc,
    /// HTTP/1.1, for pieces.
    Http1,
    /// HTTP/2 between nodes. The client may also choose HTTP/1.1.
    AnyHttp,
}

impl Protocol {
    fn alpn(self) -> Vec<Vec<u8>> {
        match self {
            Self::Grpc => vec![b"h2".to_vec()],
            Self::Http1 => vec![b"http/1.1".to_vec()],
            Self::AnyHttp => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcceptedCallers {
    /// Only members of the cluster, by their certificate.
    Known,
    /// Clients without a certificate too, so that they can join.
    Joining,
}

/// Members check certificates by the clock that dates them.
#[derive(Debug)]
struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(unix_time()))
    }
}

/// Prefers AES-128-GCM if the processor has AES instructions, and ChaCha20 otherwise.
pub(super) fn provider() -> CryptoProvider {
    use aws_lc_rs::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let mut suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384];
    let chacha = TLS13_CHACHA20_POLY1305_SHA256;
    if has_aes() {
        suites.push(chacha)
    } else {
        suites.insert(0, chacha)
    }
    CryptoProvider {
        cipher_suites: suites,
        kx_groups: vec![aws_lc_rs::kx_group::X25519, aws_lc_rs::kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    }
}

fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

pub(super) fn server(
    key: &Arc<CertifiedKey>,
    roots: &Arc<RootCertStore>,
    protocol: Protocol,
    callers: AcceptedCallers,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<ServerConfig>, MaterialError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let verifier = match callers {
        AcceptedCallers::Known => verifier,
        AcceptedCallers::Joining => verifier.allow_unauthenticated(),
    };
    let unusable = |error: &dyn std::fmt::Display| {
        MaterialError::Authorities(Error::General(error.to_string()))
    };
    let verifier = verifier.build().map_err(|error| unusable(&error))?;
    let mut config = ServerConfig::builder_with_details(provider.clone(), Arc::new(WallClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(MaterialError::Key)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = protocol.alpn();
    config.ignore_client_order = true;
    // Session tickets are encrypted and kept by the client, so the server stores nothing per
    // client. A ticket holds the peer's certificate, and each resumption issues a new one: one is
    // enough.
    config.send_tls13_tickets = 1;
    config.ticketer = aws_lc_rs::Ticketer::new().map_err(MaterialError::Key)?;
    Ok(Arc::new(config))
}

/// A server whose clients need no certificate.
pub(super) fn server_without_client_certificates(
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    protocol: Protocol,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    config.alpn_protocols = protocol.alpn();
    config.ignore_client_order = true;
    config.send_tls13_tickets = 1;
    config.ticketer = aws_lc_rs::Ticketer::new()?;
    Ok(Arc::new(config))
}

pub(super) fn client(
    key: &Arc<CertifiedKey>,
    roots: &Arc<RootCertStore>,
    protocol: Protocol,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<ClientConfig>, MaterialError> {
    let verifier = AnyNameVerifier::signed_by(roots.clone(), provider.clone());
    let config = client_builder(verifier, provider)?
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    Ok(finished(config, protocol))
}

/// A client without a certificate, to join a cluster. Without `roots` the server is not
/// authenticated, and no secret may be sent to it.
pub(super) fn joining_client(
    roots: Option<Arc<RootCertStore>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<ClientConfig>, MaterialError> {
    let verifier = Arc::new(AnyNameVerifier {
        roots,
        provider: provider.clone(),
    });
    let config = client_builder(verifier, provider)?.with_no_client_auth();
    Ok(finished(config, Protocol::Grpc))
}

fn client_builder(
    verifier: Arc<AnyNameVerifier>,
    provider: &Arc<CryptoProvider>,
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>, MaterialError> {
    Ok(
        ClientConfig::builder_with_details(provider.clone(), Arc::new(WallClock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(MaterialError::Key)?
            .dangerous()
            .with_custom_certificate_verifier(verifier),
    )
}

fn finished(mut config: ClientConfig, protocol: Protocol) -> Arc<ClientConfig> {
    config.alpn_protocols = protocol.alpn();
    // The server name only tells sessions apart: see `session_name`.
    config.enable_sni = false;
    Arc::new(config)
}

/// Accepts a server of any name whose certificate `roots` signed; the caller checks the node and
/// role in it. Without `roots` every certificate is accepted.
#[derive(Debug)]
struct AnyNameVerifier {
    roots: Option<Arc<RootCertStore>>,
    provider: Arc<CryptoProvider>,
}

impl AnyNameVerifier {
    fn signed_by(roots: Arc<RootCertStore>, provider: Arc<CryptoProvider>) -> Arc<Self> {
        let roots = Some(roots);
        Arc::new(Self { roots, provider })
    }
}

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            material::verify(end_entity, intermediates, roots, &self.provider, now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
