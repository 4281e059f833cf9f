//! Runs a privileged process that the mirror reaches through a Unix socket.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use darner_cli_client::output::say;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

/// Serves until SIGTERM or SIGINT, and then removes the socket.
pub(crate) async fn run(
    socket: &Path,
    serve: impl AsyncFnOnce(&UnixListener) -> io::Result<()>,
) -> ExitCode {
    match serve_until_signal(socket, serve).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn serve_until_signal(
    socket: &Path,
    serve: impl AsyncFnOnce(&UnixListener) -> io::Result<()>,
) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let path = socket.display();
    let listener = listen(socket).await.with_context(|| {
        format!("cannot listen at {path}; create its directory, or name another --socket")
    })?;
    say(format_args!("listening at {path}"));
    let ended = tokio::select! {
        failed = serve(&listener) => failed,
        interrupted = tokio::signal::ctrl_c() => interrupted,
        _ = terminate.recv() => Ok(()),
    };
    fs::remove_file(socket)?;
    Ok(ended?)
}

async fn listen(path: &Path) -> io::Result<UnixListener> {
    // A killed process leaves its socket behind.
    let is_socket = path
        .symlink_metadata()
        .is_ok_and(|about| about.file_type().is_socket());
    if is_socket && UnixStream::connect(path).await.is_err() {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    Ok(listener)
}
