//! Commands that run in a pod and act on its node.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

/// Longer than any step takes on a busy machine.
const WAIT_LIMIT: Duration = Duration::from_secs(30);

struct HostFilesProcess(Child);

impl Drop for HostFilesProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for(path: &Path) -> String {
    let started = Instant::now();
    loop {
        match fs::read_to_string(path) {
            Ok(text) if !text.is_empty() => return text,
            _ if started.elapsed() > WAIT_LIMIT => panic!("no {}", path.display()),
            _ => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

fn hosts_file(certs: &Path, mirror: &TcpListener, arguments: &[&str]) -> Command {
    let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
    command.args(["setup", "hosts-file", "--certs-dir"]);
    command.arg(certs).args(arguments).stdout(Stdio::null());
    command.arg(format!("--mirror=http://{}", mirror.local_addr().unwrap()));
    command
}

/// Responds to the next request, which must be for the failing registries. `status` may end with
/// headers.
fn respond(mirror: &TcpListener, status: &str, body: &str) {
    let (mut stream, _) = mirror.accept().unwrap();
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
    assert_eq!(head[0], "GET /failing-registries HTTP/1.1");
    let length = body.len();
    // The command stops reading a body that is too large.
    let _ = write!(
        stream,
        "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}"
    );
}

#[test]
fn a_failing_registry_gets_a_directory_that_outlasts_the_mirror_and_the_command() {
    let certs = tempfile::tempdir().unwrap();
    let file = |name: &str| certs.path().join(name).join("hosts.toml");
    let start = |mirror: &TcpListener| {
        HostFilesProcess(
            hosts_file(certs.path(), mirror, &["--keep"])
                .spawn()
                .unwrap(),
        )
    };
    let mirror = TcpListener::bind("127.0.0.1:0").unwrap();
    let process = start(&mirror);
    let unwanted = r#"{"registries":["unwanted.test"]}"#;
    respond(
        &mirror,
        "307 Temporary Redirect\r\nlocation: /elsewhere",
        unwanted,
    );
    respond(&mirror, "200 OK", &(" ".repeat(2 << 20) + unwanted));
    respond(
        &mirror,
        "200 OK",
        r#"{"registries":["../outside","a.test"]}"#,
    );
    wait_for(&file("a.test"));
    assert!(!file("unwanted.test").exists() && !file("../outside").exists());
    drop(process);

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::remove_dir_all(certs.path().join("_default")).unwrap();
    let _process = start(&silent);
    wait_for(&file("_default"));
    assert!(file("a.test").exists());
}

#[test]
fn host_files_are_maintained_until_teardown() {
    let certs = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts_file = |arguments: &[&str]| hosts_file(certs.path(), &silent, arguments);
    let mut process = HostFilesProcess(hosts_file(&["--keep", "--adopt"]).spawn().unwrap());
    let default_hosts = certs.path().join("_default/hosts.toml");
    let written = wait_for(&default_hosts);
    assert!(
        written.contains(&silent.local_addr().unwrap().to_string()),
        "{written}"
    );
    fs::remove_dir_all(certs.path().join("_default")).unwrap();
    assert_eq!(wait_for(&default_hosts), written);
    kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
    assert_eq!(process.0.wait().unwrap().code(), Some(0));
    assert!(
        default_hosts.exists(),
        "hosts.toml files must survive a restart of the mirror"
    );
    assert!(hosts_file(&["--remove"]).status().unwrap().success());
    assert_eq!(fs::read_dir(certs.path()).unwrap().count(), 0);

    let mut process = HostFilesProcess(hosts_file(&["--keep", "--remove-at-end"]).spawn().unwrap());
    wait_for(&default_hosts);
    kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
    assert_eq!(process.0.wait().unwrap().code(), Some(0));
    assert_eq!(fs::read_dir(certs.path()).unwrap().count(), 0);
}

#[test]
fn no_temporary_directory_is_needed() {
    let output = Command::new(assert_cmd::cargo::cargo_bin!("darner"))
        .args([
            "verify",
            "--via",
            "http://127.0.0.1:1",
            "docker.io/library/a:1",
        ])
        .env("TMPDIR", "/nowhere")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("cannot be reached"), "{stderr}");
    assert_eq!(output.status.code(), Some(4));
}

#[test]
fn the_init_container_writes_into_the_data_directory_only_as_its_owner() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let own = fs::metadata(path("")).unwrap();
    let is_root = own.uid() == 0;
    let (user, group) = if is_root {
        (65532, 65532)
    } else {
        (own.uid(), own.gid())
    };
    for name in ["etc/ssl/certs", "containerds/one", "roots"] {
        fs::create_dir_all(path(name)).unwrap();
    }
    for name in ["", "containerds"] {
        fs::set_permissions(path(name), fs::Permissions::from_mode(0o777)).unwrap();
    }
    let certificate = "-----BEGIN CERTIFICATE-----\na\n-----END CERTIFICATE-----\n";
    fs::write(path("etc/ssl/certs/a.pem"), certificate).unwrap();
    let run = || {
        let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
        command.args([
            "setup",
            "init-pod",
            "data",
            "--trust-store",
            "--copy-to=copy",
        ]);
        command.args([
            "--choose-in=containerds",
            &format!("--owner={user}:{group}"),
        ]);
        command.arg("--root").arg(path("")).current_dir(path(""));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let output = run();
    assert!(!output.contains("warning"), "{output}");
    for name in [
        "data",
        "data/runtime-images",
        "data/node-authorities/all.pem",
    ] {
        assert_eq!(fs::metadata(path(name)).unwrap().uid(), user, "{name}");
    }
    let copied = fs::read_to_string(path("data/node-authorities/all.pem"));
    assert_eq!(copied.unwrap(), certificate);
    assert!(path("copy/etc").is_dir() && path("containerds/content").is_symlink());
    if is_root {
        fs::remove_dir_all(path("data/node-authorities")).unwrap();
        symlink(path("roots"), path("data/node-authorities")).unwrap();
        assert!(run().contains("warning"));
        assert!(!path("roots/all.pem").exists());
    }
}

#[test]
fn unreadable_metadata_of_containerd_stops_no_pod_and_keeps_the_list() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    fs::write(path("empty"), "").unwrap();
    fs::write(path("garbled"), [0x5a; 1 << 15]).unwrap();
    fs::write(path("list"), "earlier").unwrap();
    for metadata in ["empty", "garbled", "."] {
        let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
        command.args(["setup", "runtime-images", "--metadata"]);
        command.arg(path(metadata)).arg("--list").arg(path("list"));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(output.stderr.starts_with(b"warning: "), "{output:?}");
        assert_eq!(fs::read_to_string(path("list")).unwrap(), "earlier");
    }
}
