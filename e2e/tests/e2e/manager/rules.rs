//! Rules that the manager sets for nodes: registry addresses, logins, rate limits and blocks. Nodes
//! apply them while running, and remember them when starting without the manager.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, manager_settings, seeds, wait_for_nodes};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use reqwest::Method;

const USER: &str = "alice";
const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";

/// Starts a cluster whose nodes have no settings for the test registry.
async fn start_unconfigured(scene: &Scene) -> Result<TestCluster> {
    let key = scene.path("seal");
    std::fs::write(&key, "7".repeat(64))?;
    let settings = manager_settings(scene)?;
    let settings = settings.set("manager.seal_key_file", key.display().to_string());
    let cluster = TestCluster::builder(scene, seeds(1).mirrors(2))
        .manager(settings)
        .settings(|_, settings| settings.set("log.filter", "debug"))
        .start()
        .await?;
    operator::set_up(scene, &cluster.manager)?;
    Ok(cluster)
}

/// Waits until every mirror answers `path` with `status`.
async fn wait_for_status_everywhere(cluster: &TestCluster, path: &str, status: u16) -> Result<()> {
    for mirror in &cluster.mirrors {
        wait_for_status(mirror, path, status).await?;
    }
    Ok(())
}

async fn wait_for_status(mirror: &Darner, path: &str, status: u16) -> Result<()> {
    let client = TestClient::new(mirror, NAME)?;
    let what = format!("{} answers {path} with {status}", mirror.name());
    wait::until(&what, async || {
        let response = client.get(path).await.ok()?;
        (response.status == status).then_some(())
    })
    .await
}

fn manifest(image: &TestImage) -> String {
    format!("{}/manifests/{}", image.repository, image.tag)
}

fn run_ok(scene: &Scene, arguments: &[&str], input: &str) -> Result<()> {
    let output = run_darner(scene, arguments, input)?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(())
}

#[test]
fn a_registry_set_in_the_manager_is_read_once_with_its_login_and_works_without_the_manager() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("rules_registry", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Bearer(None));
        let mut cluster = start_unconfigured(scene).await?;
        let (image, later) = (&upstream.images.small, &upstream.images.tiny);
        let stranger = TestClient::new(&cluster.mirrors[0], NAME)?;
        ensure!(
            stranger.pull(image).await.is_err(),
            "a pull from an unconfigured registry succeeded"
        );

        let url = upstream.url();
        let set = ["cluster", "registry", "default", NAME, "--url", &url];
        let set = [&set[..], &["--username", USER, "--tag-ttl", "30s"]].concat();
        run_ok(scene, &set, &format!("{PASSWORD}\n"))?;
        wait_for_status_everywhere(&cluster, &manifest(image), 200).await?;
        for mirror in &cluster.mirrors {
            let names_host =
                |line: &str| line.contains("clients' credentials go") && line.contains(&url);
            ensure!(mirror.output().lines().any(names_host), "{}", mirror.name());
        }
        // The login is used when anonymous requests are limited.
        let limit = || {
            InjectionRule::new("/blobs/", InjectedFault::Status(429))
                .method(Method::GET)
                .times(1)
        };
        upstream.rule(limit());
        // Alone: among several downloads, a 429 means that they are too many.
        stranger.blob(image, image.largest()?).await?;
        for mirror in &cluster.mirrors {
            let pulled = TestClient::new(mirror, NAME)?.pull(image).await;
            pulled.with_context(|| mirror.name().to_owned())?;
        }
        upstream.check_read_once(image)?;

        // The seed sends the login to the token endpoint; mirrors do not have it.
        let requests = upstream.request_log().requests();
        let tokens = requests
            .iter()
            .filter(|request| request.path.starts_with("/token"));
        let credentials: Vec<_> = tokens.map(|token| token.authorization.as_deref()).collect();
        ensure!(credentials.contains(&Some(BASIC)), "{credentials:?}");
        let cluster_json = run_json(scene, &["cluster", "show", "default"])?;
        let rule = &cluster_json["rules"]["upstreams"][0];
        ensure!(
            rule["username"] == USER && rule["tag_ttl_seconds"] == 30,
            "{rule}"
        );
        ensure!(!cluster_json.to_string().contains(PASSWORD));
        // Without flags the command shows the settings and changes nothing.
        let printed = run_json(scene, &["cluster", "registry", "default", NAME])?;
        ensure!(printed[0] == *rule, "{printed}");
        ensure!(run_json(scene, &["cluster", "show", "default"])? == cluster_json);
        // A flag changes only its own setting, unless `--defaults` resets the others.
        let change = |flags: &[&str]| {
            let command = [&["cluster", "registry", "default", "quay.io"], flags].concat();
            run_json(scene, &command).map(|it| it["rules"]["upstreams"][1].clone())
        };
        change(&["--keep-private-on-node"])?;
        ensure!(change(&["--tag-ttl", "0s"])?["keep_private_on_node"] == true);
        ensure!(change(&["--defaults"])? == serde_json::json!({ "registry": "quay.io" }));
        let changed = run_json(
            scene,
            &["cluster", "registry", "default", NAME, "--tag-ttl", "40s"],
        )?;
        let mut expected = rule.clone();
        expected["tag_ttl_seconds"] = 40.into();
        ensure!(changed["rules"]["upstreams"][0] == expected, "{changed}");
        for process in cluster
            .mirrors
            .iter()
            .chain([&cluster.seeds[0], &cluster.manager])
        {
            let output = process.output();
            let leaked = output.contains(PASSWORD) || output.contains(&BASIC[6..]);
            ensure!(!leaked, "{}", process.name());
        }
        scene.check_no_secrets_in("", &[PASSWORD, &BASIC[6..]])?;

        // A restarted seed gets the password again, even though the configuration has not changed.
        let before = upstream.request_log().requests().len();
        // Kill the seed, so that it does not deregister and stays the same member.
        cluster.seeds[0].kill()?;
        wait_for_nodes(&cluster.scheduler, 2).await?;
        cluster.seeds[0].restart().await?;
        wait_for_nodes(&cluster.scheduler, 3).await?;
        upstream.rule(limit());
        let multi = &upstream.images.multi;
        stranger.blob(multi, multi.largest()?).await?;
        stranger.pull(multi).await?;
        let requests = upstream.request_log().requests();
        let since = requests[before..].iter();
        let tokens = since.filter(|request| request.path.starts_with("/token"));
        let credentials: Vec<_> = tokens.map(|token| token.authorization.as_deref()).collect();
        ensure!(credentials.contains(&Some(BASIC)), "{credentials:?}");

        // A node that restarts without the manager still knows the registry.
        cluster.manager.stop().await?;
        let mirror = &mut cluster.mirrors[0];
        mirror.stop().await?;
        mirror.restart().await?;
        TestClient::new(mirror, NAME)?.pull(later).await?;
        Ok(())
    });
}

#[test]
fn blocked_content_is_not_served_and_limits_are_enforced() {
    scene::run("rules_blocked", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = start_unconfigured(scene).await?;
        let image = &upstream.images.tiny;
        let url = upstream.url();
        run_ok(
            scene,
            &["cluster", "registry", "default", NAME, "--url", &url],
            "",
        )?;
        let path = manifest(image);
        wait_for_status_everywhere(&cluster, &path, 200).await?;

        // Block by repository, by pattern, and by the digest that the tag points to.
        let repository = format!("{NAME}/{}", image.repository);
        let digest = image.digest.to_string();
        for pattern in [repository.as_str(), "registry.*/*", &digest] {
            run_ok(scene, &["cluster", "block", "default", pattern], "")?;
            wait_for_status_everywhere(&cluster, &path, 403).await?;
            let refused = TestClient::new(&cluster.mirrors[0], NAME)?
                .get(&path)
                .await?;
            ensure!(refused.error_code()? == "DENIED", "{}", refused.describe());
            run_ok(
                scene,
                &["cluster", "block", "default", pattern, "--undo"],
                "",
            )?;
            wait_for_status_everywhere(&cluster, &path, 200).await?;
        }
        let blob = image.largest()?;
        run_ok(
            scene,
            &["cluster", "block", "default", &blob.digest.to_string()],
            "",
        )?;
        wait_for_status_everywhere(&cluster, &image.blob_path(blob), 404).await?;
        let wanted = format!("{repository}:{}", image.tag);
        let job = run_darner(scene, &["preheat", &wanted, "--wait"], "")?;
        ensure!(job.status.code() == Some(1), "{job:?}");
        run_ok(
            scene,
            &[
                "cluster",
                "block",
                "default",
                &blob.digest.to_string(),
                "--undo",
            ],
            "",
        )?;
        wait_for_status_everywhere(&cluster, &image.blob_path(blob), 200).await?;

        let wait_for_limit = async |wanted: f64| {
            wait::until("the seed's limit", async || {
                let metrics = cluster.seeds[0].metrics().await.ok()?;
                let label = r#"direction="upload""#;
                let actual = metrics.sum("darner_bandwidth_limit_bytes_per_second", label);
                (actual == wanted).then_some(())
            })
            .await
        };
        run_ok(
            scene,
            &["cluster", "limit", "default", "--upload", "1MiB"],
            "",
        )?;
        wait_for_limit(1_048_576.0).await?;
        run_ok(
            scene,
            &["cluster", "limit", "default", "--upload", "none"],
            "",
        )?;
        wait_for_limit(0.0).await?;

        // Invalid values are refused and change nothing.
        for bad in [
            vec!["block", "default", "r.example/a/"],
            vec!["registry", "default", "r.example", "--defaults"],
            vec!["registry", "nowhere", "quay.io"],
            vec!["limit", "default"],
        ] {
            let refused = run_darner(scene, &[&["cluster"][..], &bad].concat(), "")?;
            ensure!(!refused.status.success(), "{bad:?}");
        }
        wait_for_status_everywhere(&cluster, &path, 200).await
    });
}
