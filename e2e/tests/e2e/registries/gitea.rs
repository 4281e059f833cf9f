//! Real containerd nodes pull from a real Gitea, before and after its database stops.
//!
//! Gitea ignores ranges. Without its database it still issues anonymous tokens, responds to them
//! with 500, and refuses all credentials with 401.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdLogin};
use darner_e2e::clients::runtime::{PASSWORD, USER};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator;
use darner_e2e::darner::Darner;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::registry::gitea::{Gitea, GiteaVisibility};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use darner_mock::RegistryContent;
use futures_util::future::try_join_all;

const ACCOUNT: ContainerdLogin<'static> = Some((USER, PASSWORD));
const HOLDERS: usize = 3;
const LAYERS: usize = 4;
const LAYER_SIZE: usize = 4 << 20;
/// Of each response. At the speed of loopback, socket buffers would take a whole layer before a
/// node can close the connection.
const BYTES_PER_SECOND: u64 = 2 << 20;
/// For each sample of a private layer, a node starts a download and cancels it after 32 KiB. All of
/// those together must cost less than a second read of one layer.
const MAX_PRIVATE_COPIES: f64 = 1.0 + 1.0 / LAYERS as f64;

struct GiteaNode {
    name: String,
    containerd: Containerd,
}

impl GiteaNode {
    /// The runtime falls back to the registry, as it does on a real host.
    async fn start(scene: &Scene, mirror: &Darner, proxy: &TestUpstream) -> Result<Self> {
        let (name, url) = (mirror.name().to_owned(), mirror.url("registry")?);
        let containerd = Containerd::start(scene, &format!("containerd-{name}"), &url).await?;
        containerd.fall_back(NAME, &url, &proxy.url())?;
        Ok(Self { name, containerd })
    }

    async fn pull(&self, image: &TestImage, login: ContainerdLogin<'_>) -> Result<()> {
        let pulled = self.containerd.pull_as(&image.reference(NAME), login).await;
        pulled.with_context(|| self.describe(image, login))?;
        self.containerd.check_blobs(&image.blobs)
    }

    async fn check_refused(&self, image: &TestImage, login: ContainerdLogin<'_>) -> Result<()> {
        for reference in [image.reference(NAME), image.digest_reference(NAME)] {
            let pulled = self.containerd.pull_as(&reference, login).await;
            ensure!(pulled.is_err(), "{} succeeds", self.describe(image, login));
        }
        Ok(())
    }

    fn describe(&self, image: &TestImage, login: ContainerdLogin<'_>) -> String {
        let (repository, node) = (&image.repository, &self.name);
        format!("the pull of {repository} on {node} as {login:?}")
    }
}

async fn push(gitea: &Gitea, repository: &str, visibility: GiteaVisibility) -> Result<TestImage> {
    let content = RegistryContent::default();
    let layer = |number| {
        GeneratedLayer::file(
            &format!("{}-{number}", repository.replace('/', "-")),
            LAYER_SIZE,
        )
    };
    let layers: Vec<_> = (0..LAYERS).map(layer).collect();
    let image = ImageMaker::new(&content, repository).push("v1", &layers);
    gitea.push(&content, &image, visibility).await?;
    Ok(image)
}

/// Nodes announce an image a moment after its pull.
async fn wait_for_outage_report(scene: &Scene, expected: &str) -> Result<()> {
    wait::until_true(expected, || {
        let report = operator::run_darner(scene, &["images", "--outage"], "");
        report.is_ok_and(|report| report.stdout.starts_with(expected.as_bytes()))
    })
    .await
}

#[test]
#[ignore = "./test all: needs Gitea, PostgreSQL, root and a container runtime"]
fn nodes_share_the_images_of_gitea_and_serve_them_without_its_database() {
    let Some(binary) = machine::optional_tool("gitea") else {
        return;
    };
    scene::run("gitea", async |scene| {
        let mut gitea = Gitea::start(scene, &binary).await?;
        let outcome = pull_before_and_in_outage(scene, &mut gitea).await;
        let requests = gitea.proxy.request_log().describe();
        std::fs::write(scene.path("requests.log"), requests)?;
        outcome
    });
}

async fn pull_before_and_in_outage(scene: &Scene, gitea: &mut Gitea) -> Result<()> {
    let public = push(gitea, "public/app", GiteaVisibility::Public).await?;
    let listed = push(gitea, "team/app", GiteaVisibility::Private).await?;
    let unlisted = push(gitea, "bank/app", GiteaVisibility::Private).await?;
    let proxy = &gitea.proxy;
    proxy.throttle_each(BYTES_PER_SECOND);
    let cluster = TestCluster::builder(scene, seeds(0).mirrors(HOLDERS + 2))
        .upstream(proxy)
        .settings(|_, it| it.set("registry.open_in_outage", vec![format!("{NAME}/team/*")]))
        .start()
        .await?;
    operator::set_up(scene, &cluster.manager)?;
    let mirrors = cluster.mirrors.iter();
    let nodes = try_join_all(mirrors.map(|it| GiteaNode::start(scene, it, proxy))).await?;
    let (holders, further) = nodes.split_at(HOLDERS);

    try_join_all(holders.iter().map(|node| node.pull(&public, None))).await?;
    for image in [&listed, &unlisted] {
        try_join_all(holders.iter().map(|node| node.pull(image, ACCOUNT))).await?;
    }
    for login in [None, Some((USER, "wrong"))] {
        holders[0].check_refused(&listed, login).await?;
    }
    wait_for_outage_report(scene, "2 of 3 images would still pull").await?;
    proxy.check_read_once(&public)?;
    for image in [&listed, &unlisted] {
        let (repository, copies) = (&image.repository, proxy.request_log().ratio(image));
        let allowed = 1.0..MAX_PRIVATE_COPIES;
        ensure!(
            allowed.contains(&copies),
            "Gitea has sent {copies} copies of {repository}"
        );
    }

    gitea.database.pause().await?;
    for (node, login) in further.iter().zip([None, ACCOUNT]) {
        node.pull(&public, login).await?;
        node.check_refused(&unlisted, login).await?;
    }
    further[0].pull(&listed, None).await?;
    Ok(())
}
