use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::{ServerName, UnixTime};

use super::*;

const DAY: u64 = 24 * 60 * 60;

/// As `openssl req -x509 -addext subjectAltName=DNS:reg.test` makes it.
fn self_signed() -> rcgen::Certificate {
    let mut parameters = CertificateParams::new(vec!["reg.test".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.not_before = rcgen::date_time_ymd(2026, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(2027, 1, 1);
    let key = KeyPair::generate().unwrap();
    parameters.self_signed(&key).unwrap()
}

fn verify(
    listed: &rcgen::Certificate,
    credential: &rcgen::Certificate,
    name: &str,
    day: u64,
) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(listed.der().clone()).unwrap();
    let provider = Arc::new(default_provider());
    let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    let listed = ListedCertVerifier {
        chains: chains.build().unwrap(),
        listed: vec![listed.der().clone()],
    };
    let name = ServerName::try_from(name).unwrap();
    // The first of January 2026.
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_767_225_600 + day * DAY));
    let verified = listed.verify_server_cert(credential.der(), &[], &name, &[], now);
    verified.is_ok()
}

#[test]
fn a_registry_may_be_its_own_authority_where_that_is_listed() {
    let (own, other) = (self_signed(), self_signed());
    assert!(verify(&own, &own, "reg.test", 100));
    assert!(!verify(&own, &own, "other.test", 100));
    assert!(!verify(&own, &own, "reg.test", 366));
    assert!(!verify(&other, &own, "reg.test", 100));
}

#[test]
fn a_list_without_certificates_is_refused() {
    for pem in ["", "no certificate"] {
        assert!(
            config(pem, ExtraTrustRoots::ListedOnly, None).is_err(),
            "{pem:?}"
        );
    }
}

#[test]
fn only_a_certificate_of_a_trusted_ca_counts_as_expired() {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let ca = parameters.self_signed(&key).unwrap();
    let mut expired = CertificateParams::new(vec!["reg.test".to_owned()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let issuer = rcgen::Issuer::new(parameters, key);
    let expired = expired
        .signed_by(&KeyPair::generate().unwrap(), &issuer)
        .unwrap();
    for (trusted, name, is_expired) in [
        (&ca, "reg.test", true),
        (&ca, "other.test", false),
        (&self_signed(), "reg.test", false),
    ] {
        let mut roots = RootCertStore::empty();
        roots.add(trusted.der().clone()).unwrap();
        let chains = WebPkiServerVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(default_provider()),
        );
        let verifier = ExpiryLast(ListedCertVerifier {
            chains: chains.build().unwrap(),
            listed: Vec::new(),
        });
        let (name, now) = (
            ServerName::try_from(name).unwrap(),
            Duration::from_secs(1_767_225_600),
        );
        let error = verifier
            .verify_server_cert(
                expired.der(),
                &[],
                &name,
                &[],
                UnixTime::since_unix_epoch(now),
            )
            .unwrap_err();
        assert_eq!(
            matches!(
                error,
                rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })
            ),
            is_expired,
            "{error}"
        );
    }
}
