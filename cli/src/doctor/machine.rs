//! The machine: the ports that a process is to listen on, and the disk that its store is on.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;
use darner_mirror::local_api::diagnosis::HostSettings;
use darner_service_identity::listener::try_bind;
use darner_setup::Finding;
use tokio::time::Instant;

/// With less of the disk free, runtimes have trouble of their own before long.
const LOW_FREE_RATIO: f64 = 0.10;
/// Short, because a local connection is refused at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// With less, a common image does not fit.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Every port that the mirror's process listens on.
pub(super) fn ports(settings: &HostSettings, is_up: bool) -> Vec<Finding> {
    let ports = settings.listeners.iter();
    // Port 0 means any free port, so it needs no check.
    let fixed = ports.filter(|(_, address)| address.port() != 0);
    fixed
        .map(|(setting, address)| port(setting, *address, is_up))
        .collect()
}

fn port(setting: &str, address: SocketAddr, is_up: bool) -> Finding {
    let subject = format!("{setting} {address}");
    match try_bind(address) {
        Ok(()) if is_up => Finding::note("port", subject, "free, though a mirror is running")
            .fix("nothing, unless the mirror's settings are not those given here"),
        Ok(()) => Finding::ok("port", subject, "free"),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_up => {
            Finding::ok("port", subject, "in use, and the mirror is running")
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let found = "in use by another process, so the mirror cannot start";
            Finding::failure("port", subject, found).fix(format!(
                "end that process (`ss -ltnp sport = :{}` names it), or set {setting} to another \
                 port",
                address.port()
            ))
        }
        Err(error) => Finding::failure("port", subject, format!("cannot be listened on: {error}"))
            .fix(format!("set {setting} to an address of this host")),
    }
}

/// Warns if the address advertised to other nodes does not belong to this host.
pub(super) fn advertised(settings: &HostSettings) -> Option<Finding> {
    let advertised = settings.advertise.as_deref()?;
    let address: SocketAddr = advertised.parse().ok()?;
    let bound = try_bind((address.ip(), 0).into());
    let is_elsewhere = bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
    let subject = format!("pieces.advertise {advertised}");
    is_elsewhere.then(|| {
        Finding::warning("port", subject, "no address of this host")
            .fix("use a local address, or one that is forwarded here; otherwise peers cannot reach this node")
    })
}

/// Checks that a closed port on the mirror's address refuses connections, which runtimes need to
/// fall back without delay. If the mirror is running, a free port on the same address is tested
/// instead.
pub(super) fn closed_port(listen: SocketAddr, is_up: bool) -> Option<Finding> {
    let free = if is_up {
        let free = TcpListener::bind((listen.ip(), 0)).ok()?;
        free.local_addr().ok()?
    } else {
        listen
    };
    let started_at = Instant::now();
    let refused = TcpStream::connect_timeout(&free, CONNECT_TIMEOUT);
    let took = started_at.elapsed();
    let subject = listen.ip().to_string();
    match refused.map_err(|error| error.kind()) {
        Err(io::ErrorKind::ConnectionRefused) => {
            let found = format!(
                "a closed port refuses within {} ms, so runtimes go on to the registry \
                 at once when the mirror is stopped",
                took.as_millis() + 1
            );
            Some(Finding::ok("fall-back", subject, found))
        }
        Err(io::ErrorKind::TimedOut) => {
            let found = "connections to a closed port time out: while the mirror is stopped, \
                         runtimes wait 15 to 150 s in each pull before they go on to the registry";
            let finding = Finding::warning("fall-back", subject, found);
            Some(finding.fix(
                "make the firewall reject connections to this address instead of dropping them",
            ))
        }
        // The port is in use, or the result is inconclusive.
        _ => None,
    }
}

/// The file system of the data directory, or of where it is to be made.
pub(super) fn disk(settings: &HostSettings) -> Finding {
    let data_dir = &settings.data_dir;
    let subject = data_dir.display().to_string();
    let existing = data_dir.ancestors().find(|path| path.exists());
    let found = rustix::fs::statvfs(existing.unwrap_or(Path::new("/")));
    let (free, size) = match found {
        Ok(found) => (
            found.f_bavail * found.f_frsize,
            found.f_blocks * found.f_frsize,
        ),
        Err(error) => {
            return Finding::failure("disk", subject, format!("cannot be inspected: {error}"))
                .fix("set data_dir to a directory that this user may read");
        }
    };
    let free_text = format!("{} of {} free", ByteSize(free), ByteSize(size));
    let fix = "free disk space, or set data_dir to a larger file system";
    if free < MIN_FREE_BYTES {
        return Finding::failure("disk", subject, free_text).fix(fix);
    }
    if (free as f64) < size as f64 * LOW_FREE_RATIO {
        return Finding::warning("disk", subject, free_text).fix(fix);
    }
    match settings.capacity {
        Some(capacity) if capacity > size => {
            let capacity = ByteSize(capacity);
            let found = format!("{free_text}, and [store] capacity is {capacity}");
            Finding::warning("disk", subject, found)
                .fix("set it to less than the file system has, or leave it out")
        }
        _ => Finding::ok("disk", subject, free_text),
    }
}
