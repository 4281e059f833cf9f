//! nginx in front of a registry, as Docker Hub with names and certificates for tests, or as a
//! registry that stores its blobs on another host. For a strict registry see
//! [`crate::registry::strict`].

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};

use crate::network::authority::TestAuthority;
use crate::process::TestProcess;
use crate::scene::Scene;
use crate::{machine, wait};

/// The names of Docker Hub's registry.
const HUB: [&str; 2] = ["registry-1.docker.io", "index.docker.io"];

/// A running nginx. Its access log shows each request with its credentials.
#[derive(Debug)]
pub struct Nginx {
    _process: TestProcess,
    log: PathBuf,
}

impl Nginx {
    /// Starts nginx with these `server` blocks, and its files in a directory called `name`.
    /// `listens` is the address of the last block.
    pub async fn start(
        scene: &Scene,
        name: &str,
        servers: &str,
        listens: SocketAddr,
    ) -> Result<Self> {
        let directory = scene.make_directory(name)?;
        let path = |name: &str| directory.join(name).display().to_string();
        let log = directory.join("access.log");
        let text = format!(
            "daemon off; worker_processes 1; pid {pid}; error_log stderr;\n\
             events {{}}\nhttp {{\n\
             log_format who '$server_addr $request_method $uri $status \"$http_authorization\" '\n\
             '$server_protocol $body_bytes_sent $ssl_client_verify';\n\
             access_log {log} who;\n\
             client_body_temp_path {body}; proxy_temp_path {proxy}; fastcgi_temp_path {other};\n\
             uwsgi_temp_path {other}; scgi_temp_path {other};\n\
             proxy_buffering off; proxy_http_version 1.1; proxy_set_header Host $http_host;\n\
             {servers}}}\n",
            pid = path("pid"),
            log = log.display(),
            body = path("body"),
            proxy = path("proxy"),
            other = path("other"),
        );
        let config = directory.join("nginx.conf");
        std::fs::write(&config, text)?;
        let mut command = Command::new(machine::required_tool("nginx")?);
        command.arg("-e").arg("stderr").arg("-c").arg(&config);
        let log_file = scene.path(format!("{name}.log"));
        let process = TestProcess::start(name, command, &log_file)?.graceful();
        let what = format!("{name} listens");
        wait::until_true(&what, || std::net::TcpStream::connect(listens).is_ok()).await?;
        Ok(Self {
            _process: process,
            log,
        })
    }

    /// All completed requests in the order of their ends.
    pub fn requests(&self) -> Result<Vec<NginxRequest>> {
        let text = std::fs::read_to_string(&self.log)?;
        text.lines().map(NginxRequest::read).collect()
    }
}

/// A line of the access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NginxRequest {
    /// The server's address.
    pub server: String,
    pub method: String,
    pub path: String,
    pub status: u16,
    pub authorization: String,
    /// For example `HTTP/1.1`.
    pub protocol: String,
    /// Bytes of the answer's body.
    pub bytes: u64,
    /// The result for the client's certificate: `SUCCESS`, `NONE` if there was none, `-` without
    /// TLS.
    pub certificate: String,
}

impl NginxRequest {
    fn read(line: &str) -> Result<Self> {
        let mut parts = line.split('"');
        let mut next = || parts.next().context("a truncated log line");
        let (request, authorization, rest) = (next()?, next()?, next()?);
        let request: Vec<_> = request.trim_end().split(' ').collect();
        // The last field contains spaces if a certificate was refused.
        let rest: Vec<_> = rest.trim_start().splitn(3, ' ').collect();
        let [server, method, path, status] = request[..] else {
            bail!("{line}");
        };
        let [protocol, bytes, certificate] = rest[..] else {
            bail!("{line}");
        };
        Ok(Self {
            server: server.to_owned(),
            method: method.to_owned(),
            path: path.to_owned(),
            status: status.parse()?,
            authorization: authorization.to_owned(),
            protocol: protocol.to_owned(),
            bytes: bytes.parse()?,
            certificate: certificate.to_owned(),
        })
    }
}

/// Docker Hub at an address of this machine, for programs that use [`DockerHub::hosts`] and
/// [`DockerHub::authority`].
#[derive(Debug)]
pub struct DockerHub {
    pub nginx: Nginx,
    address: SocketAddr,
    hosts: PathBuf,
    authority: TestAuthority,
}

impl DockerHub {
    /// Forwards all requests to `registry`, an `http://` URL.
    pub async fn start(scene: &Scene, registry: &str) -> Result<Self> {
        Self::start_as(scene, "hub", registry).await
    }

    /// As [`DockerHub::start`], with a name for the authority and the files.
    pub async fn start_as(scene: &Scene, name: &str, registry: &str) -> Result<Self> {
        let address = free_https_address()?;
        let authority = TestAuthority::new(scene, &format!("{name}-authority"))?;
        let pair = authority.certify(name, &HUB)?;
        let hosts = scene.path("hosts");
        let names = HUB.join(" ");
        let text = format!("127.0.0.1 localhost\n{} {names}\n", address.ip());
        std::fs::write(&hosts, text)?;
        let server = format!(
            "server {{ listen {address} ssl; ssl_certificate {}; ssl_certificate_key {};\n\
             location / {{ proxy_pass {registry}; }} }}\n",
            pair.certificate.display(),
            pair.key.display()
        );
        Ok(Self {
            nginx: Nginx::start(scene, name, &server, address).await?,
            address,
            hosts,
            authority,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// A hosts file with Docker Hub's names.
    pub fn hosts(&self) -> &Path {
        &self.hosts
    }

    /// The file with the authority of the certificate.
    pub fn authority(&self) -> &Path {
        self.authority.file()
    }
}

/// A registry that redirects requests for blobs to another host.
#[derive(Debug)]
pub struct RedirectingRegistry {
    /// Serves both hosts.
    pub nginx: Nginx,
    address: SocketAddr,
    storage: SocketAddr,
}

impl RedirectingRegistry {
    /// Starts it in front of `registry`.
    pub async fn start(scene: &Scene, registry: SocketAddr) -> Result<Self> {
        let address: SocketAddr = machine::fixed_port()?.parse()?;
        let storage = SocketAddr::from(([127, 0, 0, 2], address.port()));
        let servers = format!(
            "server {{ listen {address};\n\
             location ~ /blobs/ {{ return 307 http://{storage}$request_uri; }}\n\
             location / {{ proxy_pass http://{registry}; }} }}\n\
             server {{ listen {storage}; location / {{ proxy_pass http://{registry}; }} }}\n"
        );
        Ok(Self {
            nginx: Nginx::start(scene, "redirecting", &servers, storage).await?,
            address,
            storage,
        })
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The requests to the other host.
    pub fn storage_requests(&self) -> Result<Vec<NginxRequest>> {
        let mut requests = self.nginx.requests()?;
        let storage = self.storage.ip().to_string();
        requests.retain(|request| request.server == storage);
        Ok(requests)
    }
}

/// Port 443 of an unused loopback address, a different one for each test.
fn free_https_address() -> Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    (0..100)
        .find_map(|_| {
            let number = std::process::id() + NEXT.fetch_add(1, Ordering::Relaxed);
            let [.., high, low] = number.to_be_bytes();
            let address = SocketAddr::from(([127, 77, high, low], 443));
            machine::is_free(address).then_some(address)
        })
        .context("no loopback address with a free port 443")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_access_log_are_read() {
        let line = r#"127.0.0.1 GET /v2/ 200 "Bearer a b" HTTP/2.0 12 FAILED:self signed"#;
        let request = NginxRequest::read(line).unwrap();
        assert_eq!((request.status, request.bytes), (200, 12));
        assert_eq!(request.authorization, "Bearer a b");
        assert_eq!(request.certificate, "FAILED:self signed");
        assert!(NginxRequest::read("127.0.0.1 GET").is_err());
    }
}
