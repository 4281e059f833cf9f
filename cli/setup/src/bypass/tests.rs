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
    let k3s = "etc/rancher/k3s/registries.yaml";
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
            Some(["ghcr.io have directories of their own", "--adopt"]),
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
        (&[], of_k3s, Some(["registries.yaml", "`darner setup k3s`"])),
        (&[(k3s, "endpoint: [http://127.0.0.1:7420]")], of_k3s, None),
    ] {
        let (_root, host) = host(files);
        let found = why_node_bypasses(&host, Some(runtime), MIRROR);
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
        why_node_bypasses(&host, None, MIRROR),
        None,
        "it is taken for containerd"
    );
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
        mirror: format!("http://{MIRROR}"),
        ca: None,
        registries: Vec::new(),
        only: false,
        adopt: false,
        upstreams: Vec::new(),
        discard_unpacked_layers: false,
        runtime_content: true,
    };
    let runtimes = [RuntimeFamily::Containerd];
    let mut named = BTreeSet::new();
    let mut lost = || why_host_bypasses(&host, MIRROR, &mut named, drop);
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
