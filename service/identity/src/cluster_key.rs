//! Certificates without a manager: every member derives the same certificate authority from a key
//! that all have in a file, and issues its own certificate.
//!
//! A host with the key can join under any name; a host without it is refused on every port. Members
//! cannot be revoked: the key has to be replaced on all hosts at once.
//! A member can also issue itself a seed's certificate, and so decide what tags mean.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hkdf;
use bytes::Bytes;
use darner_proto::id::HostId;
use darner_service::clock::now_seconds;
use darner_service::secret::Secret;
use futures_util::future::BoxFuture;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::sync::OnceCell;
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use super::issued::{IssueError, IssueFuture, IssuedChain, Issuer};
use super::peer::{PeerRole, uri};

/// Validity of a certificate; it is renewed after a third of it.
const LIFETIME: u64 = 7 * 24 * 3600;
/// Certificates are valid from this long ago, for hosts whose clocks are behind.
const SKEW: u64 = 300;
/// Validity of the authority: a fixed century from 2020 on, because all members have to make the
/// same certificate.
const AUTHORITY_BEGINS: u64 = 1_577_836_800;
const AUTHORITY_ENDS: u64 = 1_577_836_800 + 100 * 365 * 24 * 3600;
/// The PKCS #8 header of an Ed25519 private key (RFC 8410), followed by its 32 bytes.
const PKCS8: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Issues the certificates of this process.
#[derive(Debug)]
pub struct ClusterKey {
    key: Secret,
    role: PeerRole,
    id: HostId,
}

impl ClusterKey {
    pub fn new(key: Secret, role: PeerRole, id: HostId) -> Self {
        Self { key, role, id }
    }

    /// A certificate for the key in `request`, as of `now` in seconds since 1970.
    ///
    /// # Errors
    /// The request is not valid.
    pub fn certificate(&self, request: &[u8], now: u64) -> Result<IssuedChain, rcgen::Error> {
        let unusable = |_| rcgen::Error::CouldNotParseCertificationRequest;
        let (_, request) = X509CertificationRequest::from_der(request).map_err(unusable)?;
        let public = request.certification_request_info.subject_pki.raw;
        let public = SubjectPublicKeyInfo::from_der(public)?;
        // Hexadecimal digits may be in capitals.
        let authority = authority_of(&self.key.reveal().to_ascii_lowercase())?;
        let certificate = self
            .node_certificate(&public, now)?
            .signed_by(&public, &authority)?;
        Ok(IssuedChain {
            chain: vec![Bytes::copy_from_slice(certificate.der())],
            authorities: vec![root(&authority)?],
        })
    }

    /// A new key, its certificate and that of the authority. They are valid for as long as the
    /// authority is.
    pub(super) fn lasting_certificate(
        &self,
    ) -> Result<
        (
            PrivateKeyDer<'static>,
            CertificateDer<'static>,
            CertificateDer<'static>,
        ),
        rcgen::Error,
    > {
        let (key, authority) = (super::new_key()?, authority_of(self.key.reveal())?);
        let (mut own, lasting) = (self.node_certificate(&key, 0)?, authority_params()?);
        (own.not_before, own.not_after) = (lasting.not_before, lasting.not_after);
        Ok((
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            own.signed_by(&key, &authority)?.der().clone(),
            root(&authority)?.to_vec().into(),
        ))
    }

    fn node_certificate(
        &self,
        public: &impl PublicKeyData,
        now: u64,
    ) -> Result<CertificateParams, rcgen::Error> {
        let mut params = params(now.saturating_sub(SKEW), now + LIFETIME);
        // Different keys get different serial numbers.
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, public.der_bytes());
        params.serial_number = Some(SerialNumber::from_slice(&positive(digest.as_ref())));
        params.subject_alt_names = vec![SanType::URI(uri(self.role, &self.id).try_into()?)];
        params.distinguished_name = named(&format!("Darner {}", self.role));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        Ok(params)
    }
}

impl Issuer for ClusterKey {
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_> {
        Box::pin(async move {
            self.certificate(&request, now_seconds())
                .map_err(|error| IssueError {
                    message: format!("cannot create a certificate with the cluster key: {error}"),
                })
        })
    }
}

/// A service that keeps the cluster key, such as the Kubernetes API.
pub trait ClusterKeyStore: fmt::Debug + Send + Sync {
    /// The key, or why it cannot be read now.
    fn read(&self) -> BoxFuture<'_, Result<Secret, String>>;
}

/// Reads the cluster key when it issues the first certificate.
#[derive(Debug)]
pub(super) struct StoredClusterKey {
    pub(super) store: Arc<dyn ClusterKeyStore>,
    pub(super) role: PeerRole,
    pub(super) id: HostId,
    pub(super) key: OnceCell<ClusterKey>,
}

impl Issuer for StoredClusterKey {
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_> {
        Box::pin(async move {
            let read = async || match self.store.read().await {
                Ok(key) => Ok(ClusterKey::new(key, self.role, self.id.clone())),
                Err(why) => Err(IssueError {
                    message: format!("the cluster key cannot be read: {why}"),
                }),
            };
            self.key.get_or_try_init(read).await?.issue(request).await
        })
    }
}

/// Derives the authority from the digits of the cluster key.
fn authority_of(digits: &str) -> Result<rcgen::Issuer<'static, KeyPair>, rcgen::Error> {
    let mut seed = [0; 32];
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"darner cluster key");
    let expanded = salt.extract(digits.as_bytes());
    let expanded = expanded.expand(&[b"authority"], hkdf::HKDF_SHA256);
    let filled = expanded.and_then(|expanded| expanded.fill(&mut seed));
    filled.map_err(|_| rcgen::Error::KeyGenerationUnavailable)?;
    let der = [&PKCS8[..], &seed].concat();
    let der = PrivatePkcs8KeyDer::from(der);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
    Ok(rcgen::Issuer::new(authority_params()?, key))
}

/// The self-signed certificate of a CA.
fn root(authority: &rcgen::Issuer<'_, KeyPair>) -> Result<Bytes, rcgen::Error> {
    let root = authority_params()?.self_signed(authority.key())?;
    Ok(Bytes::copy_from_slice(root.der()))
}

fn authority_params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(AUTHORITY_BEGINS, AUTHORITY_ENDS);
    params.serial_number = Some(SerialNumber::from_slice(&[1]));
    params.distinguished_name = named("Darner cluster key");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(not_before: u64, not_after: u64) -> CertificateParams {
    let at = |second| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(second);
    let mut params = CertificateParams::default();
    params.not_before = at(not_before);
    params.not_after = at(not_after);
    params
}

/// A serial number from the first 16 bytes: positive, and always of the same length.
fn positive(digest: &[u8]) -> Vec<u8> {
    let mut serial = digest[..16].to_vec();
    serial[0] = serial[0] & 0x7f | 0x40;
    serial
}

fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

#[cfg(test)]
mod tests {
    use darner_proto::id::Role;
    use darner_service::shutdown::ProcessShutdown;

    use super::super::{
        AcceptedCallers, IdentityMetrics, PeerRefusal, PeerRole, ProcessIdentity, Protocol,
    };
    use super::*;

    async fn identity(key: &str, id: &str) -> ProcessIdentity {
        let issuer = ClusterKey::new(Secret::new(key), Role::Mirror.into(), id.parse().unwrap());
        let (metrics, shutdown) = (IdentityMetrics::default(), ProcessShutdown::default());
        ProcessIdentity::issued(Arc::new(issuer), &metrics, &shutdown)
            .await
            .unwrap()
    }

    /// Connects the two. Returns how the server identified the client, and whether the client
    /// accepted the server.
    async fn handshake(
        server: &ProcessIdentity,
        client: &ProcessIdentity,
    ) -> (Result<HostId, PeerRefusal>, bool) {
        use tower::Service as _;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        let mut connector = client.connector(Protocol::Http1, PeerRole::NODES);
        let accepting = async {
            let (tcp, _) = listener.accept().await.unwrap();
            let accepted = server
                .accept(
                    tcp.into(),
                    Protocol::Http1,
                    AcceptedCallers::Known,
                    PeerRole::NODES,
                )
                .await;
            accepted.map(|stream| match stream.caller() {
                super::super::PeerCaller::Known(peer) => peer.id,
                other => panic!("{other:?}"),
            })
        };
        let (accepted, connected) = tokio::join!(accepting, connector.call(url.parse().unwrap()));
        (accepted, connected.is_ok())
    }

    /// Bytes of a handshake and one byte each way, from the client and from the server. Calls with
    /// the same `forwarder` resume the session of the first.
    async fn handshake_bytes(
        server: &ProcessIdentity,
        client: &ProcessIdentity,
        forwarder: &tokio::net::TcpListener,
    ) -> (u64, u64) {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        use tower::Service as _;
        let backend = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forwarding = async {
            let (mut from, _) = forwarder.accept().await.unwrap();
            let to = backend.local_addr().unwrap();
            let mut to = tokio::net::TcpStream::connect(to).await.unwrap();
            tokio::io::copy_bidirectional(&mut from, &mut to)
                .await
                .unwrap()
        };
        let serving = async {
            let (tcp, _) = backend.accept().await.unwrap();
            let accepted = server.accept(
                tcp.into(),
                Protocol::Http1,
                AcceptedCallers::Known,
                PeerRole::NODES,
            );
            let mut stream = accepted.await.unwrap();
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let requesting = async {
            let url = format!("https://{}/", forwarder.local_addr().unwrap());
            let mut connector = client.connector(Protocol::Http1, PeerRole::NODES);
            let stream = connector.call(url.parse().unwrap()).await.unwrap();
            let mut stream = stream.into_inner();
            stream.write_u8(1).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), 1);
            stream.shutdown().await.unwrap();
        };
        tokio::join!(forwarding, serving, requesting).0
    }

    #[tokio::test]
    async fn a_resumed_handshake_is_small() {
        let (one, other) = (
            identity("the key", "one").await,
            identity("the key", "other").await,
        );
        let forwarder = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (first, second) = (
            handshake_bytes(&one, &other, &forwarder).await,
            handshake_bytes(&one, &other, &forwarder).await,
        );
        println!("client and server sent {first:?} bytes, then {second:?}");
        // The simulation of membership assumes these sizes.
        assert!(second.0 <= 960 && second.1 <= 920, "{second:?}");
    }

    #[tokio::test]
    async fn a_key_is_the_same_in_capitals() {
        let (lower, capital, mixed) = ("0f0a", "0F0A", "0F0a");
        let (one, other, third) = (
            identity(lower, "one").await,
            identity(capital, "other").await,
            identity(mixed, "third").await,
        );
        let pairs = [(&one, &other), (&other, &third), (&third, &one)];
        for (number, (left, right)) in pairs.into_iter().enumerate() {
            for (server, client) in [(left, right), (right, left)] {
                let (accepted, connected) = handshake(server, client).await;
                assert!(accepted.is_ok() && connected, "{number}: {accepted:?}");
            }
        }
    }

    #[tokio::test]
    async fn only_hosts_with_the_cluster_key_are_accepted() {
        let (one, other) = (
            identity("the key", "one").await,
            identity("the key", "other").await,
        );
        let (accepted, connected) = handshake(&one, &other).await;
        assert_eq!((accepted.unwrap().as_str(), connected), ("other", true));
        let stranger = identity("another key", "other").await;
        assert_eq!(
            handshake(&one, &stranger).await,
            (Err(PeerRefusal::Handshake), false)
        );
        assert_eq!(
            handshake(&stranger, &one).await,
            (Err(PeerRefusal::Handshake), false)
        );
    }
}
