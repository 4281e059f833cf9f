//! The manager as operators use it: the first administrator, its commands, backups, and a database
//! that is full or down.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::postgres::Postgres;
use darner_e2e::cluster::{TestCluster, join_mirror, seeds};
use darner_e2e::commands::operator::{PASSWORD, run_darner, run_json, set_up, setup_link, start};
use darner_e2e::commands::preheating::{SLOW, log_in_and_wait_for_nodes, name};
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use rustix::process::{Pid, Signal, kill_process};

fn settings(scene: &Scene, name: &str) -> TestSettings {
    TestSettings::new(&scene.path(format!("data-{name}")))
        .set("node.id", name)
        .set("manager.listen", "127.0.0.1:0")
        .set("manager.api_listen", "127.0.0.1:0")
}

fn code(output: &Output) -> Option<i32> {
    output.status.code()
}

fn token(scene: &Scene) -> Result<String> {
    let login: serde_json::Value =
        serde_json::from_slice(&std::fs::read(scene.path("login.json"))?)?;
    Ok(login["token"].as_str().context("no token")?.to_owned())
}

/// Lists the nodes: the response's status, and their names.
async fn nodes(manager: &Darner, token: &str) -> Result<(u16, Vec<String>)> {
    let url = format!("{}/api/v1/nodes?state=up", manager.url("api")?);
    let answer = reqwest::Client::new()
        .get(url)
        .bearer_auth(token)
        .send()
        .await?;
    let status = answer.status().as_u16();
    let parsed: serde_json::Value = serde_json::from_slice(&answer.bytes().await?)?;
    let items = parsed["items"].as_array().into_iter().flatten();
    let names = items.filter_map(|item| Some(item["id"].as_str()?.to_owned()));
    Ok((status, names.collect()))
}

/// The degraded parts that the manager's health endpoint reports.
async fn degraded(manager: &Darner) -> Result<Option<String>> {
    let (status, body) = manager.admin("/readyz").await?;
    ensure!(status == 200, "not ready: {body}");
    let parsed: serde_json::Value = serde_json::from_str(&body)?;
    Ok(parsed["degraded"]["database"].as_str().map(str::to_owned))
}

#[test]
fn the_manager_s_own_user_needs_no_login_and_leaves_the_setup_link_valid() {
    scene::run("manager_socket", async |scene| {
        let manager =
            Darner::start(scene, "manager", "manager", &settings(scene, "manager")).await?;
        let (data, password) = (scene.path("data-manager"), scene.path("password"));
        std::fs::write(&password, PASSWORD)?;
        let run = |line: &str| {
            let mut command = darner::command()?;
            command
                .args(line.split(' '))
                .env("DARNER_DATA_DIR", &data)
                .env("XDG_CONFIG_HOME", scene.path("no-login"));
            command.stdin(std::fs::File::open(&password)?);
            anyhow::Ok(command.output()?)
        };
        ensure!(data.join("manager.sock").metadata()?.permissions().mode() & 0o777 == 0o600);
        let created = run("user create bob --role viewer")?;
        ensure!(created.status.success(), "{created:?}");
        wait::until_true("the audit entry", || {
            manager.output().contains("(local socket)")
        })
        .await?;
        set_up(scene, &manager)
    });
}

#[test]
fn the_first_administrator_logs_in_and_the_commands_answer() {
    scene::run("manager_login", async |scene| {
        let mut manager =
            Darner::start(scene, "manager", "manager", &settings(scene, "manager")).await?;
        let early = run_darner(scene, &["nodes"], "")?;
        ensure!(code(&early) == Some(5), "not logged in: {early:?}");
        set_up(scene, &manager)?;
        let mode = std::fs::metadata(scene.path("login.json"))?
            .permissions()
            .mode();
        ensure!(mode & 0o777 == 0o600, "{mode:o}");
        let link = setup_link(&manager)?;
        let again = run_darner(
            scene,
            &["login", "--user", "eve", "--setup", &link],
            PASSWORD,
        )?;
        ensure!(code(&again) == Some(5), "the link works twice: {again:?}");

        let status = run_darner(scene, &["status", "-o", "json"], "")?;
        ensure!(code(&status) == Some(3), "no scheduler: {status:?}");
        let parsed: serde_json::Value = serde_json::from_slice(&status.stdout)?;
        ensure!(
            parsed["healthy"] == false && parsed["mirrors"] == 0,
            "{parsed}"
        );
        let users = run_darner(
            scene,
            &["user", "create", "bob", "--role", "operator"],
            PASSWORD,
        )?;
        ensure!(users.status.success(), "{users:?}");
        let role = run_darner(scene, &["user", "role", "bob", "viewer"], "")?;
        ensure!(role.status.success(), "{role:?}");
        let users = run_darner(scene, &["user", "list"], "")?;
        let expected = "NAME  ROLE\nann   admin\nbob   viewer\n";
        ensure!(users.stdout == expected.as_bytes(), "{users:?}");
        let admins = run_darner(scene, &["user", "list", "--role", "admin"], "")?;
        ensure!(admins.stdout == b"NAME  ROLE\nann   admin\n", "{admins:?}");
        let last = run_darner(scene, &["user", "remove", "ann"], "")?;
        ensure!(code(&last) == Some(1), "the last administrator: {last:?}");

        let api = manager.url("api")?;
        let wrong = run_darner(scene, &["login", &api, "--user", "bob"], "wrong password\n")?;
        ensure!(code(&wrong) == Some(5), "{wrong:?}");
        let log = manager.output();
        let secret = token(scene)?;
        for secret in [PASSWORD.trim(), &secret, "wrong password"] {
            ensure!(!log.contains(secret), "a secret is in the log");
        }
        manager.stop().await?;
        let unreachable_output = run_darner(scene, &["nodes"], "")?;
        ensure!(
            code(&unreachable_output) == Some(4),
            "{unreachable_output:?}"
        );
        Ok(())
    });
}

#[test]
fn a_backup_of_a_running_manager_can_be_restored() {
    scene::run("manager_backup", async |scene| {
        let mut manager =
            Darner::start(scene, "manager", "manager", &settings(scene, "manager")).await?;
        set_up(scene, &manager)?;
        let data = scene.path("data-copy");
        std::fs::create_dir(&data)?;
        let copy = data.join("manager.db");
        let mut command = darner::command()?;
        command.args(["manager", "backup", "-o", "json", "--config"]);
        command.arg(scene.path("manager.toml")).arg(&copy);
        let copied = command.output()?;
        ensure!(copied.status.success(), "{copied:?}");
        let json: serde_json::Value = serde_json::from_slice(&copied.stdout)?;
        ensure!(json["bytes"] == copy.metadata()?.len(), "{json}");
        manager.stop().await?;

        let other = Darner::start(scene, "copy", "manager", &settings(scene, "copy")).await?;
        ensure!(setup_link(&other).is_err(), "it has its accounts");
        let (status, _) = nodes(&other, &token(scene)?).await?;
        ensure!(status == 200, "{status}");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs PostgreSQL"]
fn several_managers_share_a_database_and_go_on_without_it() {
    scene::run("manager_postgres", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut postgres = Postgres::start().await?;
        std::fs::write(scene.path("postgres-url"), postgres.url())?;
        let url_file = scene.path("postgres-url").display().to_string();
        let start = async |name: &str| {
            let settings = settings(scene, name).set("manager.postgres_url_file", &*url_file);
            Darner::start(scene, name, "manager", &settings).await
        };
        let (mut one, other) = (start("one").await?, start("other").await?);
        set_up(scene, &one)?;
        let token = token(scene)?;
        let mirror = join_mirror(scene, &upstream, &one, "node").await?;
        let client = TestClient::new(&mirror, NAME)?;
        client.pull(&upstream.images.tiny).await?;
        // The node registers with one manager. The other lists it, and accepts the same token.
        let lists_node = async |manager: &Darner| {
            let (status, names) = nodes(manager, &token).await.ok()?;
            (status == 200 && names == ["node"]).then_some(())
        };
        wait::until("the other manager to list the node", async || {
            lists_node(&other).await
        })
        .await?;

        postgres.pause().await?;
        let unavailable = async || {
            let (status, _) = nodes(&other, &token).await.ok()?;
            (status == 503).then_some(())
        };
        wait::until("503 without the database", unavailable).await?;
        let is_degraded = async || degraded(&one).await.ok().flatten();
        wait::until("degraded health", is_degraded).await?;
        client.pull(&upstream.images.small).await?;
        postgres.resume().await?;
        let is_healthy = async || degraded(&one).await.ok()?.is_none().then_some(());
        wait::until("good health", is_healthy).await?;
        wait::until("the same answer", async || lists_node(&other).await).await?;

        one.kill()?;
        let lists_no_node = async || {
            let (status, names) = nodes(&other, &token).await.ok()?;
            (status == 200 && names.is_empty()).then_some(())
        };
        wait::until(
            "the nodes of the killed manager to be absent",
            lists_no_node,
        )
        .await?;
        Ok(())
    });
}

/// A small file system that is gone when this is dropped.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(path: &'a Path) -> Result<Self> {
        std::fs::create_dir_all(path)?;
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=4m,mode=700", "tmpfs"]);
        ensure!(mount.arg(path).status()?.success(), "only root can mount");
        Ok(Self(path))
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        let mut umount = std::process::Command::new("umount");
        let _ = umount.arg("--lazy").arg(self.0).status();
    }
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_manager_starts_on_a_full_disk_and_recovers_once_there_is_space() {
    scene::run("manager_disk_full", async |scene| {
        let path = scene.path("data-manager");
        let disk = SmallDisk::mount(&path)?;
        let settings = settings(scene, "manager");
        let mut manager = Darner::start(scene, "manager", "manager", &settings).await?;
        set_up(scene, &manager)?;
        manager.stop().await?;
        let filler = path.join("of-somebody-else");
        let mut file = std::fs::File::create(&filler)?;
        for size in [1 << 16, 4 << 10, 1] {
            while file.write_all(&vec![0; size]).is_ok() {}
        }
        manager.restart().await?;
        let is_degraded = async || degraded(&manager).await.ok().flatten();
        wait::until("degraded health", is_degraded).await?;
        // The manager serves reads, although it cannot write.
        let token = token(scene)?;
        ensure!(nodes(&manager, &token).await?.0 == 200);
        drop(file);
        std::fs::remove_file(&filler)?;
        let is_healthy = async || degraded(&manager).await.ok()?.is_none().then_some(());
        wait::until("good health", is_healthy).await?;
        ensure!(nodes(&manager, &token).await?.0 == 200);
        manager.stop().await?;
        drop(disk);
        Ok(())
    });
}

/// The state of the cluster as `darner status` reports it, and its exit status.
fn status(scene: &Scene) -> Result<(serde_json::Value, Option<i32>)> {
    let output = run_darner(scene, &["status", "-o", "json"], "")?;
    let parsed: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    // No process has left.
    ensure!(parsed["gone"] == serde_json::json!([]), "{parsed}");
    Ok((parsed, code(&output)))
}

#[test]
fn status_names_a_registry_that_is_down_until_it_is_back() {
    scene::run("manager_status", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        client.pull(&upstream.images.small).await?;
        let healthy = async || {
            let (parsed, code) = status(scene).ok()?;
            (parsed["health"] == "ok" && code == Some(0)).then_some(())
        };
        wait::until("the cluster to be healthy", healthy).await?;
        upstream.off();
        let mut images = 0;
        let named = wait::until("the registry to be named", async || {
            images += 1;
            let _ = client.get(&format!("team/new-{images}/manifests/1")).await;
            let (parsed, code) = status(scene).ok()?;
            // The mirror may report its own failed connection sooner.
            let is_of_registry = parsed["problems"][0]["page"] == "/upstreams";
            (parsed["health"] == "degraded" && code == Some(3) && is_of_registry).then_some(parsed)
        });
        let problem = &named.await?["problems"][0];
        let what = problem["what"].as_str().unwrap_or_default();
        ensure!(what.starts_with(NAME), "{problem}");
        ensure!(problem["next"].is_string(), "{problem}");
        upstream.on().await?;
        let again = async || {
            client.pull(&upstream.images.multi).await.ok()?;
            healthy().await
        };
        wait::until("the cluster to be healthy again", again).await
    });
}

#[test]
fn the_preheat_command_waits_until_interrupted() {
    scene::run("manager_preheat", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let _cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        upstream.throttle(Some(SLOW));
        let name = name(&upstream.images.big);
        let created = run_darner(scene, &["preheat", &name], "")?;
        let id = String::from_utf8(created.stdout)?;
        let id = id.strip_suffix('\n').context("no line")?;
        ensure!(
            !id.is_empty() && !id.contains(char::is_whitespace),
            "{id:?}"
        );
        let listed = run_darner(scene, &["job", "list", "-q"], "")?;
        ensure!(listed.stdout == format!("{id}\n").as_bytes(), "{listed:?}");

        let waiting = start(scene, &["job", "wait", id], "")?;
        // The command prints progress even without a terminal.
        tokio::time::sleep(Duration::from_secs(2)).await;
        kill_process(Pid::from_child(&waiting), Signal::INT)?;
        let ended = waiting.wait_with_output()?;
        let stderr = String::from_utf8(ended.stderr)?;
        ensure!(ended.status.code() == Some(130), "{stderr}");
        for part in ["0 of 2 done", "goes on", &format!("darner job cancel {id}")] {
            ensure!(stderr.contains(part), "{part}: {stderr}");
        }
        let job = run_json(scene, &["job", "show", id])?;
        ensure!(job["phase"] == "running", "{job}");
        upstream.throttle(None);
        let waited = run_json(scene, &["job", "wait", id])?;
        ensure!(waited["phase"] == "done", "{waited}");
        Ok(())
    });
}
