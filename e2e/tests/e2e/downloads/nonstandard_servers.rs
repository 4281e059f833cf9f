//! Real-world web servers: slow, non-standard, or with closed directories. A file that downloads
//! directly must also download through a node.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::{Html, IntoResponse as _, Response};
use darner_e2e::cluster::up_settings;
use darner_e2e::commands::file_commands::{digest_of, files_below, get};
use darner_e2e::darner::Darner;
use darner_e2e::process;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Longer than registry clients wait for a response.
const DELAY: Duration = Duration::from_secs(12);
const CONTENT: &str = "content";
/// The size of each rate-limited file, and their shared limit in bytes per second.
const SIZE: usize = 200_000;
const RATE: u64 = 200_000;
const SMALL: usize = 40_000;

/// A web server with non-standard behaviour, stopped on drop.
struct NonstandardServer {
    address: SocketAddr,
    _serving: JoinSet<()>,
}

impl NonstandardServer {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            // Runs until the task is aborted.
            let _ = axum::serve(listener, Router::new().fallback(answer)).await;
        });
        Ok(Self {
            address,
            _serving: serving,
        })
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.address)
    }
}

async fn answer(request: Request) -> Response {
    let tag = [(header::ETAG, "\"1\"")];
    let path = request.uri().path();
    match path {
        "/d/" => Html(
            r#"<a href="one">1</a><a href="closed/">2</a><a href="sub">3</a><a href="caf%E9">4</a>
               <a href="a%2fb">5</a><a href="PAGE.HTML">6</a><a href="page">7</a>
               <a href="./c&#43;&#43;">8</a>"#,
        )
        .into_response(),
        "/d/sub" => (
            StatusCode::MOVED_PERMANENTLY,
            [(header::LOCATION, "/d/sub/")],
        )
            .into_response(),
        "/d/sub/" => Html(r#"<a href="two">2</a>"#).into_response(),
        "/d/PAGE.HTML" | "/d/page" | "/d/page/" => Html("a page").into_response(),
        "/moved/" => (StatusCode::FOUND, [(header::LOCATION, "/d/sub/")]).into_response(),
        "/latest" => (StatusCode::FOUND, [(header::LOCATION, "/untold")]).into_response(),
        // Has neither `ETag` nor `Last-Modified`.
        "/untold" => CONTENT.into_response(),
        "/empty" => (tag, "").into_response(),
        "/changed" => (StatusCode::NON_AUTHORITATIVE_INFORMATION, tag, CONTENT).into_response(),
        "/late" if request.method() == Method::GET => {
            tokio::time::sleep(DELAY).await;
            (tag, CONTENT).into_response()
        }
        path if path.starts_with("/d/closed") => StatusCode::FORBIDDEN.into_response(),
        path if path.starts_with("/small/") => (tag, vec![b'x'; SMALL]).into_response(),
        path if path.starts_with("/large/") => (tag, vec![b'x'; SIZE]).into_response(),
        _ => (tag, CONTENT).into_response(),
    }
}

/// Starts `darner up` with a route to a local web server.
async fn start_up(scene: &Scene, host: SocketAddr, limit: Option<u64>) -> Result<Darner> {
    let upstream = TestUpstream::start(scene).await?;
    let mut settings = up_settings(scene, &upstream)?
        .route(&host.to_string())
        .set("proxy.listen", "127.0.0.1:0");
    if let Some(limit) = limit {
        settings = settings.set("limits.download", format!("{limit} B"));
    }
    Darner::start(scene, "up", "up", &settings).await
}

#[test]
fn unavailable_files_are_reported_and_the_rest_is_downloaded() {
    scene::run("odd_directory", async |scene| {
        let server = NonstandardServer::start().await?;
        let up = start_up(scene, server.address, None).await?;
        let output = scene.path("out");
        let mut command = get(&up, &server.url("d/"), &output)?;
        command.arg("--recursive").arg("--only-mirror");
        let finished = process::finish(command).await?;
        ensure!(finished.status.code() == Some(5), "{finished:?}");
        let stderr = String::from_utf8_lossy(&finished.stderr).into_owned();
        for part in ["closed: ", "a%2fb: ", "6 files downloaded; 2 failed"] {
            ensure!(stderr.contains(part), "{stderr}");
        }
        let found: BTreeSet<_> = files_below(&output)?.into_keys().collect();
        let latin1_name = PathBuf::from(OsString::from_vec(b"caf\xe9".to_vec()));
        let expected = ["one", "PAGE.HTML", "page", "c++", "sub/two"].map(PathBuf::from);
        let expected: BTreeSet<_> = expected.into_iter().chain([latin1_name]).collect();
        ensure!(found == expected, "{found:?}");
        // A redirected directory.
        let output = scene.path("moved");
        let mut command = get(&up, &server.url("moved/"), &output)?;
        command.arg("--recursive");
        process::run(command).await?;
        ensure!(output.join("two").is_file());
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs curl"]
fn files_that_cannot_be_shared_are_still_downloaded() {
    scene::run("odd_files", async |scene| {
        let server = NonstandardServer::start().await?;
        let up = start_up(scene, server.address, None).await?;
        let files = [
            ("latest", CONTENT),
            ("empty", ""),
            ("changed", CONTENT),
            ("late", CONTENT),
        ];
        let gets = files.map(async |(name, content)| {
            let output = scene.path(name);
            let mut command = get(&up, &server.url(name), &output)?;
            command.arg("--only-mirror");
            process::run(command).await?;
            ensure!(std::fs::read_to_string(output)? == content, "{name}");
            Ok(())
        });
        try_join_all(gets).await?;
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--show-error",
            "--fail",
            "--noproxy",
            "",
            "--proxy",
        ]);
        curl.arg(up.url("proxy")?).arg(server.url("late"));
        ensure!(process::run(curl).await?.stdout == CONTENT.as_bytes());
        Ok(())
    });
}

#[test]
fn a_limit_makes_downloads_slower_and_none_fail() {
    scene::run("odd_limit", async |scene| {
        let server = NonstandardServer::start().await?;
        let up = start_up(scene, server.address, Some(RATE)).await?;
        let expected = Digest::sha256(&[b'x'; SIZE]);
        let gets = (0..12).map(async |number| {
            let output = scene.path(format!("large-{number}"));
            let mut command = get(&up, &server.url(&format!("large/{number}")), &output)?;
            command.arg("--only-mirror");
            let finished = process::run(command).await?;
            let stderr = String::from_utf8_lossy(&finished.stderr);
            ensure!(!stderr.contains("cut"), "{stderr}");
            ensure!(digest_of(&output)? == expected);
            Ok(())
        });
        try_join_all(gets).await.map(drop)
    });
}

/// Servers close idle connections, possibly just as the next request arrives.
#[test]
fn a_connection_closed_on_reuse_is_not_a_failure() {
    scene::run("odd_connection", async |scene| {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 4096];
                let _ = stream.read(&mut request).await;
                let _ = stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                    .await;
                // Read the next request, then close the connection without a response.
                let _ = stream.read(&mut request).await;
            }
        });
        let up = start_up(scene, address, None).await?;
        let proxy = reqwest::Proxy::all(up.url("proxy")?)?;
        let client = reqwest::Client::builder().proxy(proxy).build()?;
        for _ in 0..3 {
            let response = client.get(format!("http://{address}/x")).send().await?;
            ensure!(response.status() == StatusCode::OK, "{response:?}");
            ensure!(response.text().await? == "ok");
        }
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    #[ignore = "./test all: waits 20 s for the limit"]
    fn fifty_downloads_share_a_small_limit() {
        scene::run("odd_small_limit", async |scene| {
            let server = NonstandardServer::start().await?;
            let up = start_up(scene, server.address, Some(100_000)).await?;
            let proxy = reqwest::Proxy::all(up.url("proxy")?)?;
            let client = reqwest::Client::builder().proxy(proxy).build()?;
            let started = Instant::now();
            let gets = (0..50).map(async |number| {
                let response = client
                    .get(server.url(&format!("small/{number}")))
                    .send()
                    .await?;
                let response = response.error_for_status()?.bytes().await?;
                ensure!(
                    response == vec![b'x'; SMALL],
                    "{number}: {}",
                    response.len()
                );
                Ok(())
            });
            try_join_all(gets).await?;
            let took = started.elapsed();
            ensure!(took > Duration::from_secs(18), "no limit: {took:?}");
            Ok(())
        });
    }
}
