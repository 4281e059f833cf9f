//! Paths on this machine: the build directory, the tested binary, tools. Also free ports.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tokio::net::{TcpListener, TcpSocket};

pub fn workspace() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// Cargo's target directory. The tests' executables are in `<target>/<profile>/deps`.
pub fn target() -> Result<PathBuf> {
    let executable_path = std::env::current_exe().context("the test's own executable")?;
    let profile = profile_directory(&executable_path)?;
    Ok(profile.parent().context("no target directory")?.to_owned())
}

/// A directory that outlasts the run, and a lock that keeps other tests out of it.
pub(crate) fn cache_directory(name: &str) -> Result<(PathBuf, std::fs::File)> {
    let directory = target()?.join("e2e/cache").join(name);
    std::fs::create_dir_all(&directory)?;
    let lock = std::fs::File::open(&directory)?;
    lock.lock()?;
    Ok((directory, lock))
}

/// Adds a line to one of the files that `./test` sums up.
pub(crate) fn append_line(name: &str, line: &str) -> Result<()> {
    let path = target()?.join("e2e").join(name);
    let mut file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)?;
    // One write, because tests run side by side.
    Ok(file.write_all(format!("{line}\n").as_bytes())?)
}

/// The tested `darner`: `DARNER_PROGRAM`, or the binary built with the same profile.
pub fn darner() -> Result<PathBuf> {
    let path = match setting("DARNER_PROGRAM") {
        Some(path) => PathBuf::from(path),
        None => {
            let executable_path = std::env::current_exe().context("the test's own executable")?;
            profile_directory(&executable_path)?.join("darner")
        }
    };
    ensure!(
        path.is_file(),
        "{} is missing; build it with `cargo build -p darner`",
        path.display()
    );
    Ok(path)
}

/// A tool that e2e/install provides, from `target/tools/bin` or the search path.
pub fn tool(name: &str) -> Option<PathBuf> {
    let built = target().ok()?.join("tools/bin").join(name);
    if built.is_file() {
        return Some(built);
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
}

/// Fails in a plain `./test`, which must also pass on a machine without this tool.
pub(crate) fn check_may_need(tool: &str) -> Result<()> {
    ensure!(
        setting("DARNER_TEST_BASIC").is_none() || tool == "containerd",
        "mark this test with #[ignore = \"./test extended: needs {tool}\"]"
    );
    Ok(())
}

pub fn required_tool(name: &str) -> Result<PathBuf> {
    check_may_need(name)?;
    tool(name).with_context(|| format!("{name} is not installed; run `./test all install` as root"))
}

/// As [`tool`], and reports the test as skipped without it.
pub fn optional_tool(name: &str) -> Option<PathBuf> {
    let path = tool(name);
    if path.is_none() {
        darner_mock::report_skipped(name);
    }
    path
}

/// Whether `./test all` runs. A test may then try more clients or cases.
pub fn is_full_run() -> bool {
    setting("DARNER_TEST_ALL").is_some()
}

/// An environment variable for the tests themselves, not for `darner`.
pub fn setting(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.into_string().ok()?;
    (!value.is_empty()).then_some(value)
}

/// As [`setting`], for a whole number.
pub fn number_setting(name: &str) -> Result<Option<u64>> {
    let number = setting(name).map(|text| text.parse()).transpose();
    number.with_context(|| format!("{name} must be a whole number"))
}

/// A port outside the range that the kernel uses for outgoing connections and for port 0, so that
/// no other process takes it while its owner restarts.
pub fn fixed_port() -> Result<String> {
    use std::sync::atomic::{AtomicU16, Ordering};
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = u16::try_from(std::process::id() % 100)? * 100;
    for _ in 0..2000 {
        let port = 12_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        if is_free(address) {
            return Ok(address.to_string());
        }
    }
    anyhow::bail!("no free port from 12000 to 32000")
}

/// Listens on such a port.
pub async fn listener() -> Result<TcpListener> {
    Ok(TcpListener::bind(fixed_port()?).await?)
}

/// Whether a server could listen at this IPv4 address.
pub fn is_free(address: SocketAddr) -> bool {
    probe(address).is_ok()
}

/// A program that another test is starting inherits all open sockets until it runs. So this one does not listen: such a
/// copy of it would keep the address from its server.
fn probe(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn profile_directory(executable: &Path) -> Result<PathBuf> {
    let deps = executable.parent().context("no directory")?;
    let profile = if deps.ends_with("deps") {
        deps.parent().context("no profile directory")?
    } else {
        deps
    };
    Ok(profile.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_that_stays_open_leaves_the_port_to_a_server() {
        let address: SocketAddr = fixed_port().unwrap().parse().unwrap();
        let _inherited = probe(address).unwrap();
        let _server = std::net::TcpListener::bind(address).unwrap();
        assert!(!is_free(address));
    }
}
