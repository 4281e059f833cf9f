//! Which requests of commands go to the proxy in the environment.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use assert_cmd::Command;

const VARIABLES: [(&str, &str); 6] = [
    ("HTTP_PROXY", "http"),
    ("http_proxy", "http"),
    ("HTTPS_PROXY", "https"),
    ("https_proxy", "https"),
    ("ALL_PROXY", "http"),
    ("all_proxy", "https"),
];

/// A server that records the first bytes of each connection, and refuses it.
struct RefusingServer {
    port: u16,
    requests: Receiver<String>,
}

impl RefusingServer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || {
            for mut tcp in listener.incoming().flatten() {
                let mut reader = BufReader::new(&tcp);
                let request = String::from_utf8_lossy(reader.fill_buf().unwrap_or_default());
                let _ = sender.send(request.into_owned());
                let _ = tcp
                    .write_all(b"HTTP/1.1 403 \r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            }
        });
        Self { port, requests }
    }

    fn take_requests(&self) -> String {
        self.requests.try_iter().collect()
    }
}

/// Runs `line` against the server at `url`, and returns what the proxy in `variable` has received.
fn proxied(variable: &str, line: &str, url: &str) -> String {
    let (proxy, home) = (RefusingServer::start(), tempfile::tempdir().unwrap());
    std::fs::write(home.path().join("file"), "content").unwrap();
    Command::new(assert_cmd::cargo::cargo_bin!("darner"))
        .args(line.replace("URL", url).split(' '))
        .current_dir(home.path())
        .env_clear()
        .env("HOME", home.path())
        .env(
            "SSL_CERT_FILE",
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/doctor/nobody.pem"),
        )
        .env("DARNER_API_URL", url)
        .env("DARNER_API_TOKEN", "darner_pat_secret")
        .env(variable, format!("http://127.0.0.1:{}", proxy.port))
        .write_stdin("a password\n")
        .output()
        .unwrap();
    proxy.take_requests()
}

fn assert_direct(variable: &str, line: &str, scheme_and_host: &str) {
    let server = RefusingServer::start();
    let url = format!("{scheme_and_host}:{}", server.port);
    assert_eq!(proxied(variable, line, &url), "", "{variable} {line} {url}");
    assert_ne!(server.take_requests(), "", "{variable} {line} {url}");
}

#[test]
fn a_manager_on_loopback_is_reached_without_the_proxy() {
    for (variable, scheme) in VARIABLES {
        for host in ["127.0.0.1", "LocalHost", "0.0.0.0"] {
            for line in ["login URL", "nodes"] {
                assert_direct(variable, line, &format!("{scheme}://{host}"));
            }
        }
    }
}

#[test]
fn a_mirror_is_reached_without_the_proxy() {
    let get = format!("get sha256:{:064} -o out", 0);
    for line in ["pulls", "put file", "pull app -o out", "verify app", &get] {
        assert_direct(
            "ALL_PROXY",
            &format!("{line} --via URL"),
            "http://127.0.0.1",
        );
    }
}

#[test]
fn a_remote_manager_is_reached_through_the_proxy() {
    if !darner_mock::is_isolated() {
        return;
    }
    for (variable, scheme) in VARIABLES {
        for host in ["192.0.2.1:7424", "localhost.manager.test:7424"] {
            let request = proxied(variable, "nodes", &format!("{scheme}://{host}"));
            assert!(request.contains(host), "{variable} {host}: {request}");
        }
    }
}
