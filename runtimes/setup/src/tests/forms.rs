//! Files with the encodings and line ends of different editors. Teardown restores them byte for
//! byte, and setup keeps their format.

use std::os::unix::fs::symlink;

use super::fixtures::EVERYTHING;
use super::*;

const MARK: &str = "\u{feff}";

/// The text in different formats.
fn forms(text: &str) -> [(&'static str, String); 6] {
    let windows = text.replace('\n', "\r\n");
    [
        ("a byte-order mark", format!("{MARK}{text}")),
        ("line ends of Windows", windows.clone()),
        ("both", format!("{MARK}{windows}")),
        ("line ends of both kinds", text.replacen('\n', "\r\n", 2)),
        ("no line end at the end", text.trim_end().to_owned()),
        ("empty lines at the end", format!("{text}\n\n \n")),
    ]
}

/// Whether `text` has the byte-order mark and the line ends of `model`, unless those are mixed.
fn is_saved_as(model: &str, text: &str) -> bool {
    let crlf = |text: &str| text.matches("\r\n").count();
    let has_ends = match crlf(model) {
        0 => crlf(text) == 0,
        some if some == model.matches('\n').count() => crlf(text) == text.matches('\n').count(),
        _ => true,
    };
    has_ends && text.starts_with(MARK) == model.starts_with(MARK)
}

async fn set_up(sandbox: &Sandbox) -> serde_json::Value {
    let report = json(&sandbox.set_up(&options(&[])).await.unwrap());
    assert_eq!(report["refused"], serde_json::json!([]));
    report
}

async fn assert_restored(path: &str, text: &str) {
    let sandbox = Sandbox::new(EVERYTHING);
    sandbox.write(path, text);
    let before = sandbox.snapshot();
    set_up(&sandbox).await;
    let between = sandbox.read(path);
    assert!(is_saved_as(text, &between), "{between:?}");
    assert_eq!(set_up(&sandbox).await["status"], "unchanged");

    if between != text {
        // If the file was changed since, only the mirror's settings are removed.
        let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
        sandbox.write(path, &format!("{between}{end}"));
        sandbox.tear_down().unwrap();
        let left = sandbox.read(path);
        assert!(
            !left.contains(MIRROR) && is_saved_as(text, &left),
            "{left:?}"
        );
        sandbox.write(path, text);
        set_up(&sandbox).await;
    }
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn every_file_format_is_kept_and_restored() {
    for (path, original) in EVERYTHING {
        for (name, text) in forms(original) {
            // Printed if the test fails.
            println!("{path} with {name}");
            assert_restored(path, &text).await;
        }
    }
}

#[tokio::test]
async fn a_link_stays_and_the_file_that_it_leads_to_is_edited() {
    for (path, text) in EVERYTHING {
        let sandbox = Sandbox::new(EVERYTHING);
        let managed = format!("/srv/managed{path}");
        sandbox.write(&managed, text);
        let link = sandbox.path(path);
        fs::remove_file(&link).unwrap();
        symlink(&managed, &link).unwrap();
        let before = sandbox.snapshot();
        set_up(&sandbox).await;
        assert!(link.is_symlink(), "{path}");
        if path.ends_with("daemon.json") {
            assert!(sandbox.read(&managed).contains(MIRROR), "{path}");
        }
        assert_eq!(set_up(&sandbox).await["status"], "unchanged", "{path}");
        sandbox.tear_down().unwrap();
        assert_eq!(sandbox.snapshot(), before, "{path}");
    }
}

#[tokio::test]
async fn syntax_errors_are_reported_with_their_position() {
    for (path, text, expected_text) in [
        (
            "/etc/containerd/config.toml",
            "version = 2\nroot = /var\n",
            ["line 2", "quoted"],
        ),
        (
            "/etc/docker/daemon.json",
            "{\n  \"debug\": yes\n}\n",
            ["line 2", "expected"],
        ),
    ] {
        let sandbox = Sandbox::new(EVERYTHING);
        sandbox.write(path, text);
        let report = json(&sandbox.set_up(&options(&[])).await.unwrap());
        let reason = report["refused"][0]["reasons"][0].to_string();
        for expected_text in expected_text {
            assert!(
                reason.contains(expected_text),
                "no {expected_text:?} in {report}"
            );
        }
    }
}
