//! `darner up` as a process: startup, shutdown, restart and port conflicts.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

mod commands;
mod metrics;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::terminal;

/// Longer than any step takes on a busy machine.
const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// A `darner up` process, killed on drop.
struct Up {
    child: Child,
    log: BufReader<ChildStderr>,
}

impl Up {
    fn start(data_dir: &Path, extra_args: &[&str]) -> Self {
        let mut child = Command::new(assert_cmd::cargo::cargo_bin!("darner"))
            .args(["up", "--data-dir"])
            .arg(data_dir)
            .args(extra_args)
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let log = BufReader::new(child.stderr.take().unwrap());
        Self { child, log }
    }

    fn start_on_free_ports(data_dir: &Path, extra_args: &[&str]) -> Self {
        let mut args = FREE_PORTS.to_vec();
        args.extend(extra_args);
        Self::start(data_dir, &args)
    }

    /// Reads the log up to and including the first line with this message.
    fn log_until(&mut self, message: &str) -> Vec<Value> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            let length = self.log.read_line(&mut line).unwrap();
            assert!(length > 0, "the log ends before {message:?}: {lines:#?}");
            // This line is for the operator and is not JSON.
            if line.starts_with("Make the first administrator") {
                continue;
            }
            let line: Value = serde_json::from_str(&line).unwrap();
            let found = line["message"] == message;
            lines.push(line);
            if found {
                return lines;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits for the process, and returns its exit status and standard output.
    fn wait_for_exit(mut self) -> (ExitStatus, String) {
        let mut text = String::new();
        let mut rest = Vec::new();
        self.log.read_to_end(&mut rest).unwrap();
        let mut output = self.child.stdout.take().unwrap();
        output.read_to_string(&mut text).unwrap();
        (self.child.wait().unwrap(), text)
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const FREE_PORTS: [&str; 12] = [
    "--set",
    "registry.listen=127.0.0.1:0",
    "--set",
    "pieces.listen=127.0.0.1:0",
    "--set",
    "scheduler.listen=127.0.0.1:0",
    "--set",
    "manager.listen=127.0.0.1:0",
    "--set",
    "manager.api_listen=127.0.0.1:0",
    "--set",
    "admin.listen=127.0.0.1:0",
];

fn address(log: &[Value], listener: &str) -> SocketAddr {
    let line = log
        .iter()
        .find(|line| line["message"] == "listening" && line["what"] == listener);
    let line = line.unwrap_or_else(|| panic!("{listener} is not in {log:#?}"));
    line["address"].as_str().unwrap().parse().unwrap()
}

fn get(address: SocketAddr, path: &str) -> String {
    let mut tcp = TcpStream::connect(address).unwrap();
    tcp.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    tcp.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    tcp.read_to_string(&mut response).unwrap();
    response
}

fn with_timeout(test: impl FnOnce() + Send + 'static) {
    let (done, wait) = mpsc::channel();
    let running = thread::spawn(move || {
        test();
        let _ = done.send(());
    });
    if let Err(mpsc::RecvTimeoutError::Timeout) = wait.recv_timeout(WAIT_LIMIT) {
        panic!("timed out after {WAIT_LIMIT:?}");
    }
    if let Err(panic) = running.join() {
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn up_serves_logs_its_addresses_and_stops_on_request() {
    with_timeout(|| {
        let data_dir = tempfile::tempdir().unwrap();
        for signal in [Signal::INT, Signal::TERM] {
            let mut up = Up::start_on_free_ports(data_dir.path(), &[]);
            let log = up.log_until("ready");
            let mut for_scripts = vec!["Darner is ready.".to_owned()];
            for listener in ["registry", "pieces", "scheduler", "manager", "api", "admin"] {
                let address = address(&log, listener);
                for_scripts.push(format!("  {listener:<10} {address}"));
                assert!(address.ip().is_loopback() && address.port() != 0);
                drop(TcpStream::connect(address).unwrap());
            }
            let admin = address(&log, "admin");
            assert!(get(admin, "/healthz").starts_with("HTTP/1.1 200"));
            assert!(get(admin, "/readyz").starts_with("HTTP/1.1 200"));
            assert!(get(admin, "/metrics").contains("darner_build_info{"));
            let registry = address(&log, "registry");
            up.signal(signal);
            let (status, text) = up.wait_for_exit();
            assert_eq!(status.code(), Some(0));
            assert!(
                text.contains(&format!("darner setup --mirror http://{registry}")),
                "{text}"
            );
            let console = format!("http://{}/setup#", address(&log, "api"));
            assert!(text.contains(&console), "{text}");
            for line in for_scripts {
                assert!(text.lines().any(|one| one == line), "no {line} in {text}");
            }
        }
    });
}

#[test]
fn a_terminal_shows_only_the_summary_which_ends_with_the_link() {
    if !terminal::is_available() {
        return;
    }
    with_timeout(|| {
        let data_dir = tempfile::tempdir().unwrap();
        let line = format!(
            r#"exec "$PROGRAM" up --data-dir "$DATA" {}"#,
            FREE_PORTS.join(" ")
        );
        let mut terminal = terminal::shell(&line)
            .env("DATA", data_dir.path())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(terminal.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        let screen: Vec<_> = lines
            .by_ref()
            .take_while(|line| !line.contains("/setup#"))
            .collect();
        terminal.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
        lines.for_each(drop);
        terminal.wait().unwrap();
        // A full disk, for example, is worth its warning.
        let shown = screen.iter().filter(|line| !line.contains("WARN"));
        assert_eq!(shown.count(), 9, "{screen:#?}");
    });
}

/// A runtime that bypasses the mirror is reported to operators, and the node stays ready.
#[test]
fn a_runtime_that_bypasses_the_mirror_is_reported_and_the_mirror_stays_ready() {
    with_timeout(|| {
        let (data_dir, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = format!("runtimes.host_root={}", host.path().display());
        let mut up = Up::start_on_free_ports(data_dir.path(), &["--set", &root]);
        let log = up.log_until("a container runtime does not use the mirror");
        let found = log.last().unwrap()["found"].as_str().unwrap().to_owned();
        assert!(found.contains("kubernetes-platforms.md"), "{found}");
        let admin = address(&log, "admin");
        let state = get(admin, "/readyz");
        assert!(state.starts_with("HTTP/1.1 200"), "{state}");
        assert!(
            state.contains("has no /etc/containerd/config.toml"),
            "{state}"
        );
        let metric = "darner_degraded{part=\"runtime\"} 1";
        while !get(admin, "/metrics").contains(metric) {
            thread::sleep(Duration::from_millis(100));
        }
        up.signal(Signal::TERM);
        up.wait_for_exit();
    });
}

#[test]
fn a_taken_port_is_named_with_the_setting_to_change() {
    with_timeout(|| {
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = holder.local_addr().unwrap().to_string();
        for (key, setting) in [
            ("manager.listen", "[manager] listen"),
            ("manager.api_listen", "[manager] api_listen"),
            ("scheduler.listen", "[scheduler] listen"),
            ("pieces.listen", "[pieces] listen"),
            ("registry.listen", "[registry] listen"),
            ("admin.listen", "[admin] listen"),
        ] {
            let data_dir = tempfile::tempdir().unwrap();
            let set = format!("{key}={taken}");
            let mut up = Up::start_on_free_ports(data_dir.path(), &["--set", &set]);
            let log = up.log_until("the process cannot start");
            let error = log.last().unwrap()["error"].as_str().unwrap().to_owned();
            assert!(error.contains(setting), "{setting} is not in {error}");
            assert_eq!(up.wait_for_exit().0.code(), Some(1));
        }
        drop(holder);
    });
}

#[test]
fn a_data_directory_that_cannot_be_created_is_reported() {
    with_timeout(|| {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, "").unwrap();
        let mut up = Up::start_on_free_ports(&file.join("data"), &[]);
        let log = up.log_until("the process cannot start");
        let error = log.last().unwrap()["error"].as_str().unwrap().to_owned();
        assert!(error.contains("set data_dir"), "{error}");
        // A restart would not help.
        assert_eq!(up.wait_for_exit().0.code(), Some(2));
    });
}
