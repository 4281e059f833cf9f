use std::fs;

use tempfile::TempDir;

use super::*;
use crate::journal::{JournalDirectory, SetupJournal};
use crate::tests::{SECURED, ca};

const MIRROR: &str = "http://127.0.0.1:7420";
const HUB_FILE: &str = "/etc/docker/certs.d/docker.io/hosts.toml";
const CONTAINERDS: &str = "{\"features\": {\"containerd-snapshotter\": true}}";

/// A host with these files. Its settings determine the image store.
fn host(files: &[(&str, &str)]) -> (TempDir, HostRoot) {
    let root = tempfile::tempdir().unwrap();
    let host = HostRoot::new(root.path().to_owned());
    for (path, text) in files {
        let place = host.resolve(Path::new(path));
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        fs::write(place, text).unwrap();
    }
    (root, host)
}

fn options(registries: &[&str]) -> SetupOptions {
    SetupOptions {
        mirror: MIRROR.to_owned(),
        ca: None,
        registries: registries
            .iter()
            .map(|name| name.parse().unwrap())
            .collect(),
        wants_plain_http: true,
        runtime_content: true,
        ..SetupOptions::default()
    }
}

fn planned(host: &HostRoot, version: &str, options: &SetupOptions) -> RuntimePlan {
    let view = HostView {
        host,
        records: &JournalDirectory::open_read_only(host, Path::new("/var/lib/darner-setup")),
        journal: &SetupJournal::default(),
    };
    targets(view, options, ProgramVersion::find(version).as_ref()).unwrap()
}

fn has(targets: &RuntimePlan, path: &str) -> bool {
    targets
        .files
        .iter()
        .any(|target| target.path == Path::new(path))
}

fn text(targets: &RuntimePlan, path: &str) -> String {
    let mut files = targets.files.iter();
    match files.find(|target| target.path == Path::new(path)) {
        Some(TargetFile {
            edit: Edit::Own(text),
            ..
        }) => text.clone(),
        other => panic!("{path}: {other:?}"),
    }
}

#[test]
fn each_image_store_gets_its_own_note_on_private_images() {
    let own_store = CONTAINERDS.replace("true", "false");
    for (version, settings, is_containerds) in [
        ("28.5.2", "{}", false),
        ("28.5.2", CONTAINERDS, true),
        ("29.6.0", "{}", true),
        ("29.6.0", own_store.as_str(), false),
    ] {
        let (_root, host) = host(&[(FILE, settings)]);
        let notes = planned(&host, version, &options(&[])).notes;
        assert_eq!(
            [PRIVATE_IMAGES, PRIVATE_IMAGES_OF_CLASSIC_STORE]
                .map(|note| notes.iter().any(|it| it == note)),
            [is_containerds, !is_containerds],
            "{version} {settings}"
        );
    }
}

#[test]
fn docker_hub_has_a_host_file_and_the_key_stands_where_it_is_needed() {
    for (version, settings, others, key) in [
        ("20.10.24", "{}", false, true),
        ("27.5.1", CONTAINERDS, false, true),
        ("28.5.2", "{}", true, true),
        ("28.5.2", CONTAINERDS, true, false),
        ("29.1.0", "", true, true),
        ("unknown", CONTAINERDS, true, true),
    ] {
        let (_root, host) = host(&[(FILE, settings)]);
        let targets = planned(&host, version, &options(&["a.example"]));
        assert!(text(&targets, HUB_FILE).contains(MIRROR), "{version}");
        for name in ["ghcr.io", "a.example"] {
            let path = format!("/etc/docker/certs.d/{name}/hosts.toml");
            assert_eq!(has(&targets, &path), others, "{version} {settings}");
        }
        assert_eq!(has(&targets, FILE), key, "{version} {settings}");
    }
}

#[test]
fn registries_that_may_speak_plain_http_have_no_host_file() {
    let requested = ["a.example:5000", "b.example"];
    for (insecure, hidden) in [
        ("\"a.example:5000\"", &requested[..1]),
        ("\"http://a.example:5000\"", &requested[..1]),
        ("\"10.0.0.0/8\"", &requested[..]),
        ("\"c.example\"", &[]),
    ] {
        let settings = format!("{{\"insecure-registries\": [{insecure}]}}");
        let (_root, host) = host(&[(FILE, &settings)]);
        let targets = planned(&host, "28.5.2", &options(&requested));
        assert_eq!(targets.not_mirrored, hidden, "{insecure}");
        assert!(has(&targets, HUB_FILE) && has(&targets, FILE), "{insecure}");
    }
    // With the mirror, Docker Hub's certificate is not checked, which is acceptable only if it was
    // not before.
    for insecure in ["0.0.0.0/0", "registry-1.docker.io"] {
        let settings = format!("{{\"insecure-registries\": [\"{insecure}\"]}}");
        let (_root, host) = host(&[(FILE, &settings)]);
        let targets = planned(&host, "28.5.2", &options(&[]));
        assert!(
            !has(&targets, HUB_FILE) && !has(&targets, FILE),
            "{insecure}"
        );
        assert!(has(&planned(&host, "27.5.1", &options(&[])), FILE));
    }
}

#[test]
fn host_file_keeps_dockers_previous_mirrors_and_certificates() {
    let settings = "{\"insecure-registries\": [\"b.example\"], \"registry-mirrors\": \
        [\"https://a.example/hub/\", \"https://b.example\", \"http://127.0.0.1:7420/\"]}";
    let (_root, host) = host(&[
        (FILE, settings),
        ("/etc/docker/certs.d/docker.io/ca.crt", ""),
        ("/etc/docker/certs.d/_default/a.cert", ""),
        ("/etc/docker/certs.d/_default/a.key", ""),
    ]);
    let first_only = text(&planned(&host, "28.5.2", &options(&[])), HUB_FILE);
    let order = [
        "docker.io/ca.crt",
        "7420/first\"",
        "a.example/hub\"",
        "b.example",
    ];
    assert!(
        order.map(|it| first_only.find(it).unwrap()).is_sorted()
            && first_only.matches("[host.").count() == 3,
        "{first_only}"
    );

    let held = SetupOptions {
        held_tags: true,
        ..options(&[])
    };
    let targets = planned(&host, "28.5.2", &held);
    let hub: toml::Table = text(&targets, HUB_FILE).parse().unwrap();
    let order = [
        "7420/first\"",
        "a.example/hub\"",
        "b.example",
        "registry-1.docker.io\"]",
        "7420\"",
    ];
    assert_eq!(hub["host"].as_table().unwrap().len(), order.len(), "{hub}");
    let places = order.map(|name| text(&targets, HUB_FILE).find(name).unwrap());
    assert!(places.is_sorted(), "{hub}");
    let itself = &hub["host"]["https://registry-1.docker.io"];
    let [a, b] = ["https://a.example/hub", "https://b.example"].map(|url| &hub["host"][url]);
    for table in [&hub["ca"], &a["ca"], &b["ca"], &itself["ca"]] {
        assert_eq!(
            table[0].as_str(),
            Some("/etc/docker/certs.d/docker.io/ca.crt")
        );
    }
    assert!(a.get("skip_verify").is_none(), "{hub}");
    assert_eq!(b["skip_verify"].as_bool(), Some(true));
    assert!(hub["host"][MIRROR].get("ca").is_none(), "{hub}");
    let ghcr: toml::Table = text(&targets, "/etc/docker/certs.d/ghcr.io/hosts.toml")
        .parse()
        .unwrap();
    assert_eq!(
        ghcr["client"][0][1].as_str(),
        Some("/etc/docker/certs.d/_default/a.key")
    );
    assert_eq!(ghcr["host"]["https://ghcr.io"]["client"], ghcr["client"]);
}

#[test]
fn a_foreign_host_file_is_left_unless_it_is_adopted() {
    let theirs = "[host.\"https://cache.example\"]\n";
    let empty = "server = \"https://registry-1.docker.io\"\n";
    let by_hand = format!("[host.\"{MIRROR}\"]\n");
    for (text, is_mirrored, key) in [
        (theirs, false, true),
        (empty, false, false),
        (&by_hand, true, true),
    ] {
        let (_root, host) = host(&[(FILE, "{}"), (HUB_FILE, text)]);
        let targets = planned(&host, "28.5.2", &options(&[]));
        assert!(!has(&targets, HUB_FILE), "{text}");
        assert_eq!(
            targets.mirrored.contains(&HUB.to_owned()),
            is_mirrored,
            "{text}"
        );
        assert_eq!(
            targets.not_mirrored.contains(&HUB.to_owned()),
            !is_mirrored,
            "{text}"
        );
        assert_eq!(has(&targets, FILE), key, "{text}");
    }
    let (_root, host) = host(&[(FILE, "{}"), (HUB_FILE, empty)]);
    let adopt = SetupOptions {
        adopt: crate::Adoption::All,
        ..options(&[])
    };
    let targets = planned(&host, "28.5.2", &adopt);
    assert!(targets.not_mirrored.is_empty() && has(&targets, HUB_FILE) && has(&targets, FILE));
    let (_root, cached) = self::host(&[(FILE, "{}"), (HUB_FILE, theirs)]);
    assert_eq!(planned(&cached, "28.5.2", &adopt).not_mirrored, [HUB]);
}

#[test]
fn detects_mirrors_that_disable_tls_checks_for_docker_hub() {
    let hosts = (HUB_FILE, "[host.\"http://127.0.0.1:7420\"]\n");
    for (mirror, version, file, trusts) in [
        (MIRROR, "28.5.2", None, true),
        ("https://127.0.0.1:7420", "29.1.0", None, true),
        (MIRROR, "unknown", None, true),
        (MIRROR, "27.5.1", None, false),
        (MIRROR, "28.5.2", Some(hosts), false),
        (MIRROR, "28.5.2", Some((HUB_FILE, "")), true),
        ("http://10.0.0.1:7420", "28.5.2", None, false),
    ] {
        let settings = format!("\u{feff}{{\"registry-mirrors\": [\"{mirror}\"]}}");
        let mut files = vec![(FILE, settings.as_str())];
        files.extend(file);
        let (_root, host) = host(&files);
        let found = trusts_any_hub(&host, ProgramVersion::find(version).as_ref());
        assert_eq!(found, trusts, "{mirror} {version} {file:?}");
    }
}

#[test]
fn only_versions_that_accept_a_path_get_the_first_entry_in_registry_mirrors() {
    let (_root, host) = host(&[(FILE, "{}")]);
    for (version, held_tags, entries) in [
        ("24.0.7", true, DockerEntries::Plain),
        ("unknown", false, DockerEntries::Plain),
        ("25.0.0", false, DockerEntries::First),
        ("25.0.0", true, DockerEntries::Both),
    ] {
        let options = SetupOptions {
            held_tags,
            ..options(&[])
        };
        let targets = planned(&host, version, &options);
        let edit = &targets.files.last().unwrap().edit;
        assert_eq!(
            edit,
            &Edit::DaemonJson(entries, MIRROR.to_owned()),
            "{version}"
        );
        let has_note = targets.notes.iter().any(|it| it == ONLY_PLAIN_ADDRESS);
        assert_eq!(has_note, entries == DockerEntries::Plain, "{version}");
    }
}

#[test]
fn the_classic_store_gets_the_mirror_only_where_it_verifies_it() {
    const OTHER_CA: &str = include_str!("../../../../../cli/tests/cli/doctor/nobody.pem");
    let proxy = |no_proxy| {
        format!(r#"{{"proxies": {{"https-proxy": "http://p:1", "no-proxy": "{no_proxy}"}}}}"#)
    };
    let (proxied, exempt) = (proxy("127.0.0.1"), proxy("0.0.0.0"));
    let all_insecure = r#"{"insecure-registries": ["0.0.0.0/0"]}"#;
    let (local, remote) = ("https://0.0.0.0:7420", "https://10.0.0.1:7420");
    for (settings, mirror, authority, expected) in [
        ("{}", SECURED, Some(ca()), Ok(local)),
        (&exempt, SECURED, Some(ca()), Ok(local)),
        ("{}", remote, Some(OTHER_CA), Ok(remote)),
        ("{}", MIRROR, None, Err("no TLS")),
        ("{}", SECURED, Some(OTHER_CA), Err("registry-tls")),
        ("{}", "https://127.0.0.2:7420", Some(ca()), Err("loopback")),
        (
            all_insecure,
            SECURED,
            Some(ca()),
            Err("insecure-registries"),
        ),
        (&proxied, SECURED, Some(ca()), Err("NO_PROXY")),
    ] {
        let (_root, host) = host(&[(FILE, settings)]);
        let options = SetupOptions {
            ca: authority.map(str::to_owned),
            ..SetupOptions::new(mirror)
        };
        let targets = planned(&host, "26.1.5", &options);
        match expected {
            Ok(url) => {
                let edit = Edit::DaemonJson(DockerEntries::First, url.to_owned());
                assert_eq!(targets.files.last().unwrap().edit, edit);
                let copy = format!("/etc/docker/certs.d/{}/darner-ca.crt", host_of(url));
                assert!(has(&targets, &copy) && targets.warnings.is_empty(), "{url}");
            }
            Err(why) => {
                assert!(!has(&targets, FILE), "{settings} {mirror}");
                assert!(targets.warnings[0].contains(why), "{:?}", targets.warnings);
            }
        }
    }
}
