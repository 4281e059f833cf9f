//! Invalid usage or settings: exit status 2, all errors on standard error, nothing on standard
//! output, and nothing is started.

use std::fs;
use std::path::Path;
use std::time::Duration;

use assert_cmd::Command;

/// The `darner` command with an empty environment, except for `state` as its state directory.
fn darner(state: &Path) -> Command {
    let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
    command.env_clear().env("XDG_STATE_HOME", state);
    command
}

#[test]
fn every_error_is_reported_with_its_location() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cluster.toml");
    let text = "[registry]\nlisen = \"127.0.0.1:1\"\n\n[store]\ncapacity = \"lots\"\n";
    fs::write(&file, text).unwrap();
    let state = directory.path().join("state");
    let output = darner(&state)
        .args(["mirror", "--data-dir", "", "--config"])
        .arg(&file)
        .env("DARNER_PIECES__LISTEN", "nowhere")
        .assert()
        .code(2)
        .stdout("")
        .get_output()
        .clone();
    let errors = String::from_utf8(output.stderr).unwrap();
    let errors = errors.replace(&format!("{}/", directory.path().display()), "");
    let prefixes = [
        "cluster.toml: [identity] certificate: has nowhere to come from",
        "cluster.toml: [pieces] advertise: must be set",
        "cluster.toml:2: [registry] lisen: no such setting; did you mean [registry] listen?",
        "cluster.toml:5: [store] capacity: \"lots\" is not a size",
        "DARNER_PIECES__LISTEN: \"nowhere\" is not an IP address and port",
        "--data-dir: is empty",
    ];
    assert_eq!(errors.lines().count(), prefixes.len(), "{errors}");
    for (line, start) in errors.lines().zip(prefixes) {
        assert!(
            line.starts_with(start),
            "{line} does not start with {start}"
        );
    }
    assert!(!state.exists());
}

#[test]
fn config_check_lists_faults_as_json() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("up.toml");
    let check = |text: &str, status| {
        fs::write(&file, text).unwrap();
        let mut darner = darner(directory.path());
        let check = darner.args(["config", "check", "up", "-o", "json", "--config"]);
        let output = check.arg(&file).assert().code(status).stderr("");
        serde_json::from_slice::<serde_json::Value>(&output.get_output().stdout).unwrap()
    };
    assert_eq!(check("", 0), serde_json::json!({ "faults": [] }));
    let fault = serde_json::json!({
        "origin": format!("{}:2", file.display()),
        "setting": "[store] data_dir",
        "message": "no such setting in this section; data_dir belongs at the top level",
    });
    assert_eq!(
        check("[store]\ndata_dir = \"data\"\n", 2),
        serde_json::json!({ "faults": [fault] })
    );
}

#[test]
fn roles_refuse_plain_text_unless_configured() {
    let state = tempfile::tempdir().unwrap();
    for role in ["scheduler", "mirror"] {
        let assert = darner(state.path())
            .args([role, "--set", "pieces.advertise=10.0.0.5:7421"])
            .assert()
            .code(2);
        let errors = String::from_utf8_lossy(&assert.get_output().stderr).into_owned();
        assert_eq!(errors.lines().count(), 1, "{errors}");
        assert!(
            errors.contains("insecure = true for plain text"),
            "{errors}"
        );
    }
}

#[test]
fn wrong_usage_is_status_2_and_help_is_not() {
    let state = tempfile::tempdir().unwrap();
    for wrong in [&[][..], &["fly"], &["up", "--fast"], &["up", "--set"]] {
        darner(state.path()).args(wrong).assert().code(2);
    }
    for right in ["--help", "--version"] {
        darner(state.path()).arg(right).assert().code(0).stderr("");
    }
}

#[test]
fn settings_are_checked_without_starting_anything() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("darner.toml");
    let data_dir = directory.path().join("data");
    let text = format!("data_dir = {data_dir:?}\nidentity.insecure = true\n");
    let check = |text: &str, role: &str| {
        fs::write(&file, text).unwrap();
        darner(directory.path())
            .args(["config", "check", role, "--config"])
            .arg(&file)
            .assert()
    };
    for role in ["up", "scheduler", "manager"] {
        check(&text, role).code(0).stderr("");
    }
    let refused = check(&text, "mirror").code(2).stdout("");
    let errors = String::from_utf8_lossy(&refused.get_output().stderr).into_owned();
    assert!(errors.contains("[pieces] advertise"), "{errors}");
    let refused = check(&format!("{text}registry.lisen = 1\n"), "up").code(2);
    let errors = String::from_utf8_lossy(&refused.get_output().stderr).into_owned();
    assert!(
        errors.contains("darner.toml:3: [registry] lisen"),
        "{errors}"
    );
    assert!(!data_dir.exists());
}

/// Uses free ports, since other tests or the host may occupy the default ones.
const LISTEN: [&str; 10] = [
    "--set=registry.listen=127.0.0.1:0",
    "--set=pieces.listen=127.0.0.1:0",
    "--set=manager.listen=127.0.0.1:0",
    "--set=manager.api_listen=127.0.0.1:0",
    "--set=admin.listen=127.0.0.1:0",
    "--set=pieces.advertise=10.0.0.5:7421",
    "--set=identity.insecure=true",
    "--set=node.id=test",
    "--set=log.format=json",
    "--set=shutdown.grace=1s",
];

/// Each case has the role, its settings, the exit status, and a part of each expected error line.
const STARTUP_ERRORS: [(&str, &str, i32, &[&str]); 4] = [
    (
        "scheduler",
        "data_dir = 'file/below'\n",
        2,
        &["darner.toml:1: data_dir: "],
    ),
    (
        "scheduler",
        "data_dir = 'new'\nscheduler.listen = '192.0.2.1:0'\n",
        // The host may have the address later.
        1,
        &["darner.toml:2: [scheduler] listen: 192.0.2.1:0 cannot be"],
    ),
    (
        "mirror",
        "data_dir = 'data'\nregistry.tls = true\n\
         proxy = { listen = '127.0.0.1:0', ca_certificate = 'file', ca_key = 'file' }\n",
        2,
        &[
            "piece-signing.key: Is a directory",
            "has format 99",
            "darner.toml:2: [registry] tls: ",
            "[proxy] ca_certificate is not",
        ],
    ),
    (
        "manager",
        "data_dir = 'new'\n[manager]\ndatabase = 'file/below/manager.db'\n\
         api_certificate = 'file'\napi_key = 'file'\n",
        2,
        &[
            "darner.toml:3: [manager] database: ",
            "darner.toml:4: [manager] api_certificate: ",
        ],
    ),
];

#[test]
fn the_check_and_the_process_report_the_same_startup_errors() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    for (name, text) in [
        ("data/piece-signing.key/file", ""),
        ("data/store/format", "darner-store 99"),
        ("data/registry-tls/authority.key/file", ""),
        ("file", ""),
    ] {
        fs::create_dir_all(path_of(name).parent().unwrap()).unwrap();
        fs::write(path_of(name), text).unwrap();
    }
    let file = path_of("darner.toml");
    let run = |command: &[&str], text: &str, status: i32| {
        fs::write(&file, text).unwrap();
        let finished = darner(directory.path())
            .args(command)
            .args(LISTEN)
            .arg("--config")
            .arg(&file)
            .timeout(Duration::from_secs(60))
            .assert()
            .code(status)
            .stdout("");
        String::from_utf8_lossy(&finished.get_output().stderr).into_owned()
    };
    let checked = STARTUP_ERRORS.map(|(role, text, _, expected)| {
        let errors = run(&["config", "check", role], text, 2);
        assert_eq!(errors.lines().count(), expected.len(), "{errors}");
        for part in expected {
            assert!(errors.contains(part), "{errors} does not contain {part}");
        }
        errors
    });
    // The check created and changed nothing.
    assert!(!path_of("new").exists());
    assert_eq!(fs::read_dir(path_of("data")).unwrap().count(), 3);
    for ((role, text, status, _), errors) in STARTUP_ERRORS.into_iter().zip(checked) {
        let stderr = run(&[role], text, status);
        assert_eq!(stderr.ends_with(&errors), status == 2, "{stderr}\n{errors}");
    }
}

/// Standard output and standard error of a command that ends with `status`.
fn printed(command: &mut Command, status: i32) -> [String; 2] {
    let finished = command
        .timeout(Duration::from_secs(60))
        .assert()
        .code(status);
    let output = finished.get_output();
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned())
}

#[test]
fn config_check_says_how_values_were_read() {
    let state = tempfile::tempdir().unwrap();
    fs::write(
        state.path().join("up.toml"),
        "[store]\ncapacity = 20\nscrub_every = '1m'",
    )
    .unwrap();
    let mut check = darner(state.path());
    check
        .current_dir(state.path())
        .env("DARNER_LIMITS__DOWNLOAD", "100Mb/s");
    check.args(["config", "check", "up", "--config=up.toml", "--log=warning"]);
    let [understood, warnings] = printed(&mut check, 0);
    for (text, part) in [
        (&understood, "[log] filter = warn "),
        (&understood, "[limits] download = 100 MB/s (800 Mbit/s) "),
        (&understood, "see the warnings"),
        (
            &warnings,
            "up.toml:2: [store] capacity: \"20\" is read as 20 B",
        ),
        (&warnings, "m stands for minutes"),
        (&warnings, "DARNER_LIMITS__DOWNLOAD: \"100Mb/s\" is read as"),
    ] {
        assert!(text.contains(part), "{text} lacks {part}");
    }
}

#[test]
fn config_check_reads_credentials_and_prints_none() {
    let state = tempfile::tempdir().unwrap();
    for (entry, warning) in [
        (r#""GHCR.io:443/team":{"username":"canary"}"#, None),
        (
            r#""ghcr.io":{"username":"canary"},"#,
            Some("trailing comma at line 1"),
        ),
        (r#""ghcr.io":"canary""#, Some("is not Docker's JSON")),
        (r#""gcr.io":{"username":"canary"}"#, Some("no usable entry")),
    ] {
        fs::write(
            state.path().join("login"),
            format!(r#"{{"auths":{{{entry}}}}}"#),
        )
        .unwrap();
        let mut check = darner(state.path());
        check
            .current_dir(state.path())
            .args(["config", "check", "up"]);
        check.arg("--set=upstream=[{name='ghcr.io',credentials_file='login'}]");
        let text = printed(&mut check, 0).concat();
        assert_eq!(text.contains("warning: login"), warning.is_some(), "{text}");
        assert!(
            text.contains(warning.unwrap_or_default()) && !text.contains("canary"),
            "{text}"
        );
    }
}

#[test]
fn no_log_filter_hides_a_warning_or_why_a_start_failed() {
    let state = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = format!("--set=admin.listen={}", taken.local_addr().unwrap());
    for filter in ["warning", "off", "access=debug"] {
        let mut up = darner(state.path());
        up.args(["up", "--log", filter, "--set=store.capacity=20"])
            .args(LISTEN)
            .arg(&admin);
        let [_, log] = printed(&mut up, 1);
        assert!(
            log.contains("cannot start") && log.contains("read as 20 B"),
            "{filter}: {log}"
        );
    }
}

#[test]
fn a_new_token_comes_with_its_expiry() {
    let state = tempfile::tempdir().unwrap();
    let mut create = darner(state.path());
    create.args([
        "manager",
        "token",
        "create",
        "--role=mirror",
        "--expires=90M",
        "--data-dir",
    ]);
    let [token, notes] = printed(create.arg(state.path()), 0);
    assert_eq!(token.lines().count(), 1);
    for part in ["M stands for months", "valid for 2739d 14h 24m, until 2"] {
        assert!(notes.contains(part), "{notes}");
    }
}
