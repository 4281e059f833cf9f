//! Private content of a registry with basic auth is read once if seeds may see passwords. Otherwise a password never
//! leaves the node that received it.

use anyhow::{Result, ensure};
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{TestCluster, join_with, mirror_settings, seeds};
use darner_e2e::scene::{self, Scene};
use darner_e2e::upstream::{TestUpstream, TestUpstreamAuth};
use futures_util::future::try_join_all;

const USER: &str = "alice";
const PASSWORD: &str = "canary-password-of-a-caller";
/// `alice:canary-password-of-a-caller`.
const BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWEtY2FsbGVy";
const NEW_PASSWORD: &str = "canary-password-of-later";
/// `alice:canary-password-of-later`.
const NEW_BASIC: &str = "Basic YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mLWxhdGVy";
/// The common prefix of both passwords, in plain text and in base64.
const PASSWORD_PREFIXES: [&str; 2] = ["canary-password-of-", "YWxpY2U6Y2FuYXJ5LXBhc3N3b3JkLW9mL"];

/// Which processes are configured to let seeds see passwords.
struct PasswordSharingRoles {
    seed: bool,
    mirrors: bool,
}

impl PasswordSharingRoles {
    /// Starts a seed and three mirrors with trace logging.
    async fn start(self, scene: &Scene, upstream: &TestUpstream) -> Result<TestCluster> {
        let mut cluster = TestCluster::start(scene, upstream, seeds(0)).await?;
        let node = async |role: &str, number: u32, enabled: bool| {
            let name = format!("{role}-{number}");
            let settings = mirror_settings(scene, upstream, &name)?
                .of_upstream("seeds_see_passwords", enabled)
                .set("log.filter", "trace");
            join_with(scene, &cluster.manager, settings, role, &name).await
        };
        let seed = node("seed", 1, self.seed).await?;
        let mirrors = (1..=3).map(|number| node("mirror", number, self.mirrors));
        let mirrors = try_join_all(mirrors).await?;
        cluster.seeds.push(seed);
        cluster.mirrors.extend(mirrors);
        cluster.wait_for_nodes().await?;
        Ok(cluster)
    }
}

fn with_password(clients: &[TestClient], password: &str) -> Vec<TestClient> {
    let clients = clients.iter();
    clients
        .map(|client| client.with_credentials(USER, password))
        .collect()
}

/// Returns how many tickets the seed has granted and refused.
async fn ticket_counts(cluster: &TestCluster) -> Result<(f64, f64)> {
    let metrics = cluster.seeds[0].metrics().await?;
    let granted = metrics.require("darner_private_tickets_total")?;
    Ok((granted, metrics.require("darner_private_refused_total")?))
}

#[test]
fn a_password_protected_image_is_read_once_if_seeds_may_see_passwords() {
    scene::run_healthy("passwords_seen", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let both = PasswordSharingRoles {
            seed: true,
            mirrors: true,
        };
        let cluster = both.start(scene, &upstream).await?;
        let (clients, image) = (cluster.clients()?, &upstream.images.middle);
        let manifest = format!("{}/manifests/{}", image.repository, image.tag);
        let paths = [manifest, image.blob_path(&image.blobs[0])];
        let refused = async |password: &str| {
            for client in with_password(&clients, password) {
                for path in &paths {
                    let response = client.get(path).await?;
                    ensure!(
                        response.status == 401,
                        "{password}: {}",
                        response.describe()
                    );
                }
            }
            Ok(())
        };
        refused("wrong").await?;
        let alice = with_password(&clients, PASSWORD);
        try_join_all(alice.iter().map(|client| client.pull(image))).await?;
        upstream.check_read_once(image)?;
        let (granted, _) = ticket_counts(&cluster).await?;
        ensure!(granted >= 3.0, "{granted} tickets");
        refused("wrong").await?;

        // The old password stops working once upstream has refused it; the new one opens the cached content.
        upstream.guard(TestUpstreamAuth::Basic(NEW_BASIC.to_owned()));
        refused(PASSWORD).await?;
        let alice = with_password(&clients, NEW_PASSWORD);
        try_join_all(alice.iter().map(|client| client.pull(image))).await?;
        upstream.check_read_once(image)?;

        for process in cluster.seeds.iter().chain(&cluster.mirrors) {
            let logs = process.output();
            ensure!(logs.contains("\"TRACE\""), "trace logging is off");
            let leaked = PASSWORD_PREFIXES
                .iter()
                .find(|secret| logs.contains(**secret));
            ensure!(
                leaked.is_none(),
                "{leaked:?} is in a log of {}",
                process.name()
            );
        }
        scene.check_no_secrets_in("", &PASSWORD_PREFIXES)
    });
}

#[test]
fn a_node_does_not_forward_passwords_by_default() {
    scene::run("passwords_kept", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let seed_alone = PasswordSharingRoles {
            seed: true,
            mirrors: false,
        };
        let cluster = seed_alone.start(scene, &upstream).await?;
        check_each_mirror_reads_upstream(&upstream, &cluster).await?;
        // The seed would have issued a ticket if it had received the password.
        let counts = ticket_counts(&cluster).await?;
        ensure!(counts == (0.0, 0.0), "the seed was asked: {counts:?}");
        Ok(())
    });
}

#[test]
fn a_seed_rejects_passwords_unless_configured_to_accept_them() {
    scene::run("passwords_refused", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic(BASIC.to_owned()));
        let mirrors_alone = PasswordSharingRoles {
            seed: false,
            mirrors: true,
        };
        let cluster = mirrors_alone.start(scene, &upstream).await?;
        check_each_mirror_reads_upstream(&upstream, &cluster).await?;
        let (granted, _) = ticket_counts(&cluster).await?;
        ensure!(granted == 0.0, "{granted} tickets");
        Ok(())
    });
}

async fn check_each_mirror_reads_upstream(
    upstream: &TestUpstream,
    cluster: &TestCluster,
) -> Result<()> {
    let (clients, image) = (cluster.clients()?, &upstream.images.middle);
    let alice = with_password(&clients, PASSWORD);
    try_join_all(alice.iter().map(|client| client.pull(image))).await?;
    let ratio = upstream.request_log().ratio(image);
    ensure!((ratio - 3.0).abs() < 0.01, "{ratio}");
    Ok(())
}
