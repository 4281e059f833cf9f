//! Finds the node's containerd, and checks that snapshots from this process would equal its own.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use darner_setup::{ContainerdPullSettings, HostRoot};
use rustix::thread::{CapabilitySet, capabilities};
use serde_json::Value;

use crate::FastUnpackOptions;
use crate::containerd::{ContainerdClient, SNAPSHOTTER};

/// Those of k3s and RKE2, of k0s, and the usual one, which on their nodes would be Docker's.
const SOCKETS: [&str; 3] = [
    "/run/k3s/containerd/containerd.sock",
    "/run/k0s/containerd.sock",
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

#[derive(Debug)]
pub(crate) struct SuitableNode {
    pub(crate) containerd: ContainerdClient,
    pub(crate) settings: ContainerdPullSettings,
    snapshotter_root: PathBuf,
}

impl SuitableNode {
    /// Nothing is cached, since containerd may restart with other settings.
    pub(crate) async fn check(options: &FastUnpackOptions) -> Result<Self> {
        check_privileges()?;
        let containerd = connect(options.containerd_socket.as_deref()).await?;
        check_cri(&serde_json::from_str(&containerd.cri_config().await?)?)?;
        let snapshotter_root = containerd.image_filesystem().await?;
        let shown = snapshotter_root.display();
        ensure!(
            snapshotter_root
                .extension()
                .is_some_and(|it| it == SNAPSHOTTER),
            "containerd's snapshotter in {shown} is not {SNAPSHOTTER}"
        );
        let visible = snapshotter_root.join("snapshots").metadata();
        visible.with_context(|| {
            format!("cannot see {shown}; in the Helm chart, set mirror.containerd.root")
        })?;
        let settings = ContainerdPullSettings::read(
            &HostRoot::new(options.root.clone()),
            options.containerd_config.as_deref(),
        );
        ensure!(
            settings.download_slots > 1,
            "containerd's max_concurrent_downloads is 1, so other pulls would have to wait"
        );
        Ok(Self {
            containerd,
            settings,
            snapshotter_root,
        })
    }

    pub(crate) fn check_room(&self, needed: u64) -> Result<()> {
        let disk = rustix::fs::statvfs(&self.snapshotter_root)?;
        let usable = disk
            .f_bavail
            .saturating_sub(disk.f_blocks / 100 * RESERVE_PERCENT);
        ensure!(
            usable.saturating_mul(disk.f_frsize) > needed,
            "containerd's disk has too little free space"
        );
        Ok(())
    }
}

async fn connect(named: Option<&Path>) -> Result<ContainerdClient> {
    let mut connected = Err(anyhow!(
        "containerd's socket is not in its usual place; in the Helm chart, set fastUnpack.containerdSocket"
    ));
    let usual = SOCKETS
        .into_iter()
        .map(Path::new)
        .filter(|it| named.is_none() && it.exists());
    for socket in Vec::from_iter(usual.chain(named)) {
        if connected.is_err() {
            connected = ContainerdClient::connect(socket).await;
        }
    }
    connected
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
    ensure!(has_all_users, "the node runs in a user namespace");
    ensure!(
        !std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|it| it == b"1"),
        "the node enforces SELinux"
    );
    Ok(())
}

fn check_cri(config: &Value) -> Result<()> {
    ensure!(
        config["enableSelinux"] == false,
        "containerd has enable_selinux set"
    );
    for (handler, runtime) in config["containerd"]["runtimes"]
        .as_object()
        .into_iter()
        .flatten()
    {
        let snapshotter = runtime["snapshotter"].as_str().unwrap_or_default();
        ensure!(
            ["", SNAPSHOTTER].contains(&snapshotter),
            "the runtime handler {handler} uses the snapshotter {snapshotter}"
        );
    }
    Ok(())
}
