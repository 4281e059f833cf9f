//! Hosts that are network namespaces with the default ports: `darner up`, a login, `darner join`,
//! and their addresses.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{member_settings, node, wait_for_nodes};
use darner_e2e::commands::operator::{self, PASSWORD, run_darner};
use darner_e2e::commands::preheating;
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::network::netns;
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use rustix::process::Signal;

use crate::manager::absent_nodes::prints;

/// A process that keeps a new network namespace alive.
async fn host(scene: &Scene, name: &str) -> Result<TestProcess> {
    let mut command = Command::new(machine::required_tool("unshare")?);
    command.args([
        "--net",
        "sh",
        "-ec",
        "ip link set lo up; echo made; exec sleep 600",
    ]);
    let mut host = TestProcess::start(name, command, &scene.path(format!("{name}.log")))?;
    host.wait_output("a namespace", |text| text.find("made"))
        .await?;
    Ok(host)
}

fn shell(host: u32, line: &str) -> Result<Command> {
    let mut command = Command::new(machine::required_tool("nsenter")?);
    command.args(["--net", "--target", &host.to_string(), "sh", "-ec", line]);
    Ok(command)
}

fn settings_file(scene: &Scene, name: &str, settings: &TestSettings) -> Result<String> {
    let file = scene.path(format!("{name}.toml"));
    std::fs::write(&file, settings.text())?;
    Ok(file.display().to_string())
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_second_host_joins_with_the_printed_command_and_pulls_from_the_first() {
    scene::run("joining", async |scene| {
        let hosts = [host(scene, "host-1").await?, host(scene, "host-2").await?];
        let [first, second] = hosts.each_ref().map(TestProcess::id);
        let cable = format!("ip link add wire type veth peer name wire netns {second}");
        process::run(shell(first, &cable)?).await?;
        // Each host also has a lower address that the other cannot reach, like that of a bridge for
        // containers.
        for (host, number) in [(first, 1), (second, 2)] {
            let setup = format!(
                "ip address add 10.0.{number}.1/32 dev lo; ip address add 10.9.0.{number}/24 dev wire; ip link set wire up"
            );
            process::run(shell(host, &setup)?).await?;
        }
        process::run(shell(first, "ip route add default via 10.9.0.2")?).await?;
        netns::within(first, async || on_the_first_host(scene, second).await)
    });
}

async fn on_the_first_host(scene: &Scene, second: u32) -> Result<()> {
    // It listens on loopback, so the second host can get the image only from the first.
    let upstream = TestUpstream::start(scene).await?;
    let settings = |name| {
        settings_file(
            scene,
            name,
            &node(scene, name)?.upstream(NAME, &upstream.url()),
        )
    };
    let mut command = darner::command()?;
    command.args(["up", "--listen", "--config", &settings("first")?]);
    let mut up = TestProcess::start("up", command, &scene.path("up.log"))?;
    let link = |text: &str| {
        Some(
            text.split_once("first account:\n")?
                .1
                .split_once('\n')?
                .0
                .trim()
                .to_owned(),
        )
    };
    let link = up.wait_output("the console's link", link).await?;
    prints(
        scene,
        "status",
        5,
        &["you are not logged in", "darner login --setup"],
    )
    .await?;
    prints(scene, "login", 5, &["no account exists yet"]).await?;
    let login = run_darner(scene, &["login", "--setup", &link], PASSWORD)?;
    ensure!(login.status.success(), "{login:?}");

    let created = run_darner(
        scene,
        &["token", "join", "create", "--print-join-command"],
        "",
    )?;
    let printed = String::from_utf8(created.stdout)?;
    let piped = printed
        .trim()
        .strip_suffix(" | darner join https://10.9.0.1:7423");
    let token = piped
        .and_then(|it| it.strip_prefix("echo "))
        .with_context(|| printed.clone())?;
    let program = machine::darner()?.display().to_string();
    let join = format!(
        "exec '{program}' join https://10.9.0.1:7423 --config '{}' <<END\n{token}\nEND",
        settings("second")?
    );
    // The token admits one process. The second start needs none.
    for start in ["join", "restart"] {
        let mut joined = TestProcess::start(
            start,
            shell(second, &join)?,
            &scene.path(format!("{start}.log")),
        )?;
        joined
            .wait_output("the summary", |text| {
                text.find("second has joined as a mirror")
            })
            .await?;
        prints(
            scene,
            "nodes",
            0,
            &[
                "second mirror up default 10.9.0.2:7421",
                "first seed up default 10.9.0.1:7421",
            ],
        )
        .await?;
        let (image, layout) = (preheating::name(&upstream.images.tiny), scene.path(start));
        let pull = format!("'{program}' pull {image} -o '{}'", layout.display());
        wait::until("a pull on the second host", async || {
            process::run(shell(second, &pull).ok()?).await.ok()
        })
        .await?;
        // By digest: the registry runs on this thread, so it cannot answer while a command runs.
        let image = upstream.images.tiny.digest_reference(NAME);
        prints(
            scene,
            &format!("rollout {image} --nodes"),
            0,
            &["first true complete", "1 of 1 nodes"],
        )
        .await?;
        joined.signal(Signal::TERM)?;
        joined.wait().await?;
    }
    let leave = format!(
        "'{program}' leave https://10.9.0.1:7423 --config '{}'",
        settings("second")?
    );
    process::run(shell(second, &leave)?).await?;
    prints(scene, "status", 0, &["ok 1/1"]).await
}

#[test]
#[ignore = "./test extended: needs root"]
fn hosts_share_in_two_networks_whose_addresses_come_late_and_change() {
    scene::run("addresses", async |scene| {
        let hosts = [
            host(scene, "host-1").await?,
            host(scene, "host-2").await?,
            host(scene, "host-3").await?,
        ];
        let [first, second, third] = hosts.each_ref().map(TestProcess::id);
        for (wire, other) in [("four", second), ("six", third)] {
            let cable = format!(
                "ip link add {wire} type veth peer name wire netns {other}; ip link set {wire} up"
            );
            process::run(shell(first, &cable)?).await?;
            process::run(shell(other, "ip link set wire up")?).await?;
        }
        netns::within(first, async || {
            with_late_addresses(scene, [first, second, third]).await
        })
    });
}

async fn with_late_addresses(scene: &Scene, [first, second, third]: [u32; 3]) -> Result<()> {
    // It listens on loopback, so the other hosts can get an image only from the first.
    let upstream = TestUpstream::start(scene).await?;
    let settings = |name| anyhow::Ok(node(scene, name)?.upstream(NAME, &upstream.url()));
    let mut listening = settings("first")?;
    for (section, port) in [("pieces", 7421), ("scheduler", 7422), ("manager", 7423)] {
        listening = listening.set(&format!("{section}.listen"), format!("[::]:{port}"));
    }
    let up = Darner::start(scene, "first", "up", &listening).await?;
    operator::set_up(scene, &up)?;
    for (host, address) in [
        (first, "10.9.0.1/24 dev four"),
        (second, "10.9.0.2/24 dev wire"),
        (first, "fd00:9::1/64 dev six nodad"),
        (third, "fd00:9::3/64 dev wire nodad"),
    ] {
        process::run(shell(host, &format!("ip address add {address}"))?).await?;
    }
    let command = "token join create --print-join-command";
    prints(scene, command, 0, &["darner join https://10.9.0.1:7423"]).await?;

    let (program, mut mirrors) = (machine::darner()?.display().to_string(), Vec::new());
    for (host, name, manager) in [
        (second, "second", "10.9.0.1"),
        (third, "third", "[fd00:9::1]"),
    ] {
        let joined = member_settings(scene, &up, settings(name)?, "mirror")?
            .set("manager.address", format!("https://{manager}:7423"));
        let mut command = netns::enter(host)?;
        command.arg(&program);
        mirrors.push(Darner::start_by(scene, name, "mirror", &joined, command).await?);
    }
    wait_for_nodes(&up, 3).await?;
    let image = preheating::name(&upstream.images.small);
    for host in [third, second] {
        let pull = format!(
            "'{program}' pull {image} -o '{}'",
            scene.path(host.to_string()).display()
        );
        process::run(shell(host, &pull)?).await?;
    }
    let addresses = ["10.9.0.1:7421", "10.9.0.2:7421", "[fd00:9::3]:7421"];
    prints(scene, "nodes", 0, &addresses).await?;

    // The new address belongs to another cluster, whose rules the node must get.
    for command in [
        "cluster set moved --network 10.9.0.128/25",
        &format!("cluster block moved {image}"),
    ] {
        prints(scene, command, 0, &[]).await?;
    }
    let renew = "ip address flush dev wire; ip address add 10.9.0.200/24 dev wire";
    process::run(shell(second, renew)?).await?;
    prints(
        scene,
        "nodes",
        0,
        &["second mirror up moved 10.9.0.200:7421"],
    )
    .await?;
    let pull = format!(
        "'{program}' pull {image} -o '{}'",
        scene.path("again").display()
    );
    wait::until("the rules of the other cluster", async || {
        process::run(shell(second, &pull).ok()?).await.err()?;
        mirrors[0].output().find("blocked by the manager's rules")
    })
    .await?;
    Ok(())
}
