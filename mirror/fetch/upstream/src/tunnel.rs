//! Connects to a server outside the cluster that speaks its own TLS, through the proxy that
//! registries are read through.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use darner_service::tcp;
use darner_service::telemetry::with_causes;
use http::{StatusCode, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::ServerName;
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tower::ServiceExt as _;

/// A full link queues packets for seconds.
const TCP_TIMEOUT: Duration = Duration::from_secs(4);

pub trait OutsideStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> OutsideStream for T {}

/// `address` is a host and a port. The caller limits the time.
pub async fn connect_outside(address: &str) -> io::Result<Box<dyn OutsideStream>> {
    connect(&Matcher::from_env(), address).await
}

async fn connect(proxies: &Matcher, address: &str) -> io::Result<Box<dyn OutsideStream>> {
    let uri = |scheme| Uri::try_from(format!("{scheme}://{address}")).map_err(io::Error::other);
    let (server, as_http) = (uri("https")?, uri("http")?);
    let host = host_of(&server);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
    let proxy = proxies
        .intercept(&server)
        .or_else(|| proxies.intercept(&as_http));
    let Some(proxy) = proxy.filter(|_| !is_loopback) else {
        return Ok(Box::new(dial(&server).await?));
    };
    match tunnel(&proxy, &server).await {
        Ok(stream) => Ok(stream),
        // Many proxies allow only port 443, and the firewall may have a rule for this server
        // instead.
        Err(refusal) => Ok(Box::new(dial(&server).await.map_err(|_| refusal)?)),
    }
}

async fn tunnel(proxy: &Intercept, server: &Uri) -> io::Result<Box<dyn OutsideStream>> {
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tower::service_fn(connect_to_proxy));
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    let opened = tunnel.oneshot(server.clone()).await;
    opened.map(TokioIo::into_inner).map_err(|error| {
        let proxy = host_of(proxy.uri());
        io::Error::other(format!(
            "the proxy {proxy} must allow CONNECT to this address ({})",
            with_causes(&error)
        ))
    })
}

/// The status with which the proxy answers `CONNECT` for an HTTPS server. The HTTP client hides it,
/// although a 5xx is about the server, and a 403 about this node. The caller limits the time.
pub(crate) async fn tunnel_status(proxies: &Matcher, server: &Uri) -> Option<StatusCode> {
    let proxy = proxies.intercept(server)?;
    let address = format!("{}:{}", server.host()?, server.port_u16().unwrap_or(443));
    let login = match proxy.basic_auth() {
        Some(login) => format!("Proxy-Authorization: {}\r\n", login.to_str().ok()?),
        None => String::new(),
    };
    let request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{login}\r\n");
    let mut stream = connect_to_proxy(proxy.uri().clone())
        .await
        .ok()?
        .into_inner();
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.flush().await.ok()?;
    let mut start = *b"HTTP/1.1 200";
    stream.read_exact(&mut start).await.ok()?;
    match start.strip_prefix(b"HTTP/1.")? {
        [_, b' ', status @ ..] => StatusCode::from_bytes(status).ok(),
        _ => None,
    }
}

async fn connect_to_proxy(proxy: Uri) -> io::Result<TokioIo<Box<dyn OutsideStream>>> {
    let tcp = dial(&proxy).await?;
    if proxy.scheme_str() != Some("https") {
        return Ok(TokioIo::new(Box::new(tcp)));
    }
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_platform_verifier())
        .map_err(io::Error::other)?;
    let name = ServerName::try_from(host_of(&proxy).to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    Ok(TokioIo::new(Box::new(connector.connect(name, tcp).await?)))
}

async fn dial(uri: &Uri) -> io::Result<tcp::TcpConnection> {
    let usual_port = if uri.scheme_str() == Some("https") {
        443
    } else {
        80
    };
    let port = uri.port_u16().unwrap_or(usual_port);
    let tcp = tcp::connect(host_of(uri), port, TCP_TIMEOUT).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_status_of_a_refused_tunnel_is_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://user:secret@{}", listener.local_addr().unwrap());
        let proxies = Matcher::builder().https(url).build_lossy();
        let server = Uri::from_static("https://registry.invalid/v2/");
        for (response, expected) in [
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", Some(503)),
            ("HTTP/1.0 403 Forbidden\r\n\r\n", Some(403)),
            ("HTTP/1.1 5", None),
            ("SSH-2.0-x503 server", None),
        ] {
            let proxy = async {
                let (mut client, mut head) = (listener.accept().await.unwrap().0, String::new());
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap().into());
                }
                client.write_all(response.as_bytes()).await.unwrap();
                head
            };
            let (head, status) = tokio::join!(proxy, tunnel_status(&proxies, &server));
            assert!(head.starts_with("CONNECT registry.invalid:443 "), "{head}");
            assert!(head.contains("dXNlcjpzZWNyZXQ="), "{head}");
            assert_eq!(status.map(|it| it.as_u16()), expected, "{response}");
        }
    }

    #[tokio::test]
    async fn the_proxy_gets_the_servers_name_and_its_own_login() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://user:secret@{}", listener.local_addr().unwrap());
        let proxy = async || {
            let (mut client, mut head) = (listener.accept().await.unwrap().0, String::new());
            while !head.ends_with("\r\n\r\n") {
                head.push(client.read_u8().await.unwrap().into());
            }
            client.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
            (head, client)
        };
        for proxies in [
            Matcher::builder().https(&url).build_lossy(),
            Matcher::builder().http(&url).build_lossy(),
        ] {
            let ((head, mut client), stream) =
                tokio::join!(proxy(), connect(&proxies, "relay.invalid:7427"));
            assert!(
                head.starts_with("CONNECT relay.invalid:7427 ")
                    && head.contains("dXNlcjpzZWNyZXQ="),
                "{head}"
            );
            stream.unwrap().write_u8(7).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), 7);
        }
    }
}
