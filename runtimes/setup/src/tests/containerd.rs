//! Hosts where other files or settings determine what containerd reads.

use super::fixtures::{THEIR_HOSTS, WITH_HOSTS};
use super::*;
use crate::host::ProgramVersion;
use crate::journal::JournalDirectory;
use crate::plan::HostView;
use crate::runtimes::containerd::fault;

const CONFIG: &str = "/etc/containerd/config.toml";
const CERTS_DIR: &str = "/etc/containerd/certs.d";
const PORTED: &str = "reg.example:5000";

/// The finding of `darner doctor` about the host.
fn doctor(sandbox: &Sandbox) -> Option<String> {
    doctor_of("", sandbox)
}

/// As [`doctor`], with this version of containerd.
fn doctor_of(version: &str, sandbox: &Sandbox) -> Option<String> {
    let version = ProgramVersion::find(version);
    let host = sandbox.host();
    let records = JournalDirectory::open_read_only(&host, Path::new(JOURNAL));
    let journal = records.load().unwrap();
    let view = HostView {
        host: &host,
        records: &records,
        journal: &journal,
    };
    fault(view, version.as_ref()).map(|(found, _)| found)
}

/// Sets up containerd, which must be refused without changes. Returns the reason.
async fn refusal(files: &[(&str, &str)], options: &SetupOptions) -> String {
    let sandbox = Sandbox::new(files);
    let before = sandbox.snapshot();
    let report = sandbox.set_up(options).await.unwrap();
    assert_eq!(report.refusal().as_deref(), Some("containerd"), "{report}");
    assert_eq!(sandbox.snapshot(), before);
    report.to_string()
}

#[tokio::test]
async fn host_files_that_containerd_does_not_read_stay_unread() {
    let ghcr = format!("{CERTS_DIR}/ghcr.io/hosts.toml");
    let docker = "/etc/docker/certs.d/reg.example:5000/ca.crt";
    let list = WITH_HOSTS.replace("certs.d\"", "certs.d:/etc/docker/certs.d\"");
    for (config, file, named) in [
        ("version = 2\n", ghcr.as_str(), "ghcr.io"),
        ("version = 3\n", docker, PORTED),
        (&list, &ghcr, "ghcr.io"),
        (&list, docker, PORTED),
    ] {
        let expected_text = refusal(&[(CONFIG, config), (file, THEIR_HOSTS)], &options(&[])).await;
        assert!(expected_text.contains(named), "{config}: {expected_text}");
    }

    // The later file takes precedence, also over darner's.
    let sandbox = Sandbox::new(&[(CONFIG, "version = 2\n")]);
    sandbox.set_up(&options(&[])).await.unwrap();
    sandbox.write(&ghcr, THEIR_HOSTS);
    let again = sandbox.set_up(&options(&[])).await.unwrap();
    assert_eq!(again.refusal(), None, "{again}");
    assert_eq!(sandbox.read(&ghcr), THEIR_HOSTS);
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.read(&ghcr), THEIR_HOSTS);
}

#[tokio::test]
async fn a_registry_with_a_port_has_its_host_file_where_containerd_looks() {
    let preferred = format!("{CERTS_DIR}/reg.example_5000_");
    let (readme, unread) = (
        format!("{preferred}/README"),
        format!("{CERTS_DIR}/{PORTED}/README"),
    );
    let sandbox = Sandbox::new(&[(CONFIG, WITH_HOSTS), (&readme, ""), (&unread, "")]);
    let before = sandbox.snapshot();
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    let note = format!("do not use the mirror: {PORTED};");
    assert!(report.contains(&note), "{report}");
    for only in [false, true] {
        let named = SetupOptions {
            only,
            ..options(&[PORTED])
        };
        let report = sandbox.set_up(&named).await.unwrap().to_string();
        assert!(!report.contains(&note), "{report}");
        assert!(
            sandbox
                .read(&format!("{preferred}/hosts.toml"))
                .contains(MIRROR)
        );
        assert!(
            !sandbox
                .path(&format!("{CERTS_DIR}/{PORTED}/hosts.toml"))
                .exists()
        );
    }
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn foreign_host_files_are_not_replaced() {
    let file = |name: &str| format!("{CERTS_DIR}/{name}");
    for (name, text, expected_text) in [
        ("_default/hosts.toml", THEIR_HOSTS, "not written by darner"),
        ("_default/hosts.toml", "[host.", "TOML"),
    ] {
        let named = SetupOptions {
            only: false,
            ..options(&["quay.io"])
        };
        let files = [(CONFIG, WITH_HOSTS), (&file(name), text)];
        let message = refusal(&files, &named).await;
        assert!(message.contains(expected_text), "{name}: {message}");
    }
}

#[tokio::test]
async fn without_its_cri_plugin_containerd_hides_nothing_of_dockers() {
    let disabled = (CONFIG, "disabled_plugins = [\"cri\"]\n");
    let certificate = ("/etc/docker/certs.d/reg.example:5000/ca.crt", "");
    let sandbox = Sandbox::new(&[disabled, certificate]);
    let before = sandbox.snapshot();
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    assert!(report.contains("nothing is written"), "{report}");
    assert_eq!(sandbox.snapshot(), before);
    assert_eq!(doctor(&sandbox), None);
}

#[tokio::test]
async fn the_doctor_sees_host_files_that_are_not_read_and_a_plugin_that_does_not_load() {
    let sandbox = Sandbox::new(&[(CONFIG, "version = 2\n")]);
    assert_eq!(doctor(&sandbox), None);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert_eq!(doctor(&sandbox), None);
    let mirrors = "[plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors.\"docker.io\"]\nendpoint = [\"https://a\"]\n";
    sandbox.write(CONFIG, &format!("{}{mirrors}", sandbox.read(CONFIG)));
    assert!(doctor(&sandbox).unwrap().contains("no pod starts"));
    for (path, expected_text) in [
        ("", "is not set"),
        ("/srv/hosts", "another directory"),
        ("/etc/containerd/certs.d:/etc/docker/certs.d", "several"),
    ] {
        sandbox.write(CONFIG, &WITH_HOSTS.replace(CERTS_DIR, path));
        assert!(doctor(&sandbox).unwrap().contains(expected_text), "{path}");
    }
}

#[tokio::test]
async fn the_doctor_sees_that_2_x_merges_what_was_set_up_for_1_x() {
    let cri = "[plugins.\"io.containerd.grpc.v1.cri\"]\n  enable_selinux = true\n";
    let drop_in = format!("version = 2\n{cri}");
    let imports = "imports = [\"conf.d/*.toml\"]\n";
    let main = format!("{imports}version = 2\n");
    let files = [
        (CONFIG, main.as_str()),
        ("/etc/containerd/conf.d/a.toml", &drop_in),
    ];
    let sandbox = Sandbox::new(&files);
    sandbox.set_up(&options(&[])).await.unwrap();
    let theirs = WITH_HOSTS.replace(CERTS_DIR, "/srv/hosts");
    sandbox.write(CONFIG, &format!("{imports}{theirs}"));
    assert_eq!(doctor_of("1.7.24", &sandbox), None);
    assert!(doctor_of("2.1.9", &sandbox).unwrap().contains("/srv/hosts"));
}

#[tokio::test]
async fn a_new_host_file_names_the_certificates_that_it_hides() {
    let file = |name: &str| format!("{CERTS_DIR}/{name}");
    let sandbox = Sandbox::new(&[(CONFIG, WITH_HOSTS), (&file("_default/ca.crt"), "")]);
    sandbox.set_up(&options(&[])).await.unwrap();
    let failure = || {
        let mut findings = crate::check_host(&sandbox.host(), &options(&[]), None).into_iter();
        findings.find_map(|it| (it.level == crate::Level::Failure).then_some(it.found))
    };
    assert_eq!(failure(), None);
    for later in ["_default/me.cert", "ghcr.io/company.crt"] {
        sandbox.write(&file(later), "");
        assert!(
            failure()
                .unwrap()
                .ends_with(&format!("hides {}", file(later)))
        );
        sandbox.set_up(&options(&[])).await.unwrap();
        assert_eq!(failure(), None);
    }
    fs::remove_file(sandbox.path(&file("ghcr.io/company.crt"))).unwrap();
    assert!(
        failure().unwrap().contains("hides"),
        "`_default` applies again"
    );
    sandbox.set_up(&options(&[])).await.unwrap();
    assert_eq!(failure(), None);
    let text = sandbox.read(&file("_default/hosts.toml"));
    assert!(
        text.contains("ca = [\"ca.crt\"]\nclient = [[\"me.cert\", \"me.cert\"]]\n[host."),
        "{text}"
    );

    // A registry's new directory hides `_default`.
    sandbox.set_up(&options(&["quay.io"])).await.unwrap();
    assert!(
        sandbox
            .read(&file("quay.io/hosts.toml"))
            .contains("../_default/ca.crt")
    );
    sandbox.write(&file("_default/hosts.toml"), "[host.'cache.example']");
    assert!(
        failure()
            .unwrap()
            .ends_with(&format!("hides {}", file("_default/hosts.toml")))
    );
    let cached = [
        (CONFIG, WITH_HOSTS),
        (&*file("_default/hosts.toml"), "[host.'cache.example']"),
    ];
    assert!(
        refusal(&cached, &options(&["quay.io"]))
            .await
            .contains("cache.example")
    );
}
