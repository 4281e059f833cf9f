use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::{AcceptedCallers, IdentityMetrics, PeerCaller, PeerRole, ProcessIdentity, Protocol};

struct End(RelayKeys, NamedTempFile);

impl End {
    fn with(lines: &[&str]) -> Self {
        let file = NamedTempFile::new().unwrap();
        let keys = RelayKeys::follow(
            file.path(),
            "node".parse().unwrap(),
            &ProcessShutdown::default(),
        );
        let end = Self(keys, file);
        end.write(lines);
        end
    }

    /// The first letter of a line stands for a key.
    fn write(&self, lines: &[&str]) {
        let lines = lines.iter().map(|line| line[..1].repeat(63) + line + "\n");
        std::fs::write(self.1.path(), String::from_iter(lines)).unwrap();
        self.0.reload();
    }

    /// The relay's stream with the site's name, or the site's error.
    async fn connect_to(&self, relay: &Self) -> io::Result<(String, PeerStream)> {
        let (near, far) = sockets().await;
        let (accepted, connected) = tokio::join!(relay.0.accept(near.into()), self.0.connect(far));
        assert_eq!(accepted.is_ok(), connected.is_ok());
        let (session, stream) = (connected?.1, accepted?);
        assert_eq!(stream.session(), Some(session));
        let PeerCaller::Known(peer) = stream.caller() else {
            panic!("the site has no name");
        };
        Ok((peer.id.to_string(), stream))
    }
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let far = TcpStream::connect(listener.local_addr().unwrap()).await;
    (listener.accept().await.unwrap().0, far.unwrap())
}

#[tokio::test]
async fn a_site_is_shut_out_alone_and_cannot_pose_as_the_relay() {
    let relay = End::with(&["a", "b ship", "c shop"]);
    let [unnamed, ship, shop] = ["a", "B", "c"].map(|key| End::with(&[key]));
    assert_eq!(unnamed.connect_to(&relay).await.unwrap().0, "node");
    let (name, mut of_ship) = ship.connect_to(&relay).await.unwrap();
    assert_eq!(name, "ship");
    let (_, mut of_shop) = shop.connect_to(&relay).await.unwrap();
    assert!(is_other_key(&shop.connect_to(&ship).await.unwrap_err()));

    relay.write(&["c shop", "d ship"]);
    let is_closed =
        |read: io::Result<u8>| read.unwrap_err().kind() == io::ErrorKind::PermissionDenied;
    assert!(is_closed(of_ship.read_u8().await) && !is_closed(of_shop.read_u8().await));
    assert!(is_other_key(&ship.connect_to(&relay).await.unwrap_err()));
    ship.write(&["d"]);
    relay.write(&["x"]);
    assert!(relay.0.problem().unwrap().contains("line 1"));
    assert_eq!(ship.connect_to(&relay).await.unwrap().0, "ship");
    relay.write(&[]);
    assert!(relay.0.problem().is_none());
    assert!(is_other_key(&ship.connect_to(&relay).await.unwrap_err()));
    ship.write(&[]);
    assert!(is_other_key(&ship.connect_to(&relay).await.unwrap_err()));
}

#[tokio::test]
async fn a_certificate_counts_for_its_key_alone_at_any_time() {
    let credentials = |key| {
        let end = End::with(&[key]);
        let key = end.0.named_or_first(None);
        let issuer = ClusterKey::new(key.secret.clone(), Role::Mirror.into(), end.0.me.clone());
        (
            issuer.lasting_certificate().unwrap().1,
            end.0.credentials(&key, Role::Seed).unwrap().1,
        )
    };
    let ((own, verifier), (other, _)) = (credentials("a"), credentials("b"));
    for seconds in [0, 1 << 31, 1 << 34] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        assert!(verifier.verify_client_cert(&own, &[], now).is_ok());
        assert!(verifier.verify_client_cert(&other, &[], now).is_err());
    }
}

#[tokio::test]
async fn either_end_may_be_of_version_0_2_0() {
    let key = Secret::new(format!("relay {}", "a".repeat(64)));
    let issuer = Arc::new(ClusterKey::new(
        key,
        Role::Seed.into(),
        "old".parse().unwrap(),
    ));
    let (metrics, shutdown) = (IdentityMetrics::default(), ProcessShutdown::default());
    let old = ProcessIdentity::issued(issuer, &metrics, &shutdown)
        .await
        .unwrap();
    let new = End::with(&["a", "b ship"]);

    let (near, far) = sockets().await;
    let accepting = old.accept(
        near.into(),
        Protocol::AnyHttp,
        AcceptedCallers::Known,
        PeerRole::NODES,
    );
    let (accepted, connected) = tokio::join!(accepting, new.0.connect(far));
    assert_eq!(accepted.unwrap().session(), Some(connected.unwrap().1));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connector = old.connector(Protocol::Http1, &[PeerRole::Member(Role::Seed)]);
    let accepting = async { new.0.accept(listener.accept().await?.0.into()).await };
    let (accepted, connected) = tokio::join!(accepting, connector.open(&address));
    assert_eq!(accepted.unwrap().session(), connected.unwrap().session());
}
