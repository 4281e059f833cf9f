//! Requests that no correct HTTP client sends, written to a socket directly.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::clients::http::HttpAnswer;

/// Servers answer malformed requests at once; those that wait for more are disconnected.
const WAIT_LIMIT: Duration = Duration::from_secs(15);

/// Sends `request` and reads until the server closes the connection. The result may be empty.
pub async fn exchange(address: SocketAddr, request: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = Vec::new();
    let exchange = async {
        // The server may close the connection early; read its response anyway.
        let _ = stream.write_all(request).await;
        let _ = stream.read_to_end(&mut response).await;
    };
    tokio::time::timeout(WAIT_LIMIT, exchange)
        .await
        .with_context(|| {
            format!(
                "the server did not close the connection after {:?}",
                String::from_utf8_lossy(request)
            )
        })?;
    Ok(response)
}

/// Sends a request for `target`, which is not normalised, with `headers` (each line ends in CR LF),
/// and reads the answer.
pub async fn request(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &str,
) -> Result<HttpAnswer> {
    let text = format!(
        "{method} {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n"
    );
    let response = exchange(address, text.as_bytes()).await?;
    parse(&response).with_context(|| format!("response to {method} {target:.200}"))
}

fn parse(response: &[u8]) -> Result<HttpAnswer> {
    let end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .with_context(|| format!("no HTTP: {:?}", String::from_utf8_lossy(response)))?;
    let head = std::str::from_utf8(&response[..end])?;
    let mut lines = head.split("\r\n");
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1)?.parse().ok())
        .with_context(|| format!("no status in {head}"))?;
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(':').context("header")?;
        headers.append(
            HeaderName::from_bytes(name.as_bytes())?,
            HeaderValue::from_str(value.trim())?,
        );
    }
    Ok(HttpAnswer {
        status,
        headers,
        body: Bytes::copy_from_slice(&response[end + 4..]),
    })
}
