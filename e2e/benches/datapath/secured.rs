//! TLS clients that act as cluster members, with the certificate of one of the cluster's processes.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use darner_e2e::peers::test_member::AcceptAnyCertificate;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::load::BUFFER;

/// A member's TLS client configuration.
#[derive(Debug, Clone)]
pub(crate) struct Member(Arc<ClientConfig>);

impl Member {
    /// Loads the key and certificate chain from a PEM file.
    pub(crate) fn of(pem: &Path) -> Result<Self> {
        let chain = CertificateDer::pem_file_iter(pem)?.collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_file(pem)?;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        // The cipher suite that Darner's processes use with each other.
        let suite = rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
        let provider = rustls::crypto::CryptoProvider {
            cipher_suites: vec![suite],
            ..provider
        };
        let mut config = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
            .with_client_auth_cert(chain, key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.enable_sni = false;
        Ok(Self(config.into()))
    }

    pub(crate) fn connect(&self, tcp: TcpStream) -> Result<Secured> {
        let name = ServerName::try_from("anyone").context("a name")?;
        let mut tls = ClientConnection::new(self.0.clone(), name)?;
        tls.set_buffer_limit(Some(BUFFER));
        let tcp = BufferedBenchSocket(BufReader::with_capacity(BUFFER, tcp));
        Ok(StreamOwned::new(tls, tcp))
    }
}

pub(crate) type Secured = StreamOwned<ClientConnection, BufferedBenchSocket>;

/// A socket with a large read buffer, since rustls reads in small chunks.
#[derive(Debug)]
pub(crate) struct BufferedBenchSocket(BufReader<TcpStream>);

impl Read for BufferedBenchSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for BufferedBenchSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.get_mut().flush()
    }
}
