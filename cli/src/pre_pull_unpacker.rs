//! `darner unpacker`: has the host's container runtime pull the images that its mirror names.
//!
//! A runtime's socket is as good as root, so the mirror never gets it. This process listens on no
//! network, and a request is only the name of an image ([`darner_service::pre_pull_unpacker`]).
//!
//! It pulls one image at a time, and gives each an hour. Such pulls can fill the disk, and replace
//! a local tag. A rootless runtime needs an unpacker that runs as its user, with a `--socket` that
//! the mirror has as `[runtimes] unpacker`. A mirror without an unpacker fails its part of the job;
//! a seed does so only if the job has nothing but seeds.
//!
//! For a containerd namespace other than `default`, end the unit's `OPTIONS` with
//! `-- ctr --namespace NAME`.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use darner_cli_client::output::say;
use darner_proto::oci::ImageName;
use darner_proto::pattern::is_like;
use darner_service::pre_pull_unpacker::{SOCKET, UnpackerConnection};
use tokio::net::UnixListener;

use crate::socket_service;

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
    socket_service::run(&args.socket, async |listener| args.serve(listener).await).await
}

impl UnpackerArgs {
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
