use std::fs;

use tempfile::TempDir;

use super::*;
use crate::tests::no_probe;

const MIRROR: &str = "127.0.0.1:7420";
const CONFIG: &str = "etc/containerd/config.toml";
const EVERY: &str = "etc/containerd/certs.d/_default/hosts.toml";
const WITH_HOSTS: &str = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\n  config_path = '/etc/containerd/certs.d'\n";
const TABLE: &str = "[host.\"http://127.0.0.1:7420\"]\n";

fn host(files: &[(&str, &str)]) -> (TempDir, HostRoot) {
    let root = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let host = HostRoot::new(root.path().to_owned());
    (root, host)
}

#[test]
fn node_that_bypasses_its_mirror_reports_cause_and_advice() {
    let own = "etc/containerd/certs.d/ghcr.io/hosts.toml";
    let listed = WITH_HOSTS.replace("certs.d'", "certs.d:/etc/docker/certs.d'");
    let discards = "[plugins.'io.containerd.cri.v1.images']\ndiscard_unpacked_layers = true\n";
    let (eks, kind) = (
        format!("{listed}{discards}"),
        format!("version = 3\n{discards}"),
    );
    let containerd = "containerd://2.1.4";
    let of_k3s = "containerd://2.1.5-k3s1";
    for (files, runtime, expected) in [
        (
            &[(CONFIG, WITH_HOSTS), (EVERY, TABLE)][..],
            containerd,
            None,
        ),
        (
            &[(CONFIG, "version = 3\n"), (EVERY, TABLE)],
            containerd,
            Some(["has no `config_path`", "restart containerd"]),
        ),
        (
            &[(CONFIG, WITH_HOSTS)],
            containerd,
            Some(["_default/hosts.toml does not name", "--adopt"]),
        ),
        (
            &[(CONFIG, WITH_HOSTS), (EVERY, TABLE), (own, "")],
            containerd,
            Some(["separate directories for ghcr.io", "--adopt"]),
        ),
        (
            &[(CONFIG, WITH_HOSTS), (EVERY, TABLE), (own, TABLE)],
            containerd,
            None,
        ),
        (
            &[],
            "cri-o://1.31.0",
            Some(["CRI-O 1.31.0", "`darner setup crio`"]),
        ),
        (
            &[(EVERY, TABLE)],
            containerd,
            Some([
                "has no /etc/containerd/config.toml. See",
                "#other-platforms",
            ]),
        ),
        (&[], of_k3s, None),
        (
            &[(CONFIG, &listed), (EVERY, TABLE)],
            containerd,
            Some(["several directories", "restart containerd"]),
        ),
        (&[(CONFIG, &eks), (EVERY, TABLE)], containerd, None),
        (
            &[(CONFIG, &kind), (EVERY, TABLE)],
            "containerd://2.2.0",
            None,
        ),
        (
            &[(CONFIG, &kind), (EVERY, TABLE)],
            containerd,
            Some(["has no `config_path`", "restart containerd"]),
        ),
    ] {
        let (_root, host) = host(files);
        let node = NodeStatus {
            runtime: runtime.to_owned(),
            ..NodeStatus::default()
        };
        let found = why_node_bypasses(&host, &node, MIRROR).map(|it| it.to_string());
        match (&found, expected) {
            (None, None) => {}
            (Some(found), Some(words)) => {
                assert!(words.iter().all(|word| found.contains(word)), "{found}");
            }
            _ => panic!("{files:?} {found:?}"),
        }
    }
    let (_root, host) = host(&[(CONFIG, WITH_HOSTS), (EVERY, TABLE)]);
    assert_eq!(
        why_node_bypasses(&host, &NodeStatus::default(), MIRROR),
        None,
        "it is taken for containerd"
    );
}

#[test]
fn a_platform_gets_its_own_step_which_the_manual_describes() {
    let page = include_str!("../../../../docs/how-to/kubernetes-platforms.md");
    let (_root, host) = host(&[]);
    for (system, label, name) in [
        ("Talos (v1.12.0)", "", "Talos"),
        ("Bottlerocket OS 1.50.0 (aws-k8s-1.34)", "", "Bottlerocket"),
        ("", "cloud.google.com/gke-nodepool", "GKE"),
        ("", "microk8s.io/cluster", "MicroK8s"),
        ("", "node.openshift.io/os_id", "OpenShift"),
    ] {
        let node = NodeStatus {
            system: system.to_owned(),
            labels: [(label.to_owned(), String::new())].into(),
            ..NodeStatus::default()
        };
        let advice = why_node_bypasses(&host, &node, MIRROR).unwrap().advice;
        assert!(advice.starts_with(&format!("On {name},")), "{advice}");
        assert!(page.contains(&format!("\n## {name}\n")), "{name}");
    }
}

#[tokio::test]
async fn setup_files_are_restored_until_teardown() {
    use crate::options::SetupOptions;
    use crate::runtimes::RuntimeFamily;
    use crate::session::SetupRun;
    let (root, host) = host(&[(CONFIG, WITH_HOSTS)]);
    fs::create_dir_all(root.path().join("var/lib")).unwrap();
    let session = || SetupRun::new(root.path().to_owned(), false);
    let options = SetupOptions {
        runtime_content: true,
        ..SetupOptions::new(&format!("http://{MIRROR}"))
    };
    let runtimes = [RuntimeFamily::Containerd];
    let mut named = BTreeSet::new();
    let mut lost = || why_host_bypasses(&host, (MIRROR, None), &mut named, drop);
    assert_eq!(lost(), None, "nothing was set up");
    session()
        .set_up(&runtimes, &options, no_probe)
        .await
        .unwrap();
    let file = root.path().join(EVERY);
    let written = fs::read_to_string(&file).unwrap();
    assert_eq!(lost(), None);
    fs::remove_dir_all(file.parent().unwrap()).unwrap();
    assert_eq!(lost(), None);
    assert_eq!(fs::read_to_string(&file).unwrap(), written);
    fs::write(&file, "# of somebody else\n").unwrap();
    let found = lost().expect("is said");
    assert!(
        found.contains("_default/hosts.toml no longer names it"),
        "{found}"
    );
    fs::write(&file, written).unwrap();
    session().tear_down(&runtimes).unwrap();
    assert_eq!(lost(), None);
    assert!(!file.exists());
}
