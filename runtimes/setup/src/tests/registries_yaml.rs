//! The registries that k3s and RKE2 pull through the mirror, according to the way in which k3s
//! creates containerd's hosts.toml files (`getHostConfigs`).

use darner_service_settings::config::KNOWN;

use super::super::edit::yaml;
use super::*;

const FILE: &str = "/etc/rancher/k3s/registries.yaml";
const FIRST: &str = "http://127.0.0.1:7420/first/v2";
const DIGESTS: &str = "http://127.0.0.1:7420/digests/v2";

/// The text of a file, and the directories of hosts.toml files that k3s creates for it after
/// `setup`, each with its first endpoint. containerd uses `_default` only for registries without a
/// directory. All built-in registries have one too.
const SAMPLES: &[(&str, &[(&str, &str)])] = &[
    ("", &[("_default", FIRST)]),
    (
        "configs:\n  a.test:\n    auth: {username: u}\n  b.test:\n    tls: {ca_file: /b}\n  c.test: {}\n",
        &[("_default", FIRST), ("a.test", DIGESTS), ("b.test", FIRST)],
    ),
    (
        "mirrors:\n  a.test:\n  b.test:\nconfigs:\n  a.test:\n    auth: {username: u}\n",
        &[("_default", FIRST), ("a.test", DIGESTS), ("b.test", FIRST)],
    ),
    (
        "mirrors:\n  a.test:\n    endpoint: [https://b.test]\nconfigs:\n  b.test:\n    auth: {username: u}\n",
        &[
            ("_default", FIRST),
            ("a.test", "https://b.test"),
            ("b.test", DIGESTS),
        ],
    ),
    (
        "configs:\n  ghcr.io:\n    auth: {username: u}\n",
        &[("_default", FIRST)],
    ),
    ("\"mirrors\":\n  \"*\":\n", &[("_default", FIRST)]),
    (
        r#"{"configs":{"a.test":{"auth":{"username":"u"}}},"mirrors":{"*":{}}}"#,
        &[("_default", FIRST), ("a.test", DIGESTS)],
    ),
];

/// The directories with their first endpoints; `None` for a directory with settings only.
fn directories(text: &str) -> Vec<(String, String)> {
    let configured = yaml::configured(text).unwrap().into_iter();
    let mut names: Vec<_> = configured.chain(yaml::registries(text).unwrap()).collect();
    names.sort();
    names.dedup();
    let is_configured = |name: &String| yaml::configured(text).unwrap().contains(name);
    let directories = names.into_iter().filter_map(|name| {
        let endpoint = yaml::endpoints(text, &name).unwrap().into_iter().next();
        let endpoint = endpoint.or_else(|| is_configured(&name).then(String::new))?;
        let directory = if name == "*" {
            "_default".to_owned()
        } else {
            name
        };
        Some((directory, endpoint))
    });
    directories.collect()
}

#[tokio::test]
async fn every_registry_uses_the_mirror_or_its_existing_endpoints() {
    for (text, expected) in SAMPLES {
        // k3s has started, and shares no images.
        let hosts = "/var/lib/rancher/k3s/agent/etc/containerd/certs.d/a.test/hosts.toml";
        let sandbox = Sandbox::new(&[("/usr/local/bin/k3s", ""), (FILE, text), (hosts, "")]);
        let before = sandbox.snapshot();
        sandbox.set_up(&options(&[])).await.unwrap();
        let edited = sandbox.read(FILE);
        let built_in = KNOWN.map(|(name, _)| (name, FIRST));
        let expected = expected.iter().chain(&built_in);
        let expected = expected.map(|(name, first)| ((*name).to_owned(), (*first).to_owned()));
        assert_eq!(
            BTreeMap::from_iter(directories(&edited)),
            BTreeMap::from_iter(expected),
            "{edited}"
        );
        assert!(crate::runtimes::k3s::bypassing(&edited, "127.0.0.1:7420").is_empty());
        sandbox.tear_down().unwrap();
        assert_eq!(sandbox.snapshot(), before, "{text}");
    }
}

#[tokio::test]
async fn registries_with_settings_are_named_and_the_others_are_not() {
    let text = "configs:\n  a.test:\n    auth: {username: u}\n";
    let sandbox = Sandbox::new(&[("/usr/local/bin/k3s", ""), (FILE, text)]);
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    assert!(report.contains("one of its own: a.test"), "{report}");
    // An earlier version relied on the entry for all registries.
    let text = format!(
        "{text}  b.test:\n    auth: {{username: u}}\nmirrors:\n  b.test: {{endpoint: [https://c.test]}}\n"
    );
    let earlier = yaml::add(&text, &yaml::only(MIRROR, &["*"]), MIRROR, None).unwrap();
    assert_eq!(
        crate::runtimes::k3s::bypassing(&earlier, "127.0.0.1:7420"),
        ["a.test"]
    );
}

#[tokio::test]
async fn host_with_incompatible_settings_is_not_changed() {
    for (path, text, why) in [
        (
            "/etc/rancher/k3s/config.yaml",
            "disable-default-registry-endpoint: true\n",
            "while the mirror is down",
        ),
        (
            "/etc/rancher/k3s/config.yaml.d/a.yaml",
            "private-registry: /srv/registries.yaml\n",
            "another file",
        ),
        (
            "/etc/systemd/system/k3s-agent.service",
            "ExecStart=/usr/local/bin/k3s \\\n    agent \\\n\t'--disable-default-registry-endpoint' \\\n",
            "k3s-agent.service",
        ),
        (
            FILE,
            "configs:\n  \"*\":\n    tls: {ca_file: /a}\n",
            "for every registry",
        ),
    ] {
        let sandbox = Sandbox::new(&[("/usr/local/bin/k3s", ""), (FILE, "")]);
        // An earlier version did not check this.
        sandbox.set_up(&options(&[])).await.unwrap();
        assert!(sandbox.read(FILE).contains(MIRROR));
        sandbox.write(path, text);
        let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
        assert!(report.contains(why), "{report}");
        assert!(!sandbox.read(FILE).contains(MIRROR), "{text}");
    }
}

#[tokio::test]
async fn a_flag_that_is_off_or_longer_changes_nothing() {
    let unit = "ExecStart=/usr/local/bin/k3s server --disable-default-registry-endpoint=false --docker-x\n";
    let config = "disable-default-registry-endpoint: false\n";
    let sandbox = Sandbox::new(&[
        ("/etc/systemd/system/k3s.service", unit),
        ("/etc/rancher/k3s/config.yaml", config),
    ]);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(sandbox.read(FILE).contains(MIRROR));
}

#[tokio::test]
async fn no_registry_is_shared_with_other_nodes_that_was_not() {
    let of_agent = "/var/lib/rancher/k3s/agent/etc/containerd/certs.d/127.0.0.1:6443/hosts.toml";
    let configs = "configs:\n  a.test:\n    auth: {username: u}\n";
    for (path, text) in [
        (
            of_agent,
            "ca = [\"/var/lib/rancher/k3s/agent/server-ca.crt\"]\n",
        ),
        ("/etc/rancher/k3s/config.yaml", "embedded-registry: true\n"),
        (
            "/etc/rancher/k3s/config.yaml",
            "server: https://not-started.test:6443\n",
        ),
    ] {
        for (mirrors, asked) in [
            ("mirrors:\n  ghcr.io:\n", &["ghcr.io"][..]),
            ("mirrors:\n  \"*\":\n", &["*", "a.test", "ghcr.io"]),
        ] {
            let registries = format!("{mirrors}{configs}");
            let sandbox = Sandbox::new(&[(path, text), (FILE, &registries)]);
            let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
            let edited = sandbox.read(FILE);
            let mut names = yaml::registries(&edited).unwrap();
            names.retain(|it| {
                it == "ghcr.io" || !asked.contains(&"*") || KNOWN.iter().all(|(name, _)| name != it)
            });
            names.sort();
            assert_eq!(names, asked, "{edited}");
            for name in names {
                let expected = match name.as_str() {
                    "*" => &[FIRST][..],
                    "ghcr.io" => &[FIRST, "https://ghcr.io", MIRROR],
                    _ => &[DIGESTS],
                };
                assert_eq!(
                    yaml::endpoints(&edited, &name).unwrap(),
                    expected,
                    "{edited}"
                );
            }
            let is_reported = report.contains("shares the images");
            assert_eq!(is_reported, !asked.contains(&"*"), "{report}");
        }
    }
}

#[tokio::test]
async fn an_agent_with_another_data_directory_shares_no_more_images() {
    let hosts = (
        "/data/agent/etc/containerd/certs.d/a.test/hosts.toml",
        "ca = ['/data/agent/server-ca.crt']",
    );
    let registries = (
        FILE,
        "mirrors:\n  a.test:\n    endpoint: [https://b.test]\n",
    );
    for settings in [
        ("/etc/rancher/k3s/config.yaml", "data-dir: /data\n"),
        (
            "/etc/systemd/system/k3s-agent.service",
            "ExecStart=k3s agent \\\n\t'--data-dir' \\\n\t'/data' \\\n",
        ),
    ] {
        let sandbox = Sandbox::new(&[hosts, registries, settings]);
        let report = sandbox.set_up(&options(&[])).await;
        assert_eq!(sandbox.read(FILE), registries.1, "{report:?}");
    }
}

#[tokio::test]
async fn rewritten_names_and_credentials_are_reported() {
    let registries = "mirrors:\n  docker.io:\n    endpoint: [https://a.test]\n    rewrite: { '^(.*)': 'hub/$1' }\n\
                      configs:\n  b.test:\n    auth: { username: u, password: p }\n";
    let sandbox = Sandbox::new(&[(FILE, registries)]);
    let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
    let report = report.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        report.contains("`rewrite`") && !report.contains("add it to their endpoints"),
        "{report}"
    );
    assert!(
        report.contains("private images of b.test bypass"),
        "{report}"
    );
}

#[tokio::test]
async fn no_entry_hides_an_operators_endpoints_for_every_registry() {
    let text = format!("mirrors:\n  \"*\":\n    endpoint: [{FIRST}, https://cache.test]\n");
    let sandbox = Sandbox::new(&[(FILE, &text)]);
    sandbox.set_up(&options(&[])).await.unwrap();
    assert_eq!(sandbox.read(FILE), text);
}
