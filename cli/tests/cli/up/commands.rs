//! A new user's commands against a real `darner up`.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Up, address};

const PASSWORD: &str = "a password for this test";

struct FirstHost {
    up: Option<Up>,
    home: TempDir,
    api: String,
    mirror: String,
}

impl FirstHost {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("password");
        fs::write(&file, PASSWORD).unwrap();
        let password = format!("manager.admin_password_file={}", file.display());
        let settings = ["--set", &password, "--set", "node.id=first"];
        let mut up = Up::start_on_free_ports(&home.path().join("data"), &settings);
        let log = up.log_until("ready");
        let [api, mirror] = ["api", "registry"].map(|it| format!("http://{}", address(&log, it)));
        Self {
            up: Some(up),
            home,
            api,
            mirror,
        }
    }

    fn log_in(&self) {
        self.feed(&format!("login {}", self.api), PASSWORD, 0);
    }

    /// Checks the exit status, and returns standard output and standard error.
    fn feed(&self, line: &str, input: &str, status: i32) -> (String, String) {
        let output = assert_cmd::Command::new(assert_cmd::cargo::cargo_bin!("darner"))
            .args(line.split(' '))
            .current_dir(self.home.path())
            .env_clear()
            .env("XDG_CONFIG_HOME", self.home.path())
            .write_stdin(input)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
        [output.stdout, output.stderr]
            .map(|it| String::from_utf8(it).unwrap())
            .into()
    }

    fn stdout(&self, line: &str, status: i32) -> String {
        self.feed(line, PASSWORD, status).0
    }

    fn json(&self, line: &str, status: i32) -> Value {
        serde_json::from_str(&self.stdout(&format!("{line} -o json"), status)).unwrap()
    }

    fn assert_says(&self, line: &str, status: i32, message: &str) {
        let (_, said) = self.feed(line, "", status);
        assert!(said.contains(message), "{line}: {said}");
    }
}

#[test]
fn status_without_a_login_shows_the_mirror_and_fails() {
    let host = FirstHost::start();
    let status = format!("status --via {} --data-dir data", host.mirror);
    assert!(host.stdout(&status, 5).contains("first"));
    host.assert_says(&status, 5, "not logged in");
    assert_eq!(host.stdout(&format!("{status} -q"), 5), "");
    let json = host.json(&status, 5);
    assert!(
        json["mirror"]["node"] == "first" && json["healthy"].is_null(),
        "{json}"
    );
}

#[test]
fn logout_revokes_only_the_token_of_a_password_login() {
    let mut host = FirstHost::start();
    let file = host.home.path().join("darner/login.json");
    host.log_in();
    let token = host.stdout("token create deploy", 0);
    fs::copy(&file, host.home.path().join("copy")).unwrap();
    host.assert_says("logout", 0, "logged out");
    host.assert_says("logout", 0, "no login");
    let renewal = format!(
        "run darner login {} --user admin --login-file copy",
        host.api
    );
    host.assert_says("nodes --login-file copy", 5, &renewal);
    host.assert_says("logout --login-file copy", 0, "logged out");
    for _ in 0..2 {
        host.feed(&format!("login {} --with-token", host.api), &token, 0);
        host.assert_says("logout", 0, "stays valid");
    }
    host.assert_says("logout --login-file password", 1, "not a login file");
    assert!(host.home.path().join("password").exists());

    host.log_in();
    drop(host.up.take());
    host.assert_says("logout", 4, "darner token revoke");
    assert!(!file.exists());
}

#[test]
fn items_are_shown_and_removed_with_the_same_verbs() {
    let host = FirstHost::start();
    host.log_in();
    for (noun, create) in [
        ("user", "create x"),
        ("cluster", "set x --label zone=x"),
        ("pin", "create x r.test/app:1 --to zone=x"),
        (
            "schedule",
            "create x --cron @yearly r.test/app:1 --to zone=x",
        ),
        ("webhook", "create x --kind harbor --registry r.test app"),
    ] {
        host.stdout(&format!("{noun} {create}"), 0);
        assert_eq!(host.json(&format!("{noun}s show x"), 0)["name"], "x");
        host.stdout(&format!("{noun}s delete x"), 0);
        for verb in ["show", "rm"] {
            host.assert_says(
                &format!("{noun} {verb} x"),
                1,
                &format!("there is no {noun} x"),
            );
        }
    }
    host.stdout("token join create", 0);
    for noun in ["node", "token", "token join"] {
        let ids = host.stdout(&format!("{noun} ls -q"), 0);
        let id = ids.lines().next().unwrap();
        assert!(host.stdout(&format!("{noun} show {id}"), 0).contains(id));
        for verb in ["show", "remove"] {
            host.assert_says(&format!("{noun} {verb} x"), 1, "there is no ");
        }
    }
}

#[test]
fn rules_can_be_yaml_and_errors_name_the_field() {
    let host = FirstHost::start();
    host.log_in();
    let page = include_str!("../../../../docs/how-to/rules.md");
    let yaml = page
        .split("```")
        .find_map(|it| it.strip_prefix("yaml\n"))
        .unwrap();
    let two = format!("{yaml}---\nname: north\nmembers: {{labels: {{country: no}}}}\n");
    host.feed("cluster apply -", &two, 0);
    assert_eq!(
        host.json("cluster show default", 0)["rules"]["upstreams"],
        json!([{"registry": "registry.example", "url": "https://registry.example", "tag_ttl_seconds": 30}])
    );
    assert_eq!(
        host.json("cluster show north", 0)["members"]["labels"]["country"],
        "no"
    );
    for (document, status, message) in [
        (
            r#"{"name": "default", "position": "0"}"#,
            1,
            "position: invalid type",
        ),
        (
            &yaml.replace("30s", "soon"),
            1,
            "rules.upstreams[0].tag_ttl: ",
        ),
        (
            &yaml.replace("upload", "up"),
            1,
            "rules.limits.up: unknown field",
        ),
        (
            "name: a\npasswords: {r.test: hunter2}\nname: b",
            2,
            "line 3",
        ),
        ("# no cluster", 2, "is empty"),
        (
            r#"{"name": "default", "rules": {"limits": {"upload": }}}"#,
            2,
            "line 1, column 50: a value is missing",
        ),
        ("name: default\npasswords: hunter2", 2, "in quotes"),
        (&yaml.replace("- nginx", "# - nginx"), 1, "write []"),
        (&yaml.replace("upload", "# upload"), 1, "write {}"),
    ] {
        let (_, error) = host.feed("cluster apply -", document, status);
        assert!(
            error.contains(message) && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn an_error_quotes_a_wrong_argument_without_its_password() {
    let host = FirstHost::start();
    host.log_in();
    for line in [
        "pull ann:hunter2@r.test/app -o out",
        "images rm ann:hunter2@r.test/app",
        "config check up --set manager.postgres_url_file=postgres://ann:hunter2@r.test/db",
    ] {
        let (_, error) = host.feed(line, "", 2);
        assert!(
            error.contains("***@r.test") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn a_format_as_the_directory_of_a_pull_gets_a_warning() {
    let mut host = FirstHost::start();
    drop(host.up.take());
    for (directory, warns) in [("json", true), ("./json", false)] {
        let line = format!("pull r.test/app --via {} -o {directory}", host.mirror);
        assert_eq!(host.feed(&line, "", 4).1.contains("not a format"), warns);
    }
}
