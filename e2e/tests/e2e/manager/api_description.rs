//! The API matches its description: schemathesis calls every route with valid and invalid requests.
//!
//! Requests are generated with a fixed seed. Two checks are off: that every valid request is
//! accepted (not every string is a cursor), and that a missing header is 400 (a missing If-Match is
//! 428).

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::commands::operator::set_up;
use darner_e2e::darner::Darner;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{cluster, machine, process};

fn token(scene: &Scene) -> Result<String> {
    let login = std::fs::read(scene.path("login.json"))?;
    let login: serde_json::Value = serde_json::from_slice(&login)?;
    Ok(login["token"].as_str().context("no token")?.to_owned())
}

#[test]
#[ignore = "./test all: sends generated requests to every route"]
fn every_response_matches_the_api_description() {
    scene::run("api_description", async |scene| {
        let settings = cluster::manager_settings(scene)?;
        let manager = Darner::start(scene, "manager", "manager", &settings).await?;
        set_up(scene, &manager)?;
        let api = manager.url("api")?;
        let mut tester = Command::new(machine::required_tool("schemathesis")?);
        tester.current_dir(scene.path(""));
        tester.arg("run").arg(format!("{api}/api/openapi.json"));
        tester
            .arg("-H")
            .arg(format!("Authorization: Bearer {}", token(scene)?));
        tester.args([
            "--exclude-checks",
            "positive_data_acceptance,missing_required_header",
        ]);
        // Streams go on for a minute.
        tester.args(["--exclude-path-regex", "events$"]);
        tester.args(["--phases", "coverage,fuzzing"]);
        tester.args(["--seed", "1", "--generation-deterministic"]);
        tester.args(["--max-examples", "10", "--no-color"]);
        let output = process::finish(tester).await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{stdout}");
        ensure!(
            stdout.contains("API Operations:"),
            "schemathesis sent no request: {stdout}"
        );
        Ok(())
    });
}
