//! TLS for clients on this machine. The machine makes its own certificate authority, which name
//! constraints limit to its own addresses, and the container runtimes here are set up to trust it
//! ([`AUTHORITY`]).
//!
//! Runtimes keep a copy of the CA certificate, which stays good as long as the key does. So an
//! unusable certificate is signed again with the same key, and only a damaged key is replaced.
//!
//! The cluster's own TLS does not use this authority.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darner_proto::timeouts;
use darner_service::clock::system_time;
use darner_service::replace::replace;
use darner_service::tcp::TcpConnection;
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, SanType,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::read_ahead::ReadAhead;
use super::{PeerStream, Protocol, tls};

/// The directory for key and certificate, in the data directory.
pub const DIRECTORY: &str = "registry-tls";
/// The file with the CA certificate, PEM, which runtimes are given.
pub const AUTHORITY: &str = "authority.pem";
/// Key and certificate in one file, so that they always match.
const KEY: &str = "authority.key";
/// The certificate of a CA that expires sooner is signed again.
const MIN_AUTHORITY_REMAINING: Duration = Duration::from_secs(30 * DAY);
/// Validity of a certificate, and how long ago it begins, in case the clock is set back.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(7 * DAY);
/// A certificate is replaced at this age.
const RENEW_AFTER: Duration = Duration::from_secs(DAY);
const DAY: u64 = 24 * 3600;
const NAME: &str = "localhost";
/// Linux connects this address to 127.0.0.1. Docker's classic image store verifies a mirror at no
/// other local address.
const UNSPECIFIED: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The TLS server for clients on this machine. Clones share it.
#[derive(Clone)]
pub struct LocalTlsServer(Arc<LocalAuthority>);

struct LocalAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// In PEM form.
    certificate: String,
    addresses: Vec<IpAddr>,
    cached: Mutex<(SystemTime, Arc<ServerConfig>)>,
}

/// What can be used of the stored authority.
enum StoredAuthority {
    Missing,
    Damaged,
    /// The certificate is damaged, is not valid yet, or expires soon.
    KeyOnly(Box<KeyPair>),
    /// With the text of its file.
    Whole(Box<Issuer<'static, KeyPair>>, String),
}

/// Why there is no certificate for clients on this machine.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error("{path} cannot be read")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The authority is limited to other addresses.
    #[error(
        "the CA in {path} does not permit {address}, on which the mirror listens; remove it to get a new one, and run `darner setup` so that the runtimes trust that"
    )]
    Elsewhere {
        /// The authority.
        path: PathBuf,
        /// The address that is listened on.
        address: IpAddr,
    },
    #[error("cannot create a certificate")]
    Make(#[from] rcgen::Error),
    #[error("the new certificate cannot be used for TLS")]
    Tls(#[from] rustls::Error),
}

impl std::fmt::Debug for LocalTlsServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Local").field(&self.0.addresses).finish()
    }
}

impl LocalTlsServer {
    /// Opens the authority in `directory`, for loopback and the address that is listened on. What
    /// is missing or unusable of it is made again.
    ///
    /// # Errors
    /// The existing authority cannot be read, or is for other addresses. It is not overwritten.
    pub fn open(directory: &Path, listen: IpAddr) -> Result<Self, LocalError> {
        let (mut addresses, now) = (addresses(listen), system_time());
        let (issuer, text) = match stored(directory, &addresses, now)? {
            StoredAuthority::Whole(issuer, text) => (*issuer, text),
            StoredAuthority::Missing => make(authority(&addresses), super::new_key()?)?,
            StoredAuthority::KeyOnly(key) => {
                tracing::warn!(directory = %directory.display(), "the CA certificate is damaged or outside its validity, and is signed again; run `darner setup` to give it to the runtimes");
                make(authority(&addresses), *key)?
            }
            StoredAuthority::Damaged => {
                tracing::error!(directory = %directory.display(), "the CA key is damaged, and is replaced; runtimes bypass the mirror until you run `darner setup`");
                make(authority(&addresses), super::new_key()?)?
            }
        };
        let certificate =
            text[text.find("-----BEGIN CERTIFICATE").unwrap_or(text.len())..].to_owned();
        // Clients refuse the whole certificate if the CA does not permit one of its addresses.
        if permits_unspecified_address(&certificate) {
            addresses.push(UNSPECIFIED);
        }
        // A node starts on a full disk too.
        if let Err(error) = save(directory, &text, &certificate) {
            tracing::warn!(directory = %directory.display(), %error, "the CA cannot be saved, so it lasts only until the next start");
        }
        let config = config(&issuer, &addresses, now)?;
        let cached = Mutex::new((now, config));
        Ok(Self(Arc::new(LocalAuthority {
            issuer,
            certificate,
            addresses,
            cached,
        })))
    }

    /// The CA certificate in PEM form.
    pub fn authority(&self) -> &str {
        &self.0.certificate
    }

    /// Checks that [`LocalTlsServer::open`] would succeed, without writing anything.
    ///
    /// # Errors
    /// The existing authority cannot be used.
    pub fn check(directory: &Path, listen: IpAddr) -> Result<(), LocalError> {
        stored(directory, &addresses(listen), system_time()).map(drop)
    }

    /// Does the TLS handshake with a client, which is not authenticated.
    ///
    /// # Errors
    /// The handshake fails or times out.
    pub async fn accept(&self, tcp: TcpConnection) -> io::Result<PeerStream> {
        let config = self.config(system_time()).map_err(io::Error::other)?;
        let handshake = TlsAcceptor::from(config).accept(ReadAhead::new(tcp));
        let tls = timeout(timeouts::HANDSHAKE, handshake).await;
        let tls = tls.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        Ok(PeerStream::secured(tls.into(), None, None))
    }

    /// The TLS configuration, with a new certificate if the last one is older than [`RENEW_AFTER`].
    fn config(&self, now: SystemTime) -> Result<Arc<ServerConfig>, LocalError> {
        let mut cached = self.0.cached.lock();
        // `duration_since` fails if the clock was set back.
        let is_new = now
            .duration_since(cached.0)
            .is_ok_and(|age| age < RENEW_AFTER);
        if !is_new {
            *cached = (now, config(&self.0.issuer, &self.0.addresses, now)?);
        }
        Ok(cached.1.clone())
    }
}

/// Whether a mirror with this CA certificate, in PEM form, can be verified at `0.0.0.0`.
pub fn permits_unspecified_address(authority: &str) -> bool {
    let Ok(der) = CertificateDer::from_pem_slice(authority.as_bytes()) else {
        return false;
    };
    X509Certificate::from_der(&der).is_ok_and(|(_, parsed)| permits(&parsed, UNSPECIFIED))
}

/// The addresses that the authority has to permit.
fn addresses(listen: IpAddr) -> Vec<IpAddr> {
    let mut addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    if !listen.is_unspecified() && !addresses.contains(&listen) {
        addresses.push(listen);
    }
    addresses
}

fn stored(
    directory: &Path,
    addresses: &[IpAddr],
    now: SystemTime,
) -> Result<StoredAuthority, LocalError> {
    let path = directory.join(KEY);
    let text = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(StoredAuthority::Missing);
        }
        Err(source) => return Err(LocalError::File { path, source }),
    };
    let Ok(key) = KeyPair::from_pem(&text) else {
        return Ok(StoredAuthority::Damaged);
    };
    let der = CertificateDer::from_pem_slice(text.as_bytes()).unwrap_or(Vec::new().into());
    let parsed = X509Certificate::from_der(&der).ok();
    let Some((_, certificate)) =
        parsed.filter(|(_, certificate)| is_usable(certificate, &key, now))
    else {
        return Ok(StoredAuthority::KeyOnly(Box::new(key)));
    };
    for address in addresses {
        if !permits(&certificate, *address) {
            let address = *address;
            return Err(LocalError::Elsewhere { path, address });
        }
    }
    let issuer = Issuer::from_ca_cert_der(&der, key)?;
    Ok(StoredAuthority::Whole(Box::new(issuer), text))
}

fn is_usable(authority: &X509Certificate<'_>, key: &KeyPair, now: SystemTime) -> bool {
    let validity = authority.validity();
    authority.verify_signature(None).is_ok()
        && *authority.public_key().subject_public_key.data == *key.public_key_raw()
        && validity.not_before.to_datetime() <= now
        && validity.not_after.to_datetime() >= now + MIN_AUTHORITY_REMAINING
}

fn permits(authority: &X509Certificate<'_>, address: IpAddr) -> bool {
    let octets = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let constraints = authority.name_constraints().ok().flatten();
    let subtrees = constraints.and_then(|found| found.value.permitted_subtrees.as_ref());
    subtrees.into_iter().flatten().any(|subtree| {
        let GeneralName::IPAddress(block) = subtree.base else {
            return false;
        };
        let (network, mask) = block.split_at(block.len() / 2);
        let masked = octets.iter().zip(mask).map(|(octet, mask)| octet & mask);
        network.len() == octets.len() && masked.eq(network.iter().copied())
    })
}

/// Also returns the text of its file.
fn make(
    params: CertificateParams,
    key: KeyPair,
) -> Result<(Issuer<'static, KeyPair>, String), LocalError> {
    let text = format!("{}{}", key.serialize_pem(), params.self_signed(&key)?.pem());
    Ok((Issuer::new(params, key), text))
}

fn save(directory: &Path, with_key: &str, certificate: &str) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    for (path, text) in [
        (directory.join(KEY), with_key),
        (directory.join(AUTHORITY), certificate),
    ] {
        if !fs::read(&path).is_ok_and(|existing| existing == text.as_bytes()) {
            replace(&path, text.as_bytes())?;
        }
    }
    Ok(())
}

/// Always valid: runtimes are set up only once, and the clock may be wrong when the authority is
/// made.
fn authority(addresses: &[IpAddr]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 1, 1);
    params.distinguished_name = DistinguishedName::new();
    let name = "Darner mirror on this machine";
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let mut permitted = vec![
        GeneralSubtree::DnsName(NAME.to_owned()),
        GeneralSubtree::IpAddress(CidrSubnet::V4([127, 0, 0, 0], [255, 0, 0, 0])),
    ];
    // 127.0.0.0/8 is permitted already.
    let others = addresses
        .iter()
        .filter(|address| !(address.is_ipv4() && address.is_loopback()))
        .chain([&UNSPECIFIED]);
    permitted.extend(others.map(|address| {
        GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(*address, bits(*address)))
    }));
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: permitted,
        excluded_subtrees: Vec::new(),
    });
    params
}

fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn config(
    issuer: &Issuer<'static, KeyPair>,
    addresses: &[IpAddr],
    now: SystemTime,
) -> Result<Arc<ServerConfig>, LocalError> {
    let key = super::new_key()?;
    let mut params = CertificateParams::default();
    params.not_before = (now - CERTIFICATE_LIFETIME).into();
    params.not_after = (now + CERTIFICATE_LIFETIME).into();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, "Darner mirror");
    params.subject_alt_names = vec![SanType::DnsName(NAME.try_into()?)];
    let named = addresses.iter().map(|address| SanType::IpAddress(*address));
    params.subject_alt_names.extend(named);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let leaf = params.signed_by(&key, issuer)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    Ok(tls::server_without_client_certificates(
        leaf.der().clone(),
        key,
        Protocol::Http1,
    )?)
}

#[cfg(test)]
mod tests;
