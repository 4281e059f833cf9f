//! Which entry gives which client a held tag, and when.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::{HttpAnswer, TestClient, read};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::RegistryContent;
use http::Method;
use tokio::time::Instant;

const CONTAINERD: &str = "containerd/v2.1.9";
const DOCKER: &str = "docker/28.5.2 containerd-client/2.1.9 storage-driver/overlayfs";
const PODMAN: &str = "containers/5.39.2 (github.com/containers/image)";
const OUTAGE_AFTER: Duration = Duration::from_secs(15);

/// A mirror that holds `old` under the tag.
struct Holder {
    up: Darner,
    upstream: TestUpstream,
    content: RegistryContent,
    old: TestImage,
}

impl Holder {
    async fn start(scene: &Scene, change: fn(TestSettings) -> TestSettings) -> Result<Self> {
        let content = RegistryContent::default();
        let old = push(&content, "old");
        let upstream = TestUpstream::serving(scene, &content).await?;
        let up = Darner::start(scene, "up", "up", &change(up_settings(scene, &upstream)?)).await?;
        TestClient::new(&up, NAME)?.pull(&old).await?;
        Ok(Self {
            up,
            upstream,
            content,
            old,
        })
    }

    fn client(&self, entry: &str) -> Result<TestClient> {
        TestClient::at(&(self.up.url("registry")? + entry), NAME)
    }

    async fn resolve(&self, entry: &str, agent: &str) -> Result<HttpAnswer> {
        let request = self
            .client(entry)?
            .request(Method::HEAD, "team/app/manifests/prod");
        read(request.header("user-agent", agent)).await
    }

    fn fail(&self, status: u16) {
        self.upstream.clear_rules();
        self.upstream
            .rule(InjectionRule::new("/v2/", InjectedFault::Status(status)));
    }

    /// Resolves the tag at the last entry, while the registry fails until it has had a request and
    /// another second.
    async fn resolve_in_brief_failure(&self, status: u16) -> Result<HttpAnswer> {
        self.fail(status);
        let before = self.upstream.request_log().count();
        let recovers = async {
            wait::until_true("a request", || self.upstream.request_log().count() > before).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.upstream.clear_rules();
            anyhow::Ok(())
        };
        Ok(tokio::try_join!(self.resolve("", CONTAINERD), recovers)?.0)
    }
}

fn push(content: &RegistryContent, name: &str) -> TestImage {
    ImageMaker::new(content, "team/app").push("prod", &[GeneratedLayer::file(name, 1 << 12)])
}

fn check_is(answer: &HttpAnswer, image: &TestImage) -> Result<()> {
    let digest = answer.header("docker-content-digest").unwrap_or_default();
    ensure!(digest == image.digest.to_string(), "{}", answer.describe());
    Ok(())
}

#[test]
fn a_brief_failure_after_a_push_gives_the_new_image() {
    scene::run("held_brief", async |scene| {
        let holder = Holder::start(scene, |it| it).await?;
        for status in [503, 429] {
            let new = push(&holder.content, &status.to_string());
            check_is(&holder.resolve_in_brief_failure(status).await?, &new)?;
        }
        Ok(())
    });
}

#[test]
fn only_the_first_pull_of_each_outage_waits() {
    // With 200, the registry shows a maintenance page.
    scene::run_each("held_outage", [503, 200], async |scene, status| {
        let holder = Holder::start(scene, |it| it).await?;
        holder.fail(status);
        for waits in [true, false] {
            let began = Instant::now();
            check_is(&holder.resolve("", CONTAINERD).await?, &holder.old)?;
            ensure!(
                (began.elapsed() >= OUTAGE_AFTER) == waits,
                "{:?}",
                began.elapsed()
            );
        }
        // No pull tells the mirror that the outage is over.
        holder.upstream.clear_rules();
        wait::until("a healthy mirror", async || {
            let (_, text) = holder.up.admin("/readyz").await.ok()?;
            (!text.contains(NAME)).then_some(())
        })
        .await?;
        let new = push(&holder.content, "new");
        check_is(&holder.resolve_in_brief_failure(503).await?, &new)
    });
}

#[test]
fn a_first_entry_gives_digests_and_no_held_tag() {
    scene::run("held_first", async |scene| {
        let holder = Holder::start(scene, |it| it).await?;
        let failing = holder.up.url("registry")? + "/failing-registries";
        let failing = read(reqwest::Client::builder().no_proxy().build()?.get(failing));
        holder.fail(503);
        let (failing, refusal) = tokio::try_join!(failing, holder.resolve("/first", PODMAN))?;
        ensure!(refusal.status == 503, "{}", refusal.describe());
        let request = holder
            .client("/first")?
            .request(Method::GET, "team/app/manifests/prod");
        let error = format!(
            "{:?}",
            read(request.header("user-agent", PODMAN)).await?.body
        );
        ensure!(
            error.contains("--held-tags") && !error.contains("open_in_outage"),
            "{error}"
        );
        ensure!(failing.body == format!(r#"{{"registries":["{NAME}"]}}"#));
        wait::until(
            "the flag in the pull and in the node's health",
            async || {
                let pulls = format!("{:?}", holder.up.pulls().await.ok()?);
                let (_, health) = holder.up.admin("/readyz").await.ok()?;
                [pulls, health]
                    .iter()
                    .all(|it| it.contains("--held-tags"))
                    .then_some(())
            },
        )
        .await?;
        check_is(&holder.resolve("", CONTAINERD).await?, &holder.old)?;
        // The mirror has a `url`, so a runtime might not meet its maintenance page.
        for (status, agent) in [(503, CONTAINERD), (503, DOCKER), (200, CONTAINERD)] {
            holder.fail(status);
            let refusal = holder.resolve("/first", agent).await?;
            ensure!(refusal.status == 503, "{agent}: {}", refusal.describe());
        }
        holder.client("/first")?.pull_by_digest(&holder.old).await?;
        // Settings with `/redirect` have the last entry next, before the registry.
        for entry in ["/redirect", "", ""] {
            let refusal = holder.resolve(entry, CONTAINERD).await?;
            ensure!(refusal.status == 503, "{entry}: {}", refusal.describe());
        }
        Ok(())
    });
}

#[test]
fn assume_down_gives_every_entry_the_held_tag_without_a_wait() {
    scene::run("held_assumed", async |scene| {
        let holder = Holder::start(scene, |it| it.set("registry.assume_down", vec![NAME])).await?;
        holder.fail(503);
        for entry in ["/first", "/redirect", ""] {
            let began = Instant::now();
            check_is(&holder.resolve(entry, DOCKER).await?, &holder.old)?;
            ensure!(began.elapsed() < OUTAGE_AFTER, "{entry} has waited");
        }
        Ok(())
    });
}
