//! TLS of the API: a certificate and a key from files, which are read again when they change. The
//! certificates that members use are separate ([`darner_service_identity`]).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_service::pem::{self, PemError};
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service::text_file::TextFileError;
use darner_service_identity::listener::{Listener, ListenerConnection};
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// How often the files are checked. They are renewed days before the old certificate expires.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Queue of accepted connections for the HTTP server.
const ACCEPTED: usize = 16;

/// The paths of the certificate and its key.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// The chain, PEM.
    pub certificate: PathBuf,
    /// The key, PEM.
    pub key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path} {source}")]
    Read {
        path: PathBuf,
        #[source]
        source: TextFileError,
    },
    /// A file has other content, or certificate and key do not match.
    #[error("{path} {source}")]
    Pem {
        path: PathBuf,
        #[source]
        source: PemError,
    },
    #[error("TLS cannot be set up")]
    Tls(#[source] rustls::Error),
}

/// The current certificate for new connections.
#[derive(Debug)]
struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let current = self.0.read();
        Some(current.clone())
    }
}

#[derive(Debug)]
pub struct TlsListener {
    address: SocketAddr,
    taken: mpsc::Receiver<(TlsStream<ListenerConnection>, SocketAddr)>,
}

/// The TLS settings, which follow the files.
#[derive(Debug, Clone)]
pub struct Tls {
    files: TlsFiles,
    held: PemTexts,
    current: Arc<CurrentCertificate>,
    config: Arc<ServerConfig>,
}

/// The content of both files as last read.
type PemTexts = [String; 2];

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// Why the files cannot be used.
    pub fn open(files: TlsFiles) -> Result<Self, TlsError> {
        let held = read(&files)?;
        let current = Arc::new(CurrentCertificate(RwLock::new(parse(&files, &held)?)));
        let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Tls)?;
        let mut config = config
            .with_no_client_auth()
            .with_cert_resolver(current.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            files,
            held,
            current,
            config: Arc::new(config),
        })
    }

    /// Accepts connections from `listener` and reloads the files, until the process drains.
    pub fn listen(self, listener: Listener, shutdown: &ProcessShutdown) -> TlsListener {
        let (accepted, taken) = mpsc::channel(ACCEPTED);
        let address = listener.address();
        let acceptor = TlsAcceptor::from(self.config.clone());
        let ending = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                () = ending.draining() => {}
                () = accept(&listener, &acceptor, accepted, &ending) => {}
                () = self.follow() => {}
            }
        });
        TlsListener { address, taken }
    }

    async fn follow(mut self) {
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let files = self.files.clone();
            let Ok(found) = tokio::task::spawn_blocking(move || read(&files)).await else {
                continue;
            };
            let taken = found.and_then(|found| self.reload(found));
            let now = taken.err().map(|error| with_causes(&error).to_string());
            let now = now.unwrap_or_default();
            // A renewal replaces the files one after the other: the next check finds both.
            if !now.is_empty() && now != last_error {
                tracing::warn!(
                    error = now,
                    "the API's new certificate files cannot be used; the previous certificate stays in use"
                );
            }
            last_error = now;
        }
    }

    fn reload(&mut self, found: PemTexts) -> Result<(), TlsError> {
        if found == self.held {
            return Ok(());
        }
        let key = parse(&self.files, &found)?;
        *self.current.0.write() = key;
        self.held = found;
        tracing::info!("the API uses its new certificate");
        Ok(())
    }
}

/// Accepts connections. Handshakes run concurrently, so that a slow one blocks no other.
async fn accept(
    listener: &Listener,
    acceptor: &TlsAcceptor,
    server: mpsc::Sender<(TlsStream<ListenerConnection>, SocketAddr)>,
    shutdown: &ProcessShutdown,
) {
    loop {
        let (connection, from) = listener.next().await;
        let (acceptor, server) = (acceptor.clone(), server.clone());
        shutdown.spawn(async move {
            match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(connection)).await {
                // Sending fails only if the server has ended.
                Ok(Ok(tls)) => drop(server.send((tls, from)).await),
                Ok(Err(error)) => tracing::debug!(%from, %error, "a handshake with the API failed"),
                Err(_) => tracing::debug!(%from, "a handshake with the API took too long"),
            }
        });
    }
}

impl TlsListener {
    /// The next connection whose handshake is done.
    pub(super) async fn next(&mut self) -> (TlsStream<ListenerConnection>, SocketAddr) {
        match self.taken.recv().await {
            Some(taken) => taken,
            // The process drains, and the server stops by itself.
            None => std::future::pending().await,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }
}

fn read(files: &TlsFiles) -> Result<PemTexts, TlsError> {
    let read = |path: &PathBuf| {
        pem::read(path).map_err(|source| TlsError::Read {
            path: path.clone(),
            source,
        })
    };
    Ok([read(&files.certificate)?, read(&files.key)?])
}

fn parse(files: &TlsFiles, [certificate, key]: &PemTexts) -> Result<Arc<CertifiedKey>, TlsError> {
    let pair = pem::certified_key(certificate, key).map_err(|source| {
        let path = match source {
            PemError::NoKey | PemError::Encrypted => &files.key,
            _ => &files.certificate,
        };
        TlsError::Pem {
            path: path.clone(),
            source,
        }
    })?;
    Ok(Arc::new(pair))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertifiedKey as GeneratedKey, generate_simple_self_signed};

    use super::*;

    fn new_certified_key() -> GeneratedKey<rcgen::KeyPair> {
        generate_simple_self_signed(["localhost".to_owned()]).unwrap()
    }

    fn write(files: &TlsFiles, certificate: &str, key: &str) {
        std::fs::write(&files.certificate, certificate).unwrap();
        std::fs::write(&files.key, key).unwrap();
    }

    #[test]
    fn files_are_reloaded_only_when_certificate_and_key_match() {
        let place = tempfile::tempdir().unwrap();
        let files = TlsFiles {
            certificate: place.path().join("tls.crt"),
            key: place.path().join("tls.key"),
        };
        assert!(matches!(
            Tls::open(files.clone()),
            Err(TlsError::Read { .. })
        ));
        let (one, other) = (new_certified_key(), new_certified_key());
        let pem = |generated: &GeneratedKey<rcgen::KeyPair>| {
            (generated.cert.pem(), generated.signing_key.serialize_pem())
        };
        let ((certificate, key), (newer, newer_key)) = (pem(&one), pem(&other));
        write(&files, &key, &certificate);
        assert!(matches!(
            Tls::open(files.clone()),
            Err(TlsError::Pem { .. })
        ));
        write(&files, &certificate, &newer_key);
        let is_no_pair = |tls: Result<(), TlsError>| match tls {
            Err(TlsError::Pem { source, .. }) => matches!(source, PemError::Pair(_)),
            _ => false,
        };
        assert!(is_no_pair(Tls::open(files.clone()).map(drop)));
        write(&files, &certificate, &key);
        let mut tls = Tls::open(files.clone()).unwrap();
        let current = |tls: &Tls| tls.current.0.read().cert[0].to_vec();
        let first = current(&tls);
        // A renewal: first between its two files, then complete.
        write(&files, &newer, &key);
        let half = read(&files).unwrap();
        assert!(is_no_pair(tls.reload(half)));
        assert_eq!(current(&tls), first);
        write(&files, &newer, &newer_key);
        tls.reload(read(&files).unwrap()).unwrap();
        assert_eq!(current(&tls), other.cert.der().to_vec());
    }
}
