//! Traces: one pull is one trace across processes, and neither secrets nor trace headers leave the
//! cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use axum::routing::post;
use bytes::Bytes;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{self, TestCluster, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::origins::web::Web;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, SIGNATURE, TOKEN, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_service::pem;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use reqwest::Method;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The id of the client's own span, in every trace.
const CLIENT_SPAN: [u8; 8] = [0x11; 8];
const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

// The parts of OTLP's `trace.proto` that these tests read.
#[derive(Message)]
struct OtlpExport {
    #[prost(message, repeated, tag = "1")]
    resources: Vec<OtlpResourceSpans>,
}

#[derive(Message)]
struct OtlpResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: OtlpResource,
    #[prost(message, repeated, tag = "2")]
    scopes: Vec<OtlpScopeSpans>,
}

#[derive(Message)]
struct OtlpResource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<OtlpAttribute>,
}

#[derive(Message)]
struct OtlpScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<OtlpSpan>,
}

#[derive(Message)]
struct OtlpSpan {
    #[prost(bytes = "vec", tag = "1")]
    trace: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<OtlpAttribute>,
    #[prost(message, repeated, tag = "13")]
    links: Vec<OtlpLink>,
}

#[derive(Message)]
struct OtlpLink {
    #[prost(bytes = "vec", tag = "2")]
    span: Vec<u8>,
}

#[derive(Clone, Message)]
struct OtlpAttribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: OtlpValue,
}

#[derive(Clone, Message)]
struct OtlpValue {
    #[prost(string, tag = "1")]
    text: String,
    #[prost(uint64, tag = "3")]
    number: u64,
}

impl OtlpSpan {
    fn value(&self, key: &str) -> OtlpValue {
        let found = self.attributes.iter().find(|pair| pair.key == key);
        found.map(|pair| pair.value.clone()).unwrap_or_default()
    }

    /// The process and the name, as `mirror-1: download`.
    fn label(&self) -> String {
        format!("{}: {}", self.value("service.instance.id").text, self.name)
    }
}

/// Receives OTLP over HTTP.
struct TestCollector {
    url: String,
    bodies: Arc<Mutex<Vec<Bytes>>>,
}

impl TestCollector {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let received = bodies.clone();
        let receive = move |body: Bytes| async move { received.lock().push(body) };
        let routes = axum::Router::new().route("/v1/traces", post(receive));
        ProcessShutdown::default().spawn(axum::serve(listener, routes).into_future());
        Ok(Self { url, bodies })
    }

    /// All spans, each with the attributes of its process too.
    fn spans(&self) -> Result<Vec<OtlpSpan>> {
        let mut all = Vec::new();
        for body in self.bodies.lock().clone() {
            for process in OtlpExport::decode(body)?.resources {
                for mut span in process.scopes.into_iter().flat_map(|scope| scope.spans) {
                    span.attributes.extend(process.resource.attributes.clone());
                    all.push(span);
                }
            }
        }
        Ok(all)
    }
}

/// The labels from the client's span down to `span`. Fails if the chain is broken.
fn path_to(span: &OtlpSpan, spans: &[OtlpSpan]) -> Result<Vec<String>> {
    let mut path = Vec::new();
    if span.parent != CLIENT_SPAN {
        let is_parent = |other: &&OtlpSpan| other.id == span.parent && other.trace == span.trace;
        let parent = spans.iter().find(is_parent);
        path = path_to(
            parent.with_context(|| format!("no parent: {span:?}"))?,
            spans,
        )?;
    }
    path.push(span.label());
    Ok(path)
}

/// The header of a client whose trace id is sixteen times the byte `trace`.
fn traceparent(trace: u8) -> String {
    let trace = format!("{trace:02x}").repeat(16);
    format!("00-{trace}-{}-01", "11".repeat(8))
}

async fn get(client: &TestClient, path: &str, trace: u8) -> Result<reqwest::Response> {
    let request = client.request(Method::GET, path);
    Ok(request
        .header("traceparent", traceparent(trace))
        .send()
        .await?)
}

async fn pull(client: &TestClient, image: &TestImage, trace: u8) -> Result<()> {
    let manifest = format!("{}/manifests/{}", image.repository, image.tag);
    let blobs = image.blobs.iter().map(|blob| image.blob_path(blob));
    for path in [manifest].into_iter().chain(blobs) {
        let response = get(client, &path, trace).await?;
        response.error_for_status()?.bytes().await?;
    }
    Ok(())
}

/// Starts a node. With a collector it sends its spans only when it stops.
async fn node(
    scene: &Scene,
    upstream: &TestUpstream,
    cluster: &TestCluster,
    name: &str,
    collector: Option<&TestCollector>,
) -> Result<Darner> {
    let role = name.split('-').next().context("no role")?;
    let settings = cluster::mirror_settings(scene, upstream, name)?.set("mirror.role", role);
    let settings = cluster::member_settings(scene, &cluster.manager, settings, role)?;
    let mut environment = vec![("OTEL_BSP_SCHEDULE_DELAY", "600000")];
    environment.extend(collector.map(|collector| (ENDPOINT, collector.url.as_str())));
    Darner::start_in(scene, name, "mirror", &settings, &environment).await
}

fn has_exporter_thread(process: &Darner) -> Result<bool> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.id()))?.flatten();
    let mut names = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
    Ok(names.any(|name| name.starts_with("OpenTelemetry") || name.starts_with("reqwest")))
}

#[test]
fn a_pull_is_one_trace_across_mirror_peer_and_seed() {
    scene::run("traces_tree", async |scene| {
        let (upstream, collector) = (
            TestUpstream::start(scene).await?,
            TestCollector::start().await?,
        );
        let cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
        let mut seed = node(scene, &upstream, &cluster, "seed-1", Some(&collector)).await?;
        let mut first = node(scene, &upstream, &cluster, "mirror-1", Some(&collector)).await?;
        let mut second = node(scene, &upstream, &cluster, "mirror-2", Some(&collector)).await?;
        let mut untraced = node(scene, &upstream, &cluster, "mirror-3", None).await?;
        cluster::wait_for_nodes(&cluster.scheduler, 4).await?;
        ensure!(has_exporter_thread(&first)? && !has_exporter_thread(&untraced)?);

        let image = &upstream.images.small;
        pull(&TestClient::new(&first, NAME)?, image, 1).await?;
        // Now only the first mirror holds the image.
        seed.stop().await?;
        pull(&TestClient::new(&second, NAME)?, image, 2).await?;
        pull(&TestClient::new(&untraced, NAME)?, image, 3).await?;
        for mirror in [&mut untraced, &mut second, &mut first] {
            mirror.stop().await?;
        }

        let spans = collector.spans()?;
        // How many spans of a trace have this path, and the sum of their bytes.
        let total = |trace: u8, path: &[&str]| -> Result<(usize, u64)> {
            let (mut count, mut bytes) = (0, 0);
            for span in spans.iter().filter(|span| span.trace == [trace; 16]) {
                if path_to(span, &spans)? == path {
                    count += 1;
                    bytes += span.value("darner.bytes").number;
                }
            }
            Ok((count, bytes))
        };
        let blobs = image.blobs.len();
        let size: u64 = image.blobs.iter().map(|blob| blob.size).sum();
        let resolve = [
            "mirror-1: GET manifest",
            "mirror-1: POST resolve",
            "seed-1: POST resolve",
        ];
        ensure!(total(1, &resolve)?.0 > 0, "{spans:#?}");
        let cold = [
            "mirror-1: GET blob",
            "mirror-1: download",
            "mirror-1: receive from parent",
            "mirror-1: GET availability",
            "seed-1: GET availability",
            "seed-1: download",
            "seed-1: read upstream",
        ];
        let (parents, received) = total(1, &cold[..3])?;
        ensure!(parents >= blobs && received >= size, "{spans:#?}");
        ensure!(total(1, &cold[..6])?.0 == blobs, "{spans:#?}");
        ensure!(total(1, &cold)?.1 >= size, "{spans:#?}");
        let warm = [
            "mirror-2: GET blob",
            "mirror-2: download",
            "mirror-2: receive from parent",
            "mirror-2: GET availability",
            "mirror-1: GET availability",
        ];
        ensure!(total(2, &warm)?.0 >= blobs, "{spans:#?}");

        // Pieces get no spans, and a mirror without traces passes no header on.
        let served = |span: &&OtlpSpan| span.name.ends_with(" peer") || span.trace == [3; 16];
        ensure!(spans.iter().filter(served).count() == 0, "{spans:#?}");
        let of_seed = spans.iter().find(|span| span.label() == "seed-1: download");
        ensure!(of_seed.context("no span")?.value("service.name").text == "darner-seed");
        Ok(())
    });
}

#[test]
fn a_request_that_joins_a_download_links_to_it() {
    scene::run("traces_link", async |scene| {
        let (upstream, collector) = (
            TestUpstream::start(scene).await?,
            TestCollector::start().await?,
        );
        let settings = cluster::up_settings(scene, &upstream)?;
        let environment = [
            (ENDPOINT, collector.url.as_str()),
            ("OTEL_SERVICE_NAME", "cache"),
        ];
        let mut up = Darner::start_in(scene, "up", "up", &settings, &environment).await?;
        let (client, image) = (TestClient::new(&up, NAME)?, &upstream.images.middle);
        let path = image.blob_path(image.largest()?);
        upstream.throttle(Some(256 << 10));
        let responses = [get(&client, &path, 1).await?, get(&client, &path, 2).await?];
        upstream.throttle(None);
        for response in responses {
            response.error_for_status()?.bytes().await?;
        }
        up.stop().await?;

        let spans = collector.spans()?;
        let find = |trace: u8, name: &str| {
            let found = spans
                .iter()
                .find(|span| span.trace == [trace; 16] && span.name == name);
            found.with_context(|| format!("no {name} in trace {trace}: {spans:#?}"))
        };
        let (download, joined) = (find(1, "download")?, find(2, "GET blob")?);
        ensure!(
            joined.links.iter().any(|link| link.span == download.id),
            "{spans:#?}"
        );
        ensure!(joined.value("http.response.status_code").number == 200);
        ensure!(joined.value("service.name").text == "cache");
        Ok(())
    });
}

/// Forwards connections to `server`, and records what the clients send.
async fn tap(server: SocketAddr) -> Result<(String, Arc<Mutex<Vec<u8>>>)> {
    async fn forward(
        mut client: TcpStream,
        server: SocketAddr,
        sent: &Mutex<Vec<u8>>,
    ) -> Result<()> {
        let mut server = TcpStream::connect(server).await?;
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (client.split(), server.split());
        let requests = async {
            let mut buffer = [0; 4096];
            while let length @ 1.. = from_client.read(&mut buffer).await? {
                sent.lock().extend(&buffer[..length]);
                to_server.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = requests => ended,
            _ = tokio::io::copy(&mut from_server, &mut to_client) => Ok(()),
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let sent = Arc::<Mutex<Vec<u8>>>::default();
    let recorded = sent.clone();
    ProcessShutdown::default().spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let sent = sent.clone();
            ProcessShutdown::default().spawn(async move { forward(client, server, &sent).await });
        }
    });
    Ok((url, recorded))
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn spans_have_no_secrets_and_upstream_gets_no_trace_header() {
    scene::run("traces_secrets", async |scene| {
        let (upstream, collector) = (
            TestUpstream::start(scene).await?,
            TestCollector::start().await?,
        );
        let web = Web::start(scene, "0").await?;
        let (tapped, sent) = tap(upstream.url().trim_start_matches("http://").parse()?).await?;
        let settings = cluster::up_settings_at(scene, &tapped)?
            .upstream("huggingface.co", &tapped)
            .route(&web.host());
        let environment = [(ENDPOINT, collector.url.as_str())];
        let mut up = Darner::start_in(scene, "up", "up", &settings, &environment).await?;

        let image = &upstream.images.tiny;
        upstream.guard(TestUpstreamAuth::Tokens(vec![(
            image.repository.clone(),
            TOKEN.to_owned(),
        )]));
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
        let client = TestClient::new(&up, NAME)?.with_token(TOKEN);
        pull(&client, image, 1).await?;
        get(&client, &format!("{}/tags/list", image.repository), 1).await?;
        let (http, mirror) = (
            reqwest::Client::builder().no_proxy().build()?,
            up.url("registry")?,
        );
        let request = |path: &str| {
            let request = http.get(format!("{mirror}{path}"));
            request.header("traceparent", traceparent(1))
        };
        // The mirror passes this request on with the client's headers.
        request("/hf/api/whoami-v2")
            .bearer_auth(TOKEN)
            .send()
            .await?;
        web.put("signed/canary-path", 1 << 20, 1, 3600)?;
        let signed = web.signed("signed/canary-path", "canary-query");
        let file = request("/file").header("darner-url", signed).send().await?;
        file.error_for_status()?.bytes().await?;
        up.stop().await?;

        let sent = String::from_utf8_lossy(&sent.lock()).to_lowercase();
        ensure!(
            sent.contains("/blobs/") && sent.contains("/tags/list") && sent.contains("whoami"),
            "{sent}"
        );
        ensure!(!sent.contains("traceparent"), "{sent}");
        let spans = collector.spans()?;
        let paths = spans.iter().map(|span| path_to(span, &spans));
        let paths = paths.collect::<Result<Vec<_>>>()?;
        for request in ["up: GET blob", "up: GET file"] {
            let read = [request, "up: download", "up: read upstream"];
            ensure!(paths.iter().any(|path| path == &read), "{paths:#?}");
        }
        let exported = String::from_utf8_lossy(&collector.bodies.lock().concat()).into_owned();
        for secret in [TOKEN, SIGNATURE, "canary"] {
            ensure!(!exported.contains(secret), "{secret} is in a span");
        }
        Ok(())
    });
}

#[test]
fn a_problem_with_traces_is_a_warning_and_pulls_go_on() {
    scene::run("traces_problems", async |scene| {
        let (upstream, collector) = (
            TestUpstream::start(scene).await?,
            TestCollector::start().await?,
        );
        let settings = cluster::up_settings(scene, &upstream)?;
        let wrong_path = format!("{}/elsewhere", collector.url).replace("//", "//ann:canary@");
        for (protocol, warning) in [("grpc", "traces are off"), ("", "dropping spans")] {
            let environment = [
                (ENDPOINT, wrong_path.as_str()),
                ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol),
                ("OTEL_BSP_SCHEDULE_DELAY", "10"),
            ];
            let name = format!("up{protocol}");
            let mut up = Darner::start_in(scene, &name, "up", &settings, &environment).await?;
            pull(&TestClient::new(&up, NAME)?, &upstream.images.tiny, 1).await?;
            wait::until_true(warning, || up.output().contains(warning)).await?;
            up.stop().await?;
            let log = up.output();
            ensure!(
                log.matches(warning).count() == 1 && !log.contains("canary"),
                "{log}"
            );
        }
        Ok(())
    });
}

/// Puts mutual TLS in front of `collector`, and returns its URL. Writes `server.pem`, `client.pem`
/// and `client.key`.
async fn behind_tls(scene: &Scene, collector: &TestCollector) -> Result<String> {
    // The server is its own authority, as after `openssl req -x509`.
    let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()])?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate()?;
    let server = parameters.self_signed(&key)?;
    let client = rcgen::generate_simple_self_signed(["client".to_owned()])?;
    std::fs::write(scene.path("server.pem"), server.pem())?;
    std::fs::write(scene.path("client.pem"), client.cert.pem())?;
    std::fs::write(scene.path("client.key"), client.signing_key.serialize_pem())?;
    let roots = pem::authorities(std::slice::from_ref(client.cert.der()))?;
    let clients =
        WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into());
    let config = rustls::ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients.build()?)
        .with_single_cert(
            vec![server.der().clone()],
            pem::private_key(&key.serialize_pem())?,
        )?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let plain: SocketAddr = collector.url.trim_start_matches("http://").parse()?;
    ProcessShutdown::default().spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let accepted = acceptor.accept(stream);
            ProcessShutdown::default().spawn(async move {
                let mut inner = TcpStream::connect(plain).await?;
                tokio::io::copy_bidirectional(&mut accepted.await?, &mut inner).await
            });
        }
    });
    Ok(url)
}

#[test]
fn spans_go_over_mutual_tls_and_only_to_a_trusted_collector() {
    scene::run("traces_tls", async |scene| {
        let (upstream, collector) = (
            TestUpstream::start(scene).await?,
            TestCollector::start().await?,
        );
        let url = behind_tls(scene, &collector).await?;
        let settings = cluster::up_settings(scene, &upstream)?;
        for (trusted, warning) in [
            ("client.key", Some("has no certificate")),
            ("client.pem", Some("dropping spans")),
            ("server.pem", None),
        ] {
            let [ca, certificate, key] = [trusted, "client.pem", "client.key"]
                .map(|name| scene.path(name).display().to_string());
            let environment = [
                (ENDPOINT, url.as_str()),
                ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", &ca),
                ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &certificate),
                ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &key),
                ("OTEL_EXPORTER_OTLP_PROTOCOL", "HTTP/PROTOBUF"),
                ("OTEL_RESOURCE_ATTRIBUTES", "team=red%2Cblue"),
                ("OTEL_BSP_SCHEDULE_DELAY", "10"),
            ];
            let name = trusted.replace('.', "-");
            let mut up = Darner::start_in(scene, &name, "up", &settings, &environment).await?;
            pull(&TestClient::new(&up, NAME)?, &upstream.images.tiny, 1).await?;
            let has_spans = || !collector.bodies.lock().is_empty();
            wait::until_true("spans or a warning", || {
                has_spans() || warning.is_some_and(|it| up.output().contains(it))
            })
            .await?;
            up.stop().await?;
            ensure!(has_spans() == warning.is_none(), "{trusted}");
        }
        ensure!(collector.spans()?[0].value("team").text == "red,blue");
        Ok(())
    });
}
