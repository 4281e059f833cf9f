use std::fs;

use tempfile::TempDir;

use super::*;
use crate::runtimes::containerd::redacted_config;

const IMAGES: &str = "[plugins.'io.containerd.cri.v1.images']";
const TRANSFER: &str = "[plugins.'io.containerd.transfer.v1.local']";
const DIFF: &str = "[plugins.'io.containerd.service.v1.diff-service']";

fn running(version: &str) -> RunningContainerd<'_> {
    RunningContainerd {
        version,
        socket: "/data/socket".as_ref(),
        snapshotter_root: "/data/root/io.containerd.snapshotter.v1.overlayfs".as_ref(),
    }
}

fn host(files: &[(&str, &str)]) -> (TempDir, HostRoot) {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(&name[1..]);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let host = HostRoot::new(root.path().into());
    (root, host)
}

fn own(more: &str) -> String {
    format!("version = 3\nroot = '/data/root'\ngrpc.address = '/data/socket'\n{more}")
}

fn of_cri(version: &str, config: &str) -> ContainerdPullSettings {
    let (_root, host) = host(&[
        (CONFIG, config),
        (
            "/etc/containerd/sync.toml",
            &format!("{DIFF}\nsync_fs = true"),
        ),
    ]);
    ContainerdPullSettings::of_cri(&host, None, running(version))
}

#[test]
fn only_the_running_containerds_own_file_can_turn_syncing_off() {
    let in_format_4 = "version = 4\nroot = '/data/root/'\n[plugins.'io.containerd.server.v1.grpc']\naddress = '/data/socket'";
    for (config, syncs) in [
        (own(""), false),
        (in_format_4.to_owned(), false),
        (own(&format!("{DIFF}\nsync_fs = false")), false),
        (own(&format!("{DIFF}\nsync_fs = true")), true),
        (
            own(&format!("{IMAGES}\nimage_pull_with_sync_fs = true")),
            true,
        ),
        (own("imports = ['s*.toml']"), true),
        (own("imports = ['/opt/unseen.toml']"), true),
        (own("").replace("/data/root", "/other"), true),
        (own("").replace("/data/socket", "/other"), true),
        ("version = 3".to_owned(), true),
    ] {
        assert_eq!(of_cri("v2.1.9", &config).syncs, syncs, "{config}");
        let in_pod = redacted_config(&config).unwrap();
        assert_eq!(of_cri("v2.1.9", &in_pod).syncs, syncs, "{in_pod}");
    }
    let (_root, host) = host(&[("/named.toml", "version = 3")]);
    let syncs = |named: Option<&str>| {
        ContainerdPullSettings::of_cri(&host, named.map(Path::new), running("v2.1.9")).syncs
    };
    assert_eq!(
        [Some("/named.toml"), Some("/missing.toml"), None].map(syncs),
        [false, true, true]
    );
}

#[test]
fn download_slots_are_those_of_the_code_that_pulls() {
    let slots = |table: &str, count: u32| format!("{table}\nmax_concurrent_downloads = {count}\n");
    let discards = format!("{IMAGES}\ndiscard_unpacked_layers = true\n");
    for (version, config, expected) in [
        ("v2.1.9", own(""), 3),
        ("v2.1.9", own(&slots(IMAGES, 10)), 10),
        ("v2.1.9", own(&slots(IMAGES, 0)), usize::MAX),
        ("v2.1.9", own(&slots(TRANSFER, 8)), 8),
        ("v2.1.9", own(&(slots(TRANSFER, 8) + &discards)), 3),
        ("v2.1.9", slots(IMAGES, 10), 3),
        ("v2.1.9", own("disabled_plugins = ['cri']"), 2),
        ("unknown", own(""), 3),
        ("v2.0.7-k3s1", own(""), usize::MAX),
        ("1.6.20~ds1", own(&slots(IMAGES, 1)), 1),
    ] {
        assert_eq!(
            of_cri(version, &config).download_slots,
            expected,
            "{version}: {config}"
        );
    }
}

#[test]
fn docker_has_its_own_slots_and_may_have_its_own_containerd() {
    let of_docker = |files: &[(&str, &str)]| {
        let found = ContainerdPullSettings::of_docker(&host(files).1, None, running("v2.1.9"));
        found.map(|it| (it.download_slots, it.syncs))
    };
    let config = own("disabled_plugins = ['cri']");
    assert_eq!(of_docker(&[]), Ok((3, true)));
    assert_eq!(of_docker(&[(CONFIG, &config)]), Ok((3, false)));
    let slots = (docker::FILE, r#"{"max-concurrent-downloads": 6}"#);
    assert_eq!(
        of_docker(&[("/data/containerd.toml", &config), slots]),
        Ok((6, false))
    );
    let refused = of_docker(&[(docker::FILE, r#"{"storage-driver": "stargz"}"#)]);
    assert!(refused.unwrap_err().contains("stargz"));
}

#[test]
fn erofs_needs_a_readable_file_without_unusual_settings_or_other_snapshotters() {
    let differ = |line: &str| {
        own(&format!(
            "[plugins.'io.containerd.differ.v1.erofs']\n{line}"
        ))
    };
    let snapshots = |line: &str| {
        own(&format!(
            "[plugins.'io.containerd.snapshotter.v1.erofs']\n{line}"
        ))
    };
    let handler = |name: &str| {
        own(&format!(
            "{IMAGES}\nruntime_platforms.kata.snapshotter = '{name}'"
        ))
    };
    for (snapshotter, config, refusal) in [
        (
            "erofs",
            differ("mkfs_options = ['--sort=none']\nenable_tar_index = false"),
            "",
        ),
        (
            "erofs",
            snapshots("dmverity_mode = 'auto'\nenable_fsverity = true"),
            "",
        ),
        ("erofs", handler("erofs"), ""),
        (
            "erofs",
            differ("mkfs_options = ['--sort=none', '-T0']"),
            "mkfs_options",
        ),
        (
            "erofs",
            differ("enable_tar_index = true"),
            "enable_tar_index",
        ),
        ("erofs", differ("enable_dmverity = true"), "enable_dmverity"),
        ("erofs", snapshots("dmverity_mode = 'on'"), "dmverity_mode"),
        ("erofs", snapshots("default_size = '20GiB'"), "default_size"),
        ("erofs", handler("overlayfs"), "handler kata"),
        ("erofs", "version = 3".to_owned(), "cannot be read"),
        ("overlayfs", "version = 3".to_owned(), ""),
        ("overlayfs", differ("enable_tar_index = true"), ""),
        ("overlayfs", handler("erofs"), "handler kata"),
    ] {
        let root = format!("/data/root/io.containerd.snapshotter.v1.{snapshotter}");
        let running = RunningContainerd {
            snapshotter_root: root.as_ref(),
            ..running("v2.1.9")
        };
        for config in [redacted_config(&config).unwrap(), config] {
            let checked = ContainerdPullSettings::check_snapshots(
                &host(&[(CONFIG, &config)]).1,
                None,
                running,
            );
            let error = checked.err().unwrap_or_default();
            assert!(
                error.contains(refusal) && error.is_empty() == refusal.is_empty(),
                "{config}: {error}"
            );
        }
    }
}
