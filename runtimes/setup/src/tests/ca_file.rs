//! No run leaves a file that names a missing or empty copy of the mirror's CA.

use super::fixtures::EVERYTHING;
use super::*;

const OF_CONTAINERD: &str = "/etc/containerd/certs.d/darner-ca.crt";

fn naming(ca: &str) -> String {
    format!("[host.\"{SECURED}/first\"]\nca = [\"{ca}\"]\n")
}

#[tokio::test]
async fn a_copy_stays_until_no_file_names_it() {
    let of_docker = "/etc/docker/certs.d/127.0.0.1:7420/darner-ca.crt";
    let of_k3s = "/etc/rancher/k3s/darner-ca.crt";
    let generated = "/var/lib/rancher/k3s/agent/etc/containerd/certs.d/_default/hosts.toml";
    for (reader, name, copy) in [
        (
            "/etc/containerd/certs.d/own.test/hosts.toml",
            "../darner-ca.crt",
            OF_CONTAINERD,
        ),
        (
            "/etc/docker/certs.d/own.test/hosts.toml",
            "../127.0.0.1:7420/darner-ca.crt",
            of_docker,
        ),
        ("/etc/buildkit/buildkitd.toml", OF_CONTAINERD, OF_CONTAINERD),
        (generated, of_k3s, of_k3s),
    ] {
        for tears_down in [true, false] {
            let sandbox = Sandbox::new(EVERYTHING);
            sandbox.set_up(&secured(options(&[]))).await.unwrap();
            sandbox.write(reader, &naming(name));
            let remove = async || {
                if tears_down {
                    sandbox.tear_down()
                } else {
                    sandbox.set_up(&options(&[])).await
                }
            };
            let copies = || {
                let mut paths = Vec::from_iter(sandbox.snapshot().into_keys());
                paths.retain(|it| it.ends_with("darner-ca.crt"));
                paths
            };
            let printed = remove().await.unwrap().to_string();
            assert!(printed.contains(&format!("{reader} names it")), "{printed}");
            assert!(sandbox.read(copy).ends_with(ca()), "{reader}");
            if tears_down {
                assert_eq!(copies(), [sandbox.path(copy)]);
            }

            sandbox.write(reader, &format!("# {name}\n"));
            remove().await.unwrap();
            assert_eq!(copies(), [] as [PathBuf; 0], "{reader}");
            assert_eq!(sandbox.path(JOURNAL).exists(), !tears_down);
        }
    }
}

#[tokio::test]
async fn a_damaged_copy_is_written_again() {
    let sandbox = Sandbox::new(EVERYTHING);
    sandbox.write(OF_CONTAINERD, "");
    let options = secured(options(&[]));
    for damage in [&b"\0\0\xff"[..], b""] {
        let report = sandbox.set_up(&options).await.unwrap();
        assert_eq!(report.refusal(), None, "{report}");
        assert!(sandbox.read(OF_CONTAINERD).ends_with(ca()));
        fs::write(sandbox.path(OF_CONTAINERD), damage).unwrap();
    }
    let mirror = ("127.0.0.1:7420", Some(ca()));
    let fault = crate::why_host_bypasses(&sandbox.host(), mirror, &mut Default::default(), drop);
    assert_eq!(fault, None);
    assert!(sandbox.read(OF_CONTAINERD).ends_with(ca()));
}

#[tokio::test]
async fn the_entries_that_setup_advises_get_the_copy() {
    const YAML: &str = "/etc/rancher/k3s/registries.yaml";
    let endpoints = |urls: &str| format!("mirrors:\n  \"*\":\n    endpoint: [{urls}]\n");
    let (cache, first) = ("\"https://cache.test\"", format!("\"{SECURED}/first/v2\""));
    let k3s = Sandbox::new(&[(YAML, &endpoints(cache))]);
    let advice = k3s.set_up(&secured(options(&[]))).await.unwrap();
    assert!(advice.to_string().contains(&first), "{advice}");
    k3s.write(YAML, &endpoints(&format!("{first}, {cache}")));
    k3s.set_up(&secured(options(&[]))).await.unwrap();
    let copy = "/etc/rancher/k3s/darner-ca.crt";
    assert!(k3s.read(YAML).contains(copy) && k3s.read(copy).ends_with(ca()));

    let table = "[[registry]]\nlocation = 'a.test'\nmirror = [{ location = 'cache.test' }]\n";
    let podman = Sandbox::new(&[("/etc/containers/registries.conf", table)]);
    let advice = podman.set_up(&secured(options(&["a.test"]))).await.unwrap();
    assert!(advice.to_string().contains("add this to it"), "{advice}");
    let copy = podman.read("/etc/containers/certs.d/127.0.0.1:7420/darner-ca.crt");
    assert!(copy.ends_with(ca()));
}
