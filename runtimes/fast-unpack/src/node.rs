//! Finds the node's containerd, and checks that snapshots from this process would equal its own.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, anyhow, ensure};
use darner_service::fast_unpack::UnpackObstacle;
use darner_setup::{ContainerdPullSettings, HostRoot, RunningContainerd};
use rustix::thread::{CapabilitySet, capabilities};
use serde_json::Value;
use tokio::net::UnixStream;

use crate::FastUnpackOptions;
use crate::containerd::{ContainerdClient, SNAPSHOTTER};
use crate::obstacle::Classify as _;

/// Those of k3s and RKE2, of k0s, and the usual one, which on their nodes would be Docker's.
const CRI_SOCKETS: [&str; 3] = [
    "/run/k3s/containerd/containerd.sock",
    "/run/k0s/containerd.sock",
    "/run/containerd/containerd.sock",
];
/// dockerd starts a containerd of its own if the usual one is not running.
const DOCKER_SOCKETS: [&str; 2] = [
    "/run/docker/containerd/containerd.sock",
    "/run/containerd/containerd.sock",
];
/// Without some of these, the kernel would drop a mode bit and report no error.
const CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::MKNOD)
    .union(CapabilitySet::SETFCAP)
    .union(CapabilitySet::SYS_ADMIN);
/// The part of the disk that stays free, so that containerd can take over before the staged files are gone.
const RESERVE_PERCENT: u64 = 5;

/// The program for which containerd pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PullClient {
    Cri,
    Docker,
}

#[derive(Debug)]
pub(crate) struct SuitableNode {
    pub(crate) containerd: ContainerdClient,
    pub(crate) settings: ContainerdPullSettings,
    /// containerd creates its socket anew at each start.
    pub(crate) started_at: SystemTime,
    socket: PathBuf,
    pub(crate) snapshotter_root: PathBuf,
}

impl PullClient {
    pub(crate) fn namespace(self) -> &'static str {
        match self {
            Self::Cri => "k8s.io",
            Self::Docker => "moby",
        }
    }
}

impl SuitableNode {
    /// Nothing is cached, since containerd may restart with other settings.
    pub(crate) async fn check(options: &FastUnpackOptions, client: PullClient) -> Result<Self> {
        check_privileges()?;
        let (containerd, socket) = connect(options.containerd_socket.as_deref(), client).await?;
        let snapshotter_root = match client {
            PullClient::Cri => {
                check_cri(&serde_json::from_str(&containerd.cri_config().await?)?)?;
                let root = containerd.image_filesystem().await?;
                require(
                    root.extension().is_some_and(|it| it == SNAPSHOTTER),
                    format_args!(
                        "containerd's snapshotter in {} is not {SNAPSHOTTER}",
                        root.display()
                    ),
                )?;
                root
            }
            PullClient::Docker => containerd.snapshotter_root().await?,
        };
        let visible = snapshotter_root.join("snapshots").metadata();
        visible.with_context(|| {
            format!(
                "cannot see {}; in the Helm chart, set mirror.containerd.root",
                snapshotter_root.display()
            )
        })?;
        let running = RunningContainerd {
            version: &containerd.version().await?,
            socket: &socket,
            snapshotter_root: &snapshotter_root,
        };
        let (host, config) = (
            HostRoot::new(options.root.clone()),
            options.containerd_config.as_deref(),
        );
        let (settings, limit) = match client {
            PullClient::Cri => (
                ContainerdPullSettings::of_cri(&host, config, running),
                "containerd's max_concurrent_downloads",
            ),
            PullClient::Docker => (
                ContainerdPullSettings::of_docker(&host, config, running)
                    .map_err(anyhow::Error::msg)?,
                "Docker's max-concurrent-downloads",
            ),
        };
        ensure!(
            settings.download_slots > 1,
            "{limit} is 1, so other pulls would have to wait"
        );
        Ok(Self {
            containerd,
            settings,
            started_at: socket.metadata()?.modified()?,
            socket,
            snapshotter_root,
        })
    }

    pub(crate) fn check_room(&self, needed: u64) -> Result<()> {
        let disk = rustix::fs::statvfs(&self.snapshotter_root)?;
        let usable = disk
            .f_bavail
            .saturating_sub(disk.f_blocks / 100 * RESERVE_PERCENT);
        if usable.saturating_mul(disk.f_frsize) <= needed {
            return Err(anyhow!("containerd's disk has too little free space")
                .classify(UnpackObstacle::Disk));
        }
        Ok(())
    }

    /// `None` if containerd's process is not visible, as in a pod.
    pub(crate) async fn containerd_process(&self) -> Option<i32> {
        let peer = UnixStream::connect(&self.socket)
            .await
            .ok()?
            .peer_cred()
            .ok()?;
        peer.pid().filter(|id| *id > 0)
    }
}

async fn connect(named: Option<&Path>, client: PullClient) -> Result<(ContainerdClient, PathBuf)> {
    let (usual, remedy): (&[&str], _) = match client {
        PullClient::Cri => (
            &CRI_SOCKETS,
            "in the Helm chart, set fastUnpack.containerdSocket",
        ),
        PullClient::Docker => (&DOCKER_SOCKETS, "start Docker, or set --containerd-socket"),
    };
    let mut failure = anyhow!("containerd's socket is not in its usual place; {remedy}");
    let usual = usual
        .iter()
        .map(Path::new)
        .filter(|it| named.is_none() && it.exists());
    for socket in Vec::from_iter(usual.chain(named)) {
        match ContainerdClient::connect(socket, client.namespace()).await {
            Ok(containerd) => return Ok((containerd, socket.to_owned())),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn check_privileges() -> Result<()> {
    let missing = CAPABILITIES.difference(capabilities(None)?.effective);
    let names = Vec::from_iter(missing.iter_names().map(|(name, _)| name));
    ensure!(
        names.is_empty(),
        "the process lacks the capabilities {}",
        names.join(", ")
    );
    let has_all_users = std::fs::read_to_string("/proc/self/uid_map").map_or(true, |map| {
        map.split_whitespace().eq(["0", "0", "4294967295"])
    });
    require(has_all_users, "the node runs in a user namespace")?;
    require(
        !std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|it| it == b"1"),
        "the node enforces SELinux",
    )
}

/// For a property of the node that its operator has reasons to keep.
fn require(holds: bool, otherwise: impl Display) -> Result<()> {
    if holds {
        return Ok(());
    }
    Err(anyhow!("{otherwise}").classify(UnpackObstacle::UnsuitableNode))
}

fn check_cri(config: &Value) -> Result<()> {
    require(
        config["enableSelinux"] == false,
        "containerd has enable_selinux set",
    )?;
    for (handler, runtime) in config["containerd"]["runtimes"]
        .as_object()
        .into_iter()
        .flatten()
    {
        let snapshotter = runtime["snapshotter"].as_str().unwrap_or_default();
        require(
            ["", SNAPSHOTTER].contains(&snapshotter),
            format_args!("the runtime handler {handler} uses the snapshotter {snapshotter}"),
        )?;
    }
    Ok(())
}
