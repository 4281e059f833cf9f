//! Idle connections lock no client out of any listener, also where a process may open few files.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::raw;
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{machine, scene};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const OPEN_FILES: usize = 200;
const LISTENERS: [&str; 8] = [
    "registry",
    "models",
    "proxy",
    "pieces",
    "admin",
    "api",
    "manager",
    "scheduler",
];
/// Nothing, half a request, the beginning of a TLS handshake, and a whole request.
const SENT: [&str; 4] = [
    "",
    "GET / HT",
    "\x16\x03\x01",
    "GET / HTTP/1.1\r\nHost: h\r\n\r\n",
];

/// Opens more connections than the process may have files. `reads`: waits for the response to
/// `sent`.
async fn fill(up: &Darner, listener: &str, sent: &str, reads: bool) -> Result<Vec<TcpStream>> {
    let mut idle = Vec::new();
    for _ in 0..OPEN_FILES + 20 {
        let mut stream = TcpStream::connect(up.address(listener)?).await?;
        stream.write_all(sent.as_bytes()).await?;
        if reads {
            let mut status = [0; 12];
            stream.read_exact(&mut status).await?;
            ensure!(status == *b"HTTP/1.1 200", "{}", status.escape_ascii());
        }
        idle.push(stream);
    }
    Ok(idle)
}

async fn check_serves(up: &Darner, upstream: &TestUpstream) -> Result<()> {
    for listener in ["models", "proxy", "admin", "api"] {
        raw::request(up.address(listener)?, "GET", "/", "").await?;
    }
    TestClient::new(up, NAME)?
        .pull(&upstream.images.tiny)
        .await?;
    let output = up.output();
    ensure!(!output.contains("Too many open files"), "{output}");
    Ok(())
}

#[test]
#[ignore = "./test extended: needs prlimit"]
fn idle_connections_do_not_use_up_the_open_files() {
    scene::run("idle_connections", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // The other end of tunnels.
        let host = TcpListener::bind("127.0.0.1:0").await?;
        let target = host.local_addr()?.to_string();
        let settings = up_settings(scene, &upstream)?
            .set("models.listen", "127.0.0.1:0")
            .set("proxy.listen", "127.0.0.1:0")
            .set("registry.tls", true)
            .route(&target);
        let mut limited = Command::new("prlimit");
        limited
            .arg(format!("--nofile={OPEN_FILES}"))
            .arg(machine::darner()?);
        let up = Darner::start_by(scene, "up", "up", &settings, limited).await?;
        for listener in LISTENERS {
            for sent in SENT {
                let _idle = fill(&up, listener, sent, false).await?;
                let served = check_serves(&up, &upstream).await;
                served.with_context(|| format!("{sent:?} to {listener}"))?;
            }
        }
        let connect = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n");
        let mut accepted = Vec::new();
        let _tunnels = tokio::select! {
            tunnels = fill(&up, "proxy", &connect, true) => tunnels?,
            () = async {
                while let Ok(stream) = host.accept().await {
                    accepted.push(stream);
                }
            } => anyhow::bail!("the host of the tunnels failed"),
        };
        check_serves(&up, &upstream).await
    });
}
