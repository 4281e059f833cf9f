use std::fs;
use std::os::unix::fs::symlink;

use darner_service::kubernetes::NodeStatus;

use super::*;
use crate::bypass::why_node_bypasses;
use crate::host::HostRoot;
use crate::runtimes::containerd::authorities::AuthorityList;
use crate::runtimes::containerd::{CONFIG, config_path, remote_snapshotters};
use crate::tests::Sandbox;

const PEM: &str = include_str!("../../../../cli/tests/cli/doctor/nobody.pem");
const REGISTRY: &str = "plugins.'io.containerd.cri.v1.images'.registry";

fn config(directories: &str) -> String {
    format!("version = 3\n[{REGISTRY}]\nconfig_path = '{directories}'\n")
}

/// As the chart runs the command by default.
fn command(node: &Sandbox, pod: &Path) -> NodeFilesArgs {
    NodeFilesArgs {
        directory: CertsDirArgs {
            certs_dir: PathBuf::new(),
            node_certs_dir: None,
            find_certs_dir: true,
            root: node.path("/"),
        },
        copy_to: vec![pod.join("copy")],
        links: Some(pod.join("links")),
    }
}

fn warning(root: &HostRoot) -> String {
    why_node_bypasses(root, &NodeStatus::default(), "127.0.0.1:7420")
        .map(|it| it.to_string())
        .unwrap_or_default()
}

fn all_text(path: &Path) -> String {
    match fs::read_dir(path) {
        _ if path.is_symlink() => String::new(),
        Ok(entries) => entries.map(|it| all_text(&it.unwrap().path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap(),
    }
}

#[test]
fn the_copy_has_the_meaning_of_the_nodes_files_and_no_credential() {
    let certs = "/etc/containerd/certs.d";
    let login = format!("[{REGISTRY}.configs.'a.test'.auth]\npassword = 'SECRET'\n");
    let key = "-----BEGIN PRIVATE KEY-----\nSECRET\n-----END PRIVATE KEY-----\n";
    let node = Sandbox::new(&[
        (
            CONFIG,
            "version = 3 # SECRET\nimports = ['/etc/more/*.toml']\n[proxy_plugins.soci]\ntype = 'snapshot'",
        ),
        (
            "/etc/more/a.toml",
            &(config(&format!("{certs}:/etc/second")) + &login),
        ),
        ("/etc/pki/real.pem", &format!("{key}{PEM}")),
        ("/etc/second/e.test/ca.crt", PEM),
    ]);
    symlink("pki/real.pem", node.path("/etc/ca.pem")).unwrap();
    let pod = tempfile::tempdir().unwrap();
    let meaning = |root| {
        let host = HostRoot::new(root);
        let authorities = AuthorityList::read(&host, &config_path(&host, CONFIG.as_ref()));
        (warning(&host), authorities, remote_snapshotters(&host))
    };
    let check = || {
        command(&node, pod.path()).run();
        assert_eq!(meaning(pod.path().join("copy")), meaning(node.path("/")));
        let text = all_text(pod.path());
        assert!(
            text.contains("CERTIFICATE") && !text.contains("SECRET"),
            "{text}"
        );
    };
    check();
    for (file, text) in [
        ("_default/hosts.toml", "[host.'http://127.0.0.1:7420']"),
        (
            "c.test/hosts.toml",
            "[host.'https://me:SECRET@cache.test']\nca = '/etc/ca.pem'",
        ),
        (
            "b.test/hosts.toml",
            "[host.'b.test'.header]\nauthorization = 'SECRET'",
        ),
        ("b.test/client.key", key),
        ("d.test/hosts.toml", "[SECRET"),
    ] {
        node.write(&format!("{certs}/{file}"), text);
        check();
    }
    fs::remove_dir_all(node.path(&format!("{certs}/b.test"))).unwrap();
    check();
}

#[test]
fn links_follow_config_path_and_replace_those_of_an_earlier_pod() {
    let (node, pod) = (Sandbox::new(&[]), tempfile::tempdir().unwrap());
    let link = |name: &str| pod.path().join("links").join(name).read_link().ok();
    for (directories, (name, target), own, etc) in [
        (
            "/etc/containerd/certs.d:/etc/docker/certs.d",
            ("containerd", "/etc/containerd"),
            "/etc/containerd/certs.d",
            Some("/etc"),
        ),
        (
            "/etc/containerd/hosts",
            ("containerd/certs.d", "/etc/containerd/hosts"),
            "/etc/containerd/hosts",
            None,
        ),
        (
            "/etc/containerd",
            ("containerd", "/etc/containerd"),
            "/etc/containerd/certs.d",
            None,
        ),
    ] {
        node.write(CONFIG, &config(directories));
        command(&node, pod.path()).run();
        assert_eq!(link(name), Some(target.into()));
        assert!(node.path(own).is_dir());
        assert_eq!(link("etc"), etc.map(PathBuf::from));
        assert!(etc.is_some() || pod.path().join("links/etc/docker/certs.d").is_dir());
        assert!(!node.path("/etc/docker").exists());
    }
}

#[test]
fn dockers_directory_is_followed_only_within_etc() {
    for (target, expected) in [("/etc/own", Some("/etc/own")), ("/srv/own", None)] {
        let node = Sandbox::new(&[
            (
                CONFIG,
                &config("/etc/containerd/certs.d:/etc/docker/certs.d"),
            ),
            ("/etc/docker/daemon.json", "{}"),
            (&format!("{target}/a.test/ca.crt"), PEM),
        ]);
        symlink(target, node.path(DOCKER_CERTS_DIR)).unwrap();
        let pod = tempfile::tempdir().unwrap();
        command(&node, pod.path()).run();
        let volume = pod.path().join("links/etc/docker/certs.d");
        assert_eq!(volume.read_link().ok(), expected.map(PathBuf::from));
    }
}

#[test]
fn a_directory_that_cannot_be_mounted_is_reported_by_the_mirror() {
    let node = Sandbox::new(&[(CONFIG, "version = 3")]);
    symlink("/etc", node.path("/etc/containerd/certs.d")).unwrap();
    let pod = tempfile::tempdir().unwrap();
    assert!(command(&node, pod.path()).run().starts_with("warning"));
    let mounted = fs::read_dir(pod.path().join("links/containerd/certs.d"));
    assert_eq!(mounted.unwrap().count(), 0);
    let found = warning(&HostRoot::new(pod.path().join("copy")));
    assert!(
        found.contains("is a link") && !found.contains("darner setup"),
        "{found}"
    );
}

#[test]
fn a_directory_with_other_files_is_left_alone() {
    let pod = Sandbox::new(&[("/copy/theirs", "a"), ("/links/theirs", "b")]);
    let before = pod.snapshot();
    let output = command(&Sandbox::new(&[]), &pod.path("/")).run();
    assert!(output.contains("has other files"), "{output}");
    assert_eq!(pod.snapshot(), before);
}
