//! The front end of a complete mirror, used over HTTP.

use std::net::SocketAddr;
use std::time::Duration;

use axum::http::StatusCode;
use darner_mock::{MANIFEST, MockImage, MockRegistry};
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::config::{self, Flag, ProcessCommand, Sources};
use darner_service_settings::{Settings, UpstreamSettings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::server::MirrorServer;

mod cache_logins;
mod conditional;
mod connections;
mod content;
mod crowd;
mod cut_off;
mod expiry;
mod failures;
mod lists;
mod logins;
mod opened;
mod prefetch;
mod private;
mod proofs;
mod refusals;
mod removed;
mod shared;

struct RegistryFront {
    address: SocketAddr,
    pieces: SocketAddr,
    pods: Option<SocketAddr>,
    proxy: Option<SocketAddr>,
    client: reqwest::Client,
    shutdown: ProcessShutdown,
    metrics: MetricsRegistry,
    health: ProcessHealth,
    _directory: tempfile::TempDir,
}

impl RegistryFront {
    async fn start(fake: &MockRegistry) -> Self {
        Self::with(fake, |_| ()).await
    }

    async fn with(fake: &MockRegistry, change: impl FnOnce(&mut Settings)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut settings = settings(directory.path(), fake);
        settings.store.capacity = Some(1 << 30);
        change(&mut settings);
        let shutdown = ProcessShutdown::default();
        let metrics = MetricsRegistry::default();
        let health = ProcessHealth::default();
        let mirror = MirrorServer::bind(
            Default::default(),
            &settings,
            &metrics,
            &health,
            darner_service_identity::ProcessIdentity::insecure(&Default::default()),
            &shutdown,
        )
        .await
        .unwrap();
        let [(_, address), (_, pieces), ..] = mirror.addresses()[..] else {
            panic!("there are two listeners");
        };
        let [pods, proxy] = ["pods", "proxy"]
            .map(|name| Some(mirror.addresses().iter().find(|it| it.0 == name)?.1));
        mirror.serve();
        Self {
            address,
            pieces,
            pods,
            proxy,
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
            shutdown,
            metrics,
            health,
            _directory: directory,
        }
    }

    async fn get(&self, path: &str) -> reqwest::Response {
        self.send(reqwest::Method::GET, path, &[]).await
    }

    async fn send(
        &self,
        method: reqwest::Method,
        path: &str,
        headers: &[(&str, &str)],
    ) -> reqwest::Response {
        self.request(method, path, headers).send().await.unwrap()
    }

    fn request(
        &self,
        method: reqwest::Method,
        path: &str,
        headers: &[(&str, &str)],
    ) -> reqwest::RequestBuilder {
        let url = format!("http://{}{path}", self.address);
        let mut request = self.client.request(method, url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request
    }

    /// Whether a request for corrupt content fails. The digest check races with the response: the
    /// client gets a 404 if the check comes first, else a connection that is cut at any point.
    async fn fails_on_corrupt(&self, path: &str, headers: &[(&str, &str)]) -> bool {
        let request = self.request(reqwest::Method::GET, path, headers);
        match request.send().await {
            Ok(answer) => answer.status() == 404 || answer.bytes().await.is_err(),
            Err(error) => !error.is_connect(),
        }
    }

    /// Waits until the content that was just served is stored too.
    async fn until_stored(&self, path: &str, headers: &[(&str, &str)]) {
        let stored = async {
            loop {
                let served = self.send(reqwest::Method::GET, path, headers).await;
                assert_eq!(served.status(), 200);
                if text(&served, "x-darner-source") == "store" {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let stored = tokio::time::timeout(Duration::from_secs(30), stored).await;
        stored.expect("it is kept");
    }

    /// Sends bytes unchanged, and reads until the server closes the connection.
    async fn raw(&self, bytes: &[u8]) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        String::from_utf8_lossy(&answer).into_owned()
    }
}

fn settings(directory: &std::path::Path, fake: &MockRegistry) -> Settings {
    let set = [
        format!("data_dir={}", directory.display()),
        "node.id=me".to_owned(),
        "mirror.role=seed".to_owned(),
        "registry.listen=127.0.0.1:0".to_owned(),
        "pieces.listen=127.0.0.1:0".to_owned(),
        "identity.insecure=true".to_owned(),
    ];
    let sources = Sources {
        flags: set.iter().map(|setting| Flag::set(setting)).collect(),
        ..Sources::default()
    };
    let mut settings = config::load(ProcessCommand::Mirror, &sources).unwrap();
    settings.upstreams = vec![upstream_at(fake)];
    settings.registry.default_upstream = "reg.test".parse().unwrap();
    settings
}

fn upstream_at(fake: &MockRegistry) -> UpstreamSettings {
    UpstreamSettings {
        tag_ttl: Duration::from_secs(60),
        ..UpstreamSettings::new("reg.test".parse().unwrap(), fake.server.url(), 16)
    }
}

fn text(response: &reqwest::Response, name: &str) -> String {
    let value = response.headers().get(name);
    value.map_or(String::new(), |value| value.to_str().unwrap().to_owned())
}

async fn code(response: reqwest::Response) -> (u16, String) {
    assert!(!response.headers().contains_key("x-darner-source"));
    let status = response.status().as_u16();
    let body: serde_json::Value = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
    (
        status,
        body["errors"][0]["code"].as_str().unwrap().to_owned(),
    )
}
