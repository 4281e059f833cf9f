use std::os::unix::fs::{MetadataExt as _, symlink};

use super::*;
use crate::tests::{MIRROR, Sandbox};

const CERTS: &str = "/etc/containerd/certs.d";
const EVERY: &str = "/etc/containerd/certs.d/_default/hosts.toml";
const GHCR: &str = "/etc/containerd/certs.d/ghcr.io/hosts.toml";
const CACHE: &str = "[host.\"https://cache.example\"]\nca = \"cache.pem\"\n";
/// No mirror answers there.
const STOPPED: &str = "http://127.0.0.1:1";

async fn no_upstreams(_: &SetupOptions) -> Vec<MirrorUpstream> {
    Vec::new()
}

/// As the chart runs the command.
fn command(node: &Sandbox, mirror: &str, adopt: bool) -> HostsFile {
    HostsFile {
        certs_dir: node.path(CERTS),
        node_certs_dir: Some(CERTS.into()),
        root: node.path("/"),
        authorities: None,
        mirror: mirror.to_owned(),
        leave_foreign: false,
        adopt,
        keep: false,
        remove_at_end: false,
        remove: false,
    }
}

fn node(more_directories: &str, files: &[(&str, &str)]) -> Sandbox {
    let node = Sandbox::new(files);
    let table = "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]";
    node.write(
        CONFIG,
        &format!("{table}\nconfig_path = '{CERTS}{more_directories}'\n"),
    );
    fs::create_dir_all(node.path(CERTS)).unwrap();
    node
}

#[tokio::test]
async fn containerd_is_pointed_at_the_mirror_and_a_second_run_changes_nothing() {
    let node = node("", &[("/etc/docker/certs.d/_default/unread.crt", "")]);
    let before = node.snapshot();
    for mirror in [MIRROR, STOPPED] {
        let command = command(&node, mirror, false);
        assert!(
            command
                .run(no_upstreams)
                .await
                .unwrap()
                .ends_with("hosts.toml: written")
        );
        let table = format!("[host.\"{mirror}\"]\n  capabilities = [\"pull\", \"resolve\"]\n");
        assert_eq!(node.read(EVERY), format!("{HEADING}{table}"));
        let written = fs::metadata(node.path(EVERY)).unwrap();
        assert_eq!(written.mode() & 0o777, 0o644);
        assert!(
            command
                .run(no_upstreams)
                .await
                .unwrap()
                .ends_with("is up to date")
        );
        assert_eq!(fs::metadata(node.path(EVERY)).unwrap().ino(), written.ino());
    }
    command(&node, MIRROR, false).revert().unwrap();
    assert_eq!(node.snapshot(), before);
}

#[tokio::test]
async fn foreign_files_stay_and_their_registries_are_named() {
    let by_hand = hosts::table(STOPPED, &HostFields::default()) + CACHE;
    let node = node("", &[(EVERY, CACHE), (GHCR, CACHE)]);
    for (name, text) in [
        ("quay.io/hosts.toml", &*by_hand),
        ("broken.test/hosts.toml", "[host"),
        ("empty.test:5000/README", ""),
        ("a-file", ""),
    ] {
        node.write(&format!("{CERTS}/{name}"), text);
    }
    let before = node.snapshot();
    let refused = command(&node, STOPPED, false)
        .run(no_upstreams)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains(&format!("[host.\"{STOPPED}\"]")),
        "{refused}"
    );
    for (adopt, why) in [
        (false, "--adopt"),
        (true, "https://cache.example/v2, then https://ghcr.io/v2"),
    ] {
        let command = HostsFile {
            leave_foreign: !adopt,
            ..command(&node, STOPPED, adopt)
        };
        let output = command.run(no_upstreams).await.unwrap();
        let named: Vec<_> = output
            .lines()
            .skip(1)
            .filter_map(|line| line.split(": ").nth(1))
            .collect();
        assert_eq!(named, ["broken.test", "empty.test:5000", "ghcr.io"]);
        assert!(output.contains(why), "{output}");
        assert_eq!(node.snapshot(), before);
    }
}

#[tokio::test]
async fn a_link_is_not_followed() {
    let node = node("", &[("/theirs", HEADING)]);
    fs::create_dir(node.path(EVERY).parent().unwrap()).unwrap();
    symlink(node.path("/theirs"), node.path(EVERY)).unwrap();
    let before = node.snapshot();
    let command = command(&node, STOPPED, false);
    assert!(matches!(
        command.run(no_upstreams).await,
        Err(NodeError::Foreign { .. })
    ));
    command.revert().unwrap();
    assert_eq!(node.snapshot(), before);
}

#[tokio::test]
async fn a_file_is_adopted_until_it_names_another_host() {
    let theirs = "server = \"https://ghcr.io\"\r\n[host.\"https://ghcr.io\"]\r\nca = \"a.pem\"\r\n";
    let node = node("", &[(GHCR, theirs)]);
    let before = node.snapshot();
    for mirror in [MIRROR, STOPPED] {
        command(&node, mirror, true)
            .run(no_upstreams)
            .await
            .unwrap();
        let text = node.read(GHCR);
        assert!(
            text.find(mirror).unwrap() < text.find("a.pem").unwrap(),
            "{text}"
        );
        assert_eq!(text.matches("127.0.0.1").count(), 1, "{text}");
    }
    let command = command(&node, STOPPED, true);
    let adopted = node.read(GHCR);
    command.revert().unwrap();
    assert_eq!(node.snapshot(), before);
    node.write(GHCR, &adopted.replace("ghcr.io", "cache.example"));
    command.run(no_upstreams).await.unwrap();
    assert_eq!(node.read(GHCR), theirs.replace("ghcr.io", "cache.example"));
}

#[tokio::test]
async fn the_files_of_a_second_directory_are_repeated_while_they_exist() {
    let second = "/etc/docker/certs.d";
    let node = node(&format!(":{second}"), &[]);
    node.write(&format!("{second}/ghcr.io/hosts.toml"), CACHE);
    node.write(&format!("{second}/_default/ca.crt"), "");
    let command = command(&node, STOPPED, false);
    for _ in 0..2 {
        assert!(
            command
                .run(no_upstreams)
                .await
                .unwrap()
                .contains("mirror: ghcr.io")
        );
        let moved = CACHE.replace("cache.pem", &format!("{second}/ghcr.io/cache.pem"));
        assert_eq!(node.read(GHCR), format!("{HEADING}{moved}"));
        assert!(
            node.read(EVERY)
                .contains(&format!("ca = [\"{second}/_default/ca.crt\"]"))
        );
    }
    fs::remove_dir_all(node.path(second)).unwrap();
    command.run(no_upstreams).await.unwrap();
    assert!(!node.path(GHCR).parent().unwrap().exists() && !node.read(EVERY).contains("ca.crt"));
}

#[tokio::test]
async fn files_that_cannot_be_repeated_are_not_hidden() {
    let secret = (
        "/etc/more/ghcr.io/hosts.toml",
        "[header]\nauthorization = 'secret'\n",
    );
    for second in ["/etc/more", "/unmounted/certs.d"] {
        let node = node(&format!(":{second}"), &[secret]);
        let before = node.snapshot();
        let output = command(&node, STOPPED, true)
            .run(no_upstreams)
            .await
            .unwrap();
        assert!(output.contains(&format!("would hide {second}")), "{output}");
        assert_eq!(node.snapshot(), before);
    }
}
