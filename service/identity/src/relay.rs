//! TLS between a relay and its sites.
//!
//! Each key gives a certificate authority of its own, which opens no port of a cluster. A site
//! names a hash of its key among its ALPN protocols, and both ends then show certificates of that
//! authority. So the key of one site cannot pose as the relay to another.
//!
//! Dates of certificates are ignored: a host with the key can issue any, and sites often have wrong
//! clocks.

#[cfg(test)]
mod tests;
mod verifier;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp::TcpConnection;
use darner_service::text_file;
use darner_service_settings::relay_keys::{self, RelayKey};
use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client};

use super::cluster_key::ClusterKey;
use super::connections::OpenConnections;
use super::read_ahead::ReadAhead;
use super::stream::CHANNEL_BINDING;
use super::{KeyMaterial, Peer, PeerStream, TlsSessionId, tls};
use verifier::KeyVerifier;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// A full link queues packets for seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
const HTTP1: &[u8] = b"http/1.1";

/// The keys in `[relay] key_file`. A site uses the first. Clones share them.
#[derive(Debug, Clone)]
pub struct RelayKeys {
    path: PathBuf,
    me: HostId,
    loaded: Arc<RwLock<LoadedKeys>>,
}

#[derive(Debug, Default)]
struct LoadedKeys {
    text: Option<Secret>,
    keys: Vec<(RelayKey, OpenConnections)>,
    problem: Option<String>,
}

impl RelayKeys {
    /// Reads the file, and again until the process drains.
    pub fn follow(path: &Path, me: HostId, shutdown: &ProcessShutdown) -> Self {
        let keys = Self {
            path: path.to_owned(),
            me,
            loaded: Arc::default(),
        };
        keys.reload();
        let (followed, ending) = (keys.clone(), shutdown.clone());
        shutdown.spawn(async move {
            loop {
                tokio::select! {
                    () = sleep(RELOAD_INTERVAL) => {}
                    () = ending.draining() => return,
                }
                let keys = followed.clone();
                // Fails only while the process ends.
                let _ = tokio::task::spawn_blocking(move || keys.reload()).await;
            }
        });
        keys
    }

    /// The sites that the file names, each once.
    pub fn names(&self) -> Vec<HostId> {
        let loaded = self.loaded.read();
        let mut names = Vec::from_iter(loaded.keys.iter().filter_map(|it| it.0.site.clone()));
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Why the file's present content is not in use.
    pub fn problem(&self) -> Option<String> {
        self.loaded.read().problem.clone()
    }

    /// Blocks.
    fn reload(&self) {
        let text = text_file::read(&self.path).map_err(|error| error.to_string());
        let mut loaded = self.loaded.write();
        let problem = text.and_then(|text| loaded.replace(text)).err().map(|why| {
            format!(
                "the earlier keys stay in use until [relay] key_file is corrected: {} {why}",
                self.path.display()
            )
        });
        if problem.is_some() && problem != loaded.problem {
            tracing::warn!(problem, "the relay's keys cannot be read");
        }
        loaded.problem = problem;
    }

    /// The relay's half of the handshake. The stream's peer has the name of its key, or else the
    /// node id that it claims. The stream fails when its key is removed.
    ///
    /// # Errors
    /// The client has none of the keys, or the connection breaks.
    pub async fn accept(&self, tcp: TcpConnection) -> io::Result<PeerStream> {
        timeout(HANDSHAKE_TIMEOUT, self.handshake(tcp)).await?
    }

    async fn handshake(&self, tcp: TcpConnection) -> io::Result<PeerStream> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(tcp)).await?;
        let key = self.named_or_first(start.client_hello().alpn().and_then(Iterator::last));
        let (certificate, verifier) = self.credentials(&key, Role::Seed)?;
        let mut config = ServerConfig::builder_with_provider(verifier.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(certificate);
        config.alpn_protocols = vec![HTTP1.to_vec()];
        config.send_tls13_tickets = 0;
        let tls = start.into_stream(Arc::new(config)).await?;
        let shown = tls
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| chain.first());
        let mut peer =
            Peer::of(shown.ok_or(io::ErrorKind::PermissionDenied)?).map_err(io::Error::other)?;
        peer.role = Role::Mirror.into();
        peer.id = key.site.unwrap_or(peer.id);
        // The key may have been removed during the handshake.
        let loaded = self.loaded.read();
        let (_, connections) = loaded
            .keys
            .iter()
            .find(|it| it.0.id == key.id)
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let entry = connections.add(&peer);
        Ok(PeerStream::secured(tls.into(), Some(peer), Some(entry)))
    }

    /// The site's half of the handshake. The caller limits its time.
    ///
    /// # Errors
    /// The server lacks the key ([`is_other_key`]), or the connection breaks.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(client::TlsStream<S>, TlsSessionId)> {
        let key = self.named_or_first(None);
        let (certificate, verifier) = self.credentials(&key, Role::Mirror)?;
        let mut config = ClientConfig::builder_with_provider(verifier.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(certificate);
        config.alpn_protocols = vec![HTTP1.to_vec(), key.id.into_bytes()];
        // An address is not sent as a server name.
        let name = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
        let tls = TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await?;
        let session = tls
            .get_ref()
            .1
            .export_keying_material([0; 32], CHANNEL_BINDING, None);
        Ok((tls, TlsSessionId(session.map_err(io::Error::other)?)))
    }

    /// To a site, a closed connection looks like a cut link, for which it waits. So an end without
    /// keys shows the certificate of a random one, and the site falls back at once.
    fn named_or_first(&self, id: Option<&[u8]>) -> RelayKey {
        let keys = &self.loaded.read().keys;
        let named = keys.iter().find(|it| Some(it.0.id.as_bytes()) == id);
        let key = named.or(keys.first());
        key.map_or_else(RelayKey::random, |it| it.0.clone())
    }

    fn credentials(
        &self,
        key: &RelayKey,
        role: Role,
    ) -> io::Result<(Arc<SingleCertAndKey>, Arc<KeyVerifier>)> {
        let provider = Arc::new(tls::provider());
        let issuer = ClusterKey::new(key.secret.clone(), role.into(), self.me.clone());
        let (private_key, certificate, authority) =
            issuer.lasting_certificate().map_err(io::Error::other)?;
        let material = KeyMaterial::new(vec![certificate], private_key, &provider)
            .map_err(io::Error::other)?;
        let verifier = KeyVerifier::new(authority, provider).map_err(io::Error::other)?;
        Ok((Arc::new(material.certified.into()), Arc::new(verifier)))
    }
}

impl LoadedKeys {
    /// Closes the connections of the keys that `text` lacks.
    fn replace(&mut self, text: String) -> Result<(), String> {
        if self.text.as_ref().is_some_and(|it| it.reveal() == text) {
            return Ok(());
        }
        let keys = relay_keys::parse(&text)?;
        let mut earlier: HashMap<_, _> = self
            .keys
            .drain(..)
            .map(|(key, open)| (key.id, open))
            .collect();
        for key in keys {
            let connections = earlier.remove(&key.id).unwrap_or_default();
            self.keys.push((key, connections));
        }
        for connections in earlier.values() {
            connections.close_role(Role::Mirror.into());
        }
        if self.text.replace(Secret::new(text)).is_some() {
            tracing::info!(
                keys = self.keys.len(),
                removed = earlier.len(),
                "the relay's keys have changed"
            );
        }
        Ok(())
    }
}

/// Whether [`RelayKeys::connect`] has failed because the server's certificate is not of this site's
/// key.
pub fn is_other_key(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}
