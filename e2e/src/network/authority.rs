//! A certificate authority for tests.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::scene::Scene;

/// Signs certificates. All files are in the scene.
#[derive(Debug)]
pub struct TestAuthority {
    issuer: Issuer<'static, KeyPair>,
    directory: PathBuf,
    file: PathBuf,
}

/// PEM files with a certificate and its key.
#[derive(Debug, Clone)]
pub struct Pair {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Pair {
    pub(crate) fn server_config(&self) -> Result<Arc<ServerConfig>> {
        let tls = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth();
        Ok(Arc::new(tls.with_single_cert(
            vec![CertificateDer::from_pem_file(&self.certificate)?],
            PrivateKeyDer::from_pem_file(&self.key)?,
        )?))
    }
}

impl TestAuthority {
    /// A new authority, which no client trusts yet.
    pub fn new(scene: &Scene, name: &str) -> Result<Self> {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        let certificate = parameters.self_signed(&key)?;
        let directory = scene.path("");
        let file = directory.join(format!("{name}.pem"));
        std::fs::write(&file, certificate.pem())?;
        Ok(Self {
            issuer: Issuer::new(parameters, key),
            directory,
            file,
        })
    }

    /// The file with its own certificate.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Issues a certificate for these host names and addresses, in files called `name`.
    pub fn certify(&self, name: &str, hosts: &[&str]) -> Result<Pair> {
        let key = KeyPair::generate()?;
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut parameters = CertificateParams::new(hosts)?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        let certificate = parameters.signed_by(&key, &self.issuer)?;
        let pair = Pair {
            certificate: self.directory.join(format!("{name}.pem")),
            key: self.directory.join(format!("{name}-key.pem")),
        };
        std::fs::write(&pair.certificate, certificate.pem())?;
        std::fs::write(&pair.key, key.serialize_pem())?;
        Ok(pair)
    }
}
