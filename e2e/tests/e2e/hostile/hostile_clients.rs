//! Thousands of broken or hostile clients: each gets the right status, no request is smuggled,
//! memory does not grow, and normal clients are still served.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::raw;
use darner_e2e::cluster::{in_plain_text, mirror_settings, start_up, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::machine;
use darner_e2e::network::netns;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use futures_util::StreamExt as _;
use futures_util::stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// A request that a careless parser finds within another.
const HIDDEN: &str = "GET /v2/hidden/manifests/v1?ns=registry.test HTTP/1.1\r\nHost: h\r\n\r\n";

async fn start(scene: &Scene) -> Result<(TestUpstream, Darner, SocketAddr)> {
    let upstream = TestUpstream::start(scene).await?;
    let up = start_up(scene, &upstream).await?;
    let address = up.address("registry")?;
    Ok((upstream, up, address))
}

/// The process's resident memory in bytes.
async fn memory(up: &Darner) -> Result<f64> {
    let metrics = up.metrics().await?;
    metrics.require("process_resident_memory_bytes")
}

/// A malformed request, with a descriptive name and the allowed statuses.
struct Malformed {
    name: String,
    target: String,
    allowed: &'static [u16],
}

/// Whether `text` is a tag by the specification's grammar.
fn is_tag(text: &str) -> bool {
    let first = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let is_allowed = |byte: u8| first(&byte) || matches!(byte, b'.' | b'-');
    text.as_bytes().first().is_some_and(first) && text.len() <= 128 && text.bytes().all(is_allowed)
}

/// Fragments that are invalid anywhere in a name.
const INVALID_FRAGMENTS: &str = r#"A %41 _ __a_ . .. - a..b a.-b a-.b a___b a_-b %20 %00 %0d%0a %7f %c3%a9 %ff %
    %2 %zz a:b:c a@b a+b a~b a!b a*b a(b a,b a;b a=b a&b a$b a'b a|b a\b a"b a^b a{b a}b %2f %2F..
    %2e%2e %2e%2e%2f ..%2f %5c a%2f a%3fb a%23b"#;

/// Positions of the invalid fragment in a name.
const POSITIONS: [&str; 6] = ["alone", "first", "last", "middle", "deep", "twice"];

fn name_with(position: &str, part: &str) -> String {
    match position {
        "first" => format!("{part}/b"),
        "last" => format!("a/{part}"),
        "middle" => format!("a/{part}/b"),
        "deep" => format!("{}a/{part}", "a/".repeat(100)),
        "twice" => format!("{part}/{part}"),
        _ => part.to_owned(),
    }
}

fn malformed() -> Vec<Malformed> {
    let parts = INVALID_FRAGMENTS.split_whitespace();
    let names = parts.flat_map(|part| POSITIONS.map(|position| (position, part)));
    let cases = names.flat_map(|(position, part)| {
        let (name, title) = (name_with(position, part), format!("{position}/{part}"));
        let mut cases = wrong_names(&name, &title);
        cases.extend(wrong_references(&name, &title));
        cases
    });
    cases.collect()
}

fn wrong_names(name: &str, title: &str) -> Vec<Malformed> {
    let digest = format!("sha256:{HEX}");
    let objects = [
        "manifests/v1".to_owned(),
        format!("manifests/{digest}"),
        format!("blobs/{digest}"),
        "tags/list".to_owned(),
        format!("referrers/{digest}"),
    ];
    let targets = objects.iter().flat_map(|object| {
        [
            format!("/v2/{name}/{object}?ns={NAME}"),
            format!("/v2/{NAME}/{name}/{object}"),
        ]
    });
    let case = |target: String| Malformed {
        name: format!("name/{title} in {target:.60}"),
        target,
        allowed: &[400, 404],
    };
    targets.map(case).collect()
}

fn wrong_references(name: &str, title: &str) -> Vec<Malformed> {
    let mut targets = vec![
        ("blob", format!("/v2/a/blobs/{name}?ns={NAME}")),
        ("digest", format!("/v2/a/blobs/sha256:{name}?ns={NAME}")),
        ("algorithm", format!("/v2/a/blobs/{name}:{HEX}?ns={NAME}")),
        ("registry", format!("/v2/a/manifests/v1?ns={name}")),
        ("object", format!("/v2/a/{name}/v1?ns={NAME}")),
        ("root", format!("/{name}")),
        ("write", format!("/v2/{name}/blobs/uploads/?ns={NAME}")),
    ];
    if !is_tag(name) {
        targets.push(("tag", format!("/v2/a/manifests/{name}?ns={NAME}")));
    }
    let case = |(kind, target): (&str, String)| Malformed {
        name: format!("{kind}/{title}"),
        target,
        allowed: match kind {
            "registry" => &[400, 404, 503],
            _ => &[400, 404],
        },
    };
    targets.into_iter().map(case).collect()
}

#[test]
#[ignore = "./test extended: slow"]
fn five_thousand_malformed_requests_have_the_right_status_and_cost_nothing() {
    scene::run("rough_malformed", async |scene| {
        let (upstream, mut up, address) = start(scene).await?;
        let all = malformed();
        ensure!(all.len() >= 5000, "{}", all.len());
        let send = async |case: &Malformed| {
            let response = raw::request(address, "GET", &case.target, "").await;
            let response = response.with_context(|| case.name.clone())?;
            let is_allowed = case.allowed.contains(&response.status);
            ensure!(
                is_allowed,
                "{} {}: {}",
                case.name,
                case.target,
                response.describe()
            );
            Ok::<_, anyhow::Error>(())
        };
        let mut memory_samples = Vec::new();
        for _round in 0..2 {
            let mut sent = stream::iter(&all).map(&send).buffer_unordered(32);
            while let Some(sent) = sent.next().await {
                sent?;
            }
            drop(sent);
            memory_samples.push(memory(&up).await?);
        }
        let growth = memory_samples[1] - memory_samples[0];
        println!(
            "{} requests a round; memory after each: {memory_samples:?}",
            all.len()
        );
        ensure!(growth < 8e6, "memory grows by {growth}");
        let requests = upstream.request_log().describe();
        ensure!(
            requests.is_empty(),
            "unexpected upstream requests:\n{requests}"
        );
        ensure!(!up.output().contains("panicked"));
        ensure!(up.is_running());
        let client = TestClient::new(&up, NAME)?;
        client.pull(&upstream.images.tiny).await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn malformed_requests_cause_no_outgoing_connection() {
    scene::run("rough_alone", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        // Some of these requests are valid but for the name of their registry.
        let settings = in_plain_text(mirror_settings(scene, &upstream, "mirror")?)
            .set("registry.unnamed_registries", false);
        let mut command = netns::command()?;
        command.arg(machine::darner()?);
        let mirror = Darner::start_by(scene, "mirror", "mirror", &settings, command).await?;
        let (process, address) = (mirror.id(), mirror.address("registry")?);
        let all = malformed();
        let before = netns::opened_connections(process)?;
        let sent = netns::within(process, async || {
            let send = async |case: &Malformed| {
                raw::request(address, "GET", &case.target, "")
                    .await
                    .with_context(|| case.name.clone())
            };
            let mut responses = stream::iter(&all).map(send).buffer_unordered(32);
            let mut count = 0;
            while let Some(response) = responses.next().await {
                response?;
                count += 1;
            }
            Ok(count)
        })?;
        let after = netns::opened_connections(process)?;
        ensure!(sent == all.len() as u64);
        let connections = after.connections - before.connections;
        ensure!(
            connections == sent,
            "{connections} connections for {sent} requests"
        );
        ensure!(
            after.datagrams == before.datagrams,
            "{after:?} after {before:?}"
        );
        // Control: a valid request is forwarded, to a registry that is down.
        let image = &upstream.images.tiny;
        let target = format!("/v2/{}/manifests/{}?ns={NAME}", image.repository, image.tag);
        let response = netns::within(process, async || {
            raw::request(address, "GET", &target, "").await
        })?;
        ensure!(response.status == 503, "{}", response.describe());
        let new_connections = netns::opened_connections(process)?.connections - after.connections;
        ensure!(new_connections > 1, "{new_connections} connections");
        Ok(())
    });
}

/// Named requests whose boundaries two parsers may see differently.
fn smuggled() -> Vec<(String, Vec<u8>)> {
    let head = "GET /v2/ HTTP/1.1\r\nHost: h\r\n";
    let length = HIDDEN.len();
    let chunked = format!("{length:x}\r\n{HIDDEN}\r\n0\r\n\r\n");
    let mut all = Vec::new();
    let mut add = |name: &str, lines: &str, body: &str| {
        let bytes = format!("{head}{lines}\r\n{body}");
        all.push((name.to_owned(), bytes.into_bytes()));
    };
    for (name, value) in [
        ("plain", "Transfer-Encoding: chunked\r\n"),
        ("upper", "TRANSFER-ENCODING: CHUNKED\r\n"),
        ("tab", "Transfer-Encoding:\tchunked\r\n"),
        ("space-before-colon", "Transfer-Encoding : chunked\r\n"),
        ("folded", "Transfer-Encoding:\r\n chunked\r\n"),
        (
            "twice",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
        ),
        ("identity", "Transfer-Encoding: identity, chunked\r\n"),
        ("not-last", "Transfer-Encoding: chunked, identity\r\n"),
        ("unknown", "Transfer-Encoding: xchunked\r\n"),
        ("quoted", "Transfer-Encoding: \"chunked\"\r\n"),
        ("vertical-tab", "Transfer-Encoding: \x0bchunked\r\n"),
        ("bare-cr", "X: a\rTransfer-Encoding: chunked\r\n"),
        ("bare-lf", "X: a\nTransfer-Encoding: chunked\r\n"),
        ("nul", "Transfer-Encoding: chunked\0\r\n"),
    ] {
        add(&format!("chunked/{name}"), value, &chunked);
        let both = format!("{value}Content-Length: {}\r\n", chunked.len());
        add(&format!("chunked-and-length/{name}"), &both, &chunked);
        let short = format!("Content-Length: 4\r\n{value}");
        add(
            &format!("short-length-and-chunked/{name}"),
            &short,
            &chunked,
        );
    }
    for (name, value) in [
        ("body", format!("Content-Length: {length}\r\n")),
        (
            "two",
            format!("Content-Length: 0\r\nContent-Length: {length}\r\n"),
        ),
        (
            "two-turned",
            format!("Content-Length: {length}\r\nContent-Length: 0\r\n"),
        ),
        ("list", format!("Content-Length: {length}, {length}\r\n")),
        ("plus", format!("Content-Length: +{length}\r\n")),
        ("minus", format!("Content-Length: -{length}\r\n")),
        ("hexadecimal", format!("Content-Length: {length:#x}\r\n")),
        ("space-within", "Content-Length: 1 1\r\n".to_owned()),
        (
            "huge",
            "Content-Length: 99999999999999999999999\r\n".to_owned(),
        ),
        (
            "space-before-colon",
            format!("Content-Length : {length}\r\n"),
        ),
        ("folded", format!("Content-Length:\r\n {length}\r\n")),
    ] {
        add(&format!("length/{name}"), &value, HIDDEN);
    }
    all
}

#[test]
fn requests_cannot_be_smuggled() {
    scene::run("rough_smuggled", async |scene| {
        let (upstream, up, address) = start(scene).await?;
        let all = smuggled();
        for (name, bytes) in &all {
            let response = raw::exchange(address, bytes).await.context(name.clone())?;
            let response = String::from_utf8_lossy(&response);
            let responses = response.matches("HTTP/1.1 ").count();
            ensure!(responses == 1, "{name}: {responses} responses:\n{response}");
            ensure!(response.starts_with("HTTP/1.1 400 "), "{name}:\n{response}");
        }
        let requests = upstream.request_log().describe();
        ensure!(
            requests.is_empty(),
            "unexpected upstream requests:\n{requests}"
        );
        println!("{} ways to hide a request", all.len());
        // Valid pipelined requests are all answered, in order.
        let mut bytes = "GET /v2/ HTTP/1.1\r\nHost: h\r\n\r\n".repeat(99);
        bytes += "GET /v2/UPPER/tags/list HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
        let response = raw::exchange(address, bytes.as_bytes()).await?;
        let response = String::from_utf8_lossy(&response);
        let statuses: Vec<_> = response.matches("HTTP/1.1 200").collect();
        ensure!(statuses.len() == 99, "{} pings", statuses.len());
        let last = response.rfind("HTTP/1.1 ").context("no response")?;
        ensure!(
            response[last..].starts_with("HTTP/1.1 400"),
            "{}",
            &response[last..]
        );
        ensure!(!up.output().contains("panicked"));
        Ok(())
    });
}

/// Returns the sorted latencies of sequential requests for a small manifest.
async fn latencies(client: &TestClient, path: &str, count: usize) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for _ in 0..count {
        let started = Instant::now();
        let response = client.get(path).await?;
        ensure!(response.status == 200, "{}", response.describe());
        latencies.push(started.elapsed());
    }
    latencies.sort();
    Ok(latencies)
}

fn p99(sorted: &[Duration]) -> Duration {
    sorted[sorted.len() * 99 / 100]
}

/// The number of idle connections.
const IDLE: u32 = 8192;
/// The number of connections that send their request very slowly.
const SLOW: usize = 150;

/// Opens a connection that is served once and then stays idle.
async fn idle(address: SocketAddr) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(b"GET /v2/ HTTP/1.1\r\nHost: h\r\n\r\n")
        .await?;
    let mut response = [0; 512];
    let read = stream.read(&mut response).await?;
    ensure!(response[..read].starts_with(b"HTTP/1.1 200"));
    Ok(stream)
}

/// Sends a request one byte at a time (slowloris), and returns how long the server kept the
/// connection open.
async fn slowloris(address: SocketAddr) -> Result<Duration> {
    let mut stream = TcpStream::connect(address).await?;
    let started = Instant::now();
    let (mut reading, mut writing) = stream.split();
    let drip = async {
        for byte in b"GET /v2/ HTTP/1.1\r\nHost: h\r\nX: "
            .iter()
            .chain([b'a'; 600].iter())
        {
            if writing.write_all(&[*byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let mut rest = Vec::new();
    tokio::select! {
        () = drip => {}
        _ = reading.read_to_end(&mut rest) => {}
    }
    Ok(started.elapsed())
}

mod timed {
    use super::*;

    #[test]
    fn clients_are_served_despite_thousands_of_idle_or_slow_connections() {
        scene::run("rough_idle", async |scene| {
            let limits = rustix::process::Rlimit {
                current: Some(20_000),
                maximum: rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum,
            };
            rustix::process::setrlimit(rustix::process::Resource::Nofile, limits)?;
            let upstream = TestUpstream::start(scene).await?;
            let settings = up_settings(scene, &upstream)?;
            // Shells and service managers start processes with a soft limit of 1024 files.
            let mut command = std::process::Command::new("sh");
            command.args(["-ec", "ulimit -Sn 1024; exec \"$@\"", "sh"]);
            command.arg(machine::darner()?);
            let up = Darner::start_by(scene, "up", "up", &settings, command).await?;
            let address = up.address("registry")?;
            let image = &upstream.images.tiny;
            let client = TestClient::new(&up, NAME)?;
            client.pull(image).await?;
            let path = format!("{}/manifests/{}", image.repository, image.digest);
            latencies(&client, &path, 200).await?;
            let before = latencies(&client, &path, 1000).await?;
            let memory_before = memory(&up).await?;
            let mut connections: Vec<_> = stream::iter(0..IDLE)
                .map(|_| idle(address))
                .buffer_unordered(64)
                .collect::<Vec<_>>()
                .await
                .into_iter()
                .collect::<Result<_>>()?;
            let beside_idle = latencies(&client, &path, 1000).await?;
            let mut slow_clients = JoinSet::new();
            for _ in 0..SLOW {
                slow_clients.spawn(slowloris(address));
            }
            let during = latencies(&client, &path, 1000).await?;
            let bytes_per_connection = (memory(&up).await? - memory_before) / f64::from(IDLE);
            println!(
                "p99 {:?} before, {:?} beside {IDLE} idle connections, {:?} with {SLOW} slow ones too; \
                 {bytes_per_connection:.0} bytes for each",
                p99(&before),
                p99(&beside_idle),
                p99(&during)
            );
            // The machine has other load, so only a lasting delay fails the test.
            let bound = (2 * p99(&before)).max(Duration::from_millis(100));
            ensure!(p99(&during) <= bound, "{:?} > {bound:?}", p99(&during));
            ensure!(
                bytes_per_connection < 40_000.0,
                "{bytes_per_connection} bytes for each idle connection"
            );
            while let Some(lasted) = slow_clients.join_next().await {
                let lasted = lasted??;
                ensure!(
                    lasted < Duration::from_secs(20),
                    "a slow connection stayed open for {lasted:?}"
                );
            }
            // Idle connections stay open until their timeout.
            let alive = connections.last_mut().context("none")?;
            alive
                .write_all(b"GET /v2/ HTTP/1.1\r\nHost: h\r\n\r\n")
                .await?;
            let mut response = [0; 12];
            alive.read_exact(&mut response).await?;
            ensure!(response == *b"HTTP/1.1 200");
            Ok(())
        });
    }
}
