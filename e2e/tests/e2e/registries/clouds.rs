//! The registries of the clouds at private endpoints, without an `[[upstream]]`. The mirror runs in
//! a network namespace of its own, in which the mocks have the clouds' host names, a private
//! address and port 443.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::up_settings_at;
use darner_e2e::darner::Darner;
use darner_e2e::machine;
use darner_e2e::network::authority::{Pair, TestAuthority};
use darner_e2e::network::netns;
use darner_e2e::scene::{self, Scene};
use darner_mock::{MockResponse, MockServer};
use darner_service::pem;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

const PRIVATE_ADDRESS: &str = "10.47.0.1";
/// Each registry with the host of its blobs.
const REGISTRIES: [(&str, &str); 5] = [
    (
        "123456789012.dkr.ecr.eu-west-1.amazonaws.com",
        "prod-eu-west-1-starport-layer-bucket.s3.eu-west-1.amazonaws.com",
    ),
    (
        "210987654321.dkr-ecr.us-east-1.on.aws",
        "prod-us-east-1-starport-layer-bucket.s3.dualstack.us-east-1.amazonaws.com",
    ),
    ("europe-west3-docker.pkg.dev", "europe-west3-docker.pkg.dev"),
    ("eu.gcr.io", "storage.googleapis.com"),
    ("acme.azurecr.io", "acme.westeurope.data.azurecr.io"),
];
/// A registry whose name leads to the mirror's own machine.
const LOCAL: &str = "local.azurecr.io";
/// A registry that redirects to such a name.
const REDIRECTING: (&str, &str) = ("redirecting.azurecr.io", "local.blob.core.windows.net");
/// A registry of no cloud.
const OTHER: &str = "registry.intranet.example";
/// It issues the password of the first registry.
const ECR_API: &str = "api.ecr.eu-west-1.amazonaws.com";
const LOGIN: (&str, &str) = ("AWS", "canary");
const BASIC: &str = "Basic QVdTOmNhbmFyeQ==";

/// One server for all hosts. The registries want a password, and redirect requests for blobs to
/// signed URLs.
fn clouds(scene: &Scene) -> MockServer {
    let content = scene.images().content.clone();
    MockServer::start(move |request| {
        let mut hosts = REGISTRIES.into_iter().chain([REDIRECTING]);
        let storage = hosts.find(|(registry, _)| *registry == request.header("host"));
        match storage {
            _ if request.header("host") == ECR_API => {
                let data =
                    json!({"authorizationToken": BASIC.strip_prefix("Basic "), "expiresAt": 4e9});
                MockResponse::new(200, json!({"authorizationData": [data]}).to_string())
            }
            _ if request.query == "signed" => content.respond(request),
            _ if request.header("authorization") != BASIC => {
                MockResponse::refusal(401).with("www-authenticate", "Basic realm=\"cloud\"")
            }
            Some((_, storage)) if request.is_blob() && !request.is_head() => {
                MockResponse::new(307, "").with(
                    "location",
                    format!("https://{storage}{}?signed", request.path),
                )
            }
            _ => content.respond(request),
        }
    })
}

/// Ends TLS at port 443 of all addresses of the namespace, for the server at `target`.
async fn serve_tls(pair: &Pair, target: SocketAddr) -> Result<JoinSet<()>> {
    let chain = pem::certificates(&fs::read_to_string(&pair.certificate)?)?;
    let key = pem::private_key(&fs::read_to_string(&pair.key)?)?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let config = rustls::ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key)?));
    let listener = TcpListener::bind("0.0.0.0:443").await?;
    let forward = move |acceptor: TlsAcceptor, client: TcpStream| async move {
        let (mut client, mut server) = (
            acceptor.accept(client).await?,
            TcpStream::connect(target).await?,
        );
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    };
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(forward(acceptor.clone(), client));
        }
    });
    Ok(serving)
}

/// Starts `darner up` in a new namespace, with these lines as its `/etc/hosts`. `cloud_identity` is
/// on for the registries in `identified`, each with its URL, and all their repositories are open.
async fn start_mirror(
    scene: &Scene,
    authority: &TestAuthority,
    hosts: &str,
    identified: &[(&str, &str)],
) -> Result<Darner> {
    fs::write(scene.path("hosts"), hosts)?;
    let mut command = Command::new(machine::required_tool("unshare")?);
    command.args(["--net", "--mount", "sh", "-ec"]);
    command.arg(format!(
        "ip link set lo up\nip address add {PRIVATE_ADDRESS}/32 dev lo\nmount --bind \"$0\" /etc/hosts\nexec \"$@\""
    ));
    command.arg(scene.path("hosts")).arg(machine::darner()?);
    command
        .env("SSL_CERT_FILE", authority.file())
        .env("AWS_CA_BUNDLE", authority.file())
        .env("NO_PROXY", "*")
        .env("AWS_ACCESS_KEY_ID", "key")
        .env("AWS_SECRET_ACCESS_KEY", "secret");
    let mut settings = up_settings_at(scene, "http://127.0.0.1:1")?;
    for (name, url) in identified {
        settings = settings
            .upstream(name, url)
            .of_upstream("cloud_identity", true)
            .of_upstream("open_repositories", vec!["*"]);
    }
    Darner::start_by(scene, "up", "up", &settings, command).await
}

#[test]
#[ignore = "./test extended: needs root"]
fn registries_of_clouds_are_mirrored_at_private_endpoints_but_never_at_loopback() {
    scene::run("clouds_private_endpoints", async |scene| {
        let private = REGISTRIES
            .iter()
            .flat_map(|(registry, storage)| [*registry, *storage]);
        let private: Vec<_> = private.chain([REDIRECTING.0, OTHER]).collect();
        let local = [LOCAL, REDIRECTING.1];
        let hosts = format!(
            "{PRIVATE_ADDRESS} {}\n127.0.0.1 localhost {}\n",
            private.join(" "),
            local.join(" ")
        );
        let authority = TestAuthority::new(scene, "clouds")?;
        let pair = authority.certify("hosts", &[&private[..], &local].concat())?;
        let (up, image) = (
            start_mirror(scene, &authority, &hosts, &[]).await?,
            &scene.images().tiny,
        );
        netns::within(up.id(), async || {
            let clouds = clouds(scene);
            let _serving = serve_tls(&pair, clouds.address()).await?;
            let was_asked = |host: &str| clouds.seen().iter().any(|it| it.header("host") == host);
            let layer = image.blob_path(image.blobs.last().context("no layer")?);
            for registry in [LOCAL, REDIRECTING.0] {
                let client = TestClient::new(&up, registry)?.with_credentials(LOGIN.0, LOGIN.1);
                let response = client.get(&layer).await;
                ensure!(!response.is_ok_and(|it| it.status == 200), "{registry}");
            }
            ensure!(was_asked(REDIRECTING.0) && !was_asked(REDIRECTING.1));
            ensure!(!was_asked(LOCAL));
            // It cannot resolve these names, so it pulls through its `_default` mirror or not at
            // all.
            let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
            for (registry, storage) in REGISTRIES {
                let reference = image.reference(registry);
                ensure!(containerd.pull(&reference).await.is_err(), "{registry}");
                containerd.pull_as(&reference, Some(LOGIN)).await?;
                let client = TestClient::new(&up, registry)?.with_credentials(LOGIN.0, LOGIN.1);
                client.pull(image).await.context(registry)?;
                ensure!(was_asked(storage), "{storage}");
            }
            let metrics = up.metrics().await?;
            for (registry, _) in REGISTRIES {
                ensure!(
                    metrics.text.contains(&format!("registry=\"{registry}\"")),
                    "{registry}"
                );
            }
            Ok(())
        })
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_clouds_login_goes_to_its_registry_and_to_no_other_url() {
    scene::run("clouds_login", async |scene| {
        let (ecr, storage) = REGISTRIES[0];
        let cached = ecr.replace("1234", "4321");
        let names = [ecr, storage, ECR_API, OTHER];
        let hosts = format!(
            "{PRIVATE_ADDRESS} {}\n127.0.0.1 localhost\n",
            names.join(" ")
        );
        let authority = TestAuthority::new(scene, "clouds")?;
        let pair = authority.certify("hosts", &names)?;
        let urls = [ecr, OTHER].map(|host| format!("https://{host}"));
        let identified = [(ecr, &*urls[0]), (&*cached, &*urls[1])];
        let up = start_mirror(scene, &authority, &hosts, &identified).await?;
        let image = &scene.images().tiny;
        netns::within(up.id(), async || {
            let clouds = clouds(scene);
            let _serving = serve_tls(&pair, clouds.address()).await?;
            TestClient::new(&up, ecr)?.pull(image).await?;
            ensure!(TestClient::new(&up, &cached)?.pull(image).await.is_err());
            let mut at_cache = clouds.seen();
            at_cache.retain(|request| request.header("host") == OTHER);
            let is_anonymous = at_cache
                .iter()
                .all(|it| it.header("authorization").is_empty());
            ensure!(!at_cache.is_empty() && is_anonymous);
            ensure!(up.output().contains("has no effect"));
            Ok(())
        })
    });
}
