//! The lifecycle that all roles share: settings, logging, the admin listener, readiness and
//! graceful shutdown.

use std::convert::Infallible;
use std::fmt;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use darner_cli_client::output::{INTERRUPTED, USAGE, say, say_lines};
use darner_proto::id::Role;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::{self, TelemetryError};
use darner_service_identity::admin::AdminListener;
use darner_service_identity::{CertificateSource, IdentityMetrics, ProcessIdentity, warn_insecure};
use darner_service_kubernetes::NodeEvents;
use darner_service_settings::config::{self, CheckedSettings, Flag, Sources, StartFault};
use darner_service_settings::{LogSettings, Settings};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::config::{start_faults, warnings};

mod uninstall;

/// Short, because a process that failed to start has no clients.
const FAILED_GRACE: Duration = Duration::from_secs(1);

/// How long to wait for a stopping process to release the data directory's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// A listener's name and address.
pub(crate) type NamedListenAddress = (&'static str, SocketAddr);

// Flags of every role. They win over variables, which win over the config file.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RoleArgs {
    /// Config file (TOML)
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where all state is kept [default: ~/.local/state/darner; /var/lib/darner for a role that
    /// root runs by itself]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Log filter, such as info or info,darner_mirror=debug
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// How long running requests may continue after SIGINT or SIGTERM [default: 30s]
    #[arg(long, value_name = "TIME")]
    grace: Option<String>,
    /// Any setting, such as registry.listen=127.0.0.1:5000, which the variable
    /// DARNER_REGISTRY__LISTEN would set too; may be repeated
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl RoleArgs {
    /// Adds a setting that another argument of the command stands for.
    pub(crate) fn with(mut self, key: &str, value: impl fmt::Display) -> Self {
        self.set.push(format!("{key}={value}"));
        self
    }

    /// `--data-dir`, and the other flags as `SECTION.KEY=VALUE`.
    pub(crate) fn into_assignments(mut self) -> (Option<PathBuf>, Vec<String>) {
        self.set
            .extend(self.log.map(|filter| format!("log.filter={filter}")));
        self.set
            .extend(self.grace.map(|time| format!("shutdown.grace={time}")));
        (self.data_dir.map(PathBuf::from), self.set)
    }

    /// On a terminal, narrows the default log to warnings and pulls, so that the summary of the
    /// start stands out.
    pub(crate) fn brief_log(&self) -> impl Fn(&LogSettings) -> LogSettings + use<> {
        let applies = self.log.is_none() && io::IsTerminal::is_terminal(&io::stderr());
        move |log| {
            let mut log = log.clone();
            if applies && log.filter == LogSettings::default().filter {
                log.filter = "warn,pull=info".to_owned();
            }
            log
        }
    }

    pub(crate) fn sources(self) -> Sources {
        let mut flags: Vec<_> = self
            .set
            .iter()
            .map(|argument| Flag::set(argument))
            .collect();
        for (name, key, value) in [
            ("--data-dir", "data_dir", self.data_dir),
            ("--log", "log.filter", self.log),
            ("--grace", "shutdown.grace", self.grace),
        ] {
            flags.extend(value.map(|value| Flag::named(name, key, value)));
        }
        Sources::of_process(self.config, flags)
    }
}

/// A process that has settings and a log, and nothing else yet.
#[derive(Debug)]
pub(crate) struct RoleProcess {
    pub(crate) command: config::ProcessCommand,
    sources: Sources,
    pub(crate) settings: Settings,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) identity: IdentityMetrics,
    pub(crate) health: ProcessHealth,
    pub(crate) shutdown: ProcessShutdown,
}

impl RoleProcess {
    /// Reads the settings and starts the log with `start_log`. On failure, prints the error and
    /// returns the exit status.
    pub(crate) fn new(
        command: config::ProcessCommand,
        args: RoleArgs,
        start_log: impl FnOnce(&LogSettings) -> Result<(), TelemetryError>,
    ) -> Result<Self, ExitCode> {
        let sources = args.sources();
        let checked = load(command, &sources, |_| Vec::new())?;
        start_log(&checked.settings.log).map_err(|error| {
            say(format_args!("error: {:#}", anyhow::Error::new(error)));
            ExitCode::FAILURE
        })?;
        for warning in warnings(command, &checked) {
            if tracing::enabled!(tracing::Level::WARN) {
                tracing::warn!("{warning}")
            } else {
                // The filter itself may be the mistake.
                say(format_args!("warning: {warning}"))
            }
        }
        let settings = checked.settings;
        if settings.identity.insecure {
            warn_insecure();
        }
        // Only nodes take part in pulls.
        if matches!(
            command,
            config::ProcessCommand::Mirror | config::ProcessCommand::Up
        ) {
            let service = format!("darner-{}", settings.mirror.role);
            darner_service_otlp::start(&service, settings.node.id.as_str());
        }
        let metrics = MetricsRegistry::default();
        Ok(Self {
            command,
            sources,
            settings,
            identity: IdentityMetrics::registered(&metrics),
            metrics,
            health: ProcessHealth::default(),
            shutdown: ProcessShutdown::default(),
        })
    }

    /// Starts the role with `start`, serves until a signal, and returns the exit status.
    /// `when_ready` runs once the role is ready, and need not end.
    pub(crate) async fn run(
        mut self,
        start: impl AsyncFnOnce(&mut Self) -> anyhow::Result<Vec<NamedListenAddress>>,
        when_ready: impl AsyncFnOnce(&Self, &[NamedListenAddress]),
    ) -> ExitCode {
        let mut signals = match ShutdownSignals::new() {
            Ok(signals) => signals,
            Err(error) => return self.failed(error).await,
        };
        // Held until the process ends.
        let _lock = match self.lock_data_dir().await {
            Ok(lock) => lock,
            Err(error) => return self.failed(error).await,
        };
        let admin =
            match AdminListener::bind(&self.settings.admin, &self.metrics, &self.health).await {
                Ok(admin) => admin,
                Err(error) => return self.failed(error.into()).await,
            };
        // Liveness probes must pass while the process waits for the manager or opens a large store.
        let (starting, address) = (self.health.part("start"), admin.address());
        let admin = admin.serve();
        tokio::pin!(admin);
        let started = tokio::select! {
            started = self.start(start, address) => started,
            never = &mut admin => match never {},
            () = signals.next() => return self.end(&mut signals).await,
        };
        let bound = match started {
            Ok(bound) => bound,
            Err(error) => return self.failed(error).await,
        };
        starting.ready();
        let until_signal = async {
            tokio::select! {
                () = signals.next() => {}
                never = log_readiness(&self.health) => match never {},
                never = self.report_health() => match never {},
                () = async {
                    self.health.ready().await;
                    when_ready(&self, &bound).await;
                    std::future::pending().await
                } => {}
            }
            self.end(&mut signals).await
        };
        tokio::select! {
            never = admin => match never {},
            exit_code = uninstall::around(self.command, &self.settings, until_signal) => exit_code,
        }
    }

    /// Creates the data directory and locks it against a second process of the same command, which
    /// would corrupt this one's state.
    pub(crate) async fn lock_data_dir(&self) -> anyhow::Result<Option<File>> {
        let data_dir = &self.settings.data_dir;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(data_dir)
            .with_context(|| {
                let path = data_dir.display();
                format!("cannot create {path}; set data_dir to a directory this user may write")
            })?;
        let name = format!("{:?}", self.command).to_lowercase();
        let path = data_dir.join(format!("{name}.pid"));
        let mut options = File::options();
        let opened = options.read(true).write(true).create(true).truncate(false);
        // For example on a full disk. Components that must write report their own errors.
        let Ok(mut file) = opened.open(path) else {
            return Ok(None);
        };
        let started = Instant::now();
        while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            if started.elapsed() < LOCK_TIMEOUT {
                tokio::time::sleep(LOCK_TIMEOUT / 50).await;
                continue;
            }
            let mut other = String::new();
            let _ = file.read_to_string(&mut other);
            bail!(
                "another `darner {name}` works in {}, process {}; end that one, or give this one a data_dir and ports of its own",
                data_dir.display(),
                other.trim()
            );
        }
        let _ = file.set_len(0);
        let _ = writeln!(file, "{}", std::process::id());
        Ok(Some(file))
    }

    pub(crate) fn certificate_source(&self, role: Role) -> anyhow::Result<CertificateSource> {
        let key_store = darner_service_kubernetes::cluster_key_store(&self.settings);
        let published = darner_service_kubernetes::AuthorityConfigMap::of(&self.settings);
        Ok(CertificateSource::new(&self.settings, role, key_store)?.with_published(published))
    }

    /// Loads or obtains the certificate for `role`.
    pub(crate) async fn open_identity(&self, role: Role) -> anyhow::Result<ProcessIdentity> {
        let source = self.certificate_source(role)?;
        Ok(source.wait(&self.identity, &self.shutdown).await?)
    }

    async fn start(
        &mut self,
        start: impl AsyncFnOnce(&mut Self) -> anyhow::Result<Vec<NamedListenAddress>>,
        admin: SocketAddr,
    ) -> anyhow::Result<Vec<NamedListenAddress>> {
        // The mirror tells `darner doctor` the port that was actually bound.
        self.settings.admin.listen.set_port(admin.port());
        let mut bound = start(self).await?;
        bound.push(("admin", admin));
        for (what, address) in &bound {
            tracing::info!(what, %address, "listening");
        }
        Ok(bound)
    }

    async fn end(&self, signals: &mut ShutdownSignals) -> ExitCode {
        let grace = self.settings.shutdown.grace;
        tracing::info!(grace_seconds = grace.as_secs_f64(), "stopping");
        let stop = async {
            let in_time = self.shutdown.finish(grace).await;
            darner_service_otlp::finish().await;
            in_time
        };
        tokio::select! {
            in_time = stop => {
                if in_time {
                    tracing::info!("stopped");
                } else {
                    tracing::warn!("stopped before everything was served: the grace period is over");
                }
                ExitCode::SUCCESS
            }
            // Supervisors and wrappers may each send SIGTERM. That must not end a hand-over of
            // imported images.
            _ = signals.interrupt.recv() => {
                tracing::warn!("stopped at once, at the second signal");
                ExitCode::from(INTERRUPTED)
            }
        }
    }

    /// Reports degraded parts as a metric. A mirror in a pod also creates Kubernetes events.
    async fn report_health(&self) -> Infallible {
        let is_mirror = matches!(self.command, config::ProcessCommand::Mirror);
        let mut events = NodeEvents::of(&self.settings).filter(|_| is_mirror);
        let publish = async |degraded: Vec<_>| {
            if let Some(events) = &mut events {
                events.publish(&degraded).await;
            }
        };
        self.health.report(&self.metrics, publish).await
    }

    async fn failed(&self, error: anyhow::Error) -> ExitCode {
        if tracing::enabled!(tracing::Level::ERROR) {
            tracing::error!(error = format!("{error:#}"), "the process cannot start")
        } else {
            say(format_args!("error: the process cannot start: {error:#}"))
        }
        self.shutdown.finish(FAILED_GRACE).await;
        // Status 2 tells the service manager that a restart would not help.
        let permanent_faults = |settings: &_| {
            let mut faults = start_faults(self.command, settings);
            faults.retain(|fault| !fault.is_temporary);
            faults
        };
        match load(self.command, &self.sources, permanent_faults) {
            Ok(_) => ExitCode::FAILURE,
            Err(status) => status,
        }
    }
}

/// Runs the role of `command` by itself, from its settings to its end.
pub(crate) async fn role(
    command: config::ProcessCommand,
    args: RoleArgs,
    start: impl AsyncFnOnce(&mut RoleProcess) -> anyhow::Result<Vec<NamedListenAddress>>,
) -> ExitCode {
    match RoleProcess::new(command, args, plain_log) {
        Ok(process) => process.run(start, async |_, _| {}).await,
        Err(exit_code) => exit_code,
    }
}

/// The settings of `command`. On failure, prints the faults and returns the exit status.
pub(crate) fn settings(
    command: config::ProcessCommand,
    args: RoleArgs,
) -> Result<Settings, ExitCode> {
    load(command, &args.sources(), |_| Vec::new()).map(|checked| checked.settings)
}

/// Finds the faults in the settings, and those that would prevent a start.
pub(crate) fn check_start(
    command: config::ProcessCommand,
    args: RoleArgs,
) -> Result<CheckedSettings, config::ConfigError> {
    let start = |settings: &_| start_faults(command, settings);
    config::check(command, &args.sources(), start)
}

fn load(
    command: config::ProcessCommand,
    sources: &Sources,
    start: impl FnOnce(&Settings) -> Vec<StartFault>,
) -> Result<CheckedSettings, ExitCode> {
    config::check(command, sources, start).map_err(|error| {
        say_lines(format_args!("{error}"));
        ExitCode::from(USAGE)
    })
}

/// The signals that ask a process to end. Held from before anything is started, so that none kills
/// it half-way.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    fn new() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("signal handlers cannot be installed");
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Logs every change of readiness, for ever.
async fn log_readiness(health: &ProcessHealth) -> Infallible {
    loop {
        health.ready().await;
        tracing::info!("ready");
        health.not_ready().await;
        // After a brief outage the reason may already be gone.
        if let Some((part, reason)) = health.waiting_for().into_iter().next() {
            tracing::warn!(part, reason, "not ready");
        }
    }
}

/// The log of a role that runs by itself.
pub(crate) fn plain_log(log: &LogSettings) -> Result<(), TelemetryError> {
    telemetry::start(&log.filter, log.format)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use rustix::process::{Signal as Kind, getpid, kill_process};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    fn process(data_dir: &std::path::Path, grace: &str) -> RoleProcess {
        let sources = Sources {
            flags: vec![
                Flag::named("", "data_dir", data_dir.to_string_lossy()),
                Flag::set("node.id=test"),
                Flag::set("admin.listen=127.0.0.1:0"),
                Flag::named("", "shutdown.grace", grace),
            ],
            ..Sources::default()
        };
        RoleProcess {
            command: config::ProcessCommand::Up,
            settings: config::load(config::ProcessCommand::Up, &sources).unwrap(),
            sources,
            metrics: MetricsRegistry::default(),
            identity: IdentityMetrics::default(),
            health: ProcessHealth::default(),
            shutdown: ProcessShutdown::default(),
        }
    }

    fn interrupt() {
        kill_process(getpid(), Kind::INT).unwrap();
    }

    /// Runs a process with work that never ends and interrupts it. It gets `second` while it stops.
    async fn interrupted(grace: &str, second: Kind) -> ExitCode {
        let directory = tempfile::tempdir().unwrap();
        let process = process(directory.path(), grace);
        let shutdown = process.shutdown.clone();
        let draining = shutdown.clone();
        let work = async move {
            draining.draining().await;
            kill_process(getpid(), second).unwrap();
            pending::<()>().await;
        };
        let start = async |_: &mut RoleProcess| {
            shutdown.spawn(work);
            Ok(Vec::new())
        };
        process.run(start, async |_, _| interrupt()).await
    }

    /// The first line of what the admin listener answers, once there is one.
    async fn answer(admin: SocketAddr, path: &str) -> String {
        let mut stream = loop {
            match TcpStream::connect(admin).await {
                Ok(stream) => break stream,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer.lines().next().unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn a_starting_process_is_live_but_not_ready() {
        let directory = tempfile::tempdir().unwrap();
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = free.local_addr().unwrap();
        drop(free);
        let mut process = process(directory.path(), "1s");
        process.settings.admin.listen = admin;
        let start = async |_: &mut RoleProcess| pending().await;
        let probes = async {
            (
                answer(admin, "/healthz").await,
                answer(admin, "/readyz").await,
            )
        };
        tokio::select! {
            exit_code = process.run(start, async |_, _| {}) => panic!("{exit_code:?}"),
            (alive, ready) = probes => {
                assert_eq!(alive, "HTTP/1.1 200 OK");
                assert_eq!(ready, "HTTP/1.1 503 Service Unavailable");
            }
        }
    }

    #[tokio::test]
    async fn two_processes_of_one_kind_do_not_work_in_one_directory() {
        let directory = tempfile::tempdir().unwrap();
        let (one, other) = (
            process(directory.path(), "1s"),
            process(directory.path(), "1s"),
        );
        let held = one.lock_data_dir().await.unwrap();
        let error = other.lock_data_dir().await.unwrap_err().to_string();
        let id = std::process::id().to_string();
        assert!(
            error.contains("darner up") && error.contains(&id),
            "{error}"
        );
        drop(held);
        assert!(other.lock_data_dir().await.is_ok());
    }

    /// In a process of its own, because the signals would interrupt other tests too.
    #[test]
    fn endless_work_ends_after_the_grace_period_or_a_second_signal() {
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        alone.args(["--ignored", "--exact", "run::tests::interrupt_endless_work"]);
        let output = alone.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("test result: ok. 1 passed"), "{output:?}");
    }

    #[tokio::test]
    #[ignore = "started by the test above"]
    async fn interrupt_endless_work() {
        assert_eq!(interrupted("200ms", Kind::TERM).await, ExitCode::SUCCESS);
        assert_eq!(interrupted("1h", Kind::INT).await, INTERRUPTED.into());
    }
}
