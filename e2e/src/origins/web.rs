//! A web server whose files need signed URLs: an nginx that refuses requests without a signature
//! and counts the bytes that it sends.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_proto::digest::Digest;
use darner_service::clock::system_time;

use crate::data::noise::noise;
use crate::machine;
use crate::process::TestProcess;
use crate::scene::Scene;
use crate::wait;

/// The name that clients use for the server, which is on this machine.
pub const HOST: &str = "localhost";

#[derive(Debug)]
pub struct Web {
    address: SocketAddr,
    root: PathBuf,
    log: PathBuf,
    process: TestProcess,
}

/// A request and the size of its answer.
#[derive(Debug, Clone)]
pub struct SentFile {
    /// `GET` or `HEAD`.
    pub method: String,
    pub status: u16,
    /// Bytes of the body.
    pub bytes: u64,
    /// Without the query.
    pub path: String,
}

impl Web {
    /// Starts a server without files. `rate` limits each connection, for example to `20m`; `0` is
    /// unlimited.
    pub async fn start(scene: &Scene, rate: &str) -> Result<Self> {
        let directory = scene.make_directory("web")?;
        let root = scene.make_directory("web/files")?;
        let log = directory.join("access");
        let address = machine::fixed_port()?.parse()?;
        let config = directory.join("nginx.conf");
        std::fs::write(&config, text(&directory, address, rate))?;
        let mut command = Command::new(machine::required_tool("nginx")?);
        command.arg("-c").arg(&config).arg("-p").arg(&directory);
        let process = TestProcess::start("nginx", command, &scene.path("nginx.log"))?;
        let new = Self {
            address,
            root,
            log,
            process,
        };
        let url = format!("http://{address}/ping");
        wait::until("nginx answers", async || reqwest::get(&url).await.ok()).await?;
        Ok(new)
    }

    /// `localhost:port`
    pub fn host(&self) -> String {
        format!("{HOST}:{}", self.address.port())
    }

    /// The URL of a file without a signature.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.host())
    }

    /// The URL of a file with the signature of `user`. Each user has another one.
    pub fn signed(&self, path: &str, user: &str) -> String {
        format!("http://{}/{path}?id=1&X-Sig=valid-{user}", self.host())
    }

    /// Creates or replaces a file of `size` bytes that was modified `age` seconds ago. Its content
    /// depends on `seed`.
    pub fn put(&self, path: &str, size: u64, seed: u64, age: u64) -> Result<Digest> {
        let target = self.root.join(path);
        let parent = target
            .parent()
            .context("the path has no parent directory")?;
        std::fs::create_dir_all(parent)?;
        let new = self.root.join("new");
        let bytes = noise(seed, usize::try_from(size)?);
        let mut file = File::create(&new)?;
        file.write_all(&bytes)?;
        file.set_modified(system_time() - Duration::from_secs(age))?;
        std::fs::rename(&new, &target)?;
        Ok(Digest::sha256(&bytes))
    }

    /// Creates or replaces a file with this content.
    pub fn write(&self, path: &str, content: &[u8]) -> Result<()> {
        let target = self.file(path);
        let parent = target
            .parent()
            .context("the path has no parent directory")?;
        std::fs::create_dir_all(parent)?;
        std::fs::write(&target, content)?;
        let file = File::options().write(true).open(&target)?;
        // Recent modification times are not used as validators.
        Ok(file.set_modified(system_time() - Duration::from_secs(100))?)
    }

    /// The path of a file on the disk.
    pub fn file(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// All completed requests.
    pub fn sent(&self) -> Result<Vec<SentFile>> {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        text.lines().map(parse).collect()
    }

    /// The number of bytes sent for a path.
    pub fn bytes_of(&self, path: &str) -> Result<u64> {
        let path = format!("/{path}");
        let sent = self.sent()?;
        let of_path = sent.iter().filter(|one| one.path == path);
        Ok(of_path.map(|one| one.bytes).sum())
    }

    pub fn stop(&mut self) -> Result<()> {
        self.process.kill()
    }
}

fn parse(line: &str) -> Result<SentFile> {
    let mut words = line.splitn(4, ' ');
    let mut next = || {
        words
            .next()
            .context("a log line has fewer than four fields")
    };
    let sent = SentFile {
        method: next()?.to_owned(),
        status: next()?.parse()?,
        bytes: next()?.parse()?,
        path: next()?.to_owned(),
    };
    Ok(sent)
}

fn text(directory: &Path, address: SocketAddr, rate: &str) -> String {
    let directory = directory.display();
    format!(
        r#"
daemon off;
master_process off;
user root;
pid {directory}/pid;
error_log {directory}/error;
events {{ worker_connections 512; }}
http {{
    log_format sent '$request_method $status $body_bytes_sent $uri';
    access_log {directory}/access sent;
    client_body_temp_path {directory}/body;
    proxy_temp_path {directory}/proxy;
    fastcgi_temp_path {directory}/fastcgi;
    uwsgi_temp_path {directory}/uwsgi;
    scgi_temp_path {directory}/scgi;
    sendfile on;
    limit_rate {rate};
    server {{
        listen {address};
        root {directory}/files;
        location = /ping {{ access_log off; return 204; }}
        location /signed/ {{
            if ($request_uri !~ "X-Sig=valid-") {{ return 403; }}
        }}
        location /tree/ {{ autoindex on; }}
        location /plain/ {{ etag off; }}
        location /bare/ {{ etag off; add_header Last-Modified ""; }}
        location /mine/ {{
            if ($http_authorization != "Bearer right") {{ return 401; }}
        }}
        location /moved/ {{
            add_header X-Commit 1a2b;
            rewrite ^/moved/(.*)$ http://localhost:{port}/open/$1? redirect;
        }}
        location /told/ {{
            add_header X-Commit 1a2b;
            add_header Link "<http://localhost/a>; rel=a";
            add_header Link "<http://localhost/b>; rel=b";
        }}
        location = /to {{ return 302 http://$arg_host/; }}
        location /inside/ {{ return 302 http://169.254.169.254/latest; }}
    }}
}}
"#,
        port = address.port()
    )
}
