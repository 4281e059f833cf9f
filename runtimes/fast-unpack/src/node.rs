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
use crate::containerd::{ContainerdClient, Snapshotter};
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
/// The part of the disk that stays free, so that containerd can take over before the staged files
/// are gone.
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
        let (mut containerd, socket) =
            connect(options.containerd_socket.as_deref(), client).await?;
        let snapshotter_root = match client {
            PullClient::Cri => {
                let config = serde_json::from_str(&containerd.cri_config().await?)?;
                let root = containerd.image_filesystem().await?;
                containerd.snapshotter = [Snapshotter::Overlayfs, Snapshotter::Erofs]
                    .into_iter()
                    .find(|it| root.extension() == Some(it.name().as_ref()))
                    .with_context(|| {
                        format!(
                            "containerd's snapshotter in {} is not overlayfs or erofs",
                            root.display()
                        )
                    })
                    .classify(UnpackObstacle::UnsuitableNode)?;
                check_cri(&config, containerd.snapshotter)?;
                root
            }
            PullClient::Docker => containerd.snapshotter_root().await?,
        };
        let visible = snapshotter_root.join("snapshots").metadata();
        visible
            .with_context(|| {
                format!(
                    "cannot see {}; in the Helm chart, set mirror.containerd.root",
                    snapshotter_root.display()
                )
            })
            .classify(UnpackObstacle::UnsuitableNode)?;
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
            PullClient::Cri => {
                ContainerdPullSettings::check_snapshots(&host, config, running)
                    .or_else(|why| require(false, why))?;
                (
                    ContainerdPullSettings::of_cri(&host, config, running),
                    "containerd's max_concurrent_downloads",
                )
            }
            PullClient::Docker => (
                ContainerdPullSettings::of_docker(&host, config, running)
                    .map_err(anyhow::Error::msg)?,
                "Docker's max-concurrent-downloads",
            ),
        };
        require(
            settings.download_slots > 1,
            format_args!("{limit} is 1, so other pulls would have to wait"),
        )?;
        Ok(Self {
            containerd,
            settings,
            started_at: socket.metadata()?.modified()?,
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
}

/// `None` if containerd's process is not visible, as in a pod.
pub(crate) async fn containerd_process(options: &FastUnpackOptions) -> Option<i32> {
    let docker = options.docker.then_some(PullClient::Docker);
    for client in [PullClient::Cri].into_iter().chain(docker) {
        for socket in sockets(options.containerd_socket.as_deref(), client) {
            if let Ok(connection) = UnixStream::connect(socket).await {
                return connection.peer_cred().ok()?.pid().filter(|id| *id > 0);
            }
        }
    }
    None
}

fn sockets(named: Option<&Path>, client: PullClient) -> Vec<&Path> {
    let usual: &[&str] = match client {
        PullClient::Cri => &CRI_SOCKETS,
        PullClient::Docker => &DOCKER_SOCKETS,
    };
    let usual = usual
        .iter()
        .map(|it| Path::new(*it))
        .filter(|it| named.is_none() && it.exists());
    usual.chain(named).collect()
}

async fn connect(named: Option<&Path>, client: PullClient) -> Result<(ContainerdClient, PathBuf)> {
    let remedy = match client {
        PullClient::Cri => "in the Helm chart, set fastUnpack.containerdSocket",
        PullClient::Docker => "start Docker, or set --containerd-socket",
    };
    // One install serves all nodes of a cluster, also those with another runtime or socket.
    let mut failure = anyhow!("containerd's socket is not in its usual place; {remedy}");
    if client == PullClient::Cri {
        failure = failure.classify(UnpackObstacle::UnsuitableNode);
    }
    for socket in sockets(named, client) {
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

fn check_cri(config: &Value, default: Snapshotter) -> Result<()> {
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
            ["", default.name()].contains(&snapshotter),
            format_args!("the runtime handler {handler} uses the snapshotter {snapshotter}"),
        )?;
    }
    Ok(())
}
