//! What the commands of the manager's API print, for the fixed responses in `output/api.json`.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Output};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::manual::assert_snapshot;
use crate::terminal;

/// One command for each table, and for each other kind of result.
const COMMANDS: [&str; 26] = [
    "status",
    "nodes",
    "images",
    "images show registry.example/team/project/with/a/long/name/of/service:2026-12-25",
    "images nodes fc66f021c67d",
    "images rm sha256:fc66",
    "images removals",
    "tasks",
    "tasks show dac1d7cfa950",
    "preheat docker.io/library/debian:12",
    "job list",
    "job show 1a2ae89ec1fcee88d6b",
    "job cancel 1a2ae89ec1fcee88d6b",
    "schedule list",
    "schedule create nightly --cron @daily docker.io/library/debian:12",
    "webhook list",
    "webhook create harbor --kind harbor --registry registry.example team/app",
    "cluster list",
    "cluster set west",
    "cluster show west",
    "token list",
    "token join list",
    "token join create --role seed",
    "user ls",
    "user create ci",
    "user role ci operator",
];

/// In place of a response: the mock manager returns the body of the request.
const ECHO: &str = "echo";

/// A user who is logged in to the manager at an address.
struct LoggedInUser(TempDir);

impl LoggedInUser {
    fn at(manager: SocketAddr) -> Self {
        let config = tempfile::tempdir().unwrap();
        let file = config.path().join("darner/login.json");
        let manager = format!("http://{manager}");
        let login = json!({ "manager": manager, "user": "admin", "id": "1", "token": "t" });
        fs::create_dir(file.parent().unwrap()).unwrap();
        fs::write(&file, login.to_string()).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o600)).unwrap();
        Self(config)
    }

    fn at_mock_manager() -> Self {
        Self::at_manager_with(serde_json::from_str(include_str!("output/api.json")).unwrap())
    }

    fn at_manager_with(api: Value) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let user = Self::at(listener.local_addr().unwrap());
        thread::spawn(move || {
            listener
                .incoming()
                .for_each(|tcp| respond(&api, &tcp.unwrap()))
        });
        user
    }

    fn logged_in(&self, mut command: Command) -> Command {
        command.env("XDG_CONFIG_HOME", self.0.path());
        // Reading the system's CA certificates would take most of the time.
        command.env(
            "SSL_CERT_FILE",
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/doctor/nobody.pem"),
        );
        command
    }

    fn run(&self, line: &str) -> Output {
        let mut darner = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
        darner.env_clear().args(line.split(' '));
        self.logged_in(darner).output().unwrap()
    }

    /// Starts `darner` on a terminal of 80 columns.
    fn start_on_terminal(&self, line: &str) -> Child {
        let line = format!(r#"stty cols 80 rows 24; "$PROGRAM" {line}"#);
        self.logged_in(terminal::shell(&line)).spawn().unwrap()
    }

    fn screen(&self, line: &str) -> String {
        let mut terminal = self.start_on_terminal(&format!("{line} </dev/null"));
        let mut screen = String::new();
        terminal
            .stdout
            .take()
            .unwrap()
            .read_to_string(&mut screen)
            .unwrap();
        terminal.wait().unwrap();
        screen.replace('\r', "")
    }
}

fn respond(api: &Value, mut tcp: &TcpStream) {
    let mut request = BufReader::new(tcp);
    let lines = request.by_ref().lines().map(Result::unwrap);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    request.read_exact(&mut body).unwrap();
    let (method, path) = head[0].split_once(" /api/v1/").unwrap();
    let path = path.split([' ', '?']).next().unwrap();
    let sent = serde_json::from_slice(&body).unwrap_or_default();
    let body = &api[format!("{method} {path}")];
    let body = if body == ECHO { &sent } else { body };
    let status = if body.is_null() { 404 } else { 200 };
    write!(tcp, "HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{body}").unwrap();
}

fn stdout(output: Output) -> String {
    let notes = String::from_utf8_lossy(&output.stderr);
    assert!(
        notes.lines().all(|it| it.starts_with("the token is valid")),
        "{notes}"
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn tables_are_the_committed_ones() {
    if !terminal::is_available() {
        return;
    }
    let user = LoggedInUser::at_mock_manager();
    let mut all = String::new();
    for line in COMMANDS {
        let screen = user.screen(line);
        let ids = stdout(user.run(&format!("{line} -q")));
        let piped = stdout(user.run(line));
        all += &format!("$ darner {line}\n{screen}$ ... | cat\n{piped}$ ... -q\n{ids}\n");
    }
    assert_snapshot("output/tables.txt", &all);
}

#[test]
fn status_counts_seeds_as_nodes_only_in_a_pipe() {
    let mut api: Value = serde_json::from_str(include_str!("output/api.json")).unwrap();
    api["GET overview"]["cluster_seeds"] = json!(1);
    let user = LoggedInUser::at_manager_with(api);
    assert!(stdout(user.run("status")).contains(" 2/3 "));
    if terminal::is_available() {
        assert!(user.screen("status").contains(" 1/2 "));
    }
}

#[test]
fn every_result_has_a_json_form() {
    let user = LoggedInUser::at_mock_manager();
    for line in COMMANDS.into_iter().chain(["top --times 1"]) {
        let json = stdout(user.run(&format!("{line} -o json")));
        let json: Value = serde_json::from_str(&json).expect(line);
        assert!(json.is_array() || json.is_object(), "{line}: {json}");
    }
}

#[test]
fn each_noun_lists_in_both_numbers() {
    let user = LoggedInUser::at_mock_manager();
    for noun in [
        "node", "task", "job", "schedule", "webhook", "cluster", "token", "user",
    ] {
        let all = words(&user, &format!("{noun}s"));
        for verb in [" list", " ls", "s list", "s ls", "s -o table"] {
            assert_eq!(words(&user, &format!("{noun}{verb}")), all, "{noun}{verb}");
        }
    }
    for (line, same) in [
        ("image ls", "images"),
        ("images list debian", "images debian"),
        ("images delete fc66", "images rm fc66"),
        ("node ls --role seed", "nodes --role seed"),
        ("jobs --state failed", "job list --phase failed"),
        ("jobs -q list", "job list -q"),
        ("version", "--version"),
    ] {
        assert_eq!(words(&user, line), words(&user, same), "{line}");
    }
    for line in ["job", "jobs lsit", "jobs --unknown", "pull ls"] {
        assert_eq!(user.run(line).status.code(), Some(2), "{line}");
    }
}

#[test]
fn ls_stays_a_filter_of_images_and_pulls_and_gets_a_note() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET imports": { "items": [{ "name": "r/tools:1" }, { "name": "r/app:1" }] },
        "GET pulls": { "items": [] },
    }));
    assert_eq!(words(&user, "image ls --imported -q"), "r/tools:1 r/app:1");
    for (line, ids, note) in [
        (
            "images ls --imported -q",
            "r/tools:1\n",
            "`darner images` lists all",
        ),
        ("pulls list -q", "", "`darner pulls` lists all"),
    ] {
        let output = user.run(line);
        assert!(
            output.status.success() && output.stdout == ids.as_bytes(),
            "{output:?}"
        );
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(note),
            "{output:?}"
        );
    }
}

#[test]
fn top_counts_tasks_and_not_the_downloads_of_each_node() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET overview": { "mirrors": 5, "seeds": 1, "schedulers": 1, "running": 18 },
        "GET tasks": { "tasks": 3, "answering": 1 },
    }));
    let top = words(&user, "top --times 1");
    assert!(
        top.starts_with("5 mirrors, 1 seed, 1 scheduler; 3 tasks running;"),
        "{top}"
    );
}

#[test]
fn a_node_is_shown_with_its_problems() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET nodes/n": { "id": "n", "degraded": [{ "part": "store", "reason": "no room" }] },
        "GET schedulers": { "items": [{ "id": "s", "role": "scheduler" }] },
    }));
    assert_eq!(words(&user, "node show n"), "ID n degraded: no room");
    assert_eq!(words(&user, "node show s"), "ID s ROLE scheduler");
}

#[test]
fn a_name_or_prefix_must_match_one_image() {
    let user = LoggedInUser::at_mock_manager();
    for (given, status, message) in [
        ("docker.io/library/debian:12", 2, "d4735e3a265e linux/arm64"),
        ("sha256:", 2, "matches 3 digests"),
        ("docker.io/library/debian:1", 1, "there is no"),
        ("0000", 1, "there is no"),
    ] {
        let output = user.run(&format!("images rm {given}"));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(message), "{given}: {error}");
        assert_eq!(output.status.code(), Some(status), "{given}");
    }
}

#[test]
fn completion_offers_what_the_manager_lists() {
    let user = LoggedInUser::at_mock_manager();
    for (words, expected) in [
        ("nodes --id s", "seed-1\tseed\n"),
        ("images --node=s", "--node=seed-1\tseed\n"),
        ("nodes --label ", "zone=a\t\n"),
        ("preheat d", "docker.io/library/debian:12\t\n"),
        ("user rm ", "admin\tadmin\n"),
        ("manu", ""),
    ] {
        let offered = stdout(user.run(&format!("complete -- {words}")));
        assert_eq!(offered, expected, "{words}");
    }
}

/// The output of a command that succeeds, with one space between its words.
fn words(user: &LoggedInUser, line: &str) -> String {
    let output = user.run(line);
    assert!(output.status.success(), "{line}: {output:?}");
    Vec::from_iter(stdout(output).split_whitespace()).join(" ")
}

#[test]
fn commands_pass_on_the_fields_and_values_of_a_later_manager() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET nodes": { "items": [{ "state": "novel", "later": 1 }] },
        "GET nodes/n/disk": { "node": "n", "items": [{ "kind": "novel", "later": 1 }] },
        "GET jobs/j": { "phase": "novel", "items": [{ "state": "novel", "later": 1 }] },
        "GET imports": { "items": [{ "state": "novel", "later": 1 }] },
        "GET pulls": { "items": [{ "id": "0123456789ab", "repository": "r.example/a", "main_source": "novel", "later": 1 }] },
        "GET webhooks": { "items": [{ "kind": "novel", "pod": { "later": 1 } }] },
    }));
    for line in [
        "nodes --role seed",
        "disk n",
        "job show j",
        "images --imported",
        "pulls",
        "webhook list",
    ] {
        let table = words(&user, line);
        assert!(table.contains("novel"), "{line}: {table}");
        let json = words(&user, &format!("{line} -o json"));
        assert!(json.contains(r#""later": 1"#), "{line}: {json}");
    }
}

#[test]
fn an_edit_changes_one_field_and_keeps_those_of_a_later_manager() {
    let registry = json!({ "registry": "a.example", "later": 1 });
    let rules =
        json!({ "later": 2, "limits": { "later": 3, "upload": 4 }, "upstreams": [registry] });
    let stored = json!({ "members": { "later": 5 }, "rules": rules });
    let user =
        LoggedInUser::at_manager_with(json!({ "GET clusters/c": stored, "PUT clusters/c": ECHO }));
    for (edit, field, value) in [
        (
            "limit c --upload none --download 1MB/s",
            "limits",
            json!({ "later": 3, "download": 1_000_000 }),
        ),
        ("block c a.example/b", "blocked", json!(["a.example/b"])),
        (
            "registry c b.example --defaults",
            "upstreams",
            json!([registry, { "registry": "b.example" }]),
        ),
    ] {
        let mut expected = stored.clone();
        expected["rules"][field] = value;
        let sent = words(&user, &format!("cluster {edit} -o json"));
        assert_eq!(sent.parse::<Value>().unwrap(), expected, "{edit}");
    }
}

#[test]
fn an_unknown_health_or_phase_is_no_success() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET overview": { "health": "novel", "problems": [{ "severity": "grave", "what": "x" }] },
        "GET jobs/j": { "phase": "novel", "items": [{ "state": "paused" }] },
    }));
    for (line, status, text) in [("status", 3, "grave: x"), ("job wait j", 1, "paused")] {
        let output = user.run(line);
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(text),
            "{output:?}"
        );
    }
}

#[test]
fn the_list_of_pulls_says_why_one_failed() {
    let user = LoggedInUser::at_manager_with(json!({
        "GET pulls": { "items": [{ "id": "0123456789ab", "repository": "r.example/a", "problem": "unavailable", "detail": "answered 503" }] },
    }));
    assert!(words(&user, "pulls").ends_with("no source delivered (answered 503)"));
}

#[test]
fn a_lifetime_out_of_bounds_is_refused_by_the_name_of_its_flag() {
    let user = LoggedInUser::at_manager_with(json!({}));
    for lifetime in ["90M", "59s"] {
        let refused = user.run(&format!("token join create --expires {lifetime}"));
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(
            error.contains("--expires") && error.contains("must be 1m to 366d"),
            "{error}"
        );
    }
}

mod timed {
    use super::*;

    #[test]
    fn a_hanging_manager_blocks_neither_completion_nor_q() {
        /// Far above the time that either takes on a busy machine, and below the timeout of
        /// requests.
        const LIMIT: Duration = Duration::from_secs(20);
        if !terminal::is_available() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let user = LoggedInUser::at(listener.local_addr().unwrap());

        let mut top = user.start_on_terminal("top");
        let _request = listener.accept().unwrap();
        let mut keys = top.stdin.take().unwrap();
        keys.write_all(b"q").unwrap();
        assert_eq!(top.wait().unwrap().code(), Some(0));

        let started = Instant::now();
        assert_eq!(stdout(user.run("complete -- preheat ")), "");
        assert!(started.elapsed() < LIMIT);
    }
}
