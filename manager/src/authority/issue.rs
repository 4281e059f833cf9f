//! Makes keys and certificates; the rules are in [`super::state`]. Of a certificate request only
//! the public key is used: the authority decides on every other field.

use std::time::Duration;

use darner_proto::id::HostId;
use darner_service_identity::peer::{PeerRole, uri};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use super::state::AuthorityRecord;

/// Lifetime of an authority's own certificate, in seconds. Rotation replaces it long before.
const AUTHORITY_LIFETIME: u64 = 10 * 366 * 24 * 3600;
/// Certificates are backdated by up to this many seconds, for hosts whose clock is behind.
/// Short-lived certificates are backdated less.
pub(super) const SKEW: u64 = 300;

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("the request is not a PKCS #10 certification request: {0}")]
    Request(String),
    /// The request's signature does not match its key.
    #[error("the request is not signed with its own key")]
    Signature,
    /// The library cannot make the key or certificate.
    #[error("cannot create a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// There is no signing key.
    #[error("there is no signing key")]
    NoAuthority,
}

/// The contents of the certificate to issue.
#[derive(Debug)]
pub struct CertificateOrder<'a> {
    /// The role that the holder is authorised for.
    pub role: PeerRole,
    pub id: &'a HostId,
    /// Start of validity, Unix time in seconds.
    pub not_before: u64,
    /// End of validity, Unix time in seconds.
    pub not_after: u64,
}

/// Makes a new authority with its own key and self-signed certificate.
///
/// # Errors
/// The library cannot make the key or certificate.
pub fn authority(number: usize, now: u64) -> Result<AuthorityRecord, CertificateError> {
    let key = darner_service_identity::new_key()?;
    let name = format!(
        "Darner authority {number} {}",
        crate::random::hexadecimal::<4>()
    );
    let certificate = authority_params(&name, now).self_signed(&key)?;
    Ok(AuthorityRecord {
        name,
        made: now,
        certificate: certificate.der().to_vec(),
        key: Some(key.serialize_der()),
        sealed: None,
        cross: None,
        retires: None,
    })
}

/// Cross-signs `new` with `old`'s key, so that processes which trust only `old` accept `new`.
///
/// # Errors
/// A key is missing, or the certificate cannot be created.
pub fn cross(new: &AuthorityRecord, old: &AuthorityRecord) -> Result<Vec<u8>, CertificateError> {
    let key = key_of(new)?;
    let params = authority_params(&new.name, new.made);
    let certificate = params.signed_by(&key, &issuer(old)?)?;
    Ok(certificate.der().to_vec())
}

/// The public key of a certificate request (DER). The request's signature proves that the sender
/// has the private key.
///
/// # Errors
/// The request cannot be parsed, or its signature does not match.
pub fn requested_key(request: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let (rest, request) = X509CertificationRequest::from_der(request)
        .map_err(|error| CertificateError::Request(error.to_string()))?;
    if !rest.is_empty() {
        return Err(CertificateError::Request("it has trailing data".to_owned()));
    }
    request
        .verify_signature()
        .map_err(|_| CertificateError::Signature)?;
    let key = request.certification_request_info.subject_pki.raw;
    Ok(key.to_vec())
}

/// Issues a certificate for `key`, signed by `authority`.
///
/// # Errors
/// The key is not supported, or the authority no longer has its signing key.
pub fn certificate(
    authority: &AuthorityRecord,
    key: &[u8],
    order: &CertificateOrder<'_>,
) -> Result<Vec<u8>, CertificateError> {
    let mut params = params(order.not_before, order.not_after);
    let name = uri(order.role, order.id);
    params.subject_alt_names = vec![SanType::URI(name.try_into()?)];
    params.distinguished_name = named(&format!("Darner {}", order.role));
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = SubjectPublicKeyInfo::from_der(key)?;
    let certificate = params.signed_by(&key, &issuer(authority)?)?;
    Ok(certificate.der().to_vec())
}

/// Start of validity of a certificate issued `now`: slightly backdated for clocks that are behind,
/// but always after the host's last revocation.
pub fn not_before(now: u64, lifetime: Duration, revoked: Option<u64>) -> u64 {
    let back = SKEW.min(lifetime.as_secs() / 100);
    let dated = now.saturating_sub(back);
    revoked.map_or(dated, |revoked| dated.max(revoked + 1))
}

fn issuer(authority: &AuthorityRecord) -> Result<Issuer<'static, KeyPair>, CertificateError> {
    let key = key_of(authority)?;
    let params = authority_params(&authority.name, authority.made);
    Ok(Issuer::new(params, key))
}

fn key_of(authority: &AuthorityRecord) -> Result<KeyPair, CertificateError> {
    let key = authority
        .key
        .as_deref()
        .ok_or(CertificateError::NoAuthority)?;
    let der = rustls::pki_types::PrivatePkcs8KeyDer::from(key);
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(
        &der,
        &PKCS_ECDSA_P256_SHA256,
    )?)
}

fn authority_params(name: &str, made: u64) -> CertificateParams {
    let mut params = params(made.saturating_sub(SKEW), made + AUTHORITY_LIFETIME);
    params.distinguished_name = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params(not_before: u64, not_after: u64) -> CertificateParams {
    let at = |second| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(second);
    let mut params = CertificateParams::default();
    params.not_before = at(not_before);
    params.not_after = at(not_after);
    let mut serial = crate::random::bytes::<16>();
    // The top bits make the serial number positive and of full length.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}
