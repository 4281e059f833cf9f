//! A forward proxy that only tunnels (`CONNECT`), and only to one server.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The maximum number of header lines.
const MAX_LINES: usize = 50;

/// A running proxy. Its tunnels end when it is dropped.
#[derive(Debug)]
pub struct Tunnel {
    address: SocketAddr,
    heads: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl Tunnel {
    /// Starts a proxy that connects requests for `host` to `target` and refuses all others.
    pub async fn start(host: &str, target: SocketAddr) -> Result<Self> {
        Self::start_for(&[host], target).await
    }

    /// As [`Tunnel::start`], for a server with several names or ports.
    pub async fn start_for(hosts: &[&str], target: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let heads = Arc::<Mutex<Vec<String>>>::default();
        let allowed: Vec<_> = hosts
            .iter()
            .map(|host| format!("CONNECT {host} "))
            .collect();
        let recorded = heads.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut tunnels = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (allowed, recorded) = (allowed.clone(), recorded.clone());
                // Errors of a tunnel concern only its two ends.
                tunnels.spawn(async move { serve(stream, &allowed, target, &recorded).await });
            }
        });
        Ok(Self {
            address,
            heads,
            _tasks: tasks,
        })
    }

    /// For variables such as `https_proxy`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// `host:port`
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The request lines and headers of all requests.
    pub fn requests(&self) -> Vec<String> {
        self.heads.lock().clone()
    }
}

async fn serve(
    stream: TcpStream,
    allowed: &[String],
    target: SocketAddr,
    heads: &Mutex<Vec<String>>,
) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let head = head(&mut stream).await?;
    let is_allowed = allowed.iter().any(|start| head.starts_with(start));
    heads.lock().push(head);
    if !is_allowed {
        let refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n";
        return Ok(stream.write_all(refusal).await?);
    }
    let mut upstream = TcpStream::connect(target).await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    copy_bidirectional(&mut stream, &mut upstream).await?;
    Ok(())
}

async fn head(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut head = String::new();
    for _ in 0..MAX_LINES {
        let read = stream
            .read_line(&mut head)
            .await
            .context("reading the request headers")?;
        ensure!(read > 0, "the request headers are truncated");
        if head.ends_with("\r\n\r\n") {
            return Ok(head);
        }
    }
    anyhow::bail!("too many request headers")
}
