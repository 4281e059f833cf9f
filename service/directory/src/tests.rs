use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use darner_proto::id::Role;
use darner_proto::rules::{LimitRules, Login, Rules};
use darner_proto::wire;
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use proptest::prelude::*;

use super::*;

fn urls(urls: &[&str]) -> Vec<String> {
    urls.iter().map(|url| (*url).to_owned()).collect()
}

fn ids(directory: &Directory) -> Vec<String> {
    let known = directory.watch().borrow().clone();
    known
        .schedulers
        .iter()
        .map(|entry| entry.id.to_string())
        .collect()
}

fn host(id: &str, role: Role) -> Host {
    Host {
        id: id.parse().expect("valid"),
        address: "127.0.0.1:7422".into(),
        role,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        signing_key: Some(darner_proto::id::SigningKey([7; 32])),
        upload_slots: 16,
    }
}

fn configuration(version: u64, schedulers: &[&str], seeds: &[&str]) -> Configuration {
    let hosts = |ids: &[&str], role| ids.iter().map(|id| host(id, role)).collect();
    Configuration {
        version,
        schedulers: hosts(schedulers, Role::Scheduler),
        seeds: hosts(seeds, Role::Seed),
        trust: Arc::default(),
        rules: Arc::default(),
    }
}

fn rules() -> Rules {
    let rule = wire::UpstreamRule {
        registry: "registry.example".to_owned(),
        url: "https://registry.example".to_owned(),
        token_service: "https://auth.example".to_owned(),
        mirrors: vec!["https://near.example".to_owned()],
        ca: "-----BEGIN CERTIFICATE-----".to_owned(),
        tag_ttl_ms: Some(0),
        tag_stale_ms: None,
        keep_removed_ms: Some(7000),
        max_connections: 3,
        login: Some(Login {
            username: "ann".to_owned(),
            password: "canary".to_owned(),
        }),
        keep_private_on_node: false,
    };
    Rules {
        upstreams: vec![rule.try_into().expect("valid")],
        limits: LimitRules {
            upload: Some(7),
            ..LimitRules::default()
        },
        blocked: vec!["docker.io/evil/*".parse().expect("valid")],
    }
}

#[test]
fn nodes_with_the_same_list_agree_however_it_is_written() {
    let one = Directory::fixed(&urls(&["http://10.0.0.3:7422", "http://S.example:7422/"]));
    let other = Directory::fixed(&urls(&[
        "http://s.example:7422",
        "http://10.0.0.3:7422/",
        "http://10.0.0.3:7422",
    ]));
    assert_eq!(ids(&one), ids(&other));
    assert_eq!(ids(&one), ["10.0.0.3_7422", "s.example_7422"]);
}

#[test]
fn schedulers_at_different_addresses_have_different_ids() {
    let list = urls(&[
        "http://10.0.0.3:7422",
        "http://10.0.0.3:7423",
        "http://[fd00::1]:7422",
        "http://[fd00::2]:7422",
        "http://example",
    ]);
    assert_eq!(ids(&Directory::fixed(&list)).len(), list.len());
}

#[test]
fn a_fixed_list_stays_open() {
    let directory = Directory::fixed(&urls(&["http://10.0.0.3:7422"]));
    let known = directory.watch();
    assert!(!known.has_changed().expect("open"));
}

#[tokio::test]
async fn an_address_that_cannot_work_is_refused_at_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let managed = |url: &str| {
        let host = host("n", Role::Mirror);
        Directory::managed(
            url,
            host,
            dir.path(),
            &ProcessIdentity::insecure(&IdentityMetrics::default()),
            &ProcessShutdown::default(),
        )
        .err()
    };
    // The last one uses TLS, and this process plain text.
    for url in [
        "10.0.0.1:7423",
        "ftp://m",
        "http://",
        "unix:/m.sock",
        "https://m:1",
    ] {
        let refused = managed(url);
        assert!(
            matches!(refused, Some(DirectoryError::Address { .. })),
            "{url}: {refused:?}"
        );
    }
}

#[test]
fn the_stored_configuration_is_used_only_for_its_manager() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut known = configuration(9, &["s1", "s2"], &["seed"]);
    known.rules = Arc::new(rules());
    let (file, nothing) =
        StoredConfiguration::open(dir.path(), Role::Mirror, "http://m:1").expect("opened");
    assert_eq!(nothing, Configuration::default());
    file.write(&known).expect("written");
    let mode = fs::metadata(file.path())
        .expect("there")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);

    assert!(!file.lacks_logins());
    let (file, again) =
        StoredConfiguration::open(dir.path(), Role::Mirror, "http://m:1").expect("opened");
    assert!(file.lacks_logins());
    let text = fs::read_to_string(file.path()).expect("there");
    assert!(!text.contains("canary"), "passwords stay in memory");
    known.rules = Arc::new(rules().without_logins());
    assert_eq!(again, known);
    let (other, nothing) =
        StoredConfiguration::open(dir.path(), Role::Mirror, "http://other:1").expect("opened");
    assert_eq!(nothing, Configuration::default());
    assert!(!other.lacks_logins());
}

#[test]
fn a_file_of_an_older_version_is_read_and_written_back_whole() {
    let older = include_str!("membership-format-1.json");
    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("JSON");
    let manager = json(older)["manager"].as_str().expect("text").to_owned();
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("membership-mirror.json"), older).expect("written");
    let (file, known) =
        StoredConfiguration::open(dir.path(), Role::Mirror, &manager).expect("opened");
    assert_eq!((known.schedulers.len(), known.seeds.len()), (1, 1));
    let rule = &known.rules.upstreams[0];
    assert_eq!(rule.url, "https://registry.example");
    assert_eq!((rule.tag_ttl_ms, rule.max_connections), (Some(5000), 3));
    file.write(&known).expect("written");
    let written = fs::read_to_string(file.path()).expect("there");
    let mut expected = json(older);
    for rule in expected["rules"]["upstreams"]
        .as_array_mut()
        .expect("a list")
    {
        rule["keep_private_on_node"] = false.into();
        rule.as_object_mut()
            .expect("a rule")
            .remove("seeds_see_passwords");
    }
    assert_eq!(json(&written), expected);
}

#[tokio::test(start_paused = true)]
async fn a_start_waits_briefly_for_the_complete_configuration() {
    const URL: &str = "http://127.0.0.1:1";
    let plain = || configuration(9, &["s1"], &["seed"]);
    let with_logins = || Configuration {
        rules: Arc::new(rules()),
        ..plain()
    };
    for (on_disk, answered, waits) in [
        (Some(plain()), false, false),
        (Some(with_logins()), false, true),
        (Some(with_logins()), true, false),
        (None, false, true),
        (None, true, false),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        if let Some(known) = on_disk {
            let (file, _) = StoredConfiguration::open(dir.path(), Role::Seed, URL).expect("opened");
            file.write(&known).expect("written");
        }
        // No manager listens there.
        let directory = Directory::managed(
            URL,
            host("seed", Role::Seed),
            dir.path(),
            &ProcessIdentity::insecure(&IdentityMetrics::default()),
            &ProcessShutdown::default(),
        )
        .expect("managed");
        if answered {
            directory.published.send_replace(Arc::default());
        }
        let start = tokio::time::Instant::now();
        directory.wait_until_complete().await;
        assert_eq!(start.elapsed() >= FIRST_CONFIGURATION_TIMEOUT, waits);
    }
}

#[test]
fn a_damaged_file_is_ignored_and_a_later_format_is_left_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("membership-mirror.json");
    for damaged in ["", "{", "[]", "{\"format\":1}", "\u{0}\u{0}"] {
        fs::write(&path, damaged).expect("written");
        let (_, known) =
            StoredConfiguration::open(dir.path(), Role::Mirror, "http://m:1").expect("opened");
        assert_eq!(known, Configuration::default(), "{damaged:?}");
    }
    let later = "{\"format\":2,\"members\":\"elsewhere\"}";
    fs::write(&path, later).expect("written");
    let refused =
        StoredConfiguration::open(dir.path(), Role::Mirror, "http://m:1").expect_err("refused");
    assert!(matches!(
        refused,
        DirectoryError::NewerFormat { found: 2, .. }
    ));
    assert_eq!(fs::read_to_string(&path).expect("there"), later);
    let sources = darner_service_settings::config::Sources {
        flags: vec![
            darner_service_settings::config::Flag::named(
                "",
                "data_dir",
                dir.path().to_string_lossy(),
            ),
            darner_service_settings::config::Flag::set("node.id=mirror-1"),
            darner_service_settings::config::Flag::set("identity.insecure=true"),
        ],
        ..darner_service_settings::config::Sources::default()
    };
    let mut settings = darner_service_settings::config::load(
        darner_service_settings::config::ProcessCommand::Up,
        &sources,
    )
    .expect("loaded");
    Directory::check(&settings, Role::Mirror).expect("without a manager");
    settings.manager.address = Some("http://m:1".to_owned());
    Directory::check(&settings, Role::Seed).expect("nothing is kept");
    let refused = Directory::check(&settings, Role::Mirror).expect_err("refused");
    assert!(refused.to_string().contains("has format 2"), "{refused}");
}

#[test]
fn known_schedulers_stay_until_others_are_named() {
    let known = configuration(5, &["s1"], &["seed"]);
    let merged = successor(&known, configuration(6, &[], &[]), false).expect("newer");
    assert_eq!(merged.version, 6);
    assert_eq!(merged.schedulers, known.schedulers);
    assert!(merged.seeds.is_empty());
    let replaced = successor(&merged, configuration(7, &["s2"], &[]), false).expect("newer");
    assert_eq!(replaced.schedulers, [host("s2", Role::Scheduler)]);
}

#[test]
fn a_configuration_from_disk_is_completed_by_the_same_version() {
    let mut read = configuration(5, &["s1"], &["seed"]);
    read.rules = Arc::new(rules().without_logins());
    let mut whole = read.clone();
    whole.rules = Arc::new(rules());
    assert_eq!(successor(&read, whole.clone(), false), None);
    assert_eq!(successor(&read, whole.clone(), true), Some(whole));
    let older = configuration(4, &["s2"], &[]);
    assert_eq!(successor(&read, older, true), None);
}

proptest! {
    #[test]
    fn versions_only_grow_and_schedulers_are_never_lost(
        answers in proptest::collection::vec((0u64..20, 0usize..3), 1..40)
    ) {
        let names = ["s1", "s2", "s3"];
        let mut held = Configuration::default();
        for (version, count) in answers {
            let before = held.clone();
            if let Some(next) = successor(&held, configuration(version, &names[..count], &[]), false) {
                held = next;
                prop_assert!(held.version > before.version);
            }
            prop_assert!(held.version >= before.version);
            prop_assert!(before.schedulers.is_empty() || !held.schedulers.is_empty());
        }
    }
}
