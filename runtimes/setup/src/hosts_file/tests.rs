use std::os::unix::fs::{MetadataExt as _, symlink};
use std::time::Duration;

use super::*;
use crate::certs_dir::MOVED_CONFIGS;
use crate::runtimes::containerd::CONFIG;
use crate::tests::{MIRROR, Sandbox};

const CERTS: &str = "/etc/containerd/certs.d";
const EVERY: &str = "/etc/containerd/certs.d/_default/hosts.toml";
const GHCR: &str = "/etc/containerd/certs.d/ghcr.io/hosts.toml";
const CACHE: &str = "[host.\"https://cache.example\"]\n  ca = \"cache.pem\"\n";
/// No mirror answers there.
const STOPPED: &str = "http://127.0.0.1:1";

async fn no_upstreams(_: &SetupOptions) -> Vec<MirrorUpstream> {
    Vec::new()
}

/// As the chart runs the command.
fn command(node: &Sandbox, mirror: &str, adopt: bool) -> HostsFile {
    HostsFile {
        directory: CertsDirArgs {
            certs_dir: node.path(CERTS),
            node_certs_dir: Some(CERTS.into()),
            find_certs_dir: false,
            root: node.path("/"),
        },
        write_through: None,
        registry: Vec::new(),
        ca: None,
        copy_to: None,
        authorities: None,
        mirror: mirror.to_owned(),
        leave_foreign: false,
        adopt,
        adopt_plain: false,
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

fn names(texts: &[&str]) -> Vec<RegistryName> {
    texts.iter().map(|it| it.parse().unwrap()).collect()
}

/// The names in `certs.d`, which must have all built-in registries, without those.
fn beyond_built_in(node: &Sandbox) -> Vec<String> {
    let mut found = HostRoot::new(node.path("/")).list(Path::new(CERTS));
    let all = found.len();
    found.retain(|it| KNOWN.iter().all(|(name, _)| name != it));
    assert_eq!(all - found.len(), KNOWN.len());
    found
}

#[tokio::test]
async fn containerd_is_pointed_at_the_mirror_and_a_second_run_changes_nothing() {
    let node = node("", &[("/etc/docker/certs.d/_default/unread.crt", "")]);
    let before = node.snapshot();
    for mirror in [MIRROR, STOPPED] {
        let command = command(&node, mirror, false);
        assert!(
            command
                .run(&[], no_upstreams)
                .await
                .unwrap()
                .ends_with("hosts.toml: written")
        );
        let fields = "  capabilities = [\"pull\", \"resolve\"]\n  dial_timeout = \"10s\"\n";
        let tables = format!("[host.\"{mirror}/first\"]\n{fields}");
        assert_eq!(node.read(EVERY), format!("{HEADING}{tables}"));
        let root = "server = \"https://ghcr.io\"\ncapabilities = [\"push\"]\n";
        let rest = format!(
            "[host.\"https://ghcr.io\"]\n  dial_timeout = \"10s\"\n[host.\"{mirror}\"]\n{fields}"
        );
        assert_eq!(node.read(GHCR), format!("{HEADING}{root}{tables}{rest}"));
        assert_eq!(beyond_built_in(&node), ["_default"]);
        let written = fs::metadata(node.path(EVERY)).unwrap();
        assert_eq!(written.mode() & 0o777, 0o644);
        assert!(
            command
                .run(&[], no_upstreams)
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
async fn a_file_with_tls_is_never_without_its_authority() {
    const PEM: &str = include_str!("../../../../cli/tests/cli/doctor/nobody.pem");
    let node = node("", &[("/run/darner-ca/authority.pem", PEM)]);
    let before = node.snapshot();
    let with_ca = |path| HostsFile {
        ca: Some(node.path(path)),
        ..command(&node, MIRROR, false)
    };
    assert!(
        with_ca("/run/darner-ca/missing.pem")
            .run(&[], no_upstreams)
            .await
            .is_err()
    );
    assert_eq!(
        node.snapshot(),
        before,
        "plain HTTP until the mirror has a CA"
    );

    let command = with_ca("/run/darner-ca/authority.pem");
    command.run(&[], no_upstreams).await.unwrap();
    let text = node.read(GHCR);
    assert!(
        !text.contains("http://") && text.matches("ca = \"../darner-ca.crt\"").count() == 2,
        "{text}"
    );
    let copy = format!("{CERTS}/darner-ca.crt");
    fs::remove_file(node.path(&copy)).unwrap();
    command.run(&[], no_upstreams).await.unwrap();
    assert!(node.read(&copy).contains(PEM.trim()));
    let (hosts_file, copy) = (node.path(EVERY), node.path(&copy));
    let started = tokio::time::Instant::now();
    let reverting = tokio::task::spawn_blocking(move || command.revert());
    while copy.exists() && !reverting.is_finished() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!hosts_file.exists());
    assert!(
        started.elapsed() >= ca_file::REMOVAL_DELAY,
        "a pull that has just read hosts.toml finds no CA"
    );
    reverting.await.unwrap().unwrap();
    assert_eq!(node.snapshot(), before);
}

/// As the chart runs the command by default.
fn default_command(node: &Sandbox) -> HostsFile {
    let mut command = command(node, MIRROR, false);
    command.directory.node_certs_dir = None;
    command.directory.find_certs_dir = true;
    command.adopt_plain = true;
    command
}

#[tokio::test]
async fn by_default_only_a_file_of_its_registry_and_authority_is_adopted() {
    let plain = "server = \"https://ghcr.io\"\n";
    let table = "[host.\"https://ghcr.io\"]\n";
    for (text, is_adopted) in [
        (plain.to_owned(), true),
        (format!("{table}ca = \"company.crt\"\n"), true),
        (format!("{table}skip_verify = true\n"), false),
        (format!("{table}client = \"node.pem\"\n"), false),
        (table.replace("https", "http"), false),
        (
            format!("# File generated by k3s. DO NOT EDIT.\n{plain}"),
            false,
        ),
        (CACHE.to_owned(), false),
    ] {
        let node = node("", &[(GHCR, &text)]);
        let before = node.snapshot();
        default_command(&node).run(&[], no_upstreams).await.unwrap();
        assert_eq!(node.read(GHCR).contains(MIRROR), is_adopted, "{text}");
        default_command(&node).revert().unwrap();
        assert_eq!(node.snapshot(), before);
    }
}

#[tokio::test]
async fn the_directory_of_k3s_or_rke2_comes_before_that_of_another_containerd() {
    for config in MOVED_CONFIGS {
        let node = node("", &[(config, "version = 3\n")]);
        default_command(&node).run(&[], no_upstreams).await.unwrap();
        let file = config.replace("config.toml", "certs.d/_default/hosts.toml");
        assert!(node.read(&file).contains(MIRROR));
        assert!(!node.path(EVERY).exists());
    }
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
        .run(&[], no_upstreams)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains(&format!("[host.\"{STOPPED}/first\"]")),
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
        let output = command.run(&[], no_upstreams).await.unwrap();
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
        command.run(&[], no_upstreams).await,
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
            .run(&[], no_upstreams)
            .await
            .unwrap();
        let text = node.read(GHCR);
        assert!(
            text.find(mirror).unwrap() < text.find("a.pem").unwrap(),
            "{text}"
        );
        assert_eq!(text.matches("127.0.0.1").count(), 2, "{text}");
    }
    let command = command(&node, STOPPED, true);
    let adopted = node.read(GHCR);
    command.revert().unwrap();
    assert_eq!(node.snapshot(), before);
    node.write(GHCR, &adopted.replace("ghcr.io", "cache.example"));
    command.run(&[], no_upstreams).await.unwrap();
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
                .run(&[], no_upstreams)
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
    command.run(&[], no_upstreams).await.unwrap();
    assert!(!node.read(GHCR).contains("cache") && !node.read(EVERY).contains("ca.crt"));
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
            .run(&[], no_upstreams)
            .await
            .unwrap();
        assert!(output.contains(&format!("would hide {second}")), "{output}");
        assert_eq!(node.snapshot(), before);
    }
}

#[tokio::test]
async fn the_mirror_resolves_no_tags_where_containerd_has_a_login_that_may_change_them() {
    let table = "[plugins.'io.containerd.grpc.v1.cri'.registry";
    let logins = [
        "nexus.test:8443",
        "own.test",
        "same.test",
        "registry-1.docker.io",
        "ghcr.io",
    ];
    let logins = logins.map(|host| format!("{table}.configs.'{host}'.auth]\nusername = 'u'\n"));
    let older = format!("{table}.auths.'https://older.test']\nusername = 'u'\n");
    let file = |registry| format!("{CERTS}/{registry}/hosts.toml");
    let node = node("", &[(&file("own.test"), "[host.'own.test']\n")]);
    let without = node.read(CONFIG);
    // As the init container copies it.
    let copy = containerd::redacted_config(&format!("{without}{}{older}", logins.concat()));
    node.write(CONFIG, &copy.unwrap());
    let upstreams = async |_: &SetupOptions| {
        vec![MirrorUpstream {
            name: "same.test".to_owned(),
            endpoints: Vec::new(),
            is_same_for_all: true,
        }]
    };
    let command = default_command(&node);
    for _ in 0..2 {
        command
            .run(&names(&["older.test"]), upstreams)
            .await
            .unwrap();
        let registries = ["_default", "nexus.test:8443", "older.test", "own.test"];
        assert_eq!(beyond_built_in(&node), registries);
        for registry in &registries[1..] {
            let text = node.read(&file(registry));
            assert!(
                text.contains("/digests") && text.matches(MIRROR).count() == 1,
                "{text}"
            );
        }
    }
    node.write(CONFIG, &without);
    command.run(&[], upstreams).await.unwrap();
    assert!(!node.path(&file("older.test")).exists());
    assert!(node.read(&file("own.test")).contains("/first"));
}

#[tokio::test]
async fn no_directory_is_added_beside_a_default_one_that_darner_leaves_alone() {
    for theirs in [CACHE, &hosts::table(MIRROR, &HostFields::default())] {
        let node = node("", &[(EVERY, theirs)]);
        let login = "[plugins.'io.containerd.grpc.v1.cri'.registry.configs.'nexus.test'.auth]";
        node.write(CONFIG, &(node.read(CONFIG) + login));
        let before = node.snapshot();
        let failing = names(&["failing.test"]);
        default_command(&node)
            .run(&failing, no_upstreams)
            .await
            .unwrap();
        assert_eq!(node.snapshot(), before);
    }
}

#[tokio::test]
async fn an_unnamed_registry_has_a_directory_only_while_it_fails() {
    let node = node("", &[]);
    let before = node.snapshot();
    let command = HostsFile {
        registry: names(&["named.test"]),
        ..default_command(&node)
    };
    let failing = names(&["failing.test:5000", "ghcr.io", "named.test"]);
    let output = command.run(&failing, no_upstreams).await.unwrap();
    assert!(
        output.ends_with("written\nhas its own directory while it fails: failing.test:5000"),
        "{output}"
    );
    assert_eq!(
        beyond_built_in(&node),
        ["_default", "failing.test:5000", "named.test"]
    );
    assert_eq!(
        node.read(&format!("{CERTS}/failing.test:5000/hosts.toml")),
        node.read(GHCR).replace("ghcr.io", "failing.test:5000")
    );
    assert!(
        command
            .earlier_failing()
            .contains(&"failing.test:5000".to_owned())
    );

    command.run(&[], no_upstreams).await.unwrap();
    assert_eq!(beyond_built_in(&node), ["_default", "named.test"]);
    command.run(&failing, no_upstreams).await.unwrap();
    node.write(
        &format!("{CERTS}/_directory.darner-new/hosts.toml.darner-new"),
        "",
    );
    command.revert().unwrap();
    assert_eq!(node.snapshot(), before);
}

#[tokio::test]
async fn what_has_a_failing_registrys_name_stays_as_it_is() {
    let of_host = format!("{OURS}`\n[host.'{MIRROR}']\n");
    let node = node("", &[]);
    for (name, text) in [
        ("own.test/hosts.toml", CACHE),
        ("host.test/hosts.toml", of_host.as_str()),
        ("file.test", ""),
    ] {
        node.write(&format!("{CERTS}/{name}"), text);
    }
    for name in ["empty.test", "port.test_5000_", "quay.io"] {
        fs::create_dir(node.path(CERTS).join(name)).unwrap();
    }
    symlink(node.path("/nowhere"), node.path(CERTS).join("link.test")).unwrap();
    let command = HostsFile {
        registry: names(&["empty.test"]),
        ..default_command(&node)
    };
    command.run(&[], no_upstreams).await.unwrap();
    for name in ["empty.test", "quay.io"] {
        assert!(!node.path(CERTS).join(name).join(HOSTS_FILE).exists());
    }
    let before = node.snapshot();
    let failing = names(&[
        "own.test",
        "host.test",
        "file.test",
        "empty.test",
        "port.test:5000",
        "link.test",
        CA_FILE,
    ]);
    command.run(&failing, no_upstreams).await.unwrap();
    assert_eq!(node.snapshot(), before);
}

#[tokio::test]
async fn later_certificates_are_carried_into_the_directories() {
    const PEM: &str = include_str!("../../../../cli/tests/cli/doctor/nobody.pem");
    let node = node("", &[]);
    let command = HostsFile {
        leave_foreign: true,
        authorities: Some(node.path("/authorities.json")),
        ..command(&node, MIRROR, false)
    };
    let table = async || {
        command.run(&[], no_upstreams).await.unwrap();
        let file: toml::Table = node.read(GHCR).parse().unwrap();
        let table = &file["host"]["https://ghcr.io"];
        ["ca", "client"].map(|key| {
            assert_eq!(table.get(key), file.get(key), "pushes need it too");
            table.get(key).map(ToString::to_string).unwrap_or_default()
        })
    };
    assert_eq!(table().await, ["", ""]);
    node.write(&format!("{CERTS}/_default/all.crt"), "");
    assert_eq!(table().await, [r#"["../_default/all.crt"]"#, ""]);

    // Without darner, a directory with these files would hide `_default`.
    for (name, text) in [("ca.crt", PEM), ("me.cert", ""), ("me.key", "")] {
        node.write(&format!("{CERTS}/ghcr.io/{name}"), text);
    }
    assert_eq!(
        table().await,
        [r#"["ca.crt"]"#, r#"[["me.cert", "me.key"]]"#]
    );
    assert!(node.read("/authorities.json").contains("BEGIN CERTIFICATE"));
    command.revert().unwrap();
    let left = HostRoot::new(node.path("/")).list(&Path::new(CERTS).join("ghcr.io"));
    assert_eq!(left, ["ca.crt", "me.cert", "me.key"]);
}

#[tokio::test]
async fn the_directories_follow_an_adopted_default_until_it_names_other_hosts() {
    let node = node("", &[(EVERY, "[host]\n")]);
    let command = command(&node, MIRROR, true);
    command.run(&[], no_upstreams).await.unwrap();
    node.write(EVERY, &format!("skip_verify = true\n{}", node.read(EVERY)));
    command.run(&[], no_upstreams).await.unwrap();
    let file: toml::Table = node.read(GHCR).parse().unwrap();
    assert_eq!(
        file["host"]["https://ghcr.io"]["skip_verify"].as_bool(),
        Some(true)
    );
    assert!(file["host"][MIRROR].get("skip_verify").is_none(), "{file}");

    node.write(EVERY, CACHE);
    command.run(&[], no_upstreams).await.unwrap();
    assert_eq!(
        HostRoot::new(node.path("/")).list(Path::new(CERTS)),
        ["_default"]
    );
}

#[tokio::test]
async fn an_operators_file_replaces_that_of_a_built_in_registry() {
    let node = node("", &[]);
    let command = default_command(&node);
    command.run(&[], no_upstreams).await.unwrap();
    node.write(GHCR, CACHE);
    command.run(&[], no_upstreams).await.unwrap();
    assert_eq!(node.read(GHCR), CACHE);
    command.revert().unwrap();
    assert_eq!(node.read(GHCR), CACHE);
}

#[tokio::test]
async fn a_file_with_the_redirect_is_rewritten() {
    let tables =
        ["/redirect", ""].map(|it| hosts::table(&format!("{MIRROR}{it}"), &HostFields::default()));
    let added = hosts::AddedTables {
        before: tables.concat(),
        ..hosts::AddedTables::default()
    };
    let adopted = hosts::adopt("", MIRROR, &added).unwrap();
    for text in [HEADING.to_owned() + &added.before, adopted] {
        let node = node("", &[(EVERY, &text)]);
        default_command(&node).run(&[], no_upstreams).await.unwrap();
        let written = node.read(EVERY);
        assert!(
            written.contains(FIRST) && written.matches(MIRROR).count() == 1,
            "{written}"
        );
        assert_eq!(beyond_built_in(&node), ["_default"]);
    }
}

#[tokio::test]
async fn no_file_goes_on_naming_a_damaged_copy_of_the_ca() {
    const COPY: &str = "/etc/containerd/certs.d/darner-ca.crt";
    let node = node("", &[("/authority.pem", crate::tests::ca())]);
    let command = HostsFile {
        ca: Some(node.path("/authority.pem")),
        ..command(&node, MIRROR, false)
    };
    for _ in 0..2 {
        command.run(&[], no_upstreams).await.unwrap();
        assert!(node.read(COPY).ends_with(crate::tests::ca()));
        node.write(COPY, "");
    }
    fs::remove_file(node.path("/authority.pem")).unwrap();
    command.run(&[], no_upstreams).await.unwrap_err();
    assert!(!node.path(EVERY).exists() && !node.path(GHCR).exists());
}
