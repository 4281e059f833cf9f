//! Paths on this machine: the build directory, the tested binary, tools. Also free ports.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use tokio::net::{TcpListener, TcpSocket};

pub fn workspace() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// Cargo's target directory.
pub fn target() -> Result<PathBuf> {
    let profile = profile_directory()?;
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
///
/// Cargo does not rebuild that binary for this crate's tests, so a stale one is refused.
pub fn darner() -> Result<PathBuf> {
    // Checked once, so that an edit does not fail the tests that are already running.
    static FRESHNESS: OnceLock<Result<(), String>> = OnceLock::new();

    if let Some(path) = setting("DARNER_PROGRAM").map(PathBuf::from) {
        ensure!(
            path.is_file(),
            "DARNER_PROGRAM: {} is missing",
            path.display()
        );
        return Ok(path);
    }
    let path = profile_directory()?.join("darner");
    match FRESHNESS.get_or_init(|| check_fresh(&path)) {
        Ok(()) => Ok(path),
        Err(reason) => anyhow::bail!(
            "{} {reason}; run `./test program`, or `cargo build -p darner` with the tests' profile",
            path.display()
        ),
    }
}

/// Compares a binary with the sources in its dep-info file. An edit to any of them makes cargo
/// rebuild it.
fn check_fresh(binary: &Path) -> Result<(), String> {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    let built = modified(binary).map_err(|_| "is missing")?;
    // `cargo build` writes this file; `cargo test` does not.
    let dep_info = std::fs::read_to_string(binary.with_extension("d"))
        .map_err(|error| format!("may be stale, since its dep-info file is unreadable: {error}"))?;
    // The format is `BINARY: SOURCE SOURCE ...`, with a backslash before each space in a path.
    let dep_info = dep_info.replace("\\ ", "\0");
    for word in dep_info.split_ascii_whitespace().skip(1) {
        let source = workspace().join(word.replace('\0', " "));
        // The build script watches Git's `HEAD` and `logs/HEAD`, but a commit changes no code.
        if source.ends_with("HEAD") {
            continue;
        }
        match modified(&source) {
            Ok(edited) if edited <= built => {}
            Ok(_) => return Err(format!("is older than {}", source.display())),
            Err(error) => return Err(format!("was built from {}: {error}", source.display())),
        }
    }
    Ok(())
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

/// A program that another test is starting inherits all open sockets until it runs. So this one
/// does not listen: such a copy of it would keep the address from its server.
fn probe(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Cargo puts the executable of a test or a benchmark below `<target>/<profile>/build`.
fn profile_directory() -> Result<PathBuf> {
    let executable = std::env::current_exe().context("the test's own executable")?;
    let build = executable.ancestors().find(|it| it.ends_with("build"));
    let profile = build.and_then(Path::parent);
    Ok(profile
        .context("this executable is not in cargo's build directory")?
        .to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_binary_is_refused_unless_it_is_as_new_as_its_sources() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let write_at = |name: &str, seconds: u64| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            let file = std::fs::File::create(path(name)).unwrap();
            file.set_modified(time).unwrap();
        };
        let assert_refused = |expected: &str| {
            let reason = check_fresh(&path("darner")).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        };

        assert_refused("is missing");
        write_at("darner", 20);
        assert_refused("dep-info file");

        let [binary, sources @ ..] = ["darner", "HEAD", "main.rs", "a b.rs"]
            .map(|name| path(name).to_str().unwrap().replace(' ', "\\ "));
        let dep_info = format!("{binary}: {}\n", sources.join(" "));
        std::fs::write(path("darner.d"), dep_info).unwrap();
        write_at("main.rs", 10);
        write_at("a b.rs", 20);
        write_at("HEAD", 30);
        write_at("tests.rs", 30);
        assert_eq!(check_fresh(&path("darner")), Ok(()));

        write_at("a b.rs", 30);
        assert_refused(&format!("is older than {}", path("a b.rs").display()));
        write_at("darner", 40);
        assert_eq!(check_fresh(&path("darner")), Ok(()));

        std::fs::remove_file(path("main.rs")).unwrap();
        assert_refused("main.rs");
    }

    #[test]
    fn a_probe_that_stays_open_leaves_the_port_to_a_server() {
        let address: SocketAddr = fixed_port().unwrap().parse().unwrap();
        let _inherited = probe(address).unwrap();
        let _server = std::net::TcpListener::bind(address).unwrap();
        assert!(!is_free(address));
    }
}
