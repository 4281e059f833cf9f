//! `darner fast-unpack`: runs [`darner_fast_unpack`] without a network.
//!
//! If the mirror is not a systemd service, run `darner fast-unpack --socket FILE` as root, and set
//! `[runtimes] fast_unpack` to the same path. `--docker` also unpacks for Docker.

mod liveness;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_cli_client::output::say;
use darner_fast_unpack::FastUnpackOptions;
use darner_service::fast_unpack::SOCKET;
use darner_service::shutdown::ProcessShutdown;
use nix::sched::{CloneFlags, unshare};

use crate::socket_service;

/// For running layers to finish, as they do in the mirror's own grace period.
const GRACE: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct FastUnpackArgs {
    /// Where to listen for the mirror; the socket's owner and group may connect
    #[arg(long, value_name = "FILE", default_value = SOCKET)]
    socket: PathBuf,
    /// containerd's socket [default: that of k3s, RKE2, k0s or containerd]
    #[arg(long, value_name = "FILE")]
    containerd_socket: Option<PathBuf>,
    /// containerd's config file [default: that of k3s, RKE2 or containerd]
    #[arg(long, value_name = "FILE")]
    containerd_config: Option<PathBuf>,
    /// The directory below which that config file is read
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// Leave an image to containerd if a busy node gives this process fewer CPU cores; 0 never does
    #[arg(long, value_name = "CORES", default_value = "0.5")]
    min_cores: f64,
    /// Also unpack for Docker, if it uses containerd's image store
    #[arg(long)]
    docker: bool,
    /// Only check that the process at --socket responds, as a liveness probe
    #[arg(long)]
    pub(crate) probe: bool,
}

/// Must precede the first other thread, since each thread has its own network namespace.
pub(crate) fn leave_network() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)
        .context("the process needs root with CAP_SYS_ADMIN, and cannot leave the host's network")
}

pub(crate) async fn run(args: FastUnpackArgs) -> ExitCode {
    let FastUnpackArgs {
        socket,
        containerd_socket,
        containerd_config,
        root,
        min_cores,
        docker,
        probe,
    } = args;
    if probe {
        return liveness::probe(&socket).await;
    }
    let options = FastUnpackOptions {
        containerd_socket,
        containerd_config,
        root,
        min_cores,
        docker,
        log: say,
    };
    let shutdown = ProcessShutdown::default();
    shutdown.spawn(liveness::feed_watchdog(socket.clone(), shutdown.clone()));
    let status = socket_service::run(&socket, async |listener| {
        darner_fast_unpack::serve(listener, options, &shutdown).await
    })
    .await;
    shutdown.finish(GRACE).await;
    status
}
