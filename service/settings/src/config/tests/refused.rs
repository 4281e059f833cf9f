//! Settings that are refused, and the error messages.

use super::*;

#[test]
fn all_faults_come_at_once_with_their_lines() {
    let faults = given(
        r#"data_dir = 7
[registry]
listen = "localhost:7420"
lisen = "127.0.0.1:1"
[[upstream]]
name = "docker.io"
[[upstream]]
name = "docker.io"
url = "ftp://x"
ca_file = "/nowhere/ca.pem"
tag_ttl = "soon"
[store]
capacity = "much"
[colour]
red = true
[manager]
address = "https://10.0.0.2:7423/x"
"#,
    )
    .variable("DARNER_ADMIN__LISTEN", "here")
    .set("pieces.upload_slots=0")
    .set("store.scrub_share=101")
    .faults(ProcessCommand::Up);
    let expected = [
        "darner.toml:1: data_dir: is an integer, not a string",
        "darner.toml:3: [registry] listen: \"localhost:7420\" is not an IP address and port",
        "darner.toml:4: [registry] lisen: no such setting; did you mean [registry] listen?",
        "darner.toml:7: [[upstream]] name: docker.io is listed before already",
        "darner.toml:9: [[upstream]] url: is not a URL",
        "darner.toml:10: [[upstream]] ca_file: /nowhere/ca.pem cannot be read: No such file",
        "darner.toml:11: [[upstream]] tag_ttl: \"soon\" is not a span of time",
        "darner.toml:13: [store] capacity: \"much\" is not a size",
        "darner.toml:14: colour: no such setting",
        "darner.toml:17: [manager] address: has a path",
        "DARNER_ADMIN__LISTEN: \"here\" is not an IP address and port",
        "--set pieces.upload_slots: 0 is not a whole number from 1 to 1024",
        "--set store.scrub_share: 101 is not a whole number from 1 to 100",
    ];
    assert_eq!(faults.len(), expected.len(), "{faults:#?}");
    for (fault, expected) in faults.iter().zip(expected) {
        assert!(fault.starts_with(expected), "{fault} is not {expected}");
    }
}

#[test]
fn invalid_toml_is_reported_by_line_and_does_not_hide_other_faults() {
    let faults = given("data_dir = \n[node]\nid = \"a b\"\nid = \"c\"\n[registry\n[store]\n")
        .faults(ProcessCommand::Manager);
    let starts = [
        "darner.toml:1: is not TOML",
        "darner.toml:3: [node] id: \"a b\"",
        "darner.toml:4: is not TOML: duplicate key",
        "darner.toml:5: is not TOML",
    ];
    assert_eq!(faults.len(), starts.len(), "{faults:#?}");
    for (fault, start) in faults.iter().zip(starts) {
        assert!(fault.starts_with(start), "{fault} is not {start}");
    }
}

#[test]
fn a_missing_file_is_reported() {
    let mut given = given("");
    given.sources.file = Some(given.directory.path().join("other.toml"));
    given.refused(
        ProcessCommand::Mirror,
        "other.toml: ",
        "cannot be read: No such file",
    );
}

#[test]
fn mistyped_variables_and_flags_are_found_and_unrelated_ones_ignored() {
    let given_up = || given("");
    given_up()
        .variable("DARNER_REGISTRY_LISTEN", "127.0.0.1:1")
        .refused(
            ProcessCommand::Up,
            "DARNER_REGISTRY_LISTEN: ",
            "did you mean DARNER_REGISTRY__LISTEN?",
        );
    given_up().variable("DARNER_STORE__CAPACTY", "1").refused(
        ProcessCommand::Up,
        "DARNER_STORE__CAPACTY: ",
        "did you mean DARNER_STORE__CAPACITY?",
    );
    given_up().set("registry.capacity=1").refused(
        ProcessCommand::Up,
        "--set registry.capacity: ",
        "did you mean store.capacity?",
    );
    given_up().set("registry.listen").refused(
        ProcessCommand::Up,
        "--set registry.listen: ",
        "has no value",
    );
    given_up().set("registry..listen=1").refused(
        ProcessCommand::Up,
        "--set registry..listen: ",
        "names no setting",
    );
    // Kubernetes sets these next to a service called darner-manager.
    given_up()
        .variable("DARNER_MANAGER_SERVICE_HOST", "10.0.0.1")
        .variable("DARNER_MANAGER_PORT", "tcp://10.0.0.1:7423")
        .variable("DARNER_MANAGER_PORT_7423_TCP_ADDR", "10.0.0.1")
        .variable("DARNER_PORT", "tcp://10.0.0.1:7423")
        .load(ProcessCommand::Up);
}

#[test]
fn a_member_needs_a_certificate_source() {
    let file = "[pieces]\nadvertise = \"10.0.0.5:7421\"\n";
    for (command, role) in [
        (ProcessCommand::Scheduler, Role::Scheduler),
        (ProcessCommand::Mirror, Role::Mirror),
    ] {
        given(file).refused(
            command,
            "darner.toml: ",
            "[identity] certificate: has nowhere to come from",
        );
        given(file).set(INSECURE).load(command);
        given(&format!("{file}[identity]\ntoken_file = \"token\"\n"))
            .with_file("token", &token(role))
            .set("manager.address=https://10.0.0.2:7423")
            .set("scheduler.advertise=10.0.0.3:7422")
            .load(command);
        for key in ["certificate", "key", "ca"] {
            let mut given = given(file);
            for other in ["certificate", "key", "ca"] {
                if other != key {
                    given = given.set(&format!("identity.{other}=there.pem"));
                }
            }
            let faults = given.faults(command);
            assert_eq!(faults.len(), 1, "{faults:#?}");
            assert!(faults[0].contains("go together"), "{faults:#?}");
            given
                .set(&format!("identity.{key}=there.pem"))
                .load(command);
        }
    }
    given("").load(ProcessCommand::Manager);
    let given = given("[identity]\ninsecure = \"yes\"\n");
    given.refused(
        ProcessCommand::Manager,
        "darner.toml:2: ",
        "is a string, not true or false",
    );
}

#[test]
fn url_schemes_must_match_the_insecure_setting() {
    let manager = "manager.address=https://m:1";
    let joining = |role| {
        let given = given("identity.token_file = \"token\"\n");
        given.with_file("token", &token(role))
    };
    joining(Role::Scheduler)
        .set("manager.address=http://m:1")
        .set("scheduler.advertise=s:1")
        .refused(
            ProcessCommand::Scheduler,
            "--set manager.address: ",
            "is http://",
        );
    given("")
        .set(INSECURE)
        .set(manager)
        .set("scheduler.advertise=s:1")
        .refused(
            ProcessCommand::Scheduler,
            "--set manager.address: ",
            "is https://",
        );
    joining(Role::Mirror)
        .set(manager)
        .set("pieces.advertise=n:1")
        .set("scheduler.addresses=http://s:1")
        .refused(
            ProcessCommand::Mirror,
            "--set scheduler.addresses: ",
            "is http://",
        );
}

#[test]
fn an_exposed_plain_text_api_requires_insecure() {
    let listen = "manager.api_listen=10.0.0.5:7000";
    for command in [ProcessCommand::Up, ProcessCommand::Manager] {
        given("").set(listen).refused(
            command,
            "--set manager.api_listen: ",
            "[identity] insecure = true",
        );
        given("").set(listen).set(INSECURE).load(command);
    }
    for key in ["pieces", "scheduler", "manager", "registry"] {
        let listen = format!("{key}.listen=10.0.0.5:7000");
        given("").set(&listen).load(ProcessCommand::Up);
    }
}

#[test]
fn up_issues_its_own_certificates() {
    let files = "[identity]\ncertificate = \"a\"\nkey = \"b\"\nca = \"c\"\n";
    given(files).refused(
        ProcessCommand::Up,
        "darner.toml:2: ",
        "issues certificates itself",
    );
}

#[test]
fn a_wildcard_listener_needs_an_advertised_address_or_a_manager() {
    given("").set(INSECURE).refused(
        ProcessCommand::Mirror,
        "darner.toml: ",
        "[pieces] advertise: must be set to host:port",
    );
    for command in [ProcessCommand::Mirror, ProcessCommand::Scheduler] {
        given("")
            .set(INSECURE)
            .set("manager.address=http://m:1")
            .load(command);
    }
    given("").set(INSECURE).load(ProcessCommand::Scheduler);
    for wrong in [
        "0.0.0.0:7421",
        "[::]:7421",
        "10.0.0.5:0",
        "10.0.0.5",
        "a b:1",
    ] {
        given("")
            .set(INSECURE)
            .set(&format!("pieces.advertise={wrong}"))
            .refused(ProcessCommand::Mirror, "--set pieces.advertise: ", "");
    }
}

#[test]
fn the_default_upstream_must_be_known() {
    let file = "[registry]\n\ndefault_upstream = \"r.example\"\n";
    given(file).refused(
        ProcessCommand::Up,
        "darner.toml:3: [registry] default_upstream: ",
        "not known",
    );
}

#[test]
fn invalid_upstreams_are_refused_with_the_reason() {
    let wrong = [
        ("url = \"https://x\"", 1, "[[upstream]] name: is missing"),
        ("name = \"r.example\"", 1, "[[upstream]] url: is missing"),
        (
            "name = \"r..example\"\nurl = \"https://x\"",
            2,
            "neither a host name nor an IP address",
        ),
        (
            "name = \"r\"\nurl = \"https://me:hunter2@x\"",
            3,
            "has a user or password in it",
        ),
        ("name = \"r\"\nurl = \"https://x/?a=b\"", 3, "has a query"),
        ("name = \"r\"\nurl = \"x.example\"", 3, "is not a URL"),
        (
            "name = \"docker.io\"\nusername = \"me\"",
            1,
            "password_file: is missing",
        ),
        (
            "name = \"docker.io\"\npassword_file = \"secret\"",
            1,
            "username: is missing",
        ),
        (
            "name = \"docker.io\"\nusername = \"me\"\npassword_file = \"empty\"",
            4,
            "is empty",
        ),
        (
            "name = \"docker.io\"\nusername = \"me\"\npassword_file = \"none\"",
            4,
            "cannot be read",
        ),
        (
            "name = \"docker.io\"\nca_file = \"secret\"",
            3,
            "has no certificate",
        ),
        (
            "name = \"docker.io\"\nmax_connections = 0",
            3,
            "is not a whole number",
        ),
        (
            "name = \"docker.io\"\ntag_ttl = 60",
            3,
            "\"60\" is not a span of time",
        ),
    ];
    for (text, line, message) in wrong {
        let given = given(&format!("[[upstream]]\n{text}\n"))
            .with_file("secret", "hunter2")
            .with_file("empty", "\n");
        let origin = format!("darner.toml:{line}: ");
        given.refused(ProcessCommand::Up, &origin, message);
        assert!(
            !given
                .faults(ProcessCommand::Up)
                .concat()
                .contains("hunter2")
        );
    }
    let (certificate, other_key) = (certificate().0, certificate().1);
    let pair =
        "[[upstream]]\nname = \"docker.io\"\nclient_cert_file = \"a\"\nclient_key_file = \"b\"\n";
    given(pair)
        .with_file("a", &certificate)
        .with_file("b", &other_key)
        .refused(ProcessCommand::Up, "darner.toml:4: ", "does not match");
    given("[upstream]\nname = \"r\"\n").refused(
        ProcessCommand::Up,
        "darner.toml:1: ",
        "two brackets",
    );
}

#[test]
fn invalid_registry_patterns_are_refused() {
    let wrong = [
        ("name = \"*.com\"", 2, "covers hosts of many organisations"),
        (
            "name = \"*.r.example\"\nurl = \"https://x\"",
            3,
            "at https:// and its own name",
        ),
        (
            "name = \"*.r.example\"\nmirrors = [\"https://x\"]",
            3,
            "could not be told apart",
        ),
        (
            "name = \"docker.io\"\nprivate = true",
            3,
            "is for names with *",
        ),
        (
            "name = \"*\"\ntoken_service = \"https://x\"",
            1,
            "any host that a client names",
        ),
        (
            "name = \"*\"\nusername = \"ann\"\npassword_file = \"password\"",
            1,
            "any host that a client names",
        ),
    ];
    for (text, line, message) in wrong {
        let origin = format!("darner.toml:{line}: ");
        given(&format!("[[upstream]]\n{text}\n"))
            .with_file("password", "secret")
            .refused(ProcessCommand::Up, &origin, message);
    }
}

#[test]
fn values_of_another_kind_or_out_of_range_are_refused() {
    let wrong = [
        ("registry = 5", 1, "registry: is an integer, not a table"),
        ("[store]\ncapacity = 0", 2, "more than zero"),
        ("[store]\ncapacity = -5", 2, "is not a size"),
        ("[store]\ncapacity = 1.5", 2, "a number with a fraction"),
        (
            "[registry]\nmax_requests = 99999999999999999999999",
            2,
            "65536",
        ),
        (
            "[registry]\nfirst_byte_timeout = \"0s\"",
            2,
            "more than zero",
        ),
        ("[registry]\ntls = \"yes\"", 2, "true or false"),
        ("[registry]\nlogins = \"quay.io\"", 2, "list of names"),
        ("[registry]\nlogins = [\"no name\"]", 2, "is no name"),
        (
            "[registry]\nlogins = [\"quay.io\"]\nlisten = \"0.0.0.0:1\"",
            2,
            "others can listen",
        ),
        ("[shutdown]\ngrace = \"9000 years\"", 2, "more than a year"),
        ("[node]\nlabels = \"zone\"", 2, "not labels"),
        (
            "[node]\nlabels = { zone = 5 }",
            2,
            "label \"zone\" is an integer",
        ),
        (
            "[mirror]\nrole = \"seeds\"",
            2,
            "neither \"mirror\" nor \"seed\"",
        ),
        ("[log]\nfilter = \"a=b=c\"", 2, "is not a filter"),
        ("[log]\nformat = \"xml\"", 2, "is not \"auto\""),
        (
            "[scheduler]\naddresses = [5]",
            2,
            "is an integer, not a string",
        ),
        (
            "[scheduler]\naddresses = [\"http://a:1/b\"]",
            2,
            "has a path",
        ),
        (
            "[manager]\ncertificate_lifetime = \"9s\"",
            2,
            "must be at least 10s",
        ),
    ];
    for (text, line, message) in wrong {
        given(text).refused(
            ProcessCommand::Up,
            &format!("darner.toml:{line}: "),
            message,
        );
    }
}

#[test]
fn settings_without_a_default_are_required() {
    let mut given = given("");
    given.sources.environment.clear();
    given.sources.machine.host_name = None;
    let faults = given.faults(ProcessCommand::Up);
    assert_eq!(
        faults,
        [
            "darner.toml: [node] id: must be set: this host has no name",
            "darner.toml: data_dir: must be set: neither XDG_STATE_HOME nor HOME is",
        ]
    );
    given
        .set("node.id=a")
        .variable("XDG_STATE_HOME", "/state")
        .load(ProcessCommand::Up);
}

#[test]
fn a_file_of_another_kind_does_not_flood() {
    let faults = given(&"what is this?\n".repeat(500)).faults(ProcessCommand::Up);
    assert!(faults.len() <= 51, "{}", faults.len());
    assert!(faults.last().unwrap().ends_with("more"));
}

#[test]
fn an_invalid_seal_key_is_refused_and_not_printed() {
    let given = |text: &str| given("[manager]\nseal_key_file = \"seal\"\n").with_file("seal", text);
    given(&"0f".repeat(32)).load(ProcessCommand::Manager);
    for wrong in ["hunter2", &"0f".repeat(31), &"hg".repeat(32)] {
        let faults = given(wrong).faults(ProcessCommand::Manager);
        assert!(faults[0].contains("64 hexadecimal digits"), "{faults:#?}");
        assert!(!faults.concat().contains(wrong));
    }
}

#[test]
fn a_manager_has_one_database_and_its_url_is_not_repeated() {
    let faults = given("[manager]\ndatabase = \"a.db\"\npostgres_url_file = \"url\"\n[identity]\ninsecure = true\n")
        .with_file("url", "postgres://darner@db/darner")
        .faults(ProcessCommand::Manager);
    assert_eq!(faults.len(), 1, "{faults:#?}");
    assert!(faults[0].contains("are both set"), "{faults:#?}");
    let faults = given("[manager]\npostgres_url_file = \"url\"\n[identity]\ninsecure = true\n")
        .with_file("url", "mysql://darner:hunter2@db/darner")
        .faults(ProcessCommand::Manager);
    assert_eq!(faults.len(), 1, "{faults:#?}");
    assert!(!faults[0].contains("hunter2"), "{faults:#?}");
}

#[test]
fn gossip_needs_one_identity_a_member_to_join_and_short_labels() {
    let key = "0f".repeat(32);
    let right = "[identity]\ncluster_key_file = \"key\"\n[pieces]\nadvertise = \"10.0.0.5:7421\"\n[gossip]\nenabled = true\njoin = [\"10.0.0.6:7421\", \"mirrors.example:7421\"]\n";
    let settings = given(right)
        .with_file("key", &key)
        .load(ProcessCommand::Mirror);
    assert_eq!(
        settings.gossip.join,
        ["10.0.0.6:7421", "mirrors.example:7421"]
    );
    let behind = given(right)
        .with_file("key", &key)
        .set("gossip.kubernetes_service=darner/mirrors")
        .load(ProcessCommand::Mirror);
    let service = behind.gossip.kubernetes_service.as_deref();
    assert_eq!(service, Some("darner/mirrors"));
    let api = behind.gossip.kubernetes_api;
    assert_eq!(api, "https://kubernetes.default.svc:443");
    for (also, setting) in [
        ("identity.insecure=true", "identity.insecure"),
        ("identity.token_file=/t", "identity.token_file"),
        ("gossip.join=10.0.0.6", "gossip.join"),
        ("gossip.join=0.0.0.0:7421", "gossip.join"),
        ("gossip.join=a:0", "gossip.join"),
        ("gossip.join=https://a:7421", "gossip.join"),
        ("gossip.kubernetes_service=A", "gossip.kubernetes_service"),
        (
            "gossip.kubernetes_service=a/b/c",
            "gossip.kubernetes_service",
        ),
        (
            "gossip.kubernetes_service=a/-b",
            "gossip.kubernetes_service",
        ),
        ("gossip.kubernetes_api=kubernetes", "gossip.kubernetes_api"),
        ("gossip.enabled=perhaps", "gossip.enabled"),
        ("gossip.seeds=a:1", "gossip.seeds"),
    ] {
        let faults = given(right)
            .with_file("key", &key)
            .set(also)
            .faults(ProcessCommand::Mirror);
        assert_eq!(faults.len(), 1, "{setting}: {faults:#?}");
        let section = setting.split('.').next().unwrap();
        assert!(faults[0].contains(section), "{setting}: {faults:#?}");
    }
    let long = format!("{right}[node]\nlabels = {{ {} }}\n", {
        let labels = (0..8).map(|number| format!("label-{number} = \"{}\"", "x".repeat(100)));
        labels.collect::<Vec<_>>().join(", ")
    });
    let faults = given(&long)
        .with_file("key", &key)
        .faults(ProcessCommand::Mirror);
    assert!(faults[0].contains("longer than 512 bytes"), "{faults:#?}");
    let faults = given(right)
        .with_file("key", "hunter2")
        .faults(ProcessCommand::Mirror);
    assert!(faults[0].contains("64 hexadecimal digits"), "{faults:#?}");
    assert!(!faults.concat().contains("hunter2"));
}

#[test]
fn a_registry_with_logins_is_known_or_may_come_with_the_managers_rules() {
    let mirror = || {
        given("[registry]\nlogins = [\"a.example\"]")
            .set(INSECURE)
            .set("pieces.advertise=10.0.0.5:7421")
    };
    mirror().refused(
        ProcessCommand::Mirror,
        "darner.toml:2: ",
        "needs an [[upstream]] of that name",
    );
    let ruled = mirror().set("manager.address=http://10.0.0.2:7423");
    assert_eq!(ruled.load(ProcessCommand::Mirror).registry.logins.len(), 1);
}

#[test]
fn a_setting_for_outages_that_would_open_nothing_is_refused() {
    let mirror = |settings: &str| {
        given(&format!("[registry]\n{settings}"))
            .set(INSECURE)
            .set("pieces.advertise=10.0.0.5:7421")
    };
    let listed = "open_in_outage = [\"a.example/team/*\"]\n";
    let many = format!("open_in_outage = {:?}", vec!["a.example/app"; 257]);
    for (settings, fault) in [
        (
            format!("{listed}[store]\nprivate_capacity = 0"),
            "needs a store for private content",
        ),
        (many, "more than 256 patterns"),
    ] {
        mirror(&settings).refused(ProcessCommand::Mirror, "darner.toml:", fault);
    }
    let assumed = mirror("assume_down = [\"a.example\"]");
    assert_eq!(
        assumed
            .load(ProcessCommand::Mirror)
            .registry
            .assume_down
            .len(),
        1
    );
}

#[test]
fn an_invalid_route_is_refused() {
    let faults = given(
        r#"[proxy]
listen = "0.0.0.0:7425"
[[route]]
host = "http://files.example"
to = "swarm"
[[route]]
host = "files.example"
to = "away"
path = "models"
ignore_query = ["*"]
private = "yes"
ca_file = "/nowhere/ca.pem"
[[route]]
hosts = "files.example"
"#,
    )
    .faults(ProcessCommand::Up);
    let expected = [
        "darner.toml:2: [proxy] listen: 0.0.0.0:7425 can be reached from other hosts",
        "darner.toml:4: [[route]] host: \"http://files.example\" is not a host",
        "darner.toml:8: [[route]] to: \"away\" is not \"swarm\", \"straight\" or \"refuse\"",
        "darner.toml:9: [[route]] path: \"models\" is not the path of a URL",
        "darner.toml:10: [[route]] ignore_query: \"*\" is no name",
        "darner.toml:11: [[route]] private: is a string, not true or false",
        "darner.toml:12: [[route]] ca_file: /nowhere/ca.pem cannot be read",
        "darner.toml:13: [[route]] host: is missing",
        "darner.toml:13: [[route]] to: is missing",
        "darner.toml:14: [[route]] hosts: no such setting; did you mean [[route]] host?",
    ];
    assert_eq!(faults.len(), expected.len(), "{faults:#?}");
    for (fault, expected) in faults.iter().zip(expected) {
        assert!(fault.starts_with(expected), "{fault} is not {expected}");
    }
}

#[test]
fn openid_connect_settings_are_complete_and_use_tls() {
    const WHOLE: [&str; 4] = [
        "oidc.issuer=https://id.test/realms/a",
        "oidc.client_id=darner",
        "oidc.public_url=https://darner.test",
        "oidc.admin_groups=a,b",
    ];
    let with = |flags: &[&str]| flags.iter().fold(given(""), |given, flag| given.set(flag));
    let oidc = with(&WHOLE).load(ProcessCommand::Manager).oidc.unwrap();
    assert_eq!(oidc.admin_groups, ["a", "b"]);
    assert_eq!(oidc.scopes, ["openid", "profile", "email"]);
    assert!(given("").load(ProcessCommand::Manager).oidc.is_none());
    for (flags, expected) in [
        (&WHOLE[..2], "[oidc] public_url: must be set"),
        (&WHOLE[1..], "[oidc] issuer: must be set"),
        (&["oidc.issuer=http://id.test"], "oidc.issuer: is not https"),
        (&["oidc.issuer=id.test"], "oidc.issuer: is not a URL"),
        (
            &["oidc.public_url=https://darner.test/a"],
            "oidc.public_url: has a path",
        ),
        (&["oidc.client_id="], "oidc.client_id: \"\" is not"),
    ] {
        let faults = with(flags).faults(ProcessCommand::Manager);
        let found = faults.iter().any(|fault| fault.contains(expected));
        assert!(found, "{flags:?}: {faults:?}");
    }
}

#[test]
fn an_api_open_to_other_hosts_needs_a_certificate() {
    let listen = "manager.api_listen=10.0.0.5:7000";
    let (certificate, key) = ("manager.api_certificate=/a", "manager.api_key=/b");
    given("")
        .set(listen)
        .set(certificate)
        .set(key)
        .load(ProcessCommand::Manager);
    for half in [certificate, key] {
        let faults = given("").set(half).faults(ProcessCommand::Manager);
        let found = faults.iter().any(|fault| fault.contains("go together"));
        assert!(found, "{faults:?}");
    }
}

#[test]
fn cloud_identity_and_open_repositories_need_a_named_registry() {
    let azure = "name = \"acme.azurecr.io\"\ncloud_identity = true";
    for (entry, message) in [
        (
            "name = \"*.azurecr.io\"\ncloud_identity = true",
            "name in full",
        ),
        (
            "name = \"*\"\ncredential_helper = \"a\"\nopen_repositories = [\"a\"]",
            "name in full",
        ),
        (
            "name = \"quay.io\"\ncloud_identity = true",
            "has the host of one",
        ),
        (
            "name = \"public.ecr.aws\"\ncloud_identity = true",
            "has the host of one",
        ),
        (
            "name = \"quay.io\"\nopen_repositories = [\"a\"]",
            "needs credentials",
        ),
        (
            &format!("{azure}\nopen_repositories = [\"acme.azurecr.io/a\"]"),
            "write \"a\"",
        ),
        (
            &format!("{azure}\nopen_repositories = [\"team/app:1\"]"),
            "without tag",
        ),
        (
            &format!("{azure}\nopen_repositories = [\"team/\"]"),
            "not a repository",
        ),
    ] {
        given(&format!("[[upstream]]\n{entry}\n")).refused(
            ProcessCommand::Up,
            "darner.toml:",
            message,
        );
    }
}

#[test]
fn only_a_relay_may_have_an_empty_key_file() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    let with = |end| {
        given("")
            .set(&format!("relay.key_file={}", keys.path().display()))
            .set(end)
    };
    with("relay.listen=127.0.0.1:7427").load(ProcessCommand::Up);
    with("relay.address=relay.test:7427").refused(
        ProcessCommand::Up,
        "--set relay.key_file",
        "is empty",
    );
}
