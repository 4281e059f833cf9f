//! Asks a running Docker daemon which image store it uses.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::DAEMON;
use crate::host::HostRoot;

/// The daemon's default.
const SOCKET: &str = "/run/docker.sock";
/// For its response, the daemon counts containers and images.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The daemon's name for containerd's store.
const CONTAINERD: &str = "io.containerd.snapshotter.v1";

/// Whether it is containerd's; `None` without a response.
pub(super) fn is_containerd_store(host: &HostRoot) -> Option<bool> {
    if host.processes(DAEMON).is_empty() {
        return None;
    }
    parse_info(&request_info(&host.resolve(Path::new(SOCKET))).ok()?)
}

fn request_info(socket: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /info HTTP/1.0\r\nHost: docker\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn parse_info(response: &str) -> Option<bool> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    if !head.lines().next()?.contains(" 200 ") {
        return None;
    }
    let info: Value = serde_json::from_str(body).ok()?;
    let driver = info.get("Driver")?.as_str()?;
    let status = info["DriverStatus"].as_array();
    let mut values = status.into_iter().flatten().filter_map(|pair| pair.get(1));
    let is_containerd_store = values.any(|value| value == CONTAINERD);
    (!driver.is_empty()).then_some(is_containerd_store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_is_read_from_the_daemons_answer() {
        for (response, store) in [
            (
                "HTTP/1.0 200 OK\r\nA: b\r\n\r\n{\"Driver\":\"overlayfs\",\"DriverStatus\":[[\"driver-type\",\"io.containerd.snapshotter.v1\"]]}",
                Some(true),
            ),
            (
                "HTTP/1.0 200 OK\r\n\r\n{\"Driver\":\"overlay2\",\"DriverStatus\":[[\"Backing Filesystem\",\"extfs\"]]}",
                Some(false),
            ),
            (
                "HTTP/1.0 200 OK\r\n\r\n{\"Driver\":\"vfs\",\"DriverStatus\":null}",
                Some(false),
            ),
            ("HTTP/1.0 500 No\r\n\r\n{\"message\":\"no\"}", None),
            ("HTTP/1.0 200 OK\r\n\r\n", None),
            ("", None),
        ] {
            assert_eq!(parse_info(response), store, "{response}");
        }
    }
}
