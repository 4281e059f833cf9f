//! A cluster that is set up and used without a person: the page "In a pipeline", tokens, passwords
//! and rules from files.

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::system::Release;
use darner_e2e::cluster::{TestCluster, join_with, manager_settings, mirror_settings, seeds};
use darner_e2e::commands::operator::{self, PASSWORD, run_darner, run_json, setup_link};
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::network::environments::{Environment, NodeFiles, RegistryKind, Sides, site};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process};
use serde_json::{Value, json};

use crate::manager::absent_nodes::prints;

const PAGE: &str = include_str!("../../../../docs/how-to/pre-pull.md");

/// Writes a file of the scene, and returns its path.
fn write(scene: &Scene, name: &str, text: &str) -> Result<String> {
    fs::write(scene.path(name), text)?;
    Ok(scene.path(name).display().to_string())
}

fn with_first_admin(scene: &Scene) -> Result<TestSettings> {
    let file = write(scene, "admin-password", PASSWORD)?;
    Ok(manager_settings(scene)?.set("manager.admin_password_file", file))
}

/// Checks a command's exit status and a part of its messages, and returns its standard output.
fn expect(output: Output, status: i32, message: &str) -> Result<String> {
    let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
    ensure!(
        output.status.code() == Some(status) && has_message,
        "expected {status} and {message:?}: {output:?}"
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn log_in_and_create_token(scene: &Scene, manager: &Darner, role: &str) -> Result<String> {
    expect(
        run_darner(scene, &["login", &manager.url("api")?], PASSWORD)?,
        0,
        "as admin",
    )?;
    let create = ["token", "create", "deploy", "--role", role];
    expect(run_darner(scene, &create, PASSWORD)?, 0, "valid for")
}

async fn run_script(scene: &Scene, manager: &Darner, image: &str, token: &str) -> Result<Output> {
    let mut blocks = PAGE.split("```").filter_map(|it| it.strip_prefix("sh\n"));
    let script = blocks.find(|it| it.starts_with("#!"));
    let script = write(scene, "script", script.context("the page has no script")?)?;
    let bin = scene.path("bin");
    if !bin.exists() {
        fs::create_dir(&bin)?;
        std::os::unix::fs::symlink(machine::darner()?, bin.join("darner"))?;
    }
    let mut shell = Command::new("/bin/sh");
    shell.arg(&script).current_dir(scene.path(""));
    shell.env_clear().env("PATH", &bin).env("IMAGE", image);
    shell.env("DARNER_API_URL", manager.url("api")?);
    shell.env("DARNER_API_TOKEN", token);
    process::finish(shell).await
}

/// Runs the script on a fresh cluster without settings for the registry, which has a private
/// address.
fn check_script_with_company_registry(name: &str, authority: Sides, files: NodeFiles) {
    let environment = Environment {
        registry: RegistryKind::Internal,
        authority,
        files,
        ..Environment::PLAIN
    };
    site::run(name, environment, async |site| {
        let (scene, nodes) = (site.scene, site.nodes(Release::Bookworm, 2).await?);
        let cluster = site.install(&nodes).await?;
        operator::set_up(scene, &cluster.manager)?;
        let create = ["token", "create", "deploy", "--role", "operator"];
        let token = expect(run_darner(scene, &create, PASSWORD)?, 0, "")?;
        let image = site.registry.push("team/app", &[1 << 20, 2 << 20]);
        let output = run_script(scene, &cluster.manager, &image.reference, &token).await?;
        let digest = format!(":v1: manifest {}", &image.content.digest.hex()[..12]);
        let table = expect(output, 0, &digest)?;
        ensure!(table.matches("3.0 MiB/3.0 MiB").count() == 4, "{table}");
        nodes[0].containerd.pull(&image.reference).await?;
        let copies = site.registry.copies(&image);
        ensure!(copies < 2.0, "the registry has sent {copies} copies");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn the_script_needs_no_settings_for_a_registry_in_a_private_network() {
    check_script_with_company_registry("script", Sides::Both, NodeFiles::Nothing);
}

#[test]
#[ignore = "./test extended: needs root"]
fn seeds_without_the_registrys_ca_get_a_preheated_image_from_mirrors() {
    check_script_with_company_registry("script_ca", Sides::Neither, NodeFiles::DefaultAuthority);
}

#[test]
fn the_script_of_the_manual_preheats_a_private_image() {
    scene::run("pipeline_script", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some("Basic YTpi".to_owned())));
        let cluster = TestCluster::builder(scene, seeds(0))
            .upstream(&upstream)
            .manager(with_first_admin(scene)?)
            .start()
            .await?;
        let (manager, mut mirrors) = (&cluster.manager, Vec::new());
        for name in ["one", "two"] {
            let settings = mirror_settings(scene, &upstream, name)?
                .of_upstream("username", "a")
                .of_upstream("password_file", write(scene, name, "b")?);
            mirrors.push(join_with(scene, manager, settings, "mirror", name).await?);
        }
        let token = log_in_and_create_token(scene, manager, "operator")?;
        prints(scene, "nodes -q", 0, &["one", "two"]).await?;

        let run = async |image: &str, token: &str| run_script(scene, manager, image, token).await;
        let image = &upstream.images.multi;
        let name = image.reference(NAME);
        let digests = format!("index {}, manifest ", &image.digest.hex()[..12]);
        expect(run(&name, &token).await?, 0, &digests)?;
        let rollout: Value = serde_json::from_slice(&fs::read(scene.path("rollout.json"))?)?;
        ensure!(
            rollout["answer"] == "done" && rollout["complete"] == 2,
            "{rollout}"
        );
        ensure!(
            rollout["digest"] == json!(image.digest.to_string()),
            "{rollout}"
        );
        ensure!(run_json(scene, &["images"])?[0]["private"] == true);
        expect(run(&format!("{name}x"), &token).await?, 1, "")?;
        expect(run(&name, &format!("{token}0")).await?, 5, "revoked")?;

        let log = manager.output();
        let audited = darner::messages(&log)
            .find(|it| it["target"] == "audit" && it["action"] == "job.create");
        let audited = audited
            .context("the log has no entry for the job")?
            .to_string();
        ensure!(
            audited.contains("admin (token ") && audited.contains(&name),
            "{audited}"
        );
        ensure!(!log.contains(&token) && !log.contains(PASSWORD.trim()));
        Ok(())
    });
}

#[test]
fn commands_take_a_token_from_a_variable_a_file_or_a_login() {
    scene::run("pipeline_tokens", async |scene| {
        let manager = Darner::start(scene, "manager", "manager", &with_first_admin(scene)?).await?;
        let token = log_in_and_create_token(scene, &manager, "viewer")?;
        let (url, file) = (
            manager.url("api")?,
            write(scene, "token", &format!("{token}\r\n"))?,
        );
        let (direct, in_file) = ("DARNER_API_TOKEN", "DARNER_API_TOKEN_FILE");
        let (token, file) = (token.as_str(), file.as_str());
        for (line, variables, status, message) in [
            ("pulls", &[(direct, token)][..], 0, ""),
            ("nodes", &[(in_file, file)], 0, ""),
            ("user list", &[(direct, token)], 5, "403"),
            (
                "user list --login-file login.json",
                &[(direct, token)],
                0,
                "",
            ),
            ("pulls", &[], 5, "without a token"),
            ("nodes", &[(direct, "")], 5, "is empty"),
            ("nodes", &[(direct, file)], 5, "has no API token"),
            ("nodes", &[(in_file, token)], 5, "cannot be read"),
            ("nodes", &[(direct, token), (in_file, file)], 5, "both"),
            (
                "manager token list --config manager.toml",
                &[(direct, token)],
                0,
                "",
            ),
        ] {
            let mut command = darner::command()?;
            command.args(line.split(' ')).current_dir(scene.path(""));
            command.env_clear().env("DARNER_API_URL", &url);
            let output = command.envs(variables.iter().copied()).output()?;
            ensure!(!format!("{output:?}").contains(token));
            expect(output, status, message).context(line)?;
        }
        let login = ["login", &url, "--with-token"];
        expect(run_darner(scene, &login, "darner_pat_0")?, 5, "401")?;
        run_json(scene, &["user", "list"])?;
        expect(run_darner(scene, &login, token)?, 0, "as admin")?;
        expect(run_darner(scene, &["user", "list"], "")?, 5, "403")
    });
}

#[test]
fn a_reset_password_replaces_the_one_from_the_settings() {
    scene::run("pipeline_password", async |scene| {
        let mut manager =
            Darner::start(scene, "manager", "manager", &with_first_admin(scene)?).await?;
        ensure!(setup_link(&manager).is_err());
        let reset = |name: &str, password: &str| {
            let mut command = darner::command()?;
            command.args(["manager", "reset-password", name, "--config"]);
            command.arg(scene.path("manager.toml"));
            command.stdin(fs::File::open(write(scene, "input", password)?)?);
            anyhow::Ok(command.output()?)
        };
        let (new, url) = ("another long password", manager.url("api")?);
        expect(reset("root", new)?, 1, "\"admin\"")?;
        expect(reset("admin", "short")?, 1, "12 to 256")?;
        expect(reset("admin", new)?, 0, "has the new password")?;
        expect(run_darner(scene, &["login", &url], new)?, 0, "")?;
        manager.stop().await?;
        manager.restart().await?;
        expect(run_darner(scene, &["login", &url], PASSWORD)?, 5, "")?;
        expect(run_darner(scene, &["login", &url], new)?, 0, "")
    });
}

#[test]
fn printed_clusters_can_be_applied_again() {
    scene::run("pipeline_apply", async |scene| {
        let key = write(scene, "seal", &"0f".repeat(32))?;
        let settings = with_first_admin(scene)?.set("manager.seal_key_file", key);
        let manager = Darner::start(scene, "manager", "manager", &settings).await?;
        let token = log_in_and_create_token(scene, &manager, "admin")?;
        let run =
            |line: &str, input: &str| run_darner(scene, &Vec::from_iter(line.split(' ')), input);
        let print = |line: &str| expect(run(line, "a password")?, 0, "");
        print("cluster set west --label zone=w --position 3")?;
        print("cluster limit west --upload 5MiB/s")?;
        print(
            "cluster registry default registry.test --url https://registry.test --username robot",
        )?;
        let (all, west) = (
            print("cluster list -o json")?,
            print("cluster show west -o json")?,
        );
        for (change, document) in [
            ("cluster remove west", &west),
            ("cluster block default nginx", &all),
        ] {
            print(change)?;
            expect(run("cluster apply -", document)?, 0, "")?;
            ensure!(print("cluster list -o json")? == all, "{change}");
        }
        for (document, status, message) in [
            (west.replace("limits", "limit"), 1, "unknown field"),
            (
                west.replace("\"blocked\": []", "\"blocked\": [\"(hidden)\"]"),
                1,
                "hidden",
            ),
            ("{}".to_owned(), 2, "without a name"),
            (String::new(), 2, "is empty"),
        ] {
            expect(run("cluster apply -", &document)?, status, message)?;
        }
        for (name, status, part) in [("west", 200, "upload"), ("default", 400, "renamed")] {
            let url = format!("{}/api/v1/clusters/{name}", manager.url("api")?);
            let request = reqwest::Client::builder()
                .no_proxy()
                .build()?
                .put(url)
                .bearer_auth(&token);
            let request = request
                .header("if-match", "*")
                .header("content-type", "application/json");
            let response = request.body(west.clone()).send().await?;
            ensure!(
                response.status() == status && response.text().await?.contains(part),
                "{name}"
            );
        }
        Ok(())
    });
}
