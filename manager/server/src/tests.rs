//! A real manager on loopback, with members that find each other through
//! [`darner_service_directory`].

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darner_api::clusters::{ClusterSettings, MemberRule, NodeRules};
use darner_manager::clusters::Clusters;
use darner_manager::clusters::passwords::RegistryPasswords;
use darner_manager::database::named::NamedChange;
use darner_manager::images::ImageCatalogHandle;
use darner_manager::testing::images::{full_report, held, node};
use darner_proto::PROTOCOL;
use darner_proto::id::{Host, Role};
use darner_proto::wire::manager_client::ManagerClient;
use darner_proto::wire::{self, KeepAliveRequest, RegisterRequest, WatchRequest};
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::{ClusterView, Directory};
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use darner_service_settings::Settings;
use darner_service_settings::config::{self, Flag, Sources};
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{ManagerInstance, ManagerStartError};

/// A timeout for every step: members report within ten seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn settings(data_dir: &Path, listen: SocketAddr) -> Settings {
    let flags = [
        format!("data_dir={}", data_dir.display()),
        "node.id=manager".to_owned(),
        format!("manager.listen={listen}"),
        "manager.api_listen=127.0.0.1:0".to_owned(),
        "identity.insecure=true".to_owned(),
    ];
    let sources = Sources {
        flags: flags.iter().map(|flag| Flag::set(flag)).collect(),
        ..Sources::default()
    };
    config::load(config::ProcessCommand::Manager, &sources).unwrap()
}

struct RunningManager {
    /// The cookie of the first administrator's session.
    cookie: String,
    grpc: SocketAddr,
    api: SocketAddr,
    health: ProcessHealth,
    metrics: MetricsRegistry,
    clusters: Clusters,
    images: ImageCatalogHandle,
    shutdown: ProcessShutdown,
}

impl RunningManager {
    async fn start(data_dir: &Path, listen: SocketAddr) -> Self {
        let (health, shutdown) = (ProcessHealth::default(), ProcessShutdown::default());
        let (settings, metrics) = (settings(data_dir, listen), MetricsRegistry::default());
        let manager = ManagerInstance::bind(
            &settings,
            &metrics,
            &health,
            &IdentityMetrics::default(),
            &shutdown,
        )
        .await
        .unwrap();
        let [("manager", grpc), ("api", api)] = manager.addresses()[..] else {
            panic!("{:?}", manager.addresses());
        };
        let link = manager.setup_link();
        let clusters = manager.served.clusters.clone();
        let images = manager.served.images.clone();
        manager.serve();
        let saved = data_dir.join("cookie");
        if let Some(link) = link {
            let (_, secret) = link.reveal().split_once('#').unwrap();
            std::fs::write(&saved, first_administrator(api, secret).await).unwrap();
        }
        Self {
            cookie: std::fs::read_to_string(&saved).unwrap(),
            grpc,
            api,
            health,
            metrics,
            clusters,
            images,
            shutdown,
        }
    }

    fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        self.metrics.register(|registry| {
            prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
        });
        text.lines().any(|has| has == line)
    }

    fn url(&self) -> String {
        format!("http://{}", self.grpc)
    }

    async fn stop(self) {
        let in_time = self.shutdown.finish(Duration::from_secs(10)).await;
        assert!(in_time, "stops by itself");
    }

    async fn client(&self) -> ManagerClient<tonic::transport::Channel> {
        let endpoint = tonic::transport::Endpoint::from_shared(self.url()).unwrap();
        ManagerClient::new(endpoint.connect().await.unwrap())
    }

    async fn get(&self, path: &str) -> serde_json::Value {
        let cookie = format!("Cookie: {}\r\n", self.cookie);
        let response = http(self.api, &format!("GET {path}"), &cookie, "").await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str(body).unwrap()
    }
}

async fn http(api: SocketAddr, request: &str, headers: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(api).await.unwrap();
    let size = body.len();
    let request = format!(
        "{request} HTTP/1.1\r\nHost: m\r\nConnection: close\r\nContent-Length: {size}\r\n{headers}\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Creates the first administrator and returns the session's cookie.
async fn first_administrator(api: SocketAddr, secret: &str) -> String {
    let body = serde_json::json!({
        "token": secret, "name": "root", "password": "correct horse battery",
    });
    let kind = "Content-Type: application/json\r\n";
    let response = http(api, "POST /api/v1/setup", kind, &body.to_string()).await;
    let cookie = response.lines().find_map(|line| {
        let (_, cookie) = line.split_once("set-cookie: ")?;
        cookie.split(';').next()
    });
    cookie.unwrap_or_else(|| panic!("{response}")).to_owned()
}

/// A member process: its configuration, and its shutdown.
struct TestMemberProcess {
    known: watch::Receiver<Arc<ClusterView>>,
    shutdown: ProcessShutdown,
    _data: tempfile::TempDir,
    _directory: Directory,
}

impl TestMemberProcess {
    fn join(url: &str, id: &str, role: Role) -> Self {
        let data = tempfile::tempdir().unwrap();
        let shutdown = ProcessShutdown::default();
        let directory = Directory::managed(
            url,
            host(id, role),
            data.path(),
            &ProcessIdentity::insecure(&IdentityMetrics::default()),
            &shutdown,
        )
        .unwrap();
        Self {
            known: directory.watch(),
            shutdown,
            _data: data,
            _directory: directory,
        }
    }

    async fn wait_for_view(
        &mut self,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Arc<ClusterView> {
        let seen = self.known.wait_for(|known| condition(known));
        let seen = timeout(STEP_TIMEOUT, seen)
            .await
            .map(|seen| seen.unwrap().clone());
        if let Ok(seen) = seen {
            return seen;
        }
        panic!("still {:?}", self.known.borrow());
    }

    async fn wait_for_members(&mut self, schedulers: &[&str], seeds: &[&str]) -> Arc<ClusterView> {
        self.wait_for_view(|known| scheduler_ids(known) == schedulers && seed_ids(known) == seeds)
            .await
    }

    async fn leave(self) {
        assert!(self.shutdown.finish(Duration::from_secs(10)).await);
    }
}

fn host(id: &str, role: Role) -> Host {
    Host {
        id: id.parse().unwrap(),
        address: format!("{id}.example:7421"),
        role,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        signing_key: None,
        upload_slots: 16,
    }
}

fn scheduler_ids(known: &ClusterView) -> Vec<&str> {
    known.schedulers.iter().map(|s| s.id.as_str()).collect()
}

fn seed_ids(known: &ClusterView) -> Vec<&str> {
    known.seeds.iter().map(|seed| seed.id.as_str()).collect()
}

fn item_ids(list: &serde_json::Value) -> Vec<&str> {
    let items = list["items"].as_array().unwrap().iter();
    items.map(|item| item["id"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn members_find_each_other_and_deregister() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    assert_eq!(manager.health.waiting_for(), []);
    let scheduler = TestMemberProcess::join(&manager.url(), "s", Role::Scheduler);
    let seed = TestMemberProcess::join(&manager.url(), "seed", Role::Seed);
    let mut mirror = TestMemberProcess::join(&manager.url(), "m", Role::Mirror);
    let both = mirror.wait_for_members(&["s"], &["seed"]).await;
    assert_eq!(both.schedulers[0].url, "http://s.example:7421");
    assert_eq!(both.seeds[0], host("seed", Role::Seed));

    // A mirror does not change the configuration, so only the API shows when it has registered.
    let nodes = timeout(STEP_TIMEOUT, async {
        loop {
            let nodes = manager.get("/api/v1/nodes").await;
            if item_ids(&nodes).len() == 2 && manager.has_metric("darner_manager_watchers 3") {
                break nodes;
            }
            tokio::task::yield_now().await;
        }
    });
    assert_eq!(item_ids(&nodes.await.unwrap()), ["m", "seed"]);
    let schedulers = manager.get("/api/v1/schedulers").await;
    assert_eq!(item_ids(&schedulers), ["s"]);
    let configuration = manager.get("/api/v1/configuration").await;
    assert_eq!(configuration["version"], both.version);
    for line in [
        r#"darner_manager_hosts{role="mirror"} 1"#,
        r#"darner_manager_hosts{role="seed"} 1"#,
        r#"darner_manager_hosts{role="scheduler"} 1"#,
        &format!("darner_manager_configuration_version {}", both.version),
        "darner_manager_registrations_total 3",
        "darner_manager_database_errors_total 0",
    ] {
        assert!(manager.has_metric(line), "{line}");
    }

    seed.leave().await;
    let without = mirror.wait_for_view(|known| known.seeds.is_empty()).await;
    assert!(without.version > both.version);
    scheduler.leave().await;
    let saved = mirror
        .wait_for_view(|known| known.version > without.version)
        .await;
    assert_eq!(scheduler_ids(&saved), ["s"], "kept by the member");
    manager.stop().await;
}

#[tokio::test]
async fn hosts_receive_their_cluster_as_soon_as_it_exists() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let join = |id, role| TestMemberProcess::join(&manager.url(), id, role);
    let servers = [
        join("s-e", Role::Scheduler),
        join("s-w", Role::Scheduler),
        join("seed-e", Role::Seed),
        join("seed-w", Role::Seed),
    ];
    let (mut east, mut west) = (join("m-e", Role::Mirror), join("m-w", Role::Mirror));
    let all = (["s-e", "s-w"], ["seed-e", "seed-w"]);
    for member in [&mut east, &mut west] {
        member.wait_for_members(&all.0, &all.1).await;
    }
    let name = "west".parse().unwrap();
    let change = NamedChange {
        actor: "ann",
        name: &name,
        expected: None,
    };
    let settings = ClusterSettings {
        members: MemberRule {
            hosts: vec!["*-w".to_owned()],
            ..MemberRule::default()
        },
        ..ClusterSettings::default()
    };
    let clusters = &manager.clusters;
    let created = clusters.create(change, &settings, RegistryPasswords::default());
    created.await.unwrap();
    west.wait_for_members(&["s-w"], &["seed-w"]).await;
    east.wait_for_members(&["s-e"], &["seed-e"]).await;
    // Members that join later receive the same.
    let mut late = join("late-w", Role::Mirror);
    late.wait_for_members(&["s-w"], &["seed-w"]).await;
    clusters.remove(change).await.unwrap();
    for member in [&mut east, &mut west] {
        member.wait_for_members(&all.0, &all.1).await;
    }
    drop(servers);
    manager.stop().await;
}

#[tokio::test]
async fn nodes_receive_their_rules_and_every_change() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let mut early = TestMemberProcess::join(&manager.url(), "m", Role::Mirror);
    let name = "default".parse().unwrap();
    let change = NamedChange {
        actor: "ann",
        name: &name,
        expected: None,
    };
    let blocking = |pattern: &str| ClusterSettings {
        rules: NodeRules {
            blocked: vec![pattern.to_owned()],
            ..NodeRules::default()
        },
        ..ClusterSettings::default()
    };
    let (clusters, none) = (&manager.clusters, RegistryPasswords::default());
    let some = blocking("docker.io/evil/*");
    clusters.change(change, &some, none.clone()).await.unwrap();
    let blocks = |pattern: &'static str| {
        move |known: &ClusterView| known.rules.blocked == [pattern.parse().unwrap()]
    };
    let before = early.wait_for_view(blocks("docker.io/evil/*")).await;
    let mut late = TestMemberProcess::join(&manager.url(), "late", Role::Seed);
    late.wait_for_view(blocks("docker.io/evil/*")).await;
    let other = blocking("quay.io/*");
    clusters.change(change, &other, none).await.unwrap();
    for member in [&mut early, &mut late] {
        let after = member.wait_for_view(blocks("quay.io/*")).await;
        assert!(after.version > before.version);
    }
    clusters.remove(change).await.unwrap();
    early
        .wait_for_view(|known| known.rules.blocked.is_empty())
        .await;
    manager.stop().await;
}

#[tokio::test]
async fn a_silent_host_is_dropped_and_has_to_register_again() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let mut mirror = TestMemberProcess::join(&manager.url(), "m", Role::Mirror);
    let mut client = manager.client().await;
    let register = RegisterRequest {
        protocol: PROTOCOL,
        host: Some((&host("silent", Role::Seed)).into()),
    };
    let reply = client.register(register).await.unwrap().into_inner();
    assert_eq!((reply.protocol, reply.keep_alive_ms), (PROTOCOL, 2000));
    mirror.wait_for_members(&[], &["silent"]).await;
    mirror.wait_for_members(&[], &[]).await;
    let alive = KeepAliveRequest {
        imports: None,
        removed: 0,
        id: "silent".into(),
        role: wire::Role::Seed.into(),
        reports: Vec::new(),
        figures: None,
        shortcomings: Vec::new(),
    };
    assert!(!client.keep_alive(alive).await.unwrap().into_inner().known);
    manager.stop().await;
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let mut client = manager.client().await;
    let register = |protocol, host: Option<wire::Host>| RegisterRequest { protocol, host };
    let watch = |protocol, id: &str, known_version| WatchRequest {
        protocol,
        id: id.into(),
        known_version,
        host: None,
    };
    let good = wire::Host::from(&host("m", Role::Mirror));
    let nowhere = wire::Host {
        address: "nowhere".into(),
        ..good.clone()
    };
    let large = wire::Host {
        labels: [("a".to_owned(), "b".repeat(10_000))].into(),
        ..good.clone()
    };
    use tonic::Code::{FailedPrecondition, InvalidArgument, OutOfRange};
    for (request, code) in [
        (register(PROTOCOL + 1, Some(good)), FailedPrecondition),
        (register(PROTOCOL, None), InvalidArgument),
        (register(PROTOCOL, Some(nowhere)), InvalidArgument),
        (register(PROTOCOL, Some(large)), OutOfRange),
    ] {
        let refused = client.register(request).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused:?}");
    }
    for (request, code) in [
        (watch(0, "m", 0), FailedPrecondition),
        (watch(PROTOCOL, "../m", 0), InvalidArgument),
        (watch(PROTOCOL, "m", u64::MAX), InvalidArgument),
    ] {
        let refused = client.watch(request).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused:?}");
    }
    let invalid_role = KeepAliveRequest {
        imports: None,
        removed: 0,
        id: "m".into(),
        role: 77,
        reports: Vec::new(),
        figures: None,
        shortcomings: Vec::new(),
    };
    let refused = client.keep_alive(invalid_role).await.unwrap_err();
    assert_eq!(refused.code(), InvalidArgument);
    manager.stop().await;
}

#[tokio::test]
async fn a_restart_with_its_database_is_not_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let url = manager.url();
    let _scheduler = TestMemberProcess::join(&url, "s", Role::Scheduler);
    let _seed = TestMemberProcess::join(&url, "seed", Role::Seed);
    let mut mirror = TestMemberProcess::join(&url, "m", Role::Mirror);
    let before = mirror.wait_for_members(&["s"], &["seed"]).await;
    let listen = manager.grpc;
    manager.stop().await;

    let manager = RunningManager::start(dir.path(), listen).await;
    // After a restart the configuration is the same, also for new members.
    let mut late = TestMemberProcess::join(&url, "late", Role::Mirror);
    let known = late.wait_for_view(|known| known.version > 0).await;
    assert_eq!(known, before);
    assert_eq!(*mirror.known.borrow(), before);

    let _more = TestMemberProcess::join(&url, "seed-2", Role::Seed);
    let after = mirror.wait_for_members(&["s"], &["seed", "seed-2"]).await;
    assert!(after.version > before.version);
    manager.stop().await;
}

#[tokio::test]
async fn the_database_stays_open_for_all_that_a_stopping_manager_still_writes() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let body = r#"{"name": "root", "password": "correct horse battery"}"#;
    let head = format!(
        "POST /api/v1/session HTTP/1.1\r\nHost: m\r\nExpect: 100-continue\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut login = TcpStream::connect(manager.api).await.unwrap();
    login.write_all(head.as_bytes()).await.unwrap();
    let mut go_on = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
    login.read_exact(&mut go_on).await.unwrap();

    let private = held("image", "team/app", true, &[]);
    let report = full_report(vec![private], Vec::new());
    manager.images.report(&node("a"), report);
    manager.shutdown.drain();
    // The tasks that have nothing to write end meanwhile.
    tokio::time::sleep(Duration::from_millis(300)).await;
    login.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    login.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("set-cookie: "), "{response}");
    manager.stop().await;

    let file = dir.path().join("manager.db");
    let options = sqlx::sqlite::SqliteConnectOptions::new().filename(file);
    let mut database = options.connect().await.unwrap();
    let count = sqlx::query_scalar("SELECT COUNT(*) FROM repository_privacy");
    let stored: i64 = count.fetch_one(&mut database).await.unwrap();
    assert_eq!(stored, 1);
}

#[tokio::test]
async fn members_keep_their_configuration_after_a_database_loss() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let url = manager.url();
    let _members = [
        TestMemberProcess::join(&url, "s", Role::Scheduler),
        TestMemberProcess::join(&url, "seed-1", Role::Seed),
        TestMemberProcess::join(&url, "seed-2", Role::Seed),
    ];
    let mut mirror = TestMemberProcess::join(&url, "m", Role::Mirror);
    let before = mirror.wait_for_members(&["s"], &["seed-1", "seed-2"]).await;
    let listen = manager.grpc;
    manager.stop().await;
    for file in std::fs::read_dir(dir.path()).unwrap() {
        std::fs::remove_file(file.unwrap().path()).unwrap();
    }

    mirror.known.borrow_and_update();
    let manager = RunningManager::start(dir.path(), listen).await;
    let configuration = manager.get("/api/v1/configuration").await;
    assert_ne!(configuration["version"], before.version);
    // The next configuration is complete, with a version above the one that members hold.
    timeout(STEP_TIMEOUT, mirror.known.changed())
        .await
        .expect("heard in time")
        .unwrap();
    let after = mirror.known.borrow().clone();
    assert!(after.version > before.version);
    assert_eq!(after.schedulers, before.schedulers);
    assert_eq!(after.seeds, before.seeds);
    manager.stop().await;
}

#[tokio::test]
async fn a_failing_database_blocks_no_member_and_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let manager = RunningManager::start(dir.path(), loopback(0)).await;
    let path = dir.path().join("manager.db");
    let options = sqlx::sqlite::SqliteConnectOptions::new().filename(&path);
    let mut other = options.connect().await.unwrap();
    let locked = other.begin_with("BEGIN IMMEDIATE").await.unwrap();

    let _seed = TestMemberProcess::join(&manager.url(), "seed", Role::Seed);
    let mut mirror = TestMemberProcess::join(&manager.url(), "m", Role::Mirror);
    let configuration = mirror.wait_for_members(&[], &["seed"]).await;
    degrades_to(
        &manager.health,
        |parts| matches!(parts, [("database", why)] if why.contains("manager.db")),
    )
    .await;
    assert_eq!(manager.health.waiting_for(), [], "it serves from memory");
    locked.rollback().await.unwrap();
    degrades_to(&manager.health, <[_]>::is_empty).await;

    let sql = "SELECT version FROM configuration";
    let stored: i64 = sqlx::query_scalar(sql).fetch_one(&mut other).await.unwrap();
    assert_eq!(u64::try_from(stored).unwrap(), configuration.version);
    other.close().await.unwrap();

    // The file is deleted while in use: it is written again completely.
    std::fs::remove_file(&path).unwrap();
    let _more = TestMemberProcess::join(&manager.url(), "seed-2", Role::Seed);
    let configuration = mirror.wait_for_members(&[], &["seed", "seed-2"]).await;
    let listen = manager.grpc;
    manager.stop().await;
    let manager = RunningManager::start(dir.path(), listen).await;
    let version = manager.get("/api/v1/configuration").await["version"].clone();
    assert_eq!(version, configuration.version);
    manager.stop().await;
}

async fn degrades_to(
    health: &ProcessHealth,
    condition: impl Fn(&[(&'static str, String)]) -> bool,
) {
    let reached = timeout(STEP_TIMEOUT, async {
        while !condition(&health.degraded()) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    reached
        .await
        .unwrap_or_else(|_| panic!("{:?}", health.degraded()));
}

#[tokio::test]
async fn start_errors_name_their_cause() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind(loopback(0)).unwrap();
    let taken = (taken.local_addr().unwrap(), taken);
    let start = async |settings: Settings| {
        let shutdown = ProcessShutdown::default();
        ManagerInstance::bind(
            &settings,
            &MetricsRegistry::default(),
            &ProcessHealth::default(),
            &IdentityMetrics::default(),
            &shutdown,
        )
        .await
        .unwrap_err()
    };
    let refused = start(settings(dir.path(), taken.0)).await;
    assert!(
        matches!(refused, ManagerStartError::Listen { .. }),
        "{refused:?}"
    );
    let mut api = settings(dir.path(), loopback(0));
    api.manager.api_listen = taken.0;
    let refused = start(api).await;
    assert!(
        matches!(refused, ManagerStartError::Api { .. }),
        "{refused:?}"
    );
    let mut database = settings(dir.path(), loopback(0));
    database.manager.database = Some(dir.path().to_owned());
    let refused = start(database).await;
    assert!(
        matches!(refused, ManagerStartError::Database(_)),
        "{refused:?}"
    );
}
