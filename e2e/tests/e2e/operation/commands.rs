//! `darner pull`, `verify`, `demo` and tab completion, as a user runs them.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{ClusterShape, TestCluster, start_up};
use darner_e2e::commands::operator;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::wait::check_time;
use darner_e2e::{darner, machine, process, scene, wait};
use tokio::time::Instant;

/// Checks that `directory` is an OCI layout with everything of `image`.
fn check_layout(directory: &Path, image: &TestImage) -> Result<()> {
    let read = |name: &str| {
        let path = directory.join(name);
        fs::read(&path).with_context(|| path.display().to_string())
    };
    let layout: serde_json::Value = serde_json::from_slice(&read("oci-layout")?)?;
    ensure!(layout["imageLayoutVersion"] == "1.0.0", "{layout}");
    let index: serde_json::Value = serde_json::from_slice(&read("index.json")?)?;
    ensure!(
        index["manifests"][0]["digest"] == image.digest.to_string(),
        "{index}"
    );
    for content in image.manifests.iter().chain(&image.blobs) {
        let bytes = read(&format!("blobs/sha256/{}", content.digest.hex()))?;
        ensure!(
            content.digest.matches(&bytes),
            "{} is wrong",
            content.digest
        );
    }
    Ok(())
}

#[test]
fn pull_makes_an_oci_layout_of_what_the_mirror_serves() {
    scene::run("command_pull", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        for image in [&upstream.images.small, &upstream.images.tiny] {
            let out = scene.path(image.repository.replace('/', "-"));
            let mut command = darner::command()?;
            command.args([
                "pull",
                &image.reference(NAME),
                "--via",
                &up.url("registry")?,
            ]);
            command.arg("-o").arg(&out);
            process::run(command).await?;
            check_layout(&out, image)?;
        }
        wait::until("no record of the searches for signatures", async || {
            let mut records = up.pulls().await.ok()?.items.into_iter();
            records.all(|it| it.digest.is_some()).then_some(())
        })
        .await
    });
}

/// The rows that a terminal of `width` columns shows after `output`, which moves the cursor as
/// progress bars do.
fn screen_after(output: &str, width: usize) -> Vec<String> {
    let mut rows = vec![String::new()];
    let (mut row, mut column) = (0_usize, 0);
    let mut chars = output.chars();
    while let Some(char) = chars.next() {
        match char {
            '\r' => column = 0,
            '\n' => row += 1,
            '\x1b' => {
                let rest = chars.as_str();
                let command = chars.find(char::is_ascii_alphabetic);
                let count = rest[1..rest.len() - chars.as_str().len() - 1].parse();
                match command {
                    Some('A') => row = row.saturating_sub(count.unwrap_or(1)),
                    Some('B') => row += count.unwrap_or(1),
                    Some('K') => rows[row].clear(),
                    _ => {}
                }
            }
            _ => {
                if column == width {
                    (row, column) = (row + 1, 0);
                    rows.resize(rows.len().max(row + 1), String::new());
                }
                rows[row].push(char);
                column += 1;
            }
        }
        rows.resize(rows.len().max(row + 1), String::new());
    }
    rows
}

#[test]
#[ignore = "./test extended: needs script"]
fn pull_leaves_no_progress_bar_on_a_terminal() {
    scene::run("command_pull_terminal", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let pull = format!(
            "stty cols 80 rows 24; {} pull {} --via {} -o {}",
            machine::darner()?.display(),
            upstream.images.middle.reference(NAME),
            up.url("registry")?,
            scene.path("layout").display(),
        );
        let mut terminal = Command::new("script");
        terminal
            .args(["-qec", &pull, "/dev/null"])
            .env("TERM", "xterm");
        let output = String::from_utf8(process::run(terminal).await?.stdout)?;
        ensure!(output.contains("] "), "no bar was drawn: {output}");
        let screen = screen_after(&output, 80).join("\n");
        ensure!(
            screen.contains("all digests match") && !screen.contains("] "),
            "{screen}"
        );
        Ok(())
    });
}

#[test]
fn pull_of_a_missing_image_fails_with_a_message() {
    scene::run("command_pull_fails", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        upstream.rule(InjectionRule::new("test/tiny", InjectedFault::Status(404)));
        let mut command = darner::command()?;
        let reference = upstream.images.tiny.reference(NAME);
        command.args(["pull", &reference, "--via", &up.url("registry")?]);
        command.arg("-o").arg(scene.path("out"));
        let output = process::finish(command).await?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(1),
            "{:?} {stderr}",
            output.status
        );
        ensure!(stderr.contains("test/tiny"), "{stderr}");
        Ok(())
    });
}

#[test]
fn verify_reports_where_each_blob_came_from_and_keeps_nothing() {
    scene::run("command_verify", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        // A third layer could be prefetched, and would then come from the store.
        let image = &upstream.images.tiny;
        let temporary = scene.make_directory("temporary")?;
        let verify = async || -> Result<serde_json::Value> {
            let mut command = darner::command()?;
            command.args(["verify", &image.reference(NAME), "-o", "json"]);
            command.args(["--via", &up.url("registry")?]);
            command.env("TMPDIR", &temporary);
            let output = process::run(command).await?;
            Ok(serde_json::from_slice(&output.stdout)?)
        };
        let sources = |report: &serde_json::Value| -> Vec<String> {
            let blobs = report["blobs"].as_array().into_iter().flatten();
            blobs.map(|blob| blob["sources"].to_string()).collect()
        };
        let cold = verify().await?;
        ensure!(cold["digest"] == image.digest.to_string(), "{cold}");
        ensure!(cold["bytes"] == image.bytes(), "{cold}");
        let blobs = cold["blobs"].as_array().context("blobs")?;
        ensure!(blobs.len() == image.blobs.len(), "{cold}");
        ensure!(
            sources(&cold).iter().all(|from| from == r#"["upstream"]"#),
            "{cold}"
        );
        let bytes = upstream.request_log().blob_bytes(image);
        ensure!(bytes == image.bytes(), "upstream sent {bytes}");
        // A blob is stored a moment after its last byte was sent.
        let warm = wait::until("all blobs come from the store", async || {
            let is_warm = |report: &_| sources(report).iter().all(|from| from == r#"["store"]"#);
            verify().await.ok().filter(is_warm)
        })
        .await?;
        let blobs = warm["blobs"].as_array().context("blobs")?;
        ensure!(blobs.len() == image.blobs.len(), "{warm}");
        ensure!(blobs.iter().all(|blob| blob["held_here"] == true), "{warm}");
        ensure!(fs::read_dir(&temporary)?.count() == 0, "something was kept");
        Ok(())
    });
}

#[test]
fn verify_names_the_nodes_that_hold_each_blob() {
    scene::run("command_verify_holders", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let shape = ClusterShape {
            seeds: 1,
            mirrors: 2,
            plain: false,
        };
        let cluster = TestCluster::start(scene, &upstream, shape).await?;
        let image = &upstream.images.small;
        let [one, other] = &cluster.mirrors[..] else {
            anyhow::bail!("there are two mirrors");
        };
        TestClient::new(one, NAME)?.pull(image).await?;
        let mut expected = vec![one.name().to_owned(), cluster.seeds[0].name().to_owned()];
        expected.sort();
        // A node announces new content a moment later.
        wait::until("all holders are named", async || {
            let mut command = darner::command().ok()?;
            command.args(["verify", &image.reference(NAME), "-o", "json"]);
            command.args(["--via", &other.url("registry").ok()?]);
            let output = process::run(command).await.ok()?;
            let report: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
            let blobs = report["blobs"].as_array()?;
            let all = blobs.iter().all(|blob| {
                let nodes = blob["nodes"].as_array().into_iter().flatten();
                let mut nodes: Vec<_> = nodes.filter_map(|node| node.as_str()).collect();
                nodes.sort_unstable();
                nodes == expected && blob["held_here"] == true
            });
            (all && blobs.len() == image.blobs.len()).then_some(())
        })
        .await
    });
}

/// Each shell, interactive and without the user's files, and the line that loads the completions as
/// a package's file.
const SHELLS: [(&str, &str); 3] = [
    ("bash --norc", "source <(darner completion bash)"),
    (
        "zsh -f",
        "darner completion zsh >_darner; fpath+=($PWD); bindkey -e; autoload compinit; compinit -u -D",
    ),
    ("fish --no-config", "darner completion fish | source"),
];

/// Types the keys of each line into a shell on a terminal, and returns the words that each line
/// then has.
async fn type_into(shell: (&str, &str), home: &Path, lines: &[&str]) -> Result<Vec<String>> {
    let (shell, setup) = shell;
    // Ctrl-E and Ctrl-A go to the end and to the start of the line.
    let lines = lines
        .iter()
        .map(|line| format!("{line}\x05 >>typed\x01echo \n"));
    let keys = format!("{setup}\n{}exit\n", lines.collect::<String>());
    fs::write(home.join("keys"), keys)?;
    fs::write(home.join("typed"), "")?;
    let program = machine::darner()?;
    let directory = program.parent().context("no directory")?;
    let mut terminal = Command::new("sh");
    terminal.args(["-c", &format!("script -qc '{shell}' /dev/null <keys")]);
    terminal.current_dir(home).env_clear();
    terminal.env("PATH", format!("{}:/usr/bin:/bin", directory.display()));
    terminal.env("HOME", home).env("TERM", "xterm");
    process::run(terminal).await?;
    let typed = fs::read_to_string(home.join("typed"))?;
    Ok(typed.lines().map(str::to_owned).collect())
}

#[test]
#[ignore = "./test extended: needs zsh and fish"]
fn tab_completes_names_from_the_manager_in_each_shell() {
    scene::run("command_completion", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        operator::set_up(scene, &up)?;
        let image = upstream.images.tiny.reference(NAME);
        operator::run_json(scene, &["preheat", &image, "--wait"])?;
        wait::until("the image to be listed", async || {
            let images = operator::run_json(scene, &["images"]).ok()?;
            images[0]["tags"][0].is_string().then_some(())
        })
        .await?;
        let nodes = operator::run_json(scene, &["nodes"])?;
        let node = nodes[0]["id"].as_str().context("no node")?;
        let (repository, _) = image.rsplit_once(':').context("no tag")?;
        let home = scene.make_directory("home")?;
        fs::write(home.join("a file.toml"), "")?;
        let login = "--login-file ../login.json";
        let cases = [
            ("darner tear\t", "darner teardown"),
            ("darner manager token cr\t", "darner manager token create"),
            ("darner setup --dry\t", "darner setup --dry-run"),
            ("darner up --config a\t", "darner up --config a file.toml"),
            ("darner up --config=a\t", "darner up --config=a file.toml"),
            (
                &format!("darner preheat {login} \t"),
                &format!("darner preheat {login} {image}"),
            ),
            (
                &format!("darner images rm {login} {repository}:\t"),
                &format!("darner images rm {login} {image}"),
            ),
            (
                &format!("darner images {login} --node=\t"),
                &format!("darner images {login} --node={node}"),
            ),
            // Not logged in.
            ("darner preheat \t", "darner preheat"),
        ];
        for shell in SHELLS {
            // On a busy machine the manager may take longer than a completion waits.
            let mut typed = Vec::new();
            let all_match = wait::until(shell.0, async || {
                typed = type_into(shell, &home, &cases.map(|(keys, _)| keys))
                    .await
                    .ok()?;
                (typed == cases.map(|(_, expected)| expected)).then_some(())
            });
            all_match.await.with_context(|| format!("{typed:#?}"))?;
        }
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn the_demo_shows_one_read_of_upstream_and_leaves_nothing_behind() {
        scene::run("command_demo", async |scene| {
            let temporary = scene.make_directory("tmp")?;
            let home = scene.make_directory("home")?;
            let mut command = darner::command()?;
            command
                .args(["demo", "--size", "16MiB"])
                // A host without CA certificates, and with a proxy that cannot reach loopback.
                .envs([("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "")])
                .envs([("HTTP_PROXY", "http://127.0.0.1:0"), ("NO_PROXY", "")])
                .env("TMPDIR", &temporary)
                .env("HOME", &home);
            command.env_remove("XDG_STATE_HOME").current_dir(&home);
            let started = Instant::now();
            let output = process::run(command).await?;
            let took = started.elapsed();
            // It takes a few seconds on an idle machine.
            check_time(took, Duration::from_secs(60))?;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            for expected in [
                "upstream bytes / image bytes = 1.00",
                "Without Darner the registry sent 64.0",
                "With the registry stopped, the new node-5 pulled the image",
            ] {
                ensure!(stdout.contains(expected), "{stdout}");
            }
            for directory in [&temporary, &home] {
                let left: Vec<_> = fs::read_dir(directory)?.collect();
                ensure!(left.is_empty(), "left behind: {left:?}");
            }
            Ok(())
        });
    }
}
