//! Connections between processes with certificates of a test authority.

use std::fs;

use bytes::Bytes;
use darner_proto::id::Role;
use darner_service::clock::system_time;
use darner_service::secret::Secret;
use darner_service_settings::IdentityFiles;
use darner_service_settings::config::StartFault;
use futures_util::future::BoxFuture;
use http::Uri;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tower::Service as _;

use super::issued::{IssueError, IssueFuture, IssuedChain, Issuer};
use super::*;

const MIRROR: PeerRole = PeerRole::Member(Role::Mirror);
const SEED: PeerRole = PeerRole::Member(Role::Seed);
const SCHEDULER: PeerRole = PeerRole::Member(Role::Scheduler);

struct Authority {
    key: KeyPair,
    name: &'static str,
}

/// The contents of a test certificate.
struct CertificateSpec<'a> {
    name: &'a str,
    /// In seconds from now.
    validity: std::ops::Range<i64>,
}

impl Authority {
    fn new(name: &'static str) -> Self {
        let key = new_key().unwrap();
        Self { key, name }
    }

    fn params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, self.name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn certificate(&self) -> Bytes {
        let certificate = self.params().self_signed(&self.key).unwrap();
        certificate.der().to_vec().into()
    }

    /// Its certificate, signed by another authority.
    fn signed_by(&self, other: &Self) -> Bytes {
        let certificate = self.params().signed_by(&self.key, &other.issuer());
        certificate.unwrap().der().to_vec().into()
    }

    fn issuer(&self) -> rcgen::Issuer<'_, &KeyPair> {
        rcgen::Issuer::new(self.params(), &self.key)
    }

    fn signs(&self, key: &impl rcgen::PublicKeyData, spec: &CertificateSpec<'_>) -> Bytes {
        let at = |seconds: i64| {
            let now = system_time();
            let span = Duration::from_secs(seconds.unsigned_abs());
            let then = if seconds < 0 { now - span } else { now + span };
            then.into()
        };
        let mut params = CertificateParams::default();
        params.not_before = at(spec.validity.start);
        params.not_after = at(spec.validity.end);
        params.subject_alt_names = vec![SanType::URI(spec.name.try_into().unwrap())];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let certificate = params.signed_by(key, &self.issuer()).unwrap();
        certificate.der().to_vec().into()
    }

    /// The certificate chain and the key, PEM.
    fn pem(&self, role: PeerRole, id: &str) -> (String, String) {
        let name = peer::uri(role, &id.parse().unwrap());
        let key = new_key().unwrap();
        let spec = CertificateSpec {
            name: &name,
            validity: -60..3600,
        };
        let chain = issued::pem_of(&[self.signs(&key, &spec)]);
        (chain, key.serialize_pem())
    }

    fn trust(&self) -> Trust {
        Trust {
            authorities: vec![self.certificate()],
            ..Trust::default()
        }
    }

    fn identity(&self, role: PeerRole, id: &str) -> ProcessIdentity {
        let (chain, key) = self.pem(role, id);
        identity(&chain, &key, self.trust())
    }
}

fn identity(chain: &str, key: &str, trust: Trust) -> ProcessIdentity {
    let material = KeyMaterial::from_pem(chain, key, &tls::provider()).unwrap();
    let identity = ProcessIdentity::without_certificate(false, &IdentityMetrics::default());
    identity.install(material, trust).unwrap();
    identity
}

/// Listens with the identity of `server`, and echoes each byte to accepted clients.
async fn listen(
    server: &ProcessIdentity,
    callers: AcceptedCallers,
    roles: &'static [PeerRole],
) -> Uri {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = server.clone();
    ProcessShutdown::default().spawn(async move {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let accepted = server
                .accept(tcp.into(), Protocol::Grpc, callers, roles)
                .await;
            if let Ok(stream) = accepted {
                ProcessShutdown::default().spawn(answer(stream));
            }
        }
    });
    format!("https://{address}").parse().unwrap()
}

async fn answer(mut stream: PeerStream) {
    let mut byte = [0];
    while stream.read_exact(&mut byte).await.is_ok() && stream.write_all(&byte).await.is_ok() {}
}

/// Connects, and exchanges a byte.
async fn reach(
    client: &ProcessIdentity,
    to: &Uri,
    roles: &'static [PeerRole],
) -> Result<PeerStream, String> {
    let mut connector = client.connector(Protocol::Grpc, roles);
    let connected = connector.call(to.clone()).await;
    let mut stream = connected.map_err(|error| error.to_string())?.into_inner();
    if echo(&mut stream).await {
        Ok(stream)
    } else {
        Err("sent away".to_owned())
    }
}

async fn echo(stream: &mut (impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin)) -> bool {
    let (sent, mut received) = ([7], [0]);
    stream.write_all(&sent).await.is_ok()
        && stream.flush().await.is_ok()
        && stream.read_exact(&mut received).await.is_ok()
        && received == sent
}

#[tokio::test]
async fn members_connect_and_identify_each_other() {
    let ca = Authority::new("one");
    let server = listen(
        &ca.identity(SEED, "seed-1"),
        AcceptedCallers::Known,
        PeerRole::NODES,
    )
    .await;
    let client = ca.identity(MIRROR, "mirror-1");
    let stream = reach(&client, &server, PeerRole::NODES).await.unwrap();
    let PeerCaller::Known(peer) = stream.caller() else {
        panic!("{:?}", stream.caller());
    };
    assert_eq!((peer.role, peer.id.as_str()), (SEED, "seed-1"));
}

#[tokio::test]
async fn a_wrong_role_is_refused_by_either_side() {
    let ca = Authority::new("one");
    let scheduler = ca.identity(SCHEDULER, "scheduler-1");
    let open = listen(&scheduler, AcceptedCallers::Known, &[MIRROR, SCHEDULER]).await;
    let client = ca.identity(MIRROR, "mirror-1");
    reach(&client, &open, PeerRole::SCHEDULER).await.unwrap();
    let refused = reach(&client, &open, PeerRole::MANAGER).await.unwrap_err();
    assert!(refused.contains("the peer was refused"), "{refused}");
    let closed = listen(&scheduler, AcceptedCallers::Known, PeerRole::MANAGER).await;
    reach(&client, &closed, PeerRole::SCHEDULER)
        .await
        .unwrap_err();
}

#[tokio::test]
async fn peers_without_a_certificate_of_the_cluster_are_refused() {
    let (ours, theirs) = (Authority::new("one"), Authority::new("one"));
    let server = ours.identity(SEED, "seed-1");
    let known = listen(&server, AcceptedCallers::Known, PeerRole::NODES).await;
    let joining = listen(&server, AcceptedCallers::Joining, PeerRole::NODES).await;
    // A certificate of another authority, even one that trusts ours.
    let (chain, key) = theirs.pem(MIRROR, "mirror-1");
    let stranger = identity(&chain, &key, {
        let mut trust = theirs.trust();
        trust.authorities.push(ours.certificate());
        trust
    });
    for to in [&known, &joining] {
        reach(&stranger, to, PeerRole::NODES).await.unwrap_err();
    }
    // Clients without a certificate are accepted only for joining.
    let config = tls::joining_client(None, &Arc::new(tls::provider())).unwrap();
    for (to, welcome) in [(&known, false), (&joining, true)] {
        let tcp = TcpStream::connect(to.authority().unwrap().as_str());
        let connector = tokio_rustls::TlsConnector::from(config.clone());
        let name = session_name("x");
        let mut tls = connector.connect(name, tcp.await.unwrap()).await.unwrap();
        assert_eq!(echo(&mut tls).await, welcome);
    }
    // In plain text.
    for to in [&known, &joining] {
        let tcp = TcpStream::connect(to.authority().unwrap().as_str());
        assert!(!echo(&mut tcp.await.unwrap()).await);
    }
}

#[tokio::test]
async fn a_revocation_closes_open_connections_and_refuses_new_ones() {
    let ca = Authority::new("one");
    let server = ca.identity(SEED, "seed-1");
    let at = listen(&server, AcceptedCallers::Known, PeerRole::NODES).await;
    let (gone, stays) = (ca.identity(MIRROR, "gone"), ca.identity(MIRROR, "stays"));
    let mut open = reach(&gone, &at, PeerRole::NODES).await.unwrap();
    let mut other = reach(&stays, &at, PeerRole::NODES).await.unwrap();
    let mut trust = ca.trust();
    trust.revoked.insert("gone".parse().unwrap(), now_seconds());
    server.update_trust(&trust);
    assert!(!echo(&mut open).await);
    assert!(echo(&mut other).await);
    reach(&gone, &at, PeerRole::NODES).await.unwrap_err();
    reach(&stays, &at, PeerRole::NODES).await.unwrap();
    // A client refuses a revoked server as well.
    trust.revoked = [("seed-1".parse().unwrap(), now_seconds())].into();
    stays.update_trust(&trust);
    assert!(!echo(&mut other).await);
    let refused = reach(&stays, &at, PeerRole::NODES).await.unwrap_err();
    assert!(refused.contains("revoked"), "{refused}");
}

#[test]
fn a_revocation_is_not_for_a_manager_on_the_same_host() {
    let mut trust = Authority::new("one").trust();
    trust.revoked.insert("host".parse().unwrap(), 10);
    for (role, trusted) in [(PeerRole::Manager, true), (MIRROR, false), (SEED, false)] {
        let peer = Peer {
            id: "host".parse().unwrap(),
            role,
            not_before: 5,
            not_after: 100,
        };
        assert_eq!(
            connections::is_trusted(&peer, &trust, 20),
            trusted,
            "{role}"
        );
    }
}

#[tokio::test]
async fn members_stay_connected_while_authorities_are_rotated() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    // A server that has renewed already: its chain links the old authority to the new one.
    let id = peer::uri(SEED, &"seed-1".parse().unwrap());
    let key = new_key().unwrap();
    let spec = CertificateSpec {
        name: &id,
        validity: -60..3600,
    };
    let chain = [new.signs(&key, &spec), new.signed_by(&old)];
    let both = Trust {
        authorities: vec![old.certificate(), new.certificate()],
        ..Trust::default()
    };
    let renewed = identity(&issued::pem_of(&chain), &key.serialize_pem(), both.clone());
    // A client that does not know the new authority yet.
    let behind = old.identity(MIRROR, "mirror-1");
    let at = listen(&renewed, AcceptedCallers::Known, PeerRole::NODES).await;
    let mut open = reach(&behind, &at, PeerRole::NODES).await.unwrap();
    let back = listen(&behind, AcceptedCallers::Known, PeerRole::NODES).await;
    reach(&renewed, &back, PeerRole::NODES).await.unwrap();
    behind.update_trust(&both);
    reach(&behind, &at, PeerRole::NODES).await.unwrap();
    assert!(echo(&mut open).await);
    // The old authority is removed.
    renewed.update_trust(&new.trust());
    reach(&behind, &at, PeerRole::NODES).await.unwrap_err();
}

/// Certificate files, and settings that name them.
struct Files {
    directory: tempfile::TempDir,
    settings: Settings,
}

impl Files {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let sources = darner_service_settings::config::Sources {
            flags: vec![
                darner_service_settings::config::Flag::named(
                    "",
                    "data_dir",
                    directory.path().to_string_lossy(),
                ),
                darner_service_settings::config::Flag::set("node.id=mirror-1"),
            ],
            ..darner_service_settings::config::Sources::default()
        };
        let mut settings = darner_service_settings::config::load(
            darner_service_settings::config::ProcessCommand::Up,
            &sources,
        )
        .unwrap();
        settings.identity.files = Some(IdentityFiles {
            certificate: directory.path().join("certificate.pem"),
            key: directory.path().join("key.pem"),
            ca: directory.path().join("ca.pem"),
        });
        Self {
            directory,
            settings,
        }
    }

    fn write(&self, certificate: &str, key: &str, ca: &str) {
        for (name, text) in [("certificate", certificate), ("key", key), ("ca", ca)] {
            let path = self.directory.path().join(format!("{name}.pem"));
            fs::write(path, text).unwrap();
        }
    }

    async fn open(&self, shutdown: &ProcessShutdown) -> Result<ProcessIdentity, IdentityError> {
        let metrics = IdentityMetrics::default();
        ProcessIdentity::open(&self.settings, Role::Mirror, &metrics, shutdown).await
    }
}

#[tokio::test]
async fn bad_key_material_fails_the_start_without_falling_back_to_plain_text() {
    let ca = Authority::new("one");
    let authorities = issued::pem_of(&[ca.certificate()]);
    let (chain, key) = ca.pem(MIRROR, "mirror-1");
    let signed = |name: &str, validity| {
        let key = new_key().unwrap();
        let spec = CertificateSpec { name, validity };
        let chain = issued::pem_of(&[ca.signs(&key, &spec)]);
        (chain, key.serialize_pem())
    };
    let mine = "spiffe://cluster/darner/mirror/mirror-1";
    let expired = signed(mine, -3600..-60);
    let early = signed(mine, 3600..7200);
    let nameless = signed("https://mirror-1", -60..3600);
    let role = ca.pem(SEED, "mirror-1");
    let node = ca.pem(MIRROR, "mirror-2");
    let other_key = ca.pem(MIRROR, "mirror-1").1;
    let other_ca = issued::pem_of(&[Authority::new("two").certificate()]);
    let files = Files::new();
    let shutdown = ProcessShutdown::default();
    files.open(&shutdown).await.expect_err("no files");
    let wrong: [(&str, &str, &str, &str); 10] = [
        ("", &key, &authorities, "certificate has no certificate"),
        (&chain, "", &authorities, "key has no private key"),
        (&chain, &key, "", "ca has no certificate"),
        (&chain, &other_key, &authorities, "cannot be used with"),
        (&chain, &key, &other_ca, "is not signed by the given CAs"),
        (
            &expired.0,
            &expired.1,
            &authorities,
            "is not signed by the given CAs",
        ),
        (
            &early.0,
            &early.1,
            &authorities,
            "is not signed by the given CAs",
        ),
        (&nameless.0, &nameless.1, &authorities, "one URI name"),
        (&role.0, &role.1, &authorities, "belongs to seed mirror-1"),
        (&node.0, &node.1, &authorities, "belongs to mirror mirror-2"),
    ];
    for (chain, key, ca, message) in wrong {
        files.write(chain, key, ca);
        let error = files.open(&shutdown).await.expect_err(message);
        let text = darner_service::telemetry::with_causes(&error).to_string();
        assert!(text.contains(message), "{text} is not {message}");
        let checked = ProcessIdentity::check(&files.settings, Role::Mirror).unwrap_err();
        // Some messages quote the clock, which goes on between the two calls.
        let words = |text: &str| text.replace(char::is_numeric, "");
        let checked_text = darner_service::telemetry::with_causes(&checked);
        assert_eq!(words(&checked_text), words(&text));
        let fault = StartFault::of("identity", Err::<(), _>(checked)).unwrap();
        let is_validity_error = chain == expired.0 || chain == early.0;
        assert_eq!(fault.is_temporary, is_validity_error, "{text}");
    }
    files.write(&chain, &key, &authorities);
    assert!(files.open(&shutdown).await.unwrap().is_secure());
    ProcessIdentity::check(&files.settings, Role::Mirror).unwrap();
    // Without a token, nothing can replace a damaged stored certificate.
    let mut joined = Files::new();
    joined.settings.identity.files = None;
    joined.settings.manager.address = Some("https://127.0.0.1:9".to_owned());
    let stored_file = joined.directory.path().join("identity-mirror.pem");
    fs::write(stored_file, "-----BEGIN").unwrap();
    let error = joined.open(&shutdown).await.unwrap_err();
    assert!(matches!(error, IdentityError::Material { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn files_are_read_again_when_they_are_replaced_by_good_ones() {
    let ca = Authority::new("one");
    let authorities = issued::pem_of(&[ca.certificate()]);
    let (chain, key) = ca.pem(MIRROR, "mirror-1");
    let files = Files::new();
    let shutdown = ProcessShutdown::default();
    files.write(&chain, &key, &authorities);
    let identity = files.open(&shutdown).await.unwrap();
    let inner = identity.inner.clone().unwrap();
    let held = || inner.active().unwrap().material.certified.cert.clone();
    let first = held();
    for (chain, key) in [ca.pem(MIRROR, "mirror-2"), (chain, ca.pem(MIRROR, "x").1)] {
        files.write(&chain, &key, &authorities);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(held(), first);
    }
    let (chain, key) = ca.pem(MIRROR, "mirror-1");
    files.write(&chain, &key, &authorities);
    let taken = async {
        while held() == first {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(Duration::from_secs(600), taken).await.unwrap();
}

/// Issues certificates for an hour, of which the first began an hour ago. The second request fails.
#[derive(Debug)]
struct Renewer {
    requests: Mutex<u32>,
    keys: Mutex<Vec<Vec<u8>>>,
    authority: rcgen::KeyPair,
}

impl Issuer for Renewer {
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_> {
        Box::pin(async move {
            let requests = {
                let mut requests = self.requests.lock();
                *requests += 1;
                *requests
            };
            if requests == 2 {
                let message = "away".to_owned();
                return Err(IssueError { message });
            }
            self.keys.lock().push(request.clone());
            let key = KeyPair::from_pkcs8_der_and_sign_algo(
                &self.authority.serialize_der().into(),
                &rcgen::PKCS_ECDSA_P256_SHA256,
            );
            let authority = Authority {
                key: key.unwrap(),
                name: "one",
            };
            let request =
                rcgen::CertificateSigningRequestParams::from_der(&request.into()).unwrap();
            let spec = CertificateSpec {
                name: "spiffe://cluster/darner/mirror/mirror-1",
                validity: if requests == 1 {
                    -3600..3600
                } else {
                    -60..3600
                },
            };
            Ok(IssuedChain {
                chain: vec![authority.signs(&request.public_key, &spec)],
                authorities: vec![authority.certificate()],
            })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_renewed_with_a_new_key_once_it_is_due_and_tried_again() {
    let renewer = Arc::new(Renewer {
        requests: Mutex::default(),
        keys: Mutex::default(),
        authority: new_key().unwrap(),
    });
    let shutdown = ProcessShutdown::default();
    let metrics = IdentityMetrics::default();
    let started = tokio::time::Instant::now();
    let identity = ProcessIdentity::issued(renewer.clone(), &metrics, &shutdown)
        .await
        .unwrap();
    let inner = identity.inner.clone().unwrap();
    let held = || inner.active().unwrap().material.certified.cert.clone();
    let first = held();
    while held() == first {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let after = started.elapsed().as_secs();
    // A hundredth of the two hours after the failed attempt.
    assert!((72..=74).contains(&after), "{after}");
    assert_eq!(*renewer.requests.lock(), 3);
    let keys = renewer.keys.lock();
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn a_node_starts_with_an_expired_certificate_and_admits_no_peer_until_it_is_renewed() {
    let ca = Authority::new("one");
    let authorities = issued::pem_of(&[ca.certificate()]);
    let key = new_key().unwrap();
    let spec = CertificateSpec {
        name: "spiffe://cluster/darner/mirror/mirror-1",
        validity: -3600..-60,
    };
    let files = Files::new();
    files.write(
        &issued::pem_of(&[ca.signs(&key, &spec)]),
        &key.serialize_pem(),
        &authorities,
    );
    let (metrics, health, shutdown) = Default::default();
    let source = CertificateSource::new(&files.settings, Role::Mirror, None).unwrap();
    let node = source.start(&metrics, &health, &shutdown).await.unwrap();
    let problem = health.problem_of(HEALTH_PART).unwrap();
    assert!(
        problem.contains("expired") && problem.ends_with(files::REMEDY),
        "{problem}"
    );
    assert_eq!(
        health.waiting_for().len(),
        1,
        "a node that has never joined is not ready"
    );

    let (peer, revoked) = (ca.identity(MIRROR, "peer"), ca.identity(MIRROR, "revoked"));
    node.update_trust(&Trust {
        revoked: [("revoked".parse().unwrap(), u64::MAX)].into(),
        ..Trust::default()
    });
    let at_node = listen(&node, AcceptedCallers::Known, PeerRole::NODES).await;
    let at_peer = listen(&peer, AcceptedCallers::Known, PeerRole::NODES).await;
    assert!(reach(&peer, &at_node, PeerRole::NODES).await.is_err());
    assert!(reach(&node, &at_peer, PeerRole::NODES).await.is_err());

    let (chain, key) = ca.pem(MIRROR, "mirror-1");
    files.write(&chain, &key, &authorities);
    timeout(Duration::from_secs(30), health.ready())
        .await
        .unwrap();
    assert_eq!(health.degraded(), []);
    assert!(reach(&peer, &at_node, PeerRole::NODES).await.is_ok());
    assert!(reach(&node, &at_peer, PeerRole::NODES).await.is_ok());
    assert!(reach(&revoked, &at_node, PeerRole::NODES).await.is_err());
}

#[tokio::test]
async fn missing_files_end_only_the_first_start_of_a_node() {
    let files = Files::new();
    let start = async || {
        let (metrics, health, shutdown) = Default::default();
        let source = CertificateSource::new(&files.settings, Role::Mirror, None).unwrap();
        let started = source.start(&metrics, &health, &shutdown).await;
        started.map(|_| (health.waiting_for().len(), health.degraded().len()))
    };
    assert!(matches!(start().await, Err(IdentityError::Material { .. })));
    signer::piece_signer(&files.settings.data_dir, files.settings.node.id.clone()).unwrap();
    assert_eq!(start().await.unwrap(), (0, 1));
}

/// Fails until it is given a key.
#[derive(Debug, Default)]
struct LateKeyStore(Mutex<Option<Secret>>);

impl ClusterKeyStore for LateKeyStore {
    fn read(&self) -> BoxFuture<'_, Result<Secret, String>> {
        Box::pin(async { self.0.lock().clone().ok_or("the API is down".to_owned()) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_starts_before_its_cluster_key_can_be_read() {
    let (files, store) = (Files::new(), Arc::<LateKeyStore>::default());
    let (metrics, health, shutdown) = Default::default();
    let source = CertificateSource::new(&files.settings, Role::Mirror, Some(store.clone()));
    let node = source
        .unwrap()
        .start(&metrics, &health, &shutdown)
        .await
        .unwrap();
    assert!(node.problem().unwrap().contains("the API is down"));
    *store.0.lock() = Some(Secret::new("7".repeat(64)));
    timeout(Duration::from_secs(6), health.ready())
        .await
        .unwrap();
    assert!(node.is_within_validity() && node.problem().is_none());
}
