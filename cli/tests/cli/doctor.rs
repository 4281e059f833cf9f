//! `darner doctor` without a mirror or a network, on a fake host root in a temporary directory.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use assert_cmd::Command;
use serde_json::Value;
use tempfile::TempDir;

const CONTAINERD: &str = "etc/containerd/config.toml";
const DEFAULT_HOSTS_FILE: &str = "etc/containerd/certs.d/_default/hosts.toml";
/// A containerd configuration that enables hosts.toml files.
const WITH_HOSTS: &str = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/etc/containerd/certs.d\"\n";

struct Host {
    root: TempDir,
    busy_port: TcpListener,
}

impl Host {
    fn new(files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        fs::create_dir_all(root.path().join("var/lib")).unwrap();
        Self {
            root,
            busy_port: TcpListener::bind("127.0.0.1:0").unwrap(),
        }
    }

    fn path(&self) -> &Path {
        self.root.path()
    }

    fn darner(&self, arguments: &[&str]) -> Command {
        let mut command = Command::cargo_bin("darner").unwrap();
        command.args(arguments).arg("--root").arg(self.path());
        command
    }

    /// Returns the exit status and the findings.
    fn doctor(&self) -> (i32, Vec<Value>) {
        let busy_port = self.busy_port.local_addr().unwrap();
        let mut command = self.darner(&["doctor", "--offline", "-o", "json"]);
        command.args(["--set", &format!("pieces.listen={busy_port}")]);
        command.args(["--set", "registry.listen=127.0.0.1:1"]);
        command.args(["--set", "registry.tls=false"]);
        command.args(["--set", "admin.listen=192.0.2.1:7430"]);
        command.args(["--set", "pieces.advertise=192.0.2.1:7421"]);
        command
            .arg("--data-dir")
            .arg(self.path().join("var/lib/darner"));
        let output = command.output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{error}: {output:?}"));
        let findings = report["findings"].as_array().unwrap().clone();
        (output.status.code().unwrap(), findings)
    }
}

fn find<'a>(findings: &'a [Value], check: &str, subject: &str) -> &'a Value {
    let is_match = |finding: &&Value| {
        finding["check"] == check && finding["subject"].as_str().unwrap().contains(subject)
    };
    let found = findings.iter().find(is_match);
    found.unwrap_or_else(|| panic!("no {check} {subject} in {findings:#?}"))
}

#[test]
fn each_problem_is_reported_with_cause_and_remedy() {
    let host = Host::new(&[(
        "etc/containerd/config.toml",
        "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors.\"docker.io\"]\nendpoint = [\"https://a\"]\n",
    )]);
    let (status, findings) = host.doctor();
    assert_eq!(status, 1);
    for (check, subject, expected_text) in [
        ("mirror", "127.0.0.1:1", "does not answer"),
        ("port", "pieces.listen", "another process"),
        ("port", "admin.listen", "cannot be listened on"),
        ("runtime", "containerd", "registry.mirrors"),
    ] {
        let finding = find(&findings, check, subject);
        assert_eq!(finding["level"], "failure", "{finding}");
        assert!(
            finding["found"].as_str().unwrap().contains(expected_text),
            "{finding}"
        );
        assert!(!finding["fix"].as_str().unwrap().is_empty(), "{finding}");
    }
    assert_eq!(find(&findings, "upstream", "")["level"], "note");
    let advertised = find(&findings, "port", "pieces.advertise");
    assert_eq!(advertised["level"], "warning");
    find(&findings, "disk", "darner");
    let entries = fs::read_dir(host.path().join("var/lib")).unwrap().count();
    assert_eq!(entries, 0, "the doctor must not create files");
}

#[test]
fn a_runtime_is_reported_as_not_set_up_then_set_up_then_changed() {
    let host = Host::new(&[("etc/docker/daemon.json", "{}\n")]);
    let level = |expected_text: &str| {
        let (_, findings) = host.doctor();
        let finding = find(&findings, "runtime", "Docker").clone();
        assert!(
            finding["found"].as_str().unwrap().contains(expected_text),
            "{finding}"
        );
        finding["level"].as_str().unwrap().to_owned()
    };
    assert_eq!(level("does not pull through the mirror"), "warning");
    host.darner(&["setup", "--no-tls", "--mirror", "http://127.0.0.1:2"])
        .assert()
        .success();
    assert_eq!(level("names the mirror http://127.0.0.1:2"), "warning");
    host.darner(&["setup", "--mirror", "http://127.0.0.1:1"])
        .assert()
        .success();
    assert_eq!(level("is set up"), "ok");
    fs::write(host.path().join("etc/docker/daemon.json"), "{}").unwrap();
    assert_eq!(level("was changed"), "warning");
}

/// Files on the host, and the expected finding: check, part of its subject, level, part of its
/// text.
type Misconfiguration = (&'static [(&'static str, &'static str)], [&'static str; 4]);

const ONE_CONFIG_PATH: &str = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = \"/etc/containerd/certs.d\"\n";
const TWO_CONFIG_PATHS: &str = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = \"/etc/containerd/certs.d:/etc/docker/certs.d\"\n";
const DROP_IN: &str = "[Service]\nEnvironment=\"HTTP_PROXY=http://u:canary@proxy.test:3128\" 'NO_PROXY=a.test,10.0.0.0/8'\n";
const REMOTE_MIRROR: &str = "[host.\"http://192.0.2.9:7420\"]\n";

const MISCONFIGURATIONS: &[Misconfiguration] = &[
    (
        &[("etc/containerd/config.toml", TWO_CONFIG_PATHS)],
        ["runtime", "containerd", "warning", "does not pull"],
    ),
    (
        &[("etc/containerd/config.toml", ONE_CONFIG_PATH)],
        ["runtime", "containerd", "note", "--hosts-dir"],
    ),
    (
        &[(
            "etc/containerd/config.toml",
            "disabled_plugins = [\"cri\"]\n",
        )],
        ["runtime", "containerd", "note", "is disabled"],
    ),
    (
        &[
            ("etc/containerd/config.toml", ONE_CONFIG_PATH),
            ("etc/containerd/certs.d/quay.io/hosts.toml", "# none\n"),
        ],
        ["runtime", "containerd", "note", "directory of their own"],
    ),
    (
        &[("etc/containerd/config.toml", "version = 7\n")],
        ["runtime", "containerd", "warning", "does not pull"],
    ),
    (
        &[(
            "etc/containers/registries.conf",
            "[[registry]]\nprefix = \"quay.io\"\nlocation = \"127.0.0.1:1/quay.io\"\n",
        )],
        ["fall-back", "quay.io", "failure", "there is no fallback"],
    ),
    (
        &[(
            "etc/containers/registries.conf",
            "[[registry]]\nlocation = \"quay.io\"\nblocked = true\n[[registry.mirror]]\nlocation = \"127.0.0.1:1/quay.io\"\n",
        )],
        ["fall-back", "quay.io", "failure", "blocked"],
    ),
    (
        &[
            (
                "etc/containers/registries.conf.d/1.conf",
                "[[registry]]\nlocation = \"quay.io\"\n[[registry.mirror]]\nlocation = \"127.0.0.1:1/quay.io\"\n",
            ),
            ("etc/containers/registries.conf", ""),
        ],
        ["fall-back", "Podman", "ok", "go on to the registry"],
    ),
    (
        &[(
            "etc/docker/daemon.json",
            "{\"registry-mirrors\": [\"https://127.0.0.1:1/first\"]}",
        )],
        ["tls", "daemon.json", "warning", "verifies nothing"],
    ),
    // As the chart's README has it for OpenShift.
    (
        &[
            ("etc/containers/registries.conf", ""),
            (
                "etc/containers/registries.conf.d/50-darner.conf",
                "[[registry]]\nprefix = \"quay.io\"\nlocation = \"quay.io\"\n\n[[registry.mirror]]\nlocation = \"127.0.0.1:1/quay.io\"\ninsecure = true\n",
            ),
        ],
        ["runtime", "Podman", "ok", "for quay.io, set up by hand"],
    ),
    (
        &[
            (
                "etc/rancher/k3s/registries.yaml",
                "mirrors:\n  \"*\":\n    endpoint: [\"http://127.0.0.1:1\"]\n",
            ),
            (
                "etc/rancher/k3s/config.yaml.d/10.yaml",
                "disable-default-registry-endpoint: true\n",
            ),
        ],
        [
            "fall-back",
            "config.yaml.d/10.yaml",
            "failure",
            "no registry is asked",
        ],
    ),
    (
        &[
            (
                "etc/docker/daemon.json",
                "{\"registry-mirrors\": [\"http://127.0.0.1:1\"]}",
            ),
            ("etc/systemd/system/docker.service.d/proxy.conf", DROP_IN),
        ],
        ["proxy", "Docker", "ok", "not asked for the mirror"],
    ),
    (
        &[(
            "etc/docker/daemon.json",
            "{\"registry-mirrors\": [\"http://127.0.0.1:1\"]}",
        )],
        ["tls", "daemon.json", "failure", "accept any certificate"],
    ),
    // As documented in docs/how-to/runtimes.md.
    (
        &[
            (
                "etc/docker/daemon.json",
                "{\"registry-mirrors\": [\"https://0.0.0.0:1/first\"]}",
            ),
            (
                "etc/docker/certs.d/docker.io/hosts.toml",
                "[host.\"http://127.0.0.1:1\"]\n",
            ),
        ],
        ["fall-back", "Docker", "ok", "goes on to the registry"],
    ),
    (
        &[
            ("etc/containerd/config.toml", ONE_CONFIG_PATH),
            ("etc/containerd/certs.d/_default/hosts.toml", REMOTE_MIRROR),
        ],
        ["runtime", "containerd", "failure", "not written by darner"],
    ),
];

#[test]
fn every_misconfiguration_is_reported_with_a_remedy() {
    for (files, [check, subject, level, expected_text]) in MISCONFIGURATIONS {
        let host = Host::new(files);
        let (_, findings) = host.doctor();
        let is_match = findings.iter().any(|finding| {
            let has = |key: &str, expected_text: &str| {
                finding[key].as_str().unwrap_or("").contains(expected_text)
            };
            has("check", check)
                && has("subject", subject)
                && has("level", level)
                && has("found", expected_text)
        });
        assert!(
            is_match,
            "no {check} {subject} {level} {expected_text} in {findings:#?}"
        );
        assert!(
            !format!("{findings:?}").contains("canary"),
            "a finding contains a secret"
        );
    }
}

#[test]
fn a_remote_mirror_gets_a_warning_and_must_not_be_behind_a_proxy() {
    let unit = "[Service]\nEnvironmentFile=-/etc/default/docker\n";
    let host = Host::new(&[
        ("etc/docker/daemon.json", "{}\n"),
        ("lib/systemd/system/docker.service", unit),
        (
            "etc/default/docker",
            "# of the house\nhttp_proxy=\"http://u:canary@proxy.test:3128\"\n",
        ),
    ]);
    let remote = [
        "setup",
        "docker",
        "--mirror",
        "http://192.0.2.9:7420",
        "--no-proof",
    ];
    host.darner(&remote).assert().success();
    let (_, findings) = host.doctor();
    let proxied = find(&findings, "proxy", "Docker");
    assert_eq!(proxied["level"], "failure");
    let found = proxied["found"].as_str().unwrap();
    assert!(found.contains("HTTP_PROXY in docker.service"), "{found}");
    assert!(proxied["fix"].as_str().unwrap().contains("192.0.2.9"));
    assert!(
        !format!("{findings:?}").contains("canary"),
        "a finding contains a secret"
    );
    let remote = find(&findings, "fall-back", "Docker");
    assert_eq!(remote["level"], "warning");
    let defaults = host.path().join("etc/default/docker");
    fs::write(defaults, "http_proxy=http://p.test\nno_proxy=192.0.2.9\n").unwrap();
    let (_, findings) = host.doctor();
    assert_eq!(find(&findings, "proxy", "Docker")["level"], "ok");
}

#[test]
fn the_doctor_checks_how_runtimes_authenticate_the_mirror() {
    let host = Host::new(&[("etc/docker/daemon.json", "{}\n")]);
    let mirror = [
        "setup",
        "docker",
        "--mirror",
        "http://127.0.0.1:1",
        "--no-proof",
    ];
    host.darner(&mirror).assert().success();
    let (_, findings) = host.doctor();
    let plain = find(&findings, "tls", "");
    assert_eq!(plain["level"], "note");
    assert!(plain["found"].as_str().unwrap().contains("plain HTTP"));
    let certificate = expired_certificate();
    let ca = host.path().join("ca.pem");
    fs::write(&ca, certificate).unwrap();
    let mut secured = host.darner(&mirror);
    secured.arg("--tls").arg("--ca").arg(&ca).assert().success();
    let (_, findings) = host.doctor();
    let secured = find(&findings, "tls", "");
    assert_eq!(secured["level"], "failure");
    assert!(
        secured["found"]
            .as_str()
            .unwrap()
            .contains("settings have none")
    );
}

/// An expired certificate generated for this test.
fn expired_certificate() -> &'static str {
    include_str!("doctor/nobody.pem")
}

#[test]
fn mistakes_in_host_files_are_reported() {
    let host = Host::new(&[
        (
            "etc/containerd/config.toml",
            "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/srv/hosts\"\n",
        ),
        (
            "srv/hosts/ghcr.io/hosts.toml",
            "server = \"http://127.0.0.1:1\"\n",
        ),
        (
            "srv/hosts/quay.io/hosts.toml",
            "[host.\"http://127.0.0.1:1\"]\nskip_verify = true\n",
        ),
    ]);
    let (_, findings) = host.doctor();
    for (registry, expected_text) in [("ghcr.io", "server"), ("quay.io", "TLS")] {
        let finding = find(&findings, "hosts.toml", registry);
        assert_eq!(finding["level"], "failure");
        assert!(
            finding["found"].as_str().unwrap().contains(expected_text),
            "{finding}"
        );
    }
}

#[test]
fn a_host_file_written_by_hand_may_name_the_mirror_by_tls() {
    for scheme in ["http", "https"] {
        let table = format!("[host.\"{scheme}://127.0.0.1:1\"]\ncapabilities = [\"pull\"]\n");
        let host = Host::new(&[(CONTAINERD, WITH_HOSTS), (DEFAULT_HOSTS_FILE, &table)]);
        let (_, findings) = host.doctor();
        let finding = find(&findings, "runtime", "containerd");
        assert_eq!(finding["level"], "ok", "{finding}");
        assert_eq!(finding["found"], "knows the mirror, set up by hand");
    }
}

#[test]
fn in_a_pod_the_doctor_checks_the_nodes_runtime() {
    let table = "[host.\"http://127.0.0.1:1\"]\n";
    let files = [(CONTAINERD, WITH_HOSTS), (DEFAULT_HOSTS_FILE, table)];
    for (files, level, expected_text) in [
        (&files[..], "ok", "pulls through the mirror"),
        (&files[..1], "failure", "_default/hosts.toml"),
        (&files[1..], "failure", "has no /etc/containerd/config.toml"),
    ] {
        let host = Host::new(files);
        let output = Command::cargo_bin("darner")
            .unwrap()
            .args(["doctor", "--offline", "-o", "json"])
            .args(["--set", "registry.listen=127.0.0.1:1"])
            .arg("--set")
            .arg(format!("runtimes.host_root={}", host.path().display()))
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let findings = report["findings"].as_array().unwrap();
        let finding = find(findings, "runtime", "containerd");
        assert_eq!(finding["level"], level, "{finding}");
        let found = finding["found"].as_str().unwrap();
        assert!(found.contains(expected_text), "{finding}");
    }
}
