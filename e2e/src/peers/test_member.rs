//! A member of a cluster within the test's process. It gets its certificate like any process, and
//! does only what the test says. Also clients without a certificate.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use darner_proto::id::{HostId, Role};
use darner_proto::wire;
use darner_proto::wire::manager_client::ManagerClient;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{
    AcceptedCallers, Connector, IdentityMetrics, PeerRole, ProcessIdentity, Protocol, TlsSessionId,
};
use darner_service_settings::config::{Flag, ProcessCommand, Sources, load};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tower::Service as _;

use crate::darner::{Darner, TestSettings};
use crate::peers::simulated_node::SimulatedNode;
use crate::scene::Scene;

/// The accepted roles for tests that do not check them.
const ANY_ROLE: &[PeerRole] = &[
    PeerRole::Manager,
    PeerRole::Member(Role::Scheduler),
    PeerRole::Member(Role::Seed),
    PeerRole::Member(Role::Mirror),
];
/// The preface of HTTP/2 with empty settings.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HTTP1: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
/// A server that accepts a connection answers at once.
const WAIT_LIMIT: Duration = Duration::from_secs(10);

/// A port of a process and its protocol.
#[derive(Debug, Clone)]
pub struct Port {
    /// The name used in messages.
    pub name: String,
    pub address: SocketAddr,
    pub protocol: Protocol,
}

impl Port {
    /// `pieces`, `scheduler` or `manager` of a process.
    pub fn of(process: &Darner, what: &str) -> Result<Self> {
        Ok(Self {
            name: format!("{what} of {}", process.name()),
            address: process.address(what)?,
            protocol: match what {
                "pieces" => Protocol::Http1,
                _ => Protocol::Grpc,
            },
        })
    }

    fn greeting(&self) -> &'static [u8] {
        match self.protocol {
            Protocol::Http1 => HTTP1,
            Protocol::Grpc | Protocol::AnyHttp => HTTP2,
        }
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}", self.address)
    }
}

#[derive(Debug)]
pub struct TestMember {
    id: HostId,
    identity: ProcessIdentity,
    shutdown: ProcessShutdown,
}

impl TestMember {
    /// Joins the cluster of `manager` as `name`. The token is in a file of the scene.
    pub async fn join(scene: &Scene, manager: &Darner, role: Role, name: &str) -> Result<Self> {
        let token = manager.join_token(&role.to_string())?;
        let manager = format!("https://{}", manager.address("manager")?);
        let settings = settings(scene, name)?
            .set("manager.address", manager)
            .set("identity.token_file", token.display().to_string());
        Self::open(scene, role, name, &settings).await
    }

    /// Joins as a mirror called `name` with a cluster key.
    pub async fn by_key(scene: &Scene, key: &Path, name: &str) -> Result<Self> {
        let key = key.display().to_string();
        let settings = settings(scene, name)?.set("identity.cluster_key_file", key);
        Self::open(scene, Role::Mirror, name, &settings).await
    }

    async fn open(scene: &Scene, role: Role, name: &str, settings: &TestSettings) -> Result<Self> {
        let path = scene.path(format!("guest-{name}.toml"));
        std::fs::write(&path, settings.text())?;
        let sources = Sources {
            file: Some(path),
            flags: vec![
                Flag::set("pieces.advertise=127.0.0.1:9"),
                Flag::set("scheduler.advertise=127.0.0.1:9"),
            ],
            ..Sources::default()
        };
        let command = match role {
            Role::Scheduler => ProcessCommand::Scheduler,
            _ => ProcessCommand::Mirror,
        };
        let mut settings = load(command, &sources)?;
        settings.mirror.role = role;
        let (metrics, shutdown) = (IdentityMetrics::default(), ProcessShutdown::default());
        Ok(Self {
            id: settings.node.id.clone(),
            identity: ProcessIdentity::open(&settings, role, &metrics, &shutdown).await?,
            shutdown,
        })
    }

    /// Whether the server at `port` accepts its connection and answers.
    pub async fn is_accepted_by(&self, port: &Port) -> bool {
        self.connect(port).await.is_ok()
    }

    /// A connection on which the server has answered.
    pub async fn connect(&self, port: &Port) -> Result<impl AsyncRead + AsyncWrite + Unpin> {
        let mut connector = self.connector(port.protocol);
        let connected = connector.call(port.url("https").parse()?).await?;
        let mut stream = connected.into_inner();
        greet(&mut stream, port).await?;
        Ok(stream)
    }

    /// Sends a request to `port`. Returns the status and the body.
    pub async fn send_request(&self, port: &Port, request: Request<Bytes>) -> Result<(u16, Bytes)> {
        let response = self.send_in_session(port, |_| Ok(request)).await?;
        Ok((response.status().as_u16(), response.into_body()))
    }

    /// Connects to `port`, and sends the request that `request_for` builds for that TLS session.
    pub async fn send_in_session(
        &self,
        port: &Port,
        request_for: impl FnOnce(&TlsSessionId) -> Result<Request<Bytes>>,
    ) -> Result<Response<Bytes>> {
        let mut connector = self.connector(port.protocol);
        let stream = connector.call(port.url("https").parse()?).await?;
        let request = request_for(&stream.inner().session().context("no TLS session")?)?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let connection_task = self.shutdown.spawn(connection);
        let (head, body) = sender
            .send_request(request.map(Full::new))
            .await?
            .into_parts();
        let body = body.collect().await?.to_bytes();
        connection_task.abort();
        Ok(Response::from_parts(head, body))
    }

    /// Answers the requests of other members, over HTTP/1.1 and HTTP/2, until the test ends.
    pub fn serve(
        &self,
        listener: TcpListener,
        answer: impl Fn(&Parts) -> Response<Bytes> + Clone + Send + 'static,
    ) {
        let (identity, shutdown) = (self.identity.clone(), self.shutdown.clone());
        self.shutdown.spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                shutdown.spawn(serve_connection(identity.clone(), tcp, answer.clone()));
            }
        });
    }

    /// The status with which `port` answers a `GET` of `path` over HTTP/2.
    pub async fn status_over_http2(&self, port: &Port, path: &str) -> Result<u16> {
        let url = format!("{}{path}", port.url("https"));
        let stream = self.connector(Protocol::AnyHttp).call(url.parse()?).await?;
        let executor = hyper_util::rt::TokioExecutor::new();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(executor, stream).await?;
        let connection_task = self.shutdown.spawn(connection);
        let request = Request::get(url).body(Full::<Bytes>::default())?;
        let status = sender.send_request(request).await?.status();
        connection_task.abort();
        Ok(status.as_u16())
    }

    /// Opens a session with the scheduler at `port`, as a mirror with an unreachable address.
    pub async fn open_session(&self, port: &Port) -> Result<SimulatedNode> {
        self.open_session_at(port, SocketAddr::from(([127, 0, 0, 1], 9)))
            .await
    }

    /// The same, as a mirror that advertises `address`.
    pub async fn open_session_at(&self, port: &Port, address: SocketAddr) -> Result<SimulatedNode> {
        let endpoint = Endpoint::from_shared(port.url("https"))?;
        let connector = self.connector(port.protocol);
        let channel = endpoint.connect_with_connector(connector).await?;
        SimulatedNode::open_session_over(channel, self.id.as_str(), address).await
    }

    /// Registers `id` in `role` with the manager at `port`.
    pub async fn register(&self, port: &Port, role: Role, id: &str) -> Result<(), Status> {
        let endpoint = Endpoint::from_shared(port.url("https"));
        let endpoint = endpoint.map_err(|error| Status::internal(error.to_string()))?;
        let channel = endpoint.connect_with_connector_lazy(self.connector(Protocol::Grpc));
        register(channel, role, id).await
    }

    fn connector(&self, protocol: Protocol) -> Connector {
        self.identity.connector(protocol, ANY_ROLE)
    }
}

async fn serve_connection(
    identity: ProcessIdentity,
    tcp: TcpStream,
    answer: impl Fn(&Parts) -> Response<Bytes>,
) -> Result<()> {
    let accepted = identity.accept(
        tcp.into(),
        Protocol::AnyHttp,
        AcceptedCallers::Known,
        PeerRole::NODES,
    );
    let stream = accepted.await.ok().context("refused")?;
    let service = service_fn(move |request: Request<Incoming>| {
        std::future::ready(Ok::<_, Infallible>(
            answer(&request.into_parts().0).map(Full::new),
        ))
    });
    if stream.is_http2() {
        let http2 = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
        return Ok(http2
            .serve_connection(TokioIo::new(stream), service)
            .await?);
    }
    let http1 = hyper::server::conn::http1::Builder::new();
    Ok(http1
        .serve_connection(TokioIo::new(stream), service)
        .await?)
}

/// Separate settings, since there may be a process with the same name.
fn settings(scene: &Scene, name: &str) -> Result<TestSettings> {
    let data = scene.make_directory(format!("data-guest-{name}"))?;
    Ok(TestSettings::new(&data).set("node.id", name))
}

impl Drop for TestMember {
    fn drop(&mut self) {
        self.shutdown.drain();
    }
}

/// Whether `port` accepts clients without a certificate.
pub async fn is_open_without_certificate(port: &Port) -> Result<bool> {
    let mut tls = connect_tls(port.address, port.protocol).await?;
    Ok(greet(&mut tls, port).await.is_ok())
}

/// Whether `port` answers without TLS.
pub async fn is_open_in_plain_text(port: &Port) -> Result<bool> {
    let mut tcp = TcpStream::connect(port.address).await?;
    let response = greet(&mut tcp, port).await;
    // The first byte of a TLS alert.
    Ok(response.is_ok_and(|first| first != 21))
}

/// Tries to register with the manager at `port` without a certificate.
pub async fn register_without_certificate(port: &Port) -> Result<(), Status> {
    register(anonymous_channel(port)?, Role::Mirror, "stranger").await
}

/// Calls the gRPC method at `path` with an empty message and without a certificate. Works for
/// streams too.
pub async fn call_without_certificate(port: &Port, path: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(anonymous_channel(port)?);
    let unavailable = |error: tonic::transport::Error| Status::unavailable(error.to_string());
    client.ready().await.map_err(unavailable)?;
    let path = path.parse().map_err(|_| Status::internal("no path"))?;
    let once = futures_util::stream::iter([()]);
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let responses = client
        .streaming(tonic::Request::new(once), path, codec)
        .await?;
    responses.into_inner().message().await.map(drop)
}

fn anonymous_channel(port: &Port) -> Result<Channel, Status> {
    let address = port.address;
    let connector = tower::service_fn(move |_: http::Uri| async move {
        let tls = connect_tls(address, Protocol::Grpc).await;
        tls.map(TokioIo::new).map_err(std::io::Error::other)
    });
    let endpoint = Endpoint::from_shared(port.url("https"));
    let endpoint = endpoint.map_err(|error| Status::internal(error.to_string()))?;
    Ok(endpoint.connect_with_connector_lazy(connector))
}

async fn register(channel: Channel, role: Role, id: &str) -> Result<(), Status> {
    let request = wire::RegisterRequest {
        protocol: darner_proto::PROTOCOL,
        host: Some(wire::Host {
            id: id.to_owned(),
            address: "127.0.0.1:9".to_owned(),
            role: wire::Role::from(role).into(),
            ..wire::Host::default()
        }),
    };
    ManagerClient::new(channel)
        .register(request)
        .await
        .map(drop)
}

/// The first byte of the server's answer.
async fn greet(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), port: &Port) -> Result<u8> {
    let response = async {
        stream.write_all(port.greeting()).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    let response = tokio::time::timeout(WAIT_LIMIT, response).await;
    Ok(response.with_context(|| format!("{} did not respond", port.name))??)
}

async fn connect_tls(
    address: SocketAddr,
    protocol: Protocol,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut config = ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![match protocol {
        Protocol::Http1 => b"http/1.1".to_vec(),
        Protocol::Grpc | Protocol::AnyHttp => b"h2".to_vec(),
    }];
    let tcp = TcpStream::connect(address).await?;
    let name = ServerName::try_from("stranger")?;
    Ok(TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await?)
}

/// Accepts all certificates, since only the server's side is tested or measured.
#[derive(Debug)]
pub struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
