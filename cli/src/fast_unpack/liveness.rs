//! Lets the kubelet or systemd end a frozen `darner fast-unpack`.
//!
//! The process writes layers under containerd's own references, which stay locked until its
//! connection closes.
//!
//! A process that neither the kubelet nor systemd has started has no such bound, so its operator
//! must run `darner fast-unpack --probe`.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use darner_cli_client::output::say;
use darner_service::fast_unpack::{UnpackEvent, UnpackRequest, receive, send};
use darner_service::shutdown::ProcessShutdown;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// A fifth of the unit's `WatchdogSec`.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(4);

pub(super) async fn probe(socket: &Path) -> ExitCode {
    let Err(error) = ping(socket).await else {
        return ExitCode::SUCCESS;
    };
    say(format_args!(
        "error: darner fast-unpack does not respond at {}: {error}; restart it",
        socket.display()
    ));
    ExitCode::FAILURE
}

/// Notifies systemd for as long as the process passes its own probe.
pub(super) async fn feed_watchdog(socket: PathBuf, shutdown: ProcessShutdown) {
    let Some(systemd) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    while timeout(WATCHDOG_INTERVAL, shutdown.draining())
        .await
        .is_err()
    {
        if let Err(error) = ping(&socket).await.and_then(|()| notify(systemd.as_ref())) {
            say(format_args!(
                "cannot notify systemd's watchdog, which may restart this process: {error}"
            ));
        }
    }
}

async fn ping(socket: &Path) -> io::Result<()> {
    let mut connection = UnixStream::connect(socket).await?;
    send(&mut connection, &UnpackRequest::Ping).await?;
    receive::<UnpackEvent>(&mut connection).await.map(drop)
}

fn notify(systemd: &Path) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    sender.send_to(b"WATCHDOG=1", systemd).map(drop)
}
