//! Mutual TLS between the processes of a cluster: TLS 1.3 only, a certificate on both sides, and a
//! role and node id that are read from the certificate.
//!
//! A [`ProcessIdentity`] belongs to one role of a process. Its certificate has one [`source`]: the
//! manager ([`join`], then [`issued`] renews it), files that another program renews ([`files`]), or
//! this process itself, which signs with a key that all members share ([`cluster_key`]). It is
//! replaced while connections stay open. The manager says which authorities are trusted and which
//! hosts are revoked ([`ProcessIdentity::update_trust`]); with certificate files, the `ca` file
//! names the authorities. Connections of a revoked peer are closed at once.
//!
//! Only `[identity] insecure` turns TLS off. An identity without a certificate opens and accepts no
//! connection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::timeouts;
use darner_proto::trust::Trust;
use darner_service::clock::now_seconds;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::TcpConnection;
use darner_service_settings::Settings;
use parking_lot::{Mutex, RwLock};
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

pub mod admin;
mod admission;
mod caller;
mod cluster_key;
mod connections;
mod connector;
mod files;
pub mod issued;
mod join;
pub mod listener;
pub mod local;
mod material;
mod metrics;
pub mod peer;
mod read_ahead;
pub mod relay;
mod renewal;
pub mod signer;
mod source;
mod stored;
mod stream;
#[cfg(test)]
mod tests;
mod tls;

pub use admission::PublishedAuthorities;
pub use cluster_key::{ClusterKey, ClusterKeyStore};
pub use connector::{ConnectError, Connector};
pub use join::JoinError;
pub use join::is_refusal;
pub use material::{KeyMaterial, MaterialError, new_key, request};
pub use metrics::{IdentityMetrics, PeerRefusal};
pub use peer::{Peer, PeerRole};
pub use source::{CertificateSource, DEPENDENT_PARTS, HEALTH_PART};
pub use stream::{PeerCaller, PeerStream, TlsSessionId};
pub use tls::{AcceptedCallers, Protocol};

use connections::{ConnectionEntry, OpenConnections};
use read_ahead::ReadAhead;

/// How often connections are checked for expired certificates.
const SWEEP: Duration = Duration::from_secs(5);

/// One role's identity. Clones share it.
#[derive(Debug, Clone)]
pub struct ProcessIdentity {
    /// `None` in plain text.
    inner: Option<Arc<TlsIdentity>>,
}

#[derive(Debug)]
struct TlsIdentity {
    provider: Arc<CryptoProvider>,
    current: RwLock<IdentityState>,
    /// Why the last attempt to replace a missing, invalid or refused certificate has failed, and
    /// what to do.
    problem: Mutex<Option<String>>,
    /// The authorities come from a file; those that the manager names are ignored.
    authorities_from_file: bool,
    /// Notified when the trust changes, so that it is written to disk.
    changed: Notify,
    /// Notified when the manager refuses the certificate.
    certificate_refused: Notify,
    connections: OpenConnections,
    metrics: IdentityMetrics,
}

#[derive(Debug, Clone, Default)]
struct IdentityState {
    trust: Arc<Trust>,
    /// `None` until the first certificate is there.
    active: Option<Arc<ActiveCredentials>>,
}

/// The key and certificate in use, and the TLS configurations made from them.
#[derive(Debug)]
struct ActiveCredentials {
    material: KeyMaterial,
    grpc: Arc<ServerConfig>,
    joining: Arc<ServerConfig>,
    http1: Arc<ServerConfig>,
    any_http: Arc<ServerConfig>,
    client_grpc: Arc<ClientConfig>,
    client_http1: Arc<ClientConfig>,
    client_any_http: Arc<ClientConfig>,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Key, certificate or authorities cannot be used.
    #[error(
        "the key or certificate in {origin} cannot be used, and this process does not fall back to plain text"
    )]
    Material {
        /// The setting or file.
        origin: String,
        #[source]
        source: MaterialError,
    },
    /// The certificate names another node or role.
    #[error(
        "the certificate in {origin} belongs to {role} {id}, but this is {my_role} {me}. If this host was renamed, set [node] id = \"{id}\" to keep its old name, or remove that file and join again with a token"
    )]
    Another {
        /// The setting or file.
        origin: String,
        /// The role in the certificate.
        role: PeerRole,
        /// The node id in the certificate.
        id: HostId,
        /// The role in the settings.
        my_role: PeerRole,
        /// The node id in the settings.
        me: HostId,
    },
    #[error("the manager issued no certificate to this process")]
    Join(#[source] JoinError),
    /// The stored certificate is not valid now, and joining again has failed.
    #[error("the certificate of this process {validity}, and joining again has failed")]
    OutsideValidity {
        validity: String,
        #[source]
        source: Box<Self>,
    },
    /// The authority in this process issued no certificate.
    #[error("no certificate was issued")]
    Issue(#[source] issued::IssueError),
    /// No source of certificates is configured.
    #[error(
        "this process has no certificate and no way to get one: set [identity] token_file to a join token (`darner manager token create`) and [manager] address, or [identity] certificate, key and ca, or [identity] cluster_key_file, or [identity] insecure = true for plain text"
    )]
    None,
}

impl ProcessIdentity {
    /// Plain text: peers are not authenticated.
    pub fn insecure(metrics: &IdentityMetrics) -> Self {
        metrics.insecure();
        Self { inner: None }
    }

    /// Opens the identity of `role` that `settings` describe, as [`CertificateSource::wait`] does.
    ///
    /// # Errors
    /// No certificate can be had.
    pub async fn open(
        settings: &Settings,
        role: impl Into<PeerRole>,
        metrics: &IdentityMetrics,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, IdentityError> {
        let source = CertificateSource::new(settings, role, None)?;
        source.wait(metrics, shutdown).await
    }

    /// Checks that [`ProcessIdentity::open`] would find what it needs on this machine, without
    /// contacting the manager or changing anything.
    ///
    /// # Errors
    /// The error that [`ProcessIdentity::open`] would fail with.
    pub fn check(settings: &Settings, role: impl Into<PeerRole>) -> Result<(), IdentityError> {
        if settings.identity.has_cluster_key() {
            return Ok(());
        }
        CertificateSource::new(settings, role, None)?.check()
    }

    fn without_certificate(authorities_from_file: bool, metrics: &IdentityMetrics) -> Self {
        Self {
            inner: Some(Arc::new(TlsIdentity {
                provider: Arc::new(tls::provider()),
                current: RwLock::default(),
                problem: Mutex::default(),
                authorities_from_file,
                changed: Notify::new(),
                certificate_refused: Notify::new(),
                connections: OpenConnections::default(),
                metrics: metrics.clone(),
            })),
        }
    }

    /// Switches to this certificate and these authorities. Revocations stay in force.
    fn install(&self, material: KeyMaterial, trust: Trust) -> Result<(), MaterialError> {
        let Some(inner) = &self.inner else {
            return Ok(());
        };
        inner.replace(Some(material), |held| Trust {
            revoked: held.revoked.clone(),
            ..trust
        })?;
        self.set_problem(None);
        Ok(())
    }

    /// Why this process has no certificate that its cluster accepts, and what to do about it.
    pub fn problem(&self) -> Option<String> {
        self.inner.as_ref()?.problem.lock().clone()
    }

    fn set_problem(&self, problem: Option<String>) {
        if let Some(inner) = &self.inner {
            *inner.problem.lock() = problem;
        }
    }

    /// What the certificate in use says.
    fn own(&self) -> Option<Peer> {
        Some(self.inner.as_ref()?.active()?.material.peer.clone())
    }

    /// Whether connections are encrypted and callers authenticated.
    pub fn is_secure(&self) -> bool {
        self.inner.is_some()
    }

    /// Whether the certificate is within its validity period.
    fn is_within_validity(&self) -> bool {
        self.own()
            .is_some_and(|held| held.is_within_validity(now_seconds()))
    }

    /// The scheme of URLs between processes: `https` or `http`.
    pub fn scheme(&self) -> &'static str {
        if self.is_secure() { "https" } else { "http" }
    }

    /// Applies the authorities and revocations that the manager sends, and closes connections that
    /// they no longer allow.
    pub fn update_trust(&self, trust: &Trust) {
        let Some(inner) = &self.inner else { return };
        let keeps_authorities = inner.authorities_from_file || trust.authorities.is_empty();
        let wanted = |held: &Trust| Trust {
            authorities: if keeps_authorities { held } else { trust }
                .authorities
                .clone(),
            revoked: trust.revoked.clone(),
        };
        let held = inner.trust();
        if wanted(&held) == *held {
            return;
        }
        let authorities = wanted(&held).authorities.len();
        match inner.replace(None, wanted) {
            Ok(ended) => {
                let revoked = trust.revoked.len();
                tracing::info!(
                    authorities,
                    revoked,
                    ended,
                    "trusted CAs and revocations updated"
                );
            }
            Err(error) => {
                tracing::error!(%error, "the CA certificates that the manager sent cannot be used")
            }
        }
    }

    /// Renews the certificate now, because the manager refused it ([`is_refusal`]).
    pub fn certificate_refused(&self) {
        if let Some(inner) = &self.inner {
            inner.certificate_refused.notify_one();
        }
    }

    /// A connector that accepts only peers with one of `roles`.
    pub fn connector(&self, protocol: Protocol, roles: &'static [PeerRole]) -> Connector {
        Connector::new(self.clone(), protocol, roles)
    }

    /// Accepts a connection: does the handshake, and checks that the peer is trusted and has one of
    /// `roles`.
    ///
    /// # Errors
    /// Why the connection was refused. The metrics have counted it.
    pub async fn accept(
        &self,
        tcp: TcpConnection,
        protocol: Protocol,
        callers: AcceptedCallers,
        roles: &[PeerRole],
    ) -> Result<PeerStream, PeerRefusal> {
        let Some(inner) = &self.inner else {
            return Ok(PeerStream::Plain(tcp));
        };
        let from = tcp.peer_addr().ok();
        let accepted = inner.accept(tcp, protocol, callers, roles).await;
        accepted.inspect_err(|refused| {
            inner.metrics.refused(*refused);
            tracing::debug!(?from, reason = %refused, "connection refused");
        })
    }

    /// Closes connections whose certificates expire or are revoked, until the process drains.
    async fn close_untrusted(&self, shutdown: &ProcessShutdown) {
        let Some(inner) = &self.inner else { return };
        loop {
            tokio::select! {
                () = darner_service::beat::sleep_within(SWEEP) => inner.sweep(),
                () = shutdown.draining() => return,
            };
        }
    }
}

impl ActiveCredentials {
    fn new(
        material: KeyMaterial,
        trust: &Trust,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, MaterialError> {
        let roots = Arc::new(material::roots(trust)?);
        material.check(&roots, provider)?;
        let key = &material.certified;
        let server = |protocol, callers| tls::server(key, &roots, protocol, callers, provider);
        let client = |protocol| tls::client(key, &roots, protocol, provider);
        Ok(Self {
            grpc: server(Protocol::Grpc, AcceptedCallers::Known)?,
            joining: server(Protocol::Grpc, AcceptedCallers::Joining)?,
            http1: server(Protocol::Http1, AcceptedCallers::Known)?,
            any_http: server(Protocol::AnyHttp, AcceptedCallers::Known)?,
            client_any_http: client(Protocol::AnyHttp)?,
            client_grpc: client(Protocol::Grpc)?,
            client_http1: client(Protocol::Http1)?,
            material,
        })
    }
}

impl TlsIdentity {
    fn active(&self) -> Option<Arc<ActiveCredentials>> {
        self.current.read().active.clone()
    }

    fn trust(&self) -> Arc<Trust> {
        self.current.read().trust.clone()
    }

    /// Switches to another trust, and to `material` if there is any. On an error the previous ones
    /// stay in use. Returns how many connections were closed.
    fn replace(
        &self,
        material: Option<KeyMaterial>,
        trust: impl FnOnce(&Trust) -> Trust,
    ) -> Result<usize, MaterialError> {
        let mut current = self.current.write();
        let trust = Arc::new(trust(&current.trust));
        let material = material.or_else(|| Some(current.active.as_ref()?.material.clone()));
        let active = material.map(|it| ActiveCredentials::new(it, &trust, &self.provider));
        let active = active.transpose()?.map(Arc::new);
        if let Some(active) = &active {
            self.metrics.holds(&active.material.peer);
        }
        // The first authorities are from the disk, or have just been written.
        if current.active.is_some() {
            self.changed.notify_one();
        }
        *current = IdentityState { trust, active };
        drop(current);
        Ok(self.sweep())
    }

    fn sweep(&self) -> usize {
        self.connections
            .close_untrusted(&self.trust(), now_seconds())
    }

    async fn accept(
        &self,
        tcp: TcpConnection,
        protocol: Protocol,
        callers: AcceptedCallers,
        roles: &[PeerRole],
    ) -> Result<PeerStream, PeerRefusal> {
        let current = self.active().ok_or(PeerRefusal::Handshake)?;
        let config = match (protocol, callers) {
            (Protocol::Grpc, AcceptedCallers::Known) => &current.grpc,
            (Protocol::Grpc, AcceptedCallers::Joining) => &current.joining,
            (Protocol::Http1, _) => &current.http1,
            (Protocol::AnyHttp, _) => &current.any_http,
        };
        let handshake = TlsAcceptor::from(config.clone()).accept(ReadAhead::new(tcp));
        let tls = timeout(timeouts::HANDSHAKE, handshake)
            .await
            .map_err(|_| PeerRefusal::Timeout)?
            .map_err(|error| {
                tracing::debug!(%error, "TLS handshake failed");
                PeerRefusal::Handshake
            })?;
        let certificate = tls.get_ref().1.peer_certificates();
        let certificate = certificate.and_then(|chain| chain.first()).cloned();
        let Some(certificate) = certificate else {
            return match callers {
                AcceptedCallers::Joining => Ok(PeerStream::secured(tls.into(), None, None)),
                AcceptedCallers::Known => Err(PeerRefusal::Handshake),
            };
        };
        match self.authorize(&certificate, roles) {
            Ok((peer, entry)) => Ok(PeerStream::secured(tls.into(), Some(peer), Some(entry))),
            // On a listener that also serves joining hosts, a revoked peer may join again, and gets
            // an error that says why other requests are refused.
            Err(PeerRefusal::Revoked) if callers == AcceptedCallers::Joining => {
                self.metrics.refused(PeerRefusal::Revoked);
                Ok(PeerStream::secured(tls.into(), None, None))
            }
            Err(refused) => Err(refused),
        }
    }

    /// Checks the role and revocation of a peer. The certificate may come from a resumed session,
    /// so the handshake alone does not tell whether it is still trusted.
    fn authorize(
        &self,
        certificate: &[u8],
        roles: &[PeerRole],
    ) -> Result<(Peer, ConnectionEntry), PeerRefusal> {
        let peer = Peer::of(certificate).map_err(|_| PeerRefusal::Name)?;
        if !roles.contains(&peer.role) {
            return Err(PeerRefusal::Role);
        }
        let entry = self.connections.add(&peer);
        // Checked after adding it: a revocation that arrives in between is seen either here or by
        // `close_untrusted`.
        if connections::is_trusted(&peer, &self.trust(), now_seconds()) {
            Ok((peer, entry))
        } else {
            Err(PeerRefusal::Revoked)
        }
    }
}

/// Refuses a certificate of another node or role: peers would take this process for that one.
fn check_owner(
    origin: &Path,
    peer: &Peer,
    role: PeerRole,
    me: &HostId,
) -> Result<(), IdentityError> {
    if peer.id == *me && peer.role == role {
        return Ok(());
    }
    Err(IdentityError::Another {
        origin: origin.display().to_string(),
        role: peer.role,
        id: peer.id.clone(),
        my_role: role,
        me: me.clone(),
    })
}

/// The server name under which rustls stores sessions to resume. It is not sent, and not compared
/// with the certificate.
fn session_name(authority: &str) -> rustls::pki_types::ServerName<'static> {
    let letter = |letter: char| {
        if letter.is_ascii_alphanumeric() {
            letter
        } else {
            '-'
        }
    };
    let label: String = authority.chars().take(60).map(letter).collect();
    let name = format!("p{label}p");
    let unspecified = std::net::IpAddr::from([0, 0, 0, 0]);
    rustls::pki_types::ServerName::try_from(name)
        .unwrap_or(rustls::pki_types::ServerName::IpAddress(unspecified.into()))
}

/// Logs the warning that every process gives at its start in plain text.
pub fn warn_insecure() {
    tracing::warn!(
        "INSECURE: [identity] insecure = true: processes talk in plain text and are not authenticated; any host that reaches a port can act as a member"
    );
}
