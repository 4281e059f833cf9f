//! `darner unpacker`: has the host's container runtime pull the images that its mirror names.
//!
//! A runtime's socket is as good as root, so the mirror never gets it. This process listens on no network, and a request
//! is only the name of an image ([`darner_service::unpacker`]).

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use darner_proto::oci::ImageName;
use darner_proto::pattern::is_like;
use darner_service::unpacker::{SOCKET, UnpackerConnection};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::run::say;

mod runtime;

#[derive(Debug, clap::Args)]
pub(crate) struct UnpackerArgs {
    /// Where to listen; the socket's owner and group may connect
    #[arg(long, value_name = "FILE", default_value = SOCKET)]
    socket: PathBuf,
    /// Repositories that may be pulled, in full, such as 'docker.io/library/*'; may be repeated
    #[arg(long, value_name = "PATTERN", default_value = "*")]
    allow: Vec<String>,
    #[command(flatten)]
    client: runtime::RuntimeClient,
}

pub(crate) async fn run(args: UnpackerArgs) -> ExitCode {
    match args.serve_until_signal().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

impl UnpackerArgs {
    async fn serve_until_signal(&self) -> Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let path = self.socket.display();
        let listener = listen(&self.socket).await;
        let listener = listener.with_context(|| format!("the unpacker cannot listen at {path}; create its directory, or name another --socket"))?;
        say(format_args!("listening at {path}"));
        let ended = tokio::select! {
            failed = self.serve(&listener) => failed,
            interrupted = tokio::signal::ctrl_c() => interrupted,
            _ = terminate.recv() => Ok(()),
        };
        fs::remove_file(&self.socket)?;
        Ok(ended?)
    }

    /// Pulls one image at a time: unpacking competes with running containers.
    async fn serve(&self, listener: &UnixListener) -> io::Result<()> {
        let pull = async |image: ImageName| {
            let pulled = self
                .pull(&image)
                .await
                .map_err(|error| format!("{error:#}"));
            say(format_args!(
                "{image}: {}",
                pulled.as_ref().err().map_or("unpacked", String::as_str)
            ));
            pulled
        };
        loop {
            let (stream, _) = listener.accept().await?;
            if let Err(error) = UnpackerConnection::from(stream).serve(&pull).await {
                say(format_args!("a request was dropped: {error}"));
            }
        }
    }

    async fn pull(&self, image: &ImageName) -> Result<()> {
        let repository = image.repository.to_string();
        let is_allowed = self
            .allow
            .iter()
            .any(|pattern| is_like(pattern, &repository));
        ensure!(
            is_allowed,
            "no --allow of this node's unpacker matches {repository}"
        );
        self.client.pull(image).await
    }
}

async fn listen(path: &Path) -> io::Result<UnixListener> {
    // A killed unpacker leaves its socket behind.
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
