//! Malformed and hostile requests get the specified status and code, and cause no panic and no
//! connection to an unconfigured host.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{HttpAnswer, TestClient};
use darner_e2e::clients::raw;
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene;
use darner_e2e::scene::Scene;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// A listener that must never receive a connection.
struct Sentinel {
    address: SocketAddr,
    connections: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl Sentinel {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let connections = Arc::new(AtomicU64::new(0));
        let counted = connections.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while listener.accept().await.is_ok() {
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        Ok(Self {
            address,
            connections,
            _tasks: tasks,
        })
    }
}

struct Target {
    upstream: TestUpstream,
    up: Darner,
    address: SocketAddr,
}

impl Target {
    async fn start(scene: &Scene) -> Result<Self> {
        Self::start_with(scene, false).await
    }

    async fn start_with(scene: &Scene, serves_unnamed: bool) -> Result<Self> {
        let upstream = TestUpstream::start(scene).await?;
        let settings =
            up_settings(scene, &upstream)?.set("registry.unnamed_registries", serves_unnamed);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let address = up.address("registry")?;
        Ok(Self {
            upstream,
            up,
            address,
        })
    }

    async fn get(&self, target: &str) -> Result<HttpAnswer> {
        raw::request(self.address, "GET", target, "").await
    }

    /// Requests each target, and checks that the response has one of the `allowed` status and error
    /// code pairs.
    async fn expect(&self, targets: &[String], allowed: &[(u16, &str)]) -> Result<()> {
        for target in targets {
            let response = self.get(target).await?;
            let code = response.error_code()?;
            let is_allowed = allowed.contains(&(response.status, code.as_str()));
            ensure!(is_allowed, "{target:.120}: {}", response.describe());
        }
        Ok(())
    }

    /// Checks that the mirror still works, has not panicked, and sent no request upstream.
    async fn check_unaffected(&mut self) -> Result<()> {
        let requests = self.upstream.request_log().describe();
        ensure!(
            requests.is_empty(),
            "unexpected upstream requests:\n{requests}"
        );
        let output = self.up.output();
        ensure!(!output.contains("panicked"), "a panic in the log");
        ensure!(self.up.is_running());
        let client = TestClient::new(&self.up, NAME)?;
        client.pull(&self.upstream.images.tiny).await.map(drop)
    }
}

fn format_each(values: &[&str], form: impl Fn(&str) -> String) -> Vec<String> {
    values.iter().map(|value| form(value)).collect()
}

#[test]
fn malformed_names() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("bad_names", async |scene| {
        let mut target = Target::start(scene).await?;
        let long = "a".repeat(300);
        let names = [
            "UPPER/case",
            "..",
            "a/../../b",
            "a//b",
            "/a",
            "a/",
            "_a",
            "a_",
            "a.-b",
            "a___b",
            "a%20b",
            "a%2e%2e%2fb",
            "%2e%2e",
            "a%00b",
            "a%0d%0ab",
            "a:b",
            "a@b",
            "%ff",
            &long,
        ];
        let manifests = format_each(&names, |name| format!("/v2/{name}/manifests/v1?ns={NAME}"));
        let blobs = format_each(&names, |name| {
            format!("/v2/{name}/blobs/sha256:{HEX}?ns={NAME}")
        });
        // A dot segment may already be resolved by an HTTP library: then it is another path.
        let allowed = [
            (400, "NAME_INVALID"),
            (404, "NAME_UNKNOWN"),
            (404, "UNSUPPORTED"),
        ];
        target.expect(&manifests, &allowed).await?;
        target.expect(&blobs, &allowed).await?;
        target.check_unaffected().await
    });
}

#[test]
fn malformed_tags_and_digests() {
    scene::run("bad_references", async |scene| {
        let mut target = Target::start(scene).await?;
        let long = "t".repeat(129);
        let tags = [".hidden", "-dash", "a%20b", "%00", "ta+g", &long];
        let tags = format_each(&tags, |tag| {
            format!("/v2/test/tiny/manifests/{tag}?ns={NAME}")
        });
        let allowed = [
            (400, "TAG_INVALID"),
            (400, "MANIFEST_INVALID"),
            (400, "NAME_INVALID"),
            (404, "MANIFEST_UNKNOWN"),
        ];
        target.expect(&tags, &allowed).await?;
        let upper = HEX.to_uppercase();
        let digests = [
            "sha256:".to_owned(),
            "sha256:abc".to_owned(),
            format!("sha256:{upper}"),
            format!("sha256:{HEX}00"),
            format!("sha256:{}", &HEX[1..]),
            format!("md5:{HEX}"),
            format!(":{HEX}"),
            format!("sha256:{HEX}:{HEX}"),
            format!("sha256:..%2f{}", &HEX[5..]),
            format!("sha512:{HEX}"),
        ];
        for kind in ["blobs", "manifests"] {
            let targets: Vec<_> = digests
                .iter()
                .map(|digest| format!("/v2/test/tiny/{kind}/{digest}?ns={NAME}"))
                .collect();
            let allowed = [(400, "DIGEST_INVALID"), (400, "NAME_INVALID")];
            target.expect(&targets, &allowed).await?;
        }
        target.check_unaffected().await
    });
}

/// The allowed errors for a registry name: malformed, not configured, or too long.
const REFUSED: [(u16, &str); 3] = [
    (400, "NAME_INVALID"),
    (404, "NAME_UNKNOWN"),
    (414, "NAME_INVALID"),
];

#[test]
fn invalid_registry_names() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("bad_registries", async |scene| {
        let mut target = Target::start(scene).await?;
        let long = "a".repeat(5000);
        let label = "a".repeat(64);
        let names = [
            "",
            "..",
            "../registry.test",
            "registry.test/",
            "registry.test%00",
            "%5B%3A%3A1%5D",
            "user:pw%40registry.test",
            "registry.test%2F..%2Fx",
            "http:%2F%2Fregistry.test",
            "registry.test:0",
            "registry.test:99999",
            "registry.test:",
            "registry..test",
            "%20registry.test",
            "registry.test%23",
            "registry.test%3F",
            &label,
            &long,
        ];
        let targets = format_each(&names, |ns| format!("/v2/test/tiny/manifests/v1?ns={ns}"));
        target.expect(&targets, &REFUSED).await?;
        target.check_unaffected().await
    });
}

#[test]
fn a_fixed_list_refuses_other_registries() {
    if !darner_mock::is_isolated() {
        return;
    }
    registries_that_are_not_configured(false);
}

#[test]
fn unnamed_registries_never_lead_to_this_machine() {
    if !darner_mock::is_isolated() {
        return;
    }
    registries_that_are_not_configured(true);
}

fn registries_that_are_not_configured(serves_unnamed: bool) {
    scene::run(
        &format!("unknown_registries_{serves_unnamed}"),
        async |scene| {
            let mut target = Target::start_with(scene, serves_unnamed).await?;
            let sentinel = Sentinel::start().await?;
            let port = sentinel.address.port();
            let loopback_spellings = [
                "127.0.0.1",
                "localhost",
                "0.0.0.0",
                "2130706433",
                "0x7f000001",
                "127.1",
            ];
            let loopback_hosts = format_each(&loopback_spellings, |host| format!("{host}:{port}"));
            let other_hosts = [
                "169.254.169.254",
                "10.0.0.1:22",
                "localhost",
                "evil.test",
                "registry.test:5000",
                "registry.tes",
            ];
            let other_hosts = other_hosts.into_iter().filter(|_| !serves_unnamed);
            let mut targets = Vec::new();
            for ns in loopback_hosts.iter().map(String::as_str).chain(other_hosts) {
                let escaped = ns.replace(':', "%3A");
                targets.push(format!("/v2/test/tiny/manifests/v1?ns={escaped}"));
                targets.push(format!("/v2/test/tiny/blobs/sha256:{HEX}?ns={ns}"));
            }
            let local = &loopback_hosts[0];
            for both in [format!("{NAME}&ns={local}"), format!("{local}&ns={NAME}")] {
                targets.push(format!("/v2/test/tiny/manifests/v1?ns={both}"));
            }
            // In the path such a name is a malformed repository of the default registry.
            targets.extend(
                loopback_hosts
                    .iter()
                    .map(|host| format!("/v2/{host}/test/tiny/manifests/v1")),
            );
            let unavailable = [(503, "MANIFEST_UNKNOWN"), (404, "BLOB_UNKNOWN")]
                .into_iter()
                .filter(|_| serves_unnamed);
            target
                .expect(&targets, &Vec::from_iter(unavailable.chain(REFUSED)))
                .await?;
            // No setting for outages helps here, and one of them suspends access control.
            let refusal = target.get(&targets[0]).await?;
            let refusal = String::from_utf8_lossy(&refusal.body);
            ensure!(!refusal.contains("open_in_outage"), "{refusal}");
            // Neither a header nor the request line can choose the host to connect to.
            for headers in [
                format!("X-Forwarded-Host: {local}\r\n"),
                format!("X-Original-Url: http://{local}/\r\n"),
            ] {
                raw::request(target.address, "GET", "/v2/", &headers).await?;
            }
            let absolute = format!("http://{local}/v2/");
            raw::request(target.address, "GET", &absolute, "").await?;
            raw::request(target.address, "CONNECT", local, "").await?;
            target.check_unaffected().await?;
            let connections = sentinel.connections.load(Ordering::Relaxed);
            ensure!(
                connections == 0,
                "{connections} connections to an unconfigured host"
            );
            Ok(())
        },
    );
}

#[test]
fn write_methods_and_unexpected_bodies() {
    scene::run("bad_methods", async |scene| {
        let mut target = Target::start(scene).await?;
        let paths = [
            "/v2/".to_owned(),
            format!("/v2/test/tiny/manifests/v1?ns={NAME}"),
            format!("/v2/test/tiny/blobs/sha256:{HEX}?ns={NAME}"),
            format!("/v2/test/tiny/blobs/uploads/?ns={NAME}"),
        ];
        for path in &paths {
            for method in ["POST", "PUT", "PATCH", "DELETE", "PROPFIND"] {
                let headers = "Content-Length: 3\r\n\r\nabc";
                let response = raw::request(target.address, method, path, headers).await?;
                ensure!(
                    response.status == 405,
                    "{method} {path}: {}",
                    response.describe()
                );
                ensure!(response.error_code()? == "UNSUPPORTED", "{method} {path}");
                ensure!(response.header("allow")?.contains("GET"));
            }
        }
        for headers in [
            "Content-Length: 3\r\n\r\nabc",
            "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n3\r\nabc\r\n0\r\n",
        ] {
            let response = raw::request(target.address, "GET", &paths[1], headers).await?;
            ensure!(
                response.status == 400,
                "a body on GET: {}",
                response.describe()
            );
        }
        target.check_unaffected().await
    });
}

#[test]
fn malformed_ranges() {
    scene::run("bad_ranges", async |scene| {
        let target = Target::start(scene).await?;
        let client = TestClient::new(&target.up, NAME)?;
        let image = &target.upstream.images.small;
        client.pull(image).await?;
        let blob = image.largest()?;
        let path = format!("/v2/{}?ns={NAME}", image.blob_path(blob));
        let size = blob.size;
        for range in [
            "bytes=".to_owned(),
            "bytes=-".to_owned(),
            "bytes=-0".to_owned(),
            "bytes=5-4".to_owned(),
            "bytes=a-b".to_owned(),
            "bytes=0x0-0x5".to_owned(),
            "bytes=--5".to_owned(),
            "bytes=18446744073709551615-".to_owned(),
            "bytes=99999999999999999999999999-".to_owned(),
            format!("bytes={size}-"),
            format!("bytes={}-{}", size + 1, size + 2),
            "bytes=0-0,5-4".to_owned(),
            "lines=1-2".to_owned(),
        ] {
            let headers = format!("Range: {range}\r\n");
            let response = raw::request(target.address, "GET", &path, &headers).await?;
            // An unsatisfiable range is 416; a range that is not in bytes may be ignored.
            let is_allowed = match response.status {
                416 => response.header("content-range")? == format!("bytes */{size}"),
                200 => blob.digest.matches(&response.body),
                _ => false,
            };
            ensure!(
                is_allowed,
                "{range}: {} {:?}",
                response.status,
                response.headers
            );
        }
        // A range that extends past the end is truncated.
        let headers = format!("Range: bytes={}-{}\r\n", size - 2, size + 9);
        let response = raw::request(target.address, "GET", &path, &headers).await?;
        ensure!(
            response.status == 206 && response.body.len() == 2,
            "{:?}",
            response.headers
        );
        ensure!(!target.up.output().contains("panicked"));
        Ok(())
    });
}

#[test]
fn bytes_that_are_not_http() {
    scene::run("bad_http", async |scene| {
        let mut target = Target::start(scene).await?;
        let long_target = format!("GET /v2/{} HTTP/1.1\r\n\r\n", "a".repeat(200_000));
        let many_headers = format!("GET /v2/ HTTP/1.1\r\n{}\r\n", "X-A: b\r\n".repeat(5000));
        for bytes in [
            &b"\0\0\0\0\r\n\r\n"[..],
            b"GET\r\n\r\n",
            b"GET /v2/ HTTP/9.9\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"GET /v2/ HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n",
            b"GET /v2/ HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
            b"GET /v2/ HTTP/1.1\r\nNo colon\r\n\r\n",
            long_target.as_bytes(),
            many_headers.as_bytes(),
        ] {
            let response = raw::exchange(target.address, bytes).await?;
            let text = String::from_utf8_lossy(&response);
            ensure!(!text.starts_with("HTTP/1.1 200"), "{text:.200}");
        }
        target.check_unaffected().await
    });
}
