//! Podman and programs with the same settings: a host's own settings for a registry stay in force.

use super::fixtures::Files;
use super::*;

const MAIN: &str = "/etc/containers/registries.conf";
const POLICY: &str = "/etc/containers/policy.json";
const SIGSTORE: &str =
    r#"{"transports": {"docker": {"quay.io/team": [{"type": "sigstoreSigned"}]}}}"#;
const VENDOR: &str = "/usr/share/containers/registries.conf";
const PASSWD: (&str, &str) = (
    "/etc/passwd",
    "root:x:0:0::/root:/bin/sh\nu:x:1000:1000::/home/u:/bin/sh\n",
);
const OF_USER: &str = "/home/u/.config/containers/registries.conf";

/// The result for a registry.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// It is pulled through the mirror, and certificates are checked as before.
    Mirrored { insecure: bool },
    /// Setup adds no table for it, and the report has this word in the reason.
    LeftAlone(&'static str),
}

use Outcome::{LeftAlone, Mirrored};

const SECURE: Outcome = Mirrored { insecure: false };
const INSECURE: Outcome = Mirrored { insecure: true };
const BLOCKED: &str = "[[registry]]\nlocation = 'docker.io'\nblocked = true";

/// Files of a host, a registry, and the result for it.
const SAMPLES: &[(Files, &str, Outcome)] = &[
    // Patterns.
    (
        &[(MAIN, "[[registry]]\nprefix = '*.test'\nblocked = true")],
        "a.reg.test",
        LeftAlone("blocked"),
    ),
    (
        &[(MAIN, "[[registry]]\nprefix = '*.test'\nblocked = true")],
        "reg.test:5000",
        LeftAlone("blocked"),
    ),
    (
        &[(MAIN, "[[registry]]\nprefix = '*.reg.test'\nblocked = true")],
        "reg.test",
        SECURE,
    ),
    (
        &[(MAIN, "[[registry]]\nprefix = '*.test'\nblocked = true")],
        "a.testing",
        SECURE,
    ),
    (
        &[(MAIN, "[[registry]]\nprefix = '*.test'\ninsecure = true")],
        "reg.test",
        INSECURE,
    ),
    (
        &[(
            MAIN,
            "[[registry]]\nprefix = '*.test'\nlocation = 'cache.test'",
        )],
        "reg.test",
        LeftAlone("*.test"),
    ),
    (
        &[(MAIN, "[[registry]]\nprefix = '*.test'\nproxy = 'a'")],
        "reg.test",
        LeftAlone("*.test"),
    ),
    // An exact prefix takes precedence over a pattern of the same length.
    (
        &[(MAIN, "[[registry]]\nprefix = '*.reg.test'")],
        "a.reg.test",
        LeftAlone("*.reg.test"),
    ),
    (
        &[(
            MAIN,
            "[[registry]]\nprefix = '*.test'\nblocked = true\n[[registry]]\nlocation = 'reg.test'",
        )],
        "reg.test",
        SECURE,
    ),
    // Names.
    (
        &[(MAIN, "[[registry]]\nlocation = 'reg.test'\ninsecure = true")],
        "reg.test:5000",
        INSECURE,
    ),
    (
        &[(MAIN, "[[registry]]\nlocation = 'reg.test/'\nBlocked = true")],
        "reg.test:5000",
        LeftAlone("blocked"),
    ),
    (
        &[(
            MAIN,
            "[[registry]]\nlocation = 'reg.test:5000'\nblocked = true",
        )],
        "reg.test",
        SECURE,
    ),
    (
        &[(
            MAIN,
            "[[registry]]\nlocation = 'docker.io/team'\nblocked = true",
        )],
        "docker.io",
        SECURE,
    ),
    (
        &[(
            MAIN,
            "[[registry]]\nlocation = 'docker.io/'\n[[registry.mirror]]\nlocation = 'a.test'",
        )],
        "docker.io",
        LeftAlone("a table"),
    ),
    // For the same prefix, the first table of the last file applies.
    (
        &[(
            MAIN,
            "[[registry]]\nlocation = 'a.test'\n[[registry]]\nprefix = 'a.test'\nlocation = 'b.test'",
        )],
        "a.test",
        SECURE,
    ),
    (
        &[("/etc/containers/registries.conf.d/10.conf", BLOCKED)],
        "docker.io",
        LeftAlone("10.conf"),
    ),
    (
        &[
            (MAIN, BLOCKED),
            (
                "/etc/containers/registries.conf.d/10.conf",
                "[[registry]]\nlocation = 'docker.io'",
            ),
        ],
        "docker.io",
        LeftAlone("10.conf"),
    ),
    (
        &[(
            "/etc/containers/registries.conf.d/99.conf",
            "[[registry]]\nlocation = 'docker.io'",
        )],
        "docker.io",
        LeftAlone("99.conf"),
    ),
    // Programs refuse a file whose tables for one location differ in `insecure`.
    (
        &[(
            MAIN,
            "[[registry]]\nprefix = 'a.test'\nlocation = 'b.test'\ninsecure = true",
        )],
        "b.test",
        LeftAlone("a.test"),
    ),
    // Podman 6.
    (&[(VENDOR, BLOCKED)], "docker.io", LeftAlone("blocked")),
    (&[(VENDOR, BLOCKED), (MAIN, "")], "docker.io", SECURE),
    (
        &[("/usr/share/containers/registries.conf.d/99.conf", BLOCKED)],
        "docker.io",
        LeftAlone("blocked"),
    ),
    (
        &[
            ("/usr/share/containers/registries.conf.d/99.conf", BLOCKED),
            ("/etc/containers/registries.conf.d/99.conf", ""),
        ],
        "docker.io",
        SECURE,
    ),
    (
        &[("/etc/containers/registries.rootful.conf.d/a.conf", BLOCKED)],
        "docker.io",
        LeftAlone("rootful"),
    ),
    (
        &[
            PASSWD,
            (
                "/etc/containers/registries.rootless.conf.d/1000/a.conf",
                BLOCKED,
            ),
        ],
        "docker.io",
        LeftAlone("rootless"),
    ),
    // A user's own file hides the mirror's tables, and a user's drop-in overrides them.
    (&[PASSWD, (OF_USER, BLOCKED)], "docker.io", SECURE),
    (
        &[
            PASSWD,
            (
                "/home/u/.config/containers/registries.conf.d/a.conf",
                BLOCKED,
            ),
        ],
        "docker.io",
        LeftAlone("/home/u"),
    ),
    (&[PASSWD, (OF_USER, "not TOML")], "docker.io", SECURE),
    // Signatures.
    (
        &[(
            POLICY,
            r#"{"default": [{"type": "insecureAcceptAnything"}]}"#,
        )],
        "docker.io",
        SECURE,
    ),
    (
        &[(
            POLICY,
            r#"{"default": [{"type": "reject"}], "transports": {"docker": {"docker.io": [{"type": "signedBy"}]}}}"#,
        )],
        "docker.io",
        LeftAlone("signed"),
    ),
    (&[(POLICY, SIGSTORE)], "quay.io", SECURE),
    (
        &[
            (POLICY, SIGSTORE),
            (
                "/etc/containers/registries.d/quay.yaml",
                "docker:\n  quay.io:\n    lookaside: https://a.example",
            ),
        ],
        "quay.io",
        LeftAlone("signed"),
    ),
    (
        &[(
            "/etc/crio/policies/team.json",
            r#"{"transports": {"docker": {"quay.io/team": [{"type": "signedBy"}]}}}"#,
        )],
        "quay.io",
        LeftAlone("team.json"),
    ),
    (
        &[
            PASSWD,
            (POLICY, r#"{"default": [{"type": "reject"}]}"#),
            (
                "/home/u/.config/containers/policy.json",
                r#"{"default": [{"type": "signedBy"}]}"#,
            ),
        ],
        "quay.io",
        LeftAlone("/home/u"),
    ),
];

fn outcome(sandbox: &Sandbox, registry: &str) -> Option<Outcome> {
    let added = added_tables(sandbox);
    let tables = added.get("registry")?.as_array().unwrap();
    let table = tables
        .iter()
        .find(|table| table["prefix"].as_str() == Some(registry))?;
    assert_eq!(table["location"].as_str(), Some(registry));
    assert!(table.get("mirror").is_some(), "{table}");
    let insecure = table
        .get("insecure")
        .is_some_and(|value| value.as_bool() == Some(true));
    Some(Mirrored { insecure })
}

#[tokio::test]
async fn existing_registry_settings_stay_in_force() {
    for (files, registry, expected) in SAMPLES {
        let sandbox = Sandbox::new(files);
        sandbox.write("/usr/bin/podman", "");
        let before = sandbox.snapshot();
        let named = SetupOptions {
            only: true,
            ..options(&["free.example", registry])
        };
        let report = sandbox.set_up(&named).await;
        let report = report.unwrap_or_else(|error| panic!("{files:?}: {error}"));
        let report = report.to_string();
        match (outcome(&sandbox, registry), expected) {
            (None, LeftAlone(why)) => {
                let mut lines = report.lines();
                let says = |line: &str| line.contains(registry) && line.contains(why);
                assert!(lines.any(says), "{registry} by {files:?}: {report}");
            }
            (found, expected) => {
                assert_eq!(found.as_ref(), Some(expected), "{registry} by {files:?}");
            }
        }
        sandbox.tear_down().unwrap();
        assert_eq!(sandbox.snapshot(), before, "{files:?}");
    }
}

#[tokio::test]
async fn programs_that_read_none_of_the_files_of_the_system_are_named() {
    let sandbox = Sandbox::new(&[PASSWD, (OF_USER, ""), ("/usr/bin/podman", "")]);
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    assert!(report.contains(OF_USER), "{report}");
}

#[tokio::test]
async fn next_run_removes_a_table_that_overrides_host_settings() {
    let sandbox = Sandbox::new(&[("/usr/bin/podman", ""), (MAIN, "")]);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(outdated(&sandbox).is_empty());
    let later = "[[registry]]\nlocation = 'quay.io'\nblocked = true\n[[registry]]\nlocation = 'gcr.io'\ninsecure = true\n";
    sandbox.write(MAIN, &(sandbox.read(MAIN) + later));
    assert_eq!(outdated(&sandbox), ["quay.io", "gcr.io"]);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert_eq!(outcome(&sandbox, "quay.io"), None);
    assert_eq!(outcome(&sandbox, "gcr.io"), Some(INSECURE));
    assert!(outdated(&sandbox).is_empty());
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.read(MAIN), later);
}

#[tokio::test]
async fn an_appended_key_is_reported_until_the_next_run_makes_it_a_top_level_key() {
    let sandbox = Sandbox::new(&[(MAIN, "")]);
    let is_reported = || {
        let findings = crate::check_host(&sandbox.host(), &options(&[]), None);
        findings
            .iter()
            .any(|it| it.found.contains("`short-name-mode`"))
    };
    sandbox.set_up(&options(&[])).await.unwrap();
    sandbox.write(
        MAIN,
        &(sandbox.read(MAIN) + "short-name-mode = 'disabled'\n"),
    );
    assert!(is_reported());
    sandbox.set_up(&options(&[])).await.unwrap();
    let file: toml::Table = sandbox.read(MAIN).parse().unwrap();
    assert!(file.contains_key("short-name-mode") && !is_reported());
}

#[tokio::test]
async fn a_file_of_the_old_format_is_left_as_it_is() {
    let old = "[registries.block]\nregistries = ['docker.io']\n";
    let sandbox = Sandbox::new(&[(MAIN, old)]);
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    assert!(report.contains("has the old format"), "{report}");
    assert_eq!(sandbox.read(MAIN), old);
}

#[tokio::test]
async fn a_new_file_repeats_the_vendors_file_that_it_hides() {
    let search = "unqualified-search-registries = ['quay.io']\n";
    let sandbox = Sandbox::new(&[(VENDOR, search), ("/usr/bin/podman", "")]);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(sandbox.read(MAIN).starts_with(search));
}

/// The findings of `darner doctor`.
fn outdated(sandbox: &Sandbox) -> Vec<String> {
    let editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    let found = crate::runtimes::containers::outdated(editor.view());
    editor.close().unwrap();
    found
}

#[tokio::test]
async fn signatures_that_any_policy_of_crio_requires_are_looked_up_at_the_mirror() {
    let settings = "[crio.image]\nsignature_policy = '/opt/policy.json'\nsignature_policy_dir = '/opt/policies'\n";
    for policy in [
        "/etc/crio/policy.json",
        "/etc/crio/policies/team.json",
        "/opt/policy.json",
        "/opt/policies/team.json",
    ] {
        let sandbox = Sandbox::new(&[
            ("/etc/crio/crio.conf.d/10-crio.conf", settings),
            (policy, SIGSTORE),
        ]);
        sandbox.write("/usr/bin/podman", "");
        sandbox.set_up(&options(&[])).await.unwrap();
        let lookups = sandbox.read("/etc/containers/registries.d/50-darner.yaml");
        let entry = "docker:\n  \"127.0.0.1:7420/quay.io\":\n    use-sigstore-attachments: true\n";
        assert!(lookups.ends_with(entry), "{policy}: {lookups}");
    }
}
