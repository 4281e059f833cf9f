//! Real TLS connections of clients that trust the authority.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn authority_of(directory: &Path) -> CertificateDer<'static> {
    let text = fs::read(directory.join(AUTHORITY)).unwrap();
    CertificateDer::from_pem_slice(&text).unwrap()
}

fn trusting(directory: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(authority_of(directory)).unwrap();
    let provider = Arc::new(tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

/// Whether a client that trusts the authority in `directory` accepts `local` as `name`.
async fn accepts(local: &LocalTlsServer, directory: &Path, name: &str) -> bool {
    let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let serving = async {
        let (tcp, _) = listener.accept().await.unwrap();
        local.accept(tcp.into()).await.is_ok()
    };
    let connecting = async {
        let tcp = TcpStream::connect(address).await.unwrap();
        trusting(directory).connect(name, tcp).await.is_ok()
    };
    tokio::join!(serving, connecting).1
}

#[tokio::test]
async fn clients_that_trust_the_authority_accept_the_mirror_for_this_machine_only() {
    let directory = tempfile::tempdir().unwrap();
    let tls_directory = directory.path().join("registry-tls");
    let local = LocalTlsServer::open(&tls_directory, LOOPBACK).unwrap();
    for name in ["127.0.0.1", "::1", "localhost", "0.0.0.0"] {
        assert!(accepts(&local, &tls_directory, name).await, "{name}");
    }
    for name in ["127.0.0.2", "registry.example", "10.0.0.1"] {
        assert!(!accepts(&local, &tls_directory, name).await, "{name}");
    }
    let other = tempfile::tempdir().unwrap();
    LocalTlsServer::open(other.path(), LOOPBACK).unwrap();
    assert!(!accepts(&local, other.path(), "127.0.0.1").await);
    for file in [KEY, AUTHORITY] {
        let mode = fs::metadata(tls_directory.join(file))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "{file}");
    }
    let public = fs::read_to_string(tls_directory.join(AUTHORITY)).unwrap();
    assert!(!public.contains("PRIVATE"), "the private key is published");
}

#[tokio::test]
async fn it_outlives_the_process_and_its_certificates_are_renewed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let first = LocalTlsServer::open(path, LOOPBACK).unwrap();
    let authority = authority_of(path);
    fs::remove_file(path.join(AUTHORITY)).unwrap();
    let second = LocalTlsServer::open(path, LOOPBACK).unwrap();
    assert_eq!(authority_of(path), authority);
    assert!(accepts(&first, path, "127.0.0.1").await);
    assert!(accepts(&second, path, "127.0.0.1").await);

    let now = system_time();
    let one = first.config(now).unwrap();
    assert!(Arc::ptr_eq(&one, &first.config(now).unwrap()));
    let soon = first.config(now + RENEW_AFTER / 2).unwrap();
    assert!(Arc::ptr_eq(&one, &soon), "it is young");
    let later = first.config(now + RENEW_AFTER * 2).unwrap();
    assert!(!Arc::ptr_eq(&one, &later), "it is old");
    let back = first.config(now).unwrap();
    assert!(!Arc::ptr_eq(&later, &back), "the clock was set back");
}

#[tokio::test]
async fn an_authority_outside_its_validity_is_signed_again_with_its_key() {
    let (now, year) = (system_time(), Duration::from_secs(365 * DAY));
    for (from, until) in [
        (now + year, now + year * 10),
        (now - year * 10, now - year),
        (now - year, now + MIN_AUTHORITY_REMAINING / 2),
    ] {
        let [directory, runtime] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let path = directory.path();
        let mut params = authority(&addresses(LOOPBACK));
        (params.not_before, params.not_after) = (from.into(), until.into());
        let (_, text) = make(params, crate::new_key().unwrap()).unwrap();
        let certificate = &text[text.find("-----BEGIN CERTIFICATE").unwrap()..];
        save(path, &text, certificate).unwrap();
        fs::copy(path.join(AUTHORITY), runtime.path().join(AUTHORITY)).unwrap();
        let local = LocalTlsServer::open(path, LOOPBACK).unwrap();
        let new = authority_of(path);
        assert_ne!(new, authority_of(runtime.path()));
        assert!(
            X509Certificate::from_der(&new)
                .unwrap()
                .1
                .validity()
                .is_valid()
        );
        // It may be this machine's clock that is wrong.
        assert!(accepts(&local, runtime.path(), "127.0.0.1").await);
    }
}

#[tokio::test]
async fn a_damaged_authority_keeps_its_key_if_that_is_whole() {
    let [directory, runtime] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let path = directory.path();
    LocalTlsServer::open(path, LOOPBACK).unwrap();
    fs::copy(path.join(AUTHORITY), runtime.path().join(AUTHORITY)).unwrap();
    let whole = fs::read(path.join(KEY)).unwrap();
    for (damaged, has_key) in [(&whole[..whole.len() - 99], true), (&[0xff; 99], false)] {
        fs::write(path.join(KEY), damaged).unwrap();
        let local = LocalTlsServer::open(path, LOOPBACK).unwrap();
        assert!(accepts(&local, path, "127.0.0.1").await);
        assert_eq!(accepts(&local, runtime.path(), "127.0.0.1").await, has_key);
    }
}

#[test]
fn an_authority_for_other_addresses_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let elsewhere: IpAddr = "192.0.2.7".parse().unwrap();
    LocalTlsServer::open(path, elsewhere).unwrap();
    LocalTlsServer::open(path, LOOPBACK).unwrap();
    let refused = LocalTlsServer::open(path, "192.0.2.8".parse().unwrap()).unwrap_err();
    assert!(matches!(refused, LocalError::Elsewhere { .. }), "{refused}");
}

#[tokio::test]
async fn a_stored_authority_without_the_unspecified_address_stays_good_for_loopback() {
    let directory = tempfile::tempdir().unwrap();
    let mut params = authority(&addresses(LOOPBACK));
    let constraints = params.name_constraints.as_mut().unwrap();
    constraints.permitted_subtrees.pop();
    let (_, text) = make(params, crate::new_key().unwrap()).unwrap();
    fs::write(directory.path().join(KEY), &text).unwrap();

    let local = LocalTlsServer::open(directory.path(), LOOPBACK).unwrap();
    assert!(text.ends_with(local.authority()));
    assert!(!permits_unspecified_address(local.authority()));
    assert!(accepts(&local, directory.path(), "127.0.0.1").await);
    assert!(!accepts(&local, directory.path(), "0.0.0.0").await);
}
