//! Databases for tests: a SQLite file, and a database in a PostgreSQL server of this test process.
//!
//! Without PostgreSQL the tests use only SQLite, and are reported as skipped.
#![allow(clippy::unwrap_used, reason = "only tests use this")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use prometheus_client::metrics::counter::Counter;
use sqlx::AnyConnection;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::watch;

use super::{DatabaseLocation, ManagerDatabase};

pub struct TestDatabase {
    pub location: DatabaseLocation,
    /// The directory of a SQLite file.
    _directory: Option<tempfile::TempDir>,
}

impl TestDatabase {
    pub fn file() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/manager.db");
        Self {
            location: DatabaseLocation::File(path),
            _directory: Some(directory),
        }
    }

    /// `None` if PostgreSQL is not installed.
    pub fn postgres() -> Option<Self> {
        let server = TestPostgresServer::of_process()?;
        Some(Self::of_url(server.url(&server.new_database())))
    }

    fn of_url(url: String) -> Self {
        Self {
            location: DatabaseLocation::Postgres(Secret::new(url)),
            _directory: None,
        }
    }

    pub fn each() -> Vec<Self> {
        [Self::file()].into_iter().chain(Self::postgres()).collect()
    }

    pub async fn open(&self) -> ManagerDatabase {
        ManagerDatabase::open(self.location.clone(), Counter::default())
            .await
            .unwrap()
    }
}

/// A PostgreSQL database behind a proxy that can stop answering, as when a host dies.
pub struct ProxiedDatabase {
    pub direct: TestDatabase,
    pub proxied: TestDatabase,
    lost: watch::Sender<()>,
}

impl ProxiedDatabase {
    /// `None` if PostgreSQL is not installed.
    pub async fn new() -> Option<Self> {
        let server = TestPostgresServer::of_process()?;
        let name = server.new_database();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let lost = watch::Sender::new(());
        let tasks = ProcessShutdown::default();
        tasks.spawn(Self::proxy(server, listener, lost.clone(), tasks.clone()));
        Some(Self {
            direct: TestDatabase::of_url(server.url(&name)),
            proxied: TestDatabase::of_url(format!("postgres://darner@{address}/{name}")),
            lost,
        })
    }

    async fn proxy(
        server: &TestPostgresServer,
        listener: TcpListener,
        lost: watch::Sender<()>,
        tasks: ProcessShutdown,
    ) {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let socket = server.directory.join(".s.PGSQL.5432");
            let mut server = UnixStream::connect(socket).await.unwrap();
            let mut lost = lost.subscribe();
            tasks.spawn(async move {
                tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut server) => {}
                    _ = lost.changed() => {
                        drop(server);
                        std::future::pending::<()>().await;
                    }
                }
            });
        }
    }

    /// From now on the proxy's connections stay open and transmit nothing.
    pub fn black_hole(&self) {
        self.lost.send_replace(());
    }
}

/// Waits until a statement in this database is blocked by a lock.
pub async fn wait_for_blocked_statement(connection: &mut AnyConnection) {
    let sql = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock'";
    loop {
        let waiting = sqlx::query_scalar(sql).fetch_one(&mut *connection).await;
        let waiting: i64 = waiting.unwrap();
        if waiting > 0 {
            return;
        }
    }
}

/// A PostgreSQL server on a socket in a directory of its own.
struct TestPostgresServer {
    directory: PathBuf,
    programs: PathBuf,
}

impl TestPostgresServer {
    /// The server of this process, started on first use. It ends with the process.
    fn of_process() -> Option<&'static Self> {
        static SERVER: OnceLock<TestPostgresServer> = OnceLock::new();
        let Some(programs) = programs() else {
            darner_mock::report_skipped("PostgreSQL in /usr/lib/postgresql");
            return None;
        };
        if !Command::new("whoami")
            .output()
            .is_ok_and(|it| it.status.success())
        {
            darner_mock::report_skipped("a user with a name, for PostgreSQL");
            return None;
        }
        Some(SERVER.get_or_init(|| {
            let (sender, receiver) = std::sync::mpsc::channel();
            // The server gets a signal when the thread that started it ends, so that thread never
            // does.
            std::thread::spawn(move || {
                sender.send(Self::start(programs)).unwrap();
                loop {
                    std::thread::park();
                }
            });
            receiver.recv().unwrap()
        }))
    }

    #[allow(
        clippy::zombie_processes,
        reason = "it ends after this process, and clears up"
    )]
    fn start(programs: PathBuf) -> Self {
        let directory = tempfile::tempdir().unwrap().keep();
        let data = directory.join("data");
        let server = Self {
            programs,
            directory,
        };
        server.chown_for_postgres();
        let output = server
            .command("initdb")
            .args(["--no-sync", "--auth=trust", "--username=darner", "-D"])
            .arg(&data)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        // Removed after the server has ended, which is after this process.
        let script = r#""$1" -D "$2/data" -k "$2" -h "" -F >"$2/log" 2>&1 & server=$!
            trap 'kill -INT $server' TERM; wait $server; wait $server; rm -rf "$2""#;
        server
            .command_of(Path::new("sh"))
            .args(["-c", script, "sh"])
            .arg(server.programs.join("postgres"))
            .arg(&server.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let is_ready = || {
            let probe = server.command("pg_isready").arg("-q").status();
            probe.is_ok_and(|status| status.success())
        };
        let started_at = tokio::time::Instant::now();
        while !is_ready() {
            assert!(
                started_at.elapsed().as_secs() < 60,
                "PostgreSQL does not start"
            );
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        server
    }

    /// PostgreSQL refuses to run as root, so it runs as `nobody` then.
    fn chown_for_postgres(&self) {
        if is_root() {
            let given = Command::new("chown")
                .arg("nobody")
                .arg(&self.directory)
                .status();
            assert!(given.unwrap().success());
        }
    }

    fn command(&self, program: &str) -> Command {
        self.command_of(&self.programs.join(program))
    }

    fn command_of(&self, program: &Path) -> Command {
        let mut command = Command::new("setpriv");
        if is_root() {
            command.args(["--reuid=nobody", "--regid=nogroup", "--clear-groups"]);
        }
        command.args(["--pdeathsig=TERM", "--"]).arg(program);
        command.env("PGHOST", &self.directory);
        command.env("PGUSER", "darner");
        command.env("PGDATABASE", "postgres");
        command.current_dir(&self.directory);
        command
    }

    fn execute(&self, sql: &str) {
        let done = self.command("psql").args(["-qc", sql]).output().unwrap();
        assert!(done.status.success(), "{done:?}");
    }

    fn new_database(&self) -> String {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!("test{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        self.execute(&format!("CREATE DATABASE {name}"));
        name
    }

    fn url(&self, database: &str) -> String {
        let host = self.directory.to_str().unwrap().replace('/', "%2F");
        format!("postgres://darner@{host}/{database}")
    }
}

fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata("/proc/self").unwrap().uid() == 0
}

/// Debian installs it in a directory for each version.
fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql");
    let mut found: Vec<PathBuf> = versions
        .into_iter()
        .flatten()
        .filter_map(|version| Some(version.ok()?.path().join("bin")))
        .filter(|programs| programs.join("postgres").exists())
        .collect();
    found.sort();
    found.pop()
}
