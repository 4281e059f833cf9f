//! nerdctl leaves the kubelet's entries to the kubelet, and keeps the operator's settings for
//! registries.

use super::fixtures::WITH_HOSTS;
use super::*;

const CONTAINERD: (&str, &str) = ("/etc/containerd/config.toml", WITH_HOSTS);
const CONFIG: &str = "/etc/nerdctl/nerdctl.toml";
const OWN: &str = "/etc/nerdctl/darner-certs.d";

fn hosts(sandbox: &Sandbox, directory: &str) -> Vec<String> {
    let text = sandbox.read(&format!("{directory}/hosts.toml"));
    let file: toml::Table = text.parse().unwrap();
    file["host"].as_table().unwrap().keys().cloned().collect()
}

#[tokio::test]
async fn nerdctl_resolves_company_tags_itself_and_keeps_the_operators_certificates() {
    let company_ca = "/etc/docker/certs.d/a.test/ca.crt";
    let sandbox = Sandbox::new(&[CONTAINERD, (company_ca, ""), (CONFIG, "debug = false\n")]);
    let before = sandbox.snapshot();
    sandbox.set_up(&options(&[])).await.unwrap();
    let config: toml::Table = sandbox.read(CONFIG).parse().unwrap();
    assert_eq!(config["hosts_dir"][0].as_str(), Some(OWN));
    assert_eq!(
        hosts(&sandbox, &format!("{OWN}/_default")),
        [format!("{MIRROR}/digests/first")]
    );
    assert_eq!(
        hosts(&sandbox, "/etc/containerd/certs.d/_default"),
        [format!("{MIRROR}/first")]
    );
    let repeated = sandbox.read(&format!("{OWN}/a.test/hosts.toml"));
    assert!(repeated.contains(company_ca), "{repeated}");
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn nerdctl_is_left_alone_if_it_reads_other_directories_or_would_lose_a_setting() {
    let headers = "[host.'https://a.test'.header]\nauthorization = 'secret'\n";
    for (file, is_warned) in [
        ((CONFIG, "hosts_dir = ['/opt/certs.d']\n"), false),
        (("/etc/containerd/certs.d/a.test/hosts.toml", headers), true),
        ((CONFIG, "hosts_dir ="), true),
    ] {
        let sandbox = Sandbox::new(&[CONTAINERD, file]);
        let report = sandbox.set_up(&options(&[])).await.unwrap();
        assert_eq!(report.refusal(), None, "{report}");
        assert_eq!(report.to_string().contains("warning: nerdctl"), is_warned);
        assert!(!sandbox.path(OWN).exists(), "{report}");
    }
}

#[tokio::test]
async fn doctor_names_nerdctl_without_its_directory_or_with_an_outdated_one() {
    let sandbox = Sandbox::new(&[CONTAINERD, ("/usr/local/bin/nerdctl", "")]);
    let is_reported = || {
        let findings = crate::check_host(&sandbox.host(), &options(&[]), None);
        findings.iter().any(|it| it.subject == "nerdctl")
    };
    assert!(is_reported());
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(!is_reported());
    for server in ["b.test", "c.test"] {
        let text = format!("server = 'https://{server}'\n");
        sandbox.write("/etc/containerd/certs.d/a.test/hosts.toml", &text);
        assert!(is_reported());
        sandbox.set_up(&options(&[])).await.unwrap();
        assert!(!is_reported());
    }
}

#[tokio::test]
async fn dockers_copies_of_the_ca_are_no_obstacle_to_containerd() {
    let sandbox = Sandbox::new(&[("/usr/bin/dockerd", ""), ("/usr/bin/containerd", "")]);
    let (session, options) = (sandbox.session(false), secured(options(&[])));
    let docker = session.set_up(&[RuntimeFamily::Docker], &options, no_probe);
    docker.await.unwrap();
    let report = sandbox.set_up(&options).await.unwrap();
    assert_eq!(report.refusal(), None, "{report}");
    assert_eq!(
        sandbox.host().list(Path::new(OWN)),
        ["_default", "darner-ca.crt"]
    );
}
