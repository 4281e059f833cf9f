//! Two tenants of one registry behind a token server: neither can read the other's content, and
//! access revoked upstream ends in the mirror too.

use anyhow::{Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::{HttpAnswer, TestClient};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_mock::RegistryContent;
use darner_proto::digest::Digest;

/// A secret that must not appear in any log, metric or file.
const CANARY: &str = "canary-5ecre7";

fn token(user: &str) -> String {
    format!("{user}-{CANARY}")
}

/// Only these users have access, each to its own repository.
fn admit(upstream: &TestUpstream, users: &[&str]) {
    let tokens = users
        .iter()
        .map(|user| (format!("{user}/app"), token(user)));
    upstream.guard(TestUpstreamAuth::Tokens(tokens.collect()));
}

struct Rig {
    upstream: TestUpstream,
    up: Darner,
    layer: Bytes,
}

impl Rig {
    /// The images of both tenants have one layer in common.
    async fn start(scene: &Scene) -> Result<Self> {
        let registry = RegistryContent::default();
        let layer = Bytes::from("a layer of both ".repeat(20_000));
        for user in ["alice", "bob"] {
            let layers = [layer.clone(), user.into()].map(GeneratedLayer::of);
            ImageMaker::new(&registry, &format!("{user}/app")).push("v1", &layers);
        }
        let upstream = TestUpstream::serving(scene, &registry).await?;
        admit(&upstream, &["alice", "bob"]);
        let settings = up_settings(scene, &upstream)?.set("log.filter", "trace");
        let up = Darner::start(scene, "up", "up", &settings).await?;
        Ok(Self {
            upstream,
            up,
            layer,
        })
    }

    async fn get(&self, path: &str, token: Option<&str>) -> Result<HttpAnswer> {
        let client = TestClient::new(&self.up, NAME)?;
        match token {
            Some(token) => client.with_token(token).get(path).await,
            None => client.get(path).await,
        }
    }

    fn paths(&self, user: &str) -> [String; 2] {
        let layer = Digest::sha256(&self.layer);
        [
            format!("{user}/app/manifests/v1"),
            format!("{user}/app/blobs/{layer}"),
        ]
    }
}

#[test]
fn tenants_read_only_their_own_images_until_access_is_revoked() {
    scene::run("tenants", async |scene| {
        let rig = Rig::start(scene).await?;
        let (alice, bob) = (token("alice"), token("bob"));
        // Refusals must be identical before and after the content is cached.
        let mut before = Vec::new();
        for path in rig.paths("alice") {
            for token in [None, Some(bob.as_str())] {
                let refused = rig.get(&path, token).await?;
                ensure!(refused.status == 401, "{}", refused.describe());
                let challenge = refused.header("www-authenticate")?.to_owned();
                ensure!(
                    challenge.contains(&rig.upstream.url()) == token.is_some(),
                    "{challenge}"
                );
                before.push((challenge, refused.body));
            }
        }
        for (user, token) in [("alice", &alice), ("bob", &bob), ("alice", &alice)] {
            for path in rig.paths(user) {
                let served = rig.get(&path, Some(token)).await?;
                ensure!(served.status == 200, "{path}: {}", served.describe());
            }
        }
        // Upstream sent the layer once for both tenants; the second only had to be authorised.
        let requests = rig
            .upstream
            .request_log()
            .of_blob(&Digest::sha256(&rig.layer));
        let sent: u64 = requests.iter().map(|request| request.bytes).sum();
        ensure!(sent / rig.layer.len() as u64 == 1, "{sent}");
        let mut after = Vec::new();
        for path in rig.paths("alice") {
            for token in [None, Some(bob.as_str())] {
                let refused = rig.get(&path, token).await?;
                ensure!(refused.status == 401, "{}", refused.describe());
                let challenge = refused.header("www-authenticate")?.to_owned();
                after.push((challenge, refused.body));
            }
        }
        ensure!(
            before == after,
            "the refusal reveals that the content is cached"
        );
        // Alice's manifest by digest through Bob's repository: upstream has no such manifest there.
        let manifest = rig.get("alice/app/manifests/v1", Some(&alice)).await?;
        let digest = manifest.header("docker-content-digest")?.to_owned();
        let guessed = format!("bob/app/manifests/{digest}");
        let guessed = rig.get(&guessed, Some(&bob)).await?;
        ensure!(guessed.status == 404, "{}", guessed.describe());

        admit(&rig.upstream, &["bob"]);
        let [tag, layer] = rig.paths("alice");
        let refused = rig.get(&tag, Some(&alice)).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let refused = rig.get(&layer, Some(&alice)).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        let served = rig.get(&rig.paths("bob")[1], Some(&bob)).await?;
        ensure!(served.body == rig.layer);
        check_no_secret_leaked(scene, &rig).await
    });
}

async fn check_no_secret_leaked(scene: &Scene, rig: &Rig) -> Result<()> {
    let (logs, metrics) = (rig.up.output(), rig.up.metrics().await?.text);
    ensure!(!logs.contains(CANARY), "a secret is in a log");
    ensure!(!metrics.contains(CANARY), "a secret is in the metrics");
    scene.check_no_secrets_in("data-up", &[CANARY])
}
