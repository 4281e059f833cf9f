//! Certificates from an [`Issuer`]: renewed after a third of their validity, or when the manager
//! refuses them.

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::trust::Trust;
use darner_service::clock::now_seconds;
use darner_service::replace::replace;
use darner_service::shutdown::ProcessShutdown;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::time::Instant;

use super::material::{KeyMaterial, MaterialError};
use super::peer::{self, Peer};
use super::{IdentityError, IdentityMetrics, ProcessIdentity, renewal, tls};

/// The manager may still refuse connections made with the previous certificate for this long after
/// a renewal; that is no reason to renew again.
const OLD_CONNECTIONS: Duration = Duration::from_secs(60);

/// A new certificate, with the authorities to trust.
#[derive(Debug, Clone)]
pub struct IssuedChain {
    /// The certificate, followed by cross-signed authorities for hosts that trust an older one;
    /// DER.
    pub chain: Vec<Bytes>,
    /// Every trusted authority, DER.
    pub authorities: Vec<Bytes>,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct IssueError {
    pub message: String,
}

pub type IssueFuture<'a> =
    Pin<Box<dyn Future<Output = Result<IssuedChain, IssueError>> + Send + 'a>>;

/// An issuer of certificates: the manager over the network, the manager in this process, or the
/// cluster key.
pub trait Issuer: fmt::Debug + Send + Sync + 'static {
    /// Issues a certificate for the key in `request` (PKCS #10, DER). The issuer decides which node
    /// and role it names.
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_>;
}

/// The files in which a process keeps its certificate over restarts.
#[derive(Debug, Clone)]
pub(super) struct IdentityPaths {
    /// Key and certificate chain, PEM, in one file, so that they always match.
    pub(super) own: PathBuf,
    /// Trusted authorities, PEM.
    pub(super) authorities: PathBuf,
}

/// A new certificate with its key, ready to use and as PEM.
pub(super) struct NewCertificate {
    pub(super) material: KeyMaterial,
    pub(super) trust: Trust,
    pub(super) pem: String,
}

impl ProcessIdentity {
    /// An identity issued by `issuer` in this process and not stored on disk.
    ///
    /// # Errors
    /// No certificate was issued.
    pub async fn issued(
        issuer: Arc<dyn Issuer>,
        metrics: &IdentityMetrics,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, IdentityError> {
        let identity = Self::without_certificate(false, metrics);
        identity.take_from(issuer, shutdown).await?;
        Ok(identity)
    }

    /// Gets the first certificate from `issuer`, and renews it from then on.
    pub(super) async fn take_from(
        &self,
        issuer: Arc<dyn Issuer>,
        shutdown: &ProcessShutdown,
    ) -> Result<(), IdentityError> {
        let obtained = obtain(issuer.as_ref())
            .await
            .map_err(IdentityError::Issue)?;
        self.install(obtained.material, obtained.trust)
            .map_err(|source| IdentityError::Material {
                origin: "this process".to_owned(),
                source,
            })?;
        self.maintain(issuer, None, shutdown);
        Ok(())
    }

    /// Renews the certificate, writes it and the authorities to `files`, and closes untrusted
    /// connections, until the process drains.
    pub(super) fn maintain(
        &self,
        issuer: Arc<dyn Issuer>,
        files: Option<IdentityPaths>,
        shutdown: &ProcessShutdown,
    ) {
        let (identity, task_shutdown) = (self.clone(), shutdown.clone());
        shutdown.spawn(async move {
            let renewing = identity.renew(issuer.as_ref(), files.as_ref());
            tokio::select! {
                () = renewing => {}
                () = identity.close_untrusted(&task_shutdown) => {}
                () = identity.store_authorities(files.as_ref()) => {}
            }
        });
    }

    async fn renew(&self, issuer: &dyn Issuer, files: Option<&IdentityPaths>) {
        let Some(inner) = &self.inner else { return };
        let (mut last_error, mut renewed) = (String::new(), None);
        while let Some(held) = self.own() {
            let is_refused = tokio::select! {
                () = renewal::due(&held, now_seconds) => false,
                () = inner.certificate_refused.notified() => true,
            };
            if is_refused && renewed.is_some_and(|at: Instant| at.elapsed() < OLD_CONNECTIONS) {
                continue;
            }
            let outcome = match obtain(issuer).await {
                Ok(obtained) => self.use_certificate(obtained, &held, files).await,
                Err(error) => Err(error.to_string()),
            };
            match outcome {
                Ok(()) => {
                    if is_refused {
                        // The manager keeps treating these connections as unauthenticated.
                        inner.connections.close_role(peer::PeerRole::Manager);
                    }
                    let role = held.role;
                    inner.metrics.renewed(role);
                    tracing::info!(%role, id = %held.id, "certificate renewed");
                    last_error.clear();
                    renewed = Some(Instant::now());
                }
                Err(error) => {
                    self.set_problem(match held.validity_fault(now_seconds()) {
                        Some(fault) => {
                            Some(format!("the certificate of this process {fault}: {error}"))
                        }
                        None => is_refused.then(|| error.clone()),
                    });
                    if error != last_error {
                        let until = humantime::format_rfc3339_seconds(held.expiry());
                        tracing::warn!(role = %held.role, error, %until, "the certificate could not be renewed; retrying");
                        last_error = error;
                    }
                    renewal::pause_after_failure(&held, is_refused, now_seconds).await;
                }
            }
        }
    }

    async fn use_certificate(
        &self,
        obtained: NewCertificate,
        held: &Peer,
        files: Option<&IdentityPaths>,
    ) -> Result<(), String> {
        let peer = &obtained.material.peer;
        if (&peer.id, peer.role) != (&held.id, held.role) {
            return Err(format!("it belongs to {} {}", peer.role, peer.id));
        }
        let taken = self.install(obtained.material, obtained.trust);
        taken.map_err(|error| darner_service::telemetry::with_causes(&error).to_string())?;
        match files {
            Some(files) => write(files.own.clone(), obtained.pem).await,
            None => Ok(()),
        }
    }

    /// Writes the trusted authorities to disk when they change.
    async fn store_authorities(&self, files: Option<&IdentityPaths>) {
        let Some(inner) = &self.inner else { return };
        loop {
            inner.changed.notified().await;
            let Some(files) = files else { continue };
            let pem = pem_of(&inner.trust().authorities);
            if let Err(error) = write(files.authorities.clone(), pem).await {
                let path = files.authorities.display();
                tracing::warn!(%path, error, "the trusted CA certificates could not be written");
            }
        }
    }
}

/// Requests a certificate for a new key, and checks it.
pub(super) async fn obtain(issuer: &dyn Issuer) -> Result<NewCertificate, IssueError> {
    let (key, request) = super::request().map_err(|error| unusable(&error))?;
    let issued = issuer.issue(request).await?;
    finish(&key, issued).map_err(|error| unusable(&error))
}

/// Combines the key and its certificate, which must be signed by an authority that came with it.
pub(super) fn finish(
    key: &rcgen::KeyPair,
    issued: IssuedChain,
) -> Result<NewCertificate, MaterialError> {
    let provider = tls::provider();
    let chain = issued.chain.iter();
    let chain = chain
        .map(|der| CertificateDer::from(der.to_vec()))
        .collect();
    let der = PrivateKeyDer::try_from(key.serialize_der()).map_err(|why| MaterialError::Part {
        what: "key",
        why: format!("cannot be used: {why}"),
    })?;
    let material = KeyMaterial::new(chain, der, &provider)?;
    let trust = Trust {
        authorities: issued.authorities,
        ..Trust::default()
    };
    material.check(&super::material::roots(&trust)?, &provider)?;
    Ok(NewCertificate {
        material,
        trust,
        pem: format!("{}{}", key.serialize_pem(), pem_of(&issued.chain)),
    })
}

fn unusable(error: &MaterialError) -> IssueError {
    IssueError {
        message: darner_service::telemetry::with_causes(error).to_string(),
    }
}

/// Certificates as PEM (RFC 7468).
pub fn pem_of(certificates: &[Bytes]) -> String {
    let pem = |der: &Bytes| {
        let block = base64(der);
        format!("-----BEGIN CERTIFICATE-----\n{block}-----END CERTIFICATE-----\n")
    };
    certificates.iter().map(pem).collect()
}

/// Base64 in lines of 64 (RFC 4648, section 4).
fn base64(der: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for (index, three) in der.chunks(3).enumerate() {
        let byte = |at: usize| u32::from(three.get(at).copied().unwrap_or(0));
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        for position in 0..4 {
            let letter = ALPHABET[(bits >> (18 - 6 * position) & 63) as usize];
            text.push(if position <= three.len() {
                char::from(letter)
            } else {
                '='
            });
        }
        if index % 16 == 15 {
            text.push('\n');
        }
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

pub(super) async fn write(path: PathBuf, text: String) -> Result<(), String> {
    let written = tokio::task::spawn_blocking(move || replace(&path, text.as_bytes())).await;
    match written {
        Ok(written) => written.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_pem_is_readable_by_other_parsers() {
        for length in [1, 2, 3, 47, 48, 49, 400] {
            let der = Bytes::from(vec![7; length]);
            let pem = pem_of(&[der.clone(), der.clone()]);
            let read = super::super::material::certificates_of("test", &pem).unwrap();
            assert_eq!(read.len(), 2);
            assert_eq!(read[0].as_ref(), &der[..]);
        }
    }
}
