//! The forward proxy, with the programs that use one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use darner_e2e::clients::docker::Dockerd;
use darner_e2e::clients::raw;
use darner_e2e::cluster::{TestCluster, seeds, up_settings};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::origins::web::Web;
use darner_e2e::process::{self, run};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::Scene;
use darner_e2e::{machine, scene};
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use reqwest::{Method, Proxy, Response, StatusCode, redirect};
use tokio::net::TcpListener;

const MIB: u64 = 1 << 20;
const LOGIN: &str = "alice:canary-password-of-a-caller";
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";

/// curl through a node's proxy; prints the status on standard output.
fn curl(node: &Darner, url: &str, output: &Path) -> Result<Command> {
    let mut command = Command::new(machine::required_tool("curl")?);
    command.args(["--silent", "--show-error", "--max-time", "50"]);
    command.args(["--write-out", "%{http_code} %{http_connect}"]);
    command.arg("--proxy").arg(node.url("proxy")?);
    // Use the proxy for localhost too, whatever the environment says.
    command.args(["--noproxy", ""]);
    command.arg("--output").arg(output).arg(url);
    Ok(command)
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn curl_gets_a_file_of_the_swarm_and_nothing_that_no_route_allows() {
    scene::run("proxy_curl", async |scene| {
        let web = Web::start(scene, "0").await?;
        let size = 40 * MIB + 5;
        let digest = web.put("signed/file", size, 1, 100)?;
        let small = web.put("open/file", MIB, 2, 100)?;
        let shape = seeds(1).mirrors(3);
        let cluster = TestCluster::builder(scene, shape)
            .route(web.host())
            .start()
            .await?;
        let curls = cluster.mirrors.iter().map(async |node| {
            let url = web.signed("signed/file", node.name());
            let output = scene.path(format!("curl-{}", node.name()));
            let status = run(curl(node, &url, &output)?).await?.stdout;
            ensure!(status.starts_with(b"200"), "{status:?}");
            ensure!(Digest::sha256(&std::fs::read(&output)?) == digest);
            Ok(())
        });
        try_join_all(curls).await?;
        let ratio = web.bytes_of("signed/file")? as f64 / size as f64;
        ensure!((1.0..=1.01).contains(&ratio), "{ratio}: {:?}", web.sent()?);
        let node = &cluster.mirrors[0];
        // A tunnel is passed through to the same host without inspection.
        let output = scene.path("tunnelled");
        let mut tunnelled = curl(node, &web.url("open/file"), &output)?;
        tunnelled.arg("--proxytunnel");
        let status = run(tunnelled).await?.stdout;
        ensure!(status == b"200 200", "{status:?}");
        ensure!(Digest::sha256(&std::fs::read(&output)?) == small);
        // The origin server refuses a forged signature.
        let forged = format!("{}?X-Sig=forged", web.url("signed/file"));
        let status = run(curl(node, &forged, &output)?).await?.stdout;
        ensure!(status.starts_with(b"403"), "{status:?}");
        refused(node, &web).await
    });
}

/// A target without a route is refused and never connected to.
async fn refused(node: &Darner, web: &Web) -> Result<()> {
    let sentinel = TcpListener::bind("127.0.0.1:0").await?;
    let port = sentinel.local_addr()?.port();
    let web_port = web
        .host()
        .rsplit_once(':')
        .map_or("", |(_, port)| port)
        .to_owned();
    let proxy: SocketAddr = node.address("proxy")?;
    for host in [
        "127.0.0.1",
        "localhost",
        "[::1]",
        "0x7f.1",
        "2130706433",
        "0",
    ] {
        for target in [format!("{host}:{port}"), format!("{host}:443")] {
            let response = raw::request(proxy, "CONNECT", &target, "").await?;
            ensure!(response.status == 403, "{target}: {}", response.describe());
            let url = format!("http://{target}/");
            let response = raw::request(proxy, "GET", &url, "").await?;
            ensure!(response.status == 403, "{url}: {}", response.describe());
        }
    }
    // The route matches the host name, not its address.
    let target = format!("127.0.0.1:{web_port}");
    let response = raw::request(proxy, "CONNECT", &target, "").await?;
    ensure!(response.status == 403, "{}", response.describe());
    for target in ["/", "/v2/", "https://localhost/", "ftp://localhost/"] {
        let response = raw::request(proxy, "GET", target, "").await?;
        ensure!(response.status == 400, "{target}: {}", response.describe());
    }
    let accepted = tokio::time::timeout(std::time::Duration::ZERO, sentinel.accept()).await;
    ensure!(
        accepted.is_err(),
        "the proxy connected to a forbidden address"
    );
    Ok(())
}

/// A client of a node's proxy that does not follow redirects.
fn client(node: &Darner) -> Result<reqwest::Client> {
    let builder = reqwest::Client::builder().redirect(redirect::Policy::none());
    Ok(builder.proxy(Proxy::all(node.url("proxy")?)?).build()?)
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn headers_and_redirects_of_a_host_reach_its_clients() {
    scene::run("proxy_told", async |scene| {
        let web = Web::start(scene, "0").await?;
        let size = 3 * MIB;
        let digest = web.put("told/file", size, 1, 100)?;
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(2))
            .route(web.host())
            .start()
            .await?;
        let header_of = |response: &Response, name: &str| {
            let values = response.headers().get_all(name).iter();
            let values: Vec<_> = values.filter_map(|value| value.to_str().ok()).collect();
            values.join(", ")
        };
        // The second mirror gets the file from peers.
        for node in &cluster.mirrors {
            let client = client(node)?;
            for method in [Method::HEAD, Method::GET] {
                let moved = client.request(method.clone(), web.url("moved/file"));
                let moved = moved.send().await?;
                ensure!(moved.status() == StatusCode::FOUND, "{moved:?}");
                ensure!(header_of(&moved, "location") == web.url("open/file"));
                ensure!(header_of(&moved, "x-commit") == "1a2b", "{moved:?}");
                let file = client.request(method.clone(), web.url("told/file"));
                let file = file.send().await?;
                ensure!(file.status() == StatusCode::OK, "{file:?}");
                ensure!(header_of(&file, "x-commit") == "1a2b", "{file:?}");
                let links = "<http://localhost/a>; rel=a, <http://localhost/b>; rel=b";
                ensure!(header_of(&file, "link") == links, "{file:?}");
                ensure!(
                    header_of(&file, "content-length") == size.to_string(),
                    "{file:?}"
                );
                if method == Method::GET {
                    ensure!(file.headers().contains_key("x-darner-source"), "{file:?}");
                    ensure!(Digest::sha256(&file.bytes().await?) == digest);
                }
            }
        }
        ensure!(web.bytes_of("told/file")? == size, "{:?}", web.sent()?);
        Ok(())
    });
}

/// Reads a file in ranges, as object storage libraries do: each range must be of the same version
/// as the first.
async fn check_version_change(web: &Web, client: &reqwest::Client, path: &str) -> Result<()> {
    let range_request = |range: &'static str| {
        let request = client.get(web.url(path)).header("range", range);
        if path.starts_with("mine/") {
            request.header("authorization", "Bearer right")
        } else {
            request
        }
    };
    web.put(path, MIB, 1, 200)?;
    let first = range_request("bytes=0-9").send().await?;
    ensure!(first.status() == StatusCode::PARTIAL_CONTENT, "{first:?}");
    let validators = [
        ("if-match", "etag"),
        ("if-unmodified-since", "last-modified"),
    ];
    let validators = validators.map(|(condition, name)| (condition, first.headers()[name].clone()));
    for (condition, value) in &validators {
        let same = range_request("bytes=10-19")
            .header(*condition, value)
            .send()
            .await?;
        ensure!(same.status() == StatusCode::PARTIAL_CONTENT, "{same:?}");
    }
    web.put(path, MIB, 2, 100)?;
    // Once before the new version is cached, and once after.
    for _ in 0..2 {
        for (condition, value) in &validators {
            for range in ["bytes=10-19", "bytes=0-"] {
                let other = range_request(range)
                    .header(*condition, value)
                    .send()
                    .await?;
                ensure!(
                    other.status() == StatusCode::PRECONDITION_FAILED,
                    "{other:?}"
                );
            }
        }
        let new = range_request("bytes=0-").send().await?;
        ensure!(new.status() == StatusCode::PARTIAL_CONTENT, "{new:?}");
        ensure!(new.bytes().await? == std::fs::read(web.file(path))?);
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_client_that_reads_in_parts_notices_another_version() {
    scene::run("proxy_conditions", async |scene| {
        let web = Web::start(scene, "0").await?;
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(1))
            .route(web.host())
            .start()
            .await?;
        let client = client(&cluster.mirrors[0])?;
        for path in ["open/file", "mine/file"] {
            check_version_change(&web, &client, path).await?;
        }
        Ok(())
    });
}

/// Creates a host root directory for a dockerd.
fn host(scene: &Scene, daemon: &str) -> Result<PathBuf> {
    let root = scene.make_directory("host")?;
    std::fs::create_dir_all(root.join("etc/docker"))?;
    std::fs::create_dir_all(root.join("var/lib"))?;
    std::fs::write(root.join("etc/docker/daemon.json"), daemon)?;
    Ok(root)
}

/// Only an authorised client can pull a private image, which is then cached.
async fn check_private_pull(
    dockerd: &Dockerd,
    up: &Darner,
    upstream: &TestUpstream,
) -> Result<TestImage> {
    let image = upstream.images.middle.clone();
    let name = format!("{NAME}/{}", image.repository);
    let refused = dockerd.pull_as(&name, &image.tag, "alice:wrong").await;
    ensure!(
        !refused.is_ok_and(|pull_output| pull_output.contains("Downloaded newer image")),
        "a pull with a wrong password succeeded"
    );
    let pull_output = dockerd.pull_as(&name, &image.tag, LOGIN).await?;
    ensure!(
        pull_output.contains("Downloaded newer image"),
        "{pull_output}"
    );
    upstream.check_read_once(&image)?;
    let served = up.metrics().await?.sum("darner_served_bytes_total", "");
    ensure!(served >= image.bytes() as f64, "{served} bytes were served");
    Ok(image)
}

#[test]
#[ignore = "./test extended: needs root"]
fn dockerd_pulls_a_private_image_of_another_registry() {
    scene::run("proxy_dockerd", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let settings = up_settings(scene, &upstream)?.set("proxy.listen", "127.0.0.1:0");
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let proxy = up.url("proxy")?;
        let root = host(scene, &format!(r#"{{"insecure-registries": ["{NAME}"]}}"#))?;
        let environment = [("HTTP_PROXY", &*proxy), ("HTTPS_PROXY", &*proxy)];
        let dockerd = Dockerd::start_in(scene, &root, &environment).await?;
        let image = check_private_pull(&dockerd, &up, &upstream).await?;
        // The cached image still requires authorisation.
        let blob = &image.blobs[0].digest;
        let url = format!("http://{NAME}/v2/{}/blobs/{blob}", image.repository);
        let mut again = curl(&up, &url, &scene.path("blob"))?;
        again.args(["--user", LOGIN]);
        let status = run(again).await?.stdout;
        ensure!(status.starts_with(b"200"), "{status:?}");
        upstream.check_read_once(&image)?;
        let anonymous = process::finish(curl(&up, &url, &scene.path("none"))?).await?;
        ensure!(anonymous.stdout.starts_with(b"401"), "{anonymous:?}");
        Ok(())
    });
}

/// Creates a certificate authority as the manual describes, limited to the registry's name.
async fn authority(scene: &Scene) -> Result<(PathBuf, PathBuf)> {
    let (certificate, key) = (scene.path("ca.pem"), scene.path("ca.key"));
    let mut openssl = Command::new(machine::required_tool("openssl")?);
    openssl.args(["req", "-x509", "-newkey", "ec", "-nodes", "-days", "2"]);
    openssl.args([
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-subj",
        "/CN=Test",
    ]);
    let limits = format!("nameConstraints=critical,permitted;DNS:{NAME}");
    openssl.arg("-addext").arg(limits);
    openssl
        .arg("-out")
        .arg(&certificate)
        .arg("-keyout")
        .arg(&key);
    run(openssl).await?;
    Ok((certificate, key))
}

#[test]
#[ignore = "./test extended: needs openssl"]
fn dockerd_pulls_through_intercepted_https() {
    scene::run("proxy_intercepted", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let (certificate, key) = authority(scene).await?;
        let settings = up_settings(scene, &upstream)?
            .set("proxy.listen", "127.0.0.1:0")
            .set("proxy.ca_certificate", certificate.display().to_string())
            .set("proxy.ca_key", key.display().to_string());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let proxy = up.url("proxy")?;
        let root = host(scene, "{}")?;
        let trusted = root.join("etc/docker/certs.d").join(NAME);
        std::fs::create_dir_all(&trusted)?;
        std::fs::copy(&certificate, trusted.join("ca.crt"))?;
        let dockerd = Dockerd::start_in(scene, &root, &[("HTTPS_PROXY", &proxy)]).await?;
        let image = check_private_pull(&dockerd, &up, &upstream).await?;
        let blob = &image.blobs[0].digest;
        let url = format!("https://{NAME}/v2/{}/blobs/{blob}", image.repository);
        let mut again = curl(&up, &url, &scene.path("blob"))?;
        again
            .args(["--user", LOGIN])
            .arg("--cacert")
            .arg(&certificate);
        let status = run(again).await?.stdout;
        ensure!(status == b"200 200", "{status:?}");
        upstream.check_read_once(&image)?;
        // A client that does not trust the authority fails.
        let stranger = process::finish(curl(&up, &url, &scene.path("none"))?).await?;
        ensure!(!stranger.status.success(), "{stranger:?}");
        // Hosts outside the authority's name constraints are not intercepted.
        let other = format!("https://other.{NAME}.example/");
        let other = process::finish(curl(&up, &other, &scene.path("none"))?).await?;
        ensure!(other.stdout.ends_with(b"403"), "{other:?}");
        Ok(())
    });
}
