//! Sets up hosts in directories and tears them down again, also with runs that are killed at every
//! step.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use darner_service_identity::local::LocalTlsServer;
use tempfile::TempDir;

use crate::apply::{ApplyError, HostEditor};
use crate::error::SetupError;
use crate::host::HostRoot;
use crate::options::SetupOptions;
use crate::probe::{ProbeFailure, ProbeReport};
use crate::report::SetupReport;
use crate::runtimes::{FoundRuntime, RuntimeFamily};
use crate::session::{JOURNAL, SetupRun, plan_setup, plan_teardown};

mod ca_file;
mod choices;
mod containerd;
mod disk;
mod fixtures;
mod forms;
mod killed_runs;
mod nerdctl;
mod registries;
mod registries_conf;
mod registries_yaml;

pub(crate) const MIRROR: &str = "http://127.0.0.1:7420";
pub(crate) const SECURED: &str = "https://127.0.0.1:7420";

/// The CA certificate of a new mirror.
pub(crate) fn ca() -> &'static str {
    static CA: LazyLock<String> = LazyLock::new(|| {
        let directory = tempfile::tempdir().unwrap();
        let server = LocalTlsServer::open(directory.path(), [127, 0, 0, 1].into());
        server.unwrap().authority().to_owned()
    });
    &CA
}

pub(crate) struct Sandbox(TempDir);

/// The text and mode of files, and the mode of directories.
type Snapshot = BTreeMap<PathBuf, (u32, Option<String>)>;

impl Sandbox {
    pub(crate) fn new(files: &[(&str, &str)]) -> Self {
        // In memory, where syncing takes no time.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let sandbox = Self(directory.unwrap());
        fs::create_dir_all(sandbox.path("/var/lib")).unwrap();
        for (path, text) in files {
            sandbox.write(path, text);
        }
        sandbox
    }

    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        // Not the mode of a new file.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    }

    pub(crate) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut found = Snapshot::new();
        let mut directories = vec![self.0.path().to_owned()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                let about = fs::symlink_metadata(&path).unwrap();
                let bytes = about.is_file().then(|| fs::read_to_string(&path).unwrap());
                found.insert(path.clone(), (about.permissions().mode(), bytes));
                if about.is_dir() {
                    directories.push(path);
                }
            }
        }
        found
    }

    fn host(&self) -> HostRoot {
        HostRoot::new(self.0.path().to_owned())
    }

    fn session(&self, dry_run: bool) -> SetupRun {
        SetupRun::new(self.0.path().to_owned(), dry_run)
    }

    async fn set_up(&self, options: &SetupOptions) -> Result<SetupReport, SetupError> {
        self.session(false)
            .set_up(&RuntimeFamily::ALL, options, no_probe)
            .await
    }

    fn tear_down(&self) -> Result<SetupReport, SetupError> {
        self.session(false).tear_down(&RuntimeFamily::ALL)
    }
}

pub(crate) async fn no_probe(_: &[FoundRuntime]) -> Result<ProbeReport, ProbeFailure> {
    Ok(ProbeReport::default())
}

/// For these registries only, or for all if there are none.
fn options(registries: &[&str]) -> SetupOptions {
    SetupOptions {
        mirror: MIRROR.to_owned(),
        registries: registries
            .iter()
            .map(|name| name.parse().unwrap())
            .collect(),
        only: !registries.is_empty(),
        wants_plain_http: true,
        runtime_content: true,
        ..SetupOptions::default()
    }
}

/// The same with a mirror that uses TLS.
fn secured(options: SetupOptions) -> SetupOptions {
    SetupOptions {
        mirror: options.mirror.replace("http://", "https://"),
        ca: Some(ca().to_owned()),
        wants_plain_http: false,
        ..options
    }
}

fn option_sets() -> [SetupOptions; 7] {
    let adopt = SetupOptions {
        adopt: crate::Adoption::All,
        ..options(&["docker.io", "quay.io"])
    };
    [
        options(&[]),
        options(&["docker.io", "reg.example:5000"]),
        secured(options(&[])),
        secured(adopt.clone()),
        adopt,
        SetupOptions {
            adopt: crate::Adoption::All,
            ..options(&[])
        },
        SetupOptions {
            only: false,
            held_tags: true,
            ..options(&["reg.example:5000"])
        },
    ]
}

/// The mirror's tables in `registries.conf`.
fn added_tables(sandbox: &Sandbox) -> toml::Table {
    let text = sandbox.host().text("/etc/containers/registries.conf");
    crate::edit::registries_conf::added(&text.unwrap_or_default())
}

fn json(report: &SetupReport) -> serde_json::Value {
    serde_json::from_str(&report.json()).unwrap()
}

#[tokio::test]
async fn teardown_restores_every_host_byte_for_byte() {
    let mut changed = 0;
    for (name, files) in fixtures::HOSTS {
        for options in option_sets() {
            let sandbox = Sandbox::new(files);
            let before = sandbox.snapshot();
            let dry = sandbox
                .session(true)
                .set_up(&RuntimeFamily::ALL, &options, no_probe)
                .await;
            assert_eq!(
                sandbox.snapshot(),
                before,
                "{name}: a dry run changes nothing"
            );
            let would = json(&dry.unwrap());
            let did = json(&sandbox.set_up(&options).await.unwrap());
            assert_eq!(would["changes"], did["changes"], "{name}");
            assert_eq!(would["refused"], did["refused"], "{name}");
            if did["refused"] != serde_json::json!([]) {
                // For example, a registry's existing hosts.toml that is changed only on request.
                let is_expected = name.contains("foreign")
                    || (options.ca.is_some() && name.contains("without entries"));
                assert!(is_expected, "{name}: {did}");
                assert_eq!(sandbox.snapshot(), before, "{name}");
                continue;
            }
            let up = sandbox.snapshot();
            assert_ne!(up, before, "{name}");
            changed += did["changes"].as_array().unwrap().len();

            let again = json(&sandbox.set_up(&options).await.unwrap());
            assert_eq!(again["status"], "unchanged", "{name}: {again}");
            assert_eq!(
                sandbox.snapshot(),
                up,
                "{name}: a second run changes nothing"
            );

            sandbox.tear_down().unwrap();
            assert_eq!(sandbox.snapshot(), before, "{name}");
            let again = json(&sandbox.tear_down().unwrap());
            assert_eq!(again["status"], "unchanged", "{name}");
            assert_eq!(sandbox.snapshot(), before, "{name}");
        }
    }
    assert!(changed > 40, "{changed} files");
}

#[tokio::test]
async fn each_runtime_is_configured_in_its_own_format() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    sandbox.set_up(&options(&[])).await.unwrap();
    let hosts: toml::Table = sandbox
        .read("/etc/containerd/certs.d/_default/hosts.toml")
        .parse()
        .unwrap();
    let urls = Vec::from_iter(hosts["host"].as_table().unwrap().keys().cloned());
    assert_eq!(urls, [format!("{MIRROR}/first")]);
    let config = sandbox.read("/etc/containerd/config.toml");
    assert!(
        config.contains("config_path = \"/etc/containerd/certs.d\""),
        "{config}"
    );
    let daemon: serde_json::Value =
        serde_json::from_str(&sandbox.read("/etc/docker/daemon.json")).unwrap();
    assert_eq!(
        daemon["registry-mirrors"],
        serde_json::json!([MIRROR, "https://theirs.example"])
    );
    let tables = added_tables(&sandbox).to_string();
    assert!(tables.contains("ghcr.io"), "{tables}");
    assert!(!tables.contains("quay.io"), "quay.io has a foreign table");
    let k3s = sandbox.read("/etc/rancher/k3s/registries.yaml");
    assert!(k3s.contains("\"*\":") && k3s.contains(MIRROR), "{k3s}");
}

#[tokio::test]
async fn docker_and_podman_get_the_second_entry_only_with_held_tags() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let (first, tags) = ("127.0.0.1:7420/ghcr.io/darner__first", Some("tag-only"));
    let both = [
        (first, tags, true),
        ("ghcr.io", tags, false),
        ("127.0.0.1:7420/ghcr.io", None, true),
    ];
    for (held_tags, of_podman, of_docker) in
        [(false, &[(first, None, true)][..], 1), (true, &both, 3)]
    {
        let options = SetupOptions {
            held_tags,
            ..options(&[])
        };
        sandbox.set_up(&options).await.unwrap();
        let read = |path| sandbox.read(path).parse::<toml::Table>().unwrap();
        let added = added_tables(&sandbox);
        let mut tables = added["registry"].as_array().unwrap().iter();
        let ghcr = tables.find(|it| it["prefix"].as_str() == Some("ghcr.io"));
        let mirrors = ghcr.unwrap()["mirror"].as_array().unwrap().iter();
        let mirrors = mirrors.map(|mirror| {
            let text = |key| mirror.get(key).and_then(toml::Value::as_str);
            (
                text("location").unwrap(),
                text("pull-from-mirror"),
                mirror.get("insecure").is_some(),
            )
        });
        assert_eq!(Vec::from_iter(mirrors), of_podman);

        let docker = read("/etc/docker/certs.d/ghcr.io/hosts.toml");
        let hosts = docker["host"].as_table().unwrap();
        assert!(hosts.contains_key(&format!("{MIRROR}/first")), "{docker}");
        assert_eq!(
            (hosts.len(), hosts.contains_key(MIRROR)),
            (of_docker, held_tags)
        );
    }
}

#[tokio::test]
async fn the_host_file_of_a_mirrors_pod_is_no_obstacle() {
    let sandbox = Sandbox::new(&[
        ("/etc/containerd/config.toml", "version = 2\n"),
        (
            "/etc/containerd/certs.d/_default/hosts.toml",
            "# Written by `darner setup hosts-file`, which overwrites changes.\n",
        ),
        (
            "/etc/containerd/certs.d/docker.io/hosts.toml",
            "# Written by `darner setup hosts-file`, which overwrites changes.\n",
        ),
    ]);
    sandbox.set_up(&options(&[])).await.unwrap();
    let config = sandbox.read("/etc/containerd/config.toml");
    assert!(config.contains("config_path"), "{config}");
    let again = json(&sandbox.set_up(&options(&[])).await.unwrap());
    assert_eq!(again["status"], "unchanged");
    sandbox.tear_down().unwrap();
    assert_eq!(
        sandbox.host().list(Path::new("/etc/containerd/certs.d")),
        [""; 0]
    );
}

#[tokio::test]
async fn with_tls_each_runtime_trusts_the_mirrors_authority() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let before = sandbox.snapshot();
    sandbox.set_up(&options(&[])).await.unwrap();
    sandbox.set_up(&secured(options(&[]))).await.unwrap();
    let place = "/etc/containerd/certs.d";
    let hosts: toml::Table = sandbox
        .read(&format!("{place}/ghcr.io/hosts.toml"))
        .parse()
        .unwrap();
    assert_eq!(hosts["host"].as_table().unwrap().len(), 3, "{hosts}");

    for entry in [SECURED, &format!("{SECURED}/first")] {
        assert_eq!(
            hosts["host"][entry]["ca"].as_str(),
            Some("../darner-ca.crt")
        );
    }
    for place in [
        place.to_owned(),
        "/etc/nerdctl/darner-certs.d".to_owned(),
        "/etc/docker/certs.d/0.0.0.0:7420".to_owned(),
        "/etc/docker/certs.d/127.0.0.1:7420".to_owned(),
        "/etc/containers/certs.d/127.0.0.1:7420".to_owned(),
        "/etc/rancher/k3s".to_owned(),
    ] {
        let text = sandbox.read(&format!("{place}/darner-ca.crt"));
        assert!(text.ends_with(ca()), "{place}: {text}");
    }
    let daemon = sandbox.read("/etc/docker/daemon.json");
    assert!(
        daemon.contains("https://0.0.0.0:7420") && !daemon.contains(MIRROR),
        "{daemon}"
    );
    let tables = added_tables(&sandbox).to_string();
    assert!(!tables.contains("insecure"), "{tables}");
    let k3s = sandbox.read("/etc/rancher/k3s/registries.yaml");
    assert!(
        k3s.contains("ca_file: \"/etc/rancher/k3s/darner-ca.crt\""),
        "{k3s}"
    );

    // Only the path of the authority's file changes.
    let renewed = SetupOptions {
        ca: Some(ca().repeat(2)),
        ..secured(options(&[]))
    };
    let report = json(&sandbox.set_up(&renewed).await.unwrap());
    let changes = report["changes"].as_array().unwrap();
    assert_eq!(changes.len(), 6, "{report}");
    assert!(report["restart_needed"].as_array().unwrap().is_empty());
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(!sandbox.path(&format!("{place}/darner-ca.crt")).exists());
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn changes_no_longer_requested_are_reverted() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let before = sandbox.snapshot();
    sandbox
        .set_up(&options(&["docker.io", "ghcr.io"]))
        .await
        .unwrap();
    let place = |name: &str| format!("/etc/containerd/certs.d/{name}/hosts.toml");
    assert!(sandbox.path(&place("ghcr.io")).exists());
    sandbox.set_up(&options(&["docker.io"])).await.unwrap();
    assert!(!sandbox.path(&place("ghcr.io")).parent().unwrap().exists());
    assert!(sandbox.path(&place("docker.io")).exists());
    let moved = SetupOptions {
        mirror: "http://127.0.0.1:7999".to_owned(),
        ..options(&["docker.io"])
    };
    sandbox.set_up(&moved).await.unwrap();
    let text = sandbox.read("/etc/docker/daemon.json");
    assert!(text.contains("7999") && !text.contains("7420"), "{text}");
    sandbox
        .session(false)
        .tear_down(&[RuntimeFamily::Docker])
        .unwrap();
    assert!(!sandbox.read("/etc/docker/daemon.json").contains("7999"));
    assert!(
        sandbox.path(&place("docker.io")).exists(),
        "only Docker's change was reverted"
    );
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn a_host_with_docker_alone_hears_of_no_other_runtime() {
    let docker_host = [("/usr/bin/dockerd", ""), ("/usr/bin/containerd", "")];
    let unnamed = SetupOptions {
        unnamed_runtimes: RuntimeFamily::ALL.into(),
        ..secured(options(&[]))
    };
    let sandbox = Sandbox::new(&docker_host);
    let printed = sandbox.set_up(&unnamed).await.unwrap().to_string();
    let findings = crate::check_host(&sandbox.host(), &options(&[]), None);
    let printed = printed + &String::from_iter(findings.iter().map(ToString::to_string));
    for word in ["containerd", "ctr", "Podman", "k3s", "Docker 24"] {
        assert!(!printed.contains(word), "{word}: {printed}");
    }

    for (other_client, options) in [
        ("/usr/bin/kubelet", &unnamed),
        ("/usr/local/bin/nerdctl", &unnamed),
        ("/usr/bin/ctr", &options(&[])),
    ] {
        let sandbox = Sandbox::new(&docker_host);
        sandbox.write(other_client, "");
        let printed = sandbox.set_up(options).await.unwrap().to_string();
        assert!(printed.contains("found containerd"), "{printed}");
    }
}

#[tokio::test]
async fn later_foreign_changes_are_kept() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    sandbox.set_up(&options(&[])).await.unwrap();
    let config = "/etc/containerd/config.toml";
    let edited = format!("{}\n# a later note\n", sandbox.read(config));
    sandbox.write(config, &edited);
    let daemon = "/etc/docker/daemon.json";
    let edited = sandbox
        .read(daemon)
        .replace("\"debug\": true", "\"debug\": false");
    sandbox.write(daemon, &edited);
    sandbox.tear_down().unwrap();
    let text = sandbox.read(config);
    assert!(
        text.contains("# a later note") && !text.contains("config_path"),
        "{text}"
    );
    let text = sandbox.read(daemon);
    assert!(
        text.contains("\"debug\": false") && !text.contains(MIRROR),
        "{text}"
    );
    assert!(text.contains("https://theirs.example"), "{text}");
    assert!(!sandbox.path(JOURNAL).exists());
}

#[tokio::test]
async fn uneditable_runtime_is_refused_and_the_rest_are_set_up() {
    for (path, text, expected_text) in fixtures::REFUSED {
        let sandbox = Sandbox::new(fixtures::EVERYTHING);
        sandbox.write(path, text);
        let before = sandbox.snapshot();
        let report = sandbox.set_up(&options(&[])).await.unwrap();
        let printed = report.to_string();
        assert!(
            printed.contains(path) && printed.contains(expected_text),
            "{path}: {printed}"
        );
        assert!(report.refusal().is_some(), "{path}");
        let report_json = json(&report);
        let refused = report_json["refused"].as_array().unwrap();
        assert_eq!(refused.len(), 1, "{report_json}");
        let changes = report_json["changes"].as_array().unwrap();
        let is_left = changes
            .iter()
            .all(|change| change["runtime"] != refused[0]["name"]);
        assert!(is_left && !changes.is_empty(), "{report_json}");
        assert_eq!(
            report_json["runtimes"].as_array().unwrap().len(),
            3,
            "{report_json}"
        );
        sandbox.tear_down().unwrap();
        assert_eq!(sandbox.snapshot(), before, "{path}");
    }
}

#[tokio::test]
async fn unreachable_mirror_rolls_back_all_changes() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let before = sandbox.snapshot();
    let unreachable = async |_: &[FoundRuntime]| {
        assert_ne!(sandbox.snapshot(), before);
        Err(ProbeFailure {
            message: "the mirror does not respond".to_owned(),
            exit_status: 4,
        })
    };
    let failed = sandbox
        .session(false)
        .set_up(&RuntimeFamily::ALL, &options(&[]), unreachable)
        .await
        .unwrap_err();
    assert!(matches!(failed, SetupError::Proof(_)), "{failed}");
    assert_eq!(failed.exit_status(), 4);
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn host_without_runtimes_is_reported() {
    let sandbox = Sandbox::new(&[]);
    let before = sandbox.snapshot();
    let absent = sandbox.set_up(&options(&[])).await.unwrap_err();
    assert!(matches!(absent, SetupError::Absent(..)), "{absent}");
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn one_run_at_a_time() {
    let sandbox = Sandbox::new(fixtures::EVERYTHING);
    let editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    let busy = sandbox.set_up(&options(&[])).await.unwrap_err();
    assert!(busy.to_string().contains("another"), "{busy}");
    editor.close().unwrap();
    sandbox.set_up(&options(&[])).await.unwrap();
}
