//! Settings that are valid one by one, but with which a process could not start.

use super::*;

#[test]
fn no_two_listeners_want_one_port() {
    let one = "[registry]\nlisten = \"127.0.0.1:7430\"\n";
    for command in [ProcessCommand::Up, ProcessCommand::Mirror] {
        given(one)
            .set(INSECURE)
            .set("pieces.advertise=10.0.0.5:7421")
            .refused(
                command,
                "darner.toml:2: ",
                "127.0.0.1:7430 is taken by [admin] listen, 127.0.0.1:7430",
            );
    }
    given(one).load(ProcessCommand::Manager);
    given(one)
        .set("admin.listen=127.0.0.1:0")
        .load(ProcessCommand::Up);
    given("").set("manager.api_listen=127.0.0.1:7422").refused(
        ProcessCommand::Up,
        "--set manager.api_listen: ",
        "[scheduler] listen",
    );
    given("")
        .set("registry.listen=0.0.0.0:5000")
        .set("proxy.listen=127.0.0.1:5000")
        .refused(ProcessCommand::Up, "--set proxy.listen: ", "0.0.0.0:5000");
    // A mirror schedules only where it gossips.
    let mirror = || {
        let given = given("").set(INSECURE).set("registry.listen=0.0.0.0:7422");
        given.set("pieces.advertise=10.0.0.5:7421")
    };
    mirror().load(ProcessCommand::Mirror);
    mirror()
        .set("gossip.enabled=true")
        .set("scheduler.advertise=10.0.0.5:7422")
        .refused(
            ProcessCommand::Mirror,
            "--set registry.listen: ",
            "[scheduler] listen",
        );
}

#[test]
fn a_member_without_a_certificate_needs_a_join_token() {
    let member = |file: &str| {
        let given = given(file).set("manager.address=https://10.0.0.2:7423");
        let data_dir = format!("data_dir={}", given.directory.path().display());
        given
            .set(&data_dir)
            .set("pieces.advertise=10.0.0.5:7421")
            .set("scheduler.advertise=10.0.0.5:7422")
    };
    let named = "[identity]\ntoken_file = \"token\"\n";
    for (command, role, other, stored_file) in [
        (
            ProcessCommand::Mirror,
            Role::Mirror,
            Role::Seed,
            "identity-mirror.pem",
        ),
        (
            ProcessCommand::Scheduler,
            Role::Scheduler,
            Role::Mirror,
            "identity-scheduler.pem",
        ),
    ] {
        member(named).refused(command, "darner.toml:2: ", "token cannot be read");
        member("").refused(
            command,
            "darner.toml: ",
            "[identity] token_file: is missing",
        );
        let with = |text: &str| member(named).with_file("token", text);
        with(&token(role)).load(command);
        for (text, why) in [
            ("hunter2", "is not a join token"),
            (&token(other), "has a join token for a"),
        ] {
            with(text).refused(command, "darner.toml:2: ", why);
        }
        let authorities = || with(&token(role)).set("identity.ca=/dev/null");
        authorities().refused(command, "--set identity.ca: ", "has no certificate");
        for file in [named, ""] {
            member(file).with_file(stored_file, "any").load(command);
        }
    }
}

#[test]
fn a_manager_takes_only_a_list_of_tokens() {
    let listed = "[manager]\njoin_tokens_file = \"tokens\"\n";
    let with = |text: &str| given(listed).with_file("tokens", text);
    with(&token(Role::Seed)).load(ProcessCommand::Manager);
    let faulty = || with(&format!("{}\nhunter2\n", token(Role::Seed)));
    for command in [ProcessCommand::Manager, ProcessCommand::Up] {
        faulty().refused(
            command,
            "darner.toml:2: ",
            "tokens line 2 is not a join token",
        );
        // These commands do not join a cluster.
        faulty().set(INSECURE).load(command);
    }
}

#[test]
fn start_faults_are_reported_at_their_setting() {
    let given = given("data_dir = \"/data\"\n[manager]\napi_listen = \"nowhere\"\n");
    let fault = |setting, message: &str| StartFault {
        setting,
        message: message.to_owned(),
        is_temporary: false,
    };
    let start = |_: &Settings| {
        vec![
            fault("data_dir", "has one fault"),
            fault("data_dir", "has two faults"),
            fault("manager", "is not tried, as it has a fault of its own"),
            fault("proxy.ca_key", "is wrong"),
        ]
    };
    let error = check(ProcessCommand::Up, &given.sources, start).unwrap_err();
    let faulty = error.faults.iter().map(|fault| fault.setting.as_str());
    let expected = [
        "[proxy] ca_key",
        "data_dir",
        "data_dir",
        "[manager] api_listen",
    ];
    assert_eq!(faulty.collect::<Vec<_>>(), expected, "{error}");
}
