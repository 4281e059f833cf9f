//! Carries out the events of a history, and collects what breaks the promise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::scene::Scene;
use darner_e2e::wait::{self, WAIT_LIMIT};
use darner_mock::MockRequest;
use futures_util::future::{join, join_all};
use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::event::{
    AgingEvent, DrawnImage, DrawnName, DrawnNode, DrawnRepository, DrawnTag, Expectation, Opening,
    OutageKind, REGISTRIES, RenewalRound, Topology, Withdrawal,
};
use super::forecast;
use super::nodes::{AgingNodes, SMALL_STORE};
use super::registry::{FailingRegistry, MEMBER_TOKEN, repository_of};
use super::runtime::{AgingRuntime, reference};

/// Large enough to be shared if it is private.
const LAYER_SIZE: usize = 40 << 10;
const HOUR: Duration = Duration::from_secs(3600);
const OVER_AN_HOUR: Duration = Duration::from_secs(65 * 60);
/// The nodes have finished their background work when they have sent no request and logged nothing for this long.
const QUIET: Duration = Duration::from_millis(700);
/// For the next request, while a due tag has not been renewed. A missing renewal fails only the pulls that need it.
const RENEWAL_WAIT: Duration = Duration::from_secs(5);
/// A request without a response counts as withheld after this long. An owner's stale answer comes sooner.
const WITHHELD_AFTER: Duration = Duration::from_secs(10);
/// Nodes compare their records by age, which is exact only to the time that a request takes from one to another.
const TRANSIT: Duration = Duration::from_millis(300);
const CONCURRENT_PULLS: usize = 4;

pub(super) struct HistoryReplay<'a> {
    scene: &'a Scene,
    nodes: AgingNodes<'a>,
    registries: BTreeMap<&'static str, FailingRegistry>,
    images: BTreeMap<DrawnImage, TestImage>,
    /// Nothing has happened since the nodes were last quiet.
    is_quiet: bool,
}

impl<'a> HistoryReplay<'a> {
    pub(super) async fn start(
        scene: &'a Scene,
        topology: Topology,
        opening: Opening,
    ) -> Result<Self> {
        let mut registries = BTreeMap::new();
        for name in REGISTRIES {
            registries.insert(name, FailingRegistry::start().await?);
        }
        let urls = registries.iter().map(|(name, it)| (*name, it.url()));
        Ok(Self {
            scene,
            nodes: AgingNodes::start(scene, topology, opening, urls.collect()).await?,
            registries,
            images: BTreeMap::new(),
            is_quiet: false,
        })
    }

    pub(super) fn clock_ahead(&self) -> Duration {
        self.nodes.ahead
    }

    /// Returns the violations. After an error, the history cannot go on.
    pub(super) async fn apply(&mut self, event: &AgingEvent) -> Result<Vec<String>> {
        let was_quiet = std::mem::take(&mut self.is_quiet);
        match *event {
            AgingEvent::Push(image) => self.push(image),
            AgingEvent::Withdraw(withdrawal) => self.withdraw(withdrawal),
            AgingEvent::Join(node, ref images) => self.join(node, images).await?,
            AgingEvent::Leave(node) => self.nodes.leave(node).await?,
            AgingEvent::Restart(node) => self.nodes.restart(node).await?,
            AgingEvent::RestartSeed => self.nodes.restart_seed().await?,
            AgingEvent::ReplaceSeed => self.nodes.replace_seed().await?,
            AgingEvent::Pull(node, name) if name.image.is_filler => {
                self.pull_whole(node, name).await?
            }
            AgingEvent::Pull(node, name) => self.pull(node, name, None).await?,
            AgingEvent::PullWithLogin(node, name) => {
                self.pull(node, name, Some(MEMBER_TOKEN)).await?;
                sleep(TRANSIT).await;
            }
            AgingEvent::RefusedPull(node, name) => self.check_withheld(node, name, false).await?,
            AgingEvent::RefusedPullWithLogin(node, name) => {
                let pulled = self.pull(node, name, Some(MEMBER_TOKEN)).await;
                ensure!(pulled.is_err(), "{node} serves the deleted {name}");
            }
            AgingEvent::Forecast(node, ref expected) => {
                return self.check_forecast(node, expected).await;
            }
            AgingEvent::StoreOverflows(node) => self.until_evicted(node).await?,
            AgingEvent::HoursPass(hours, ref round) => {
                let hours = HOUR * u32::try_from(hours)?;
                self.pass(hours, was_quiet, &round.due).await?;
                return Ok(self.excess_requests(round));
            }
            AgingEvent::AnHourPasses => self.pass(OVER_AN_HOUR, was_quiet, &[]).await?,
            AgingEvent::HoursPassInOutage(hours) => {
                self.pass(HOUR * u32::try_from(hours)?, true, &[]).await?;
            }
            AgingEvent::Outage(kinds) => self.fail(kinds).await?,
            AgingEvent::Check(ref nodes) => {
                let checks = nodes.iter().map(|(node, names)| self.check(*node, names));
                return Ok(join_all(checks).await.concat());
            }
        }
        Ok(Vec::new())
    }

    async fn fail(&mut self, kinds: [OutageKind; 2]) -> Result<()> {
        for (name, kind) in REGISTRIES.into_iter().zip(kinds) {
            let registry = self.registries.get_mut(name).context("no registry")?;
            registry.fail(kind).await?;
        }
        Ok(())
    }

    async fn check_forecast(
        &mut self,
        node: DrawnNode,
        expected: &[(DrawnName, Expectation)],
    ) -> Result<Vec<String>> {
        self.until_quiet(&[]).await?;
        self.registries
            .values()
            .for_each(FailingRegistry::forget_requests);
        let (promised, mut violations) =
            forecast::promised(self.scene, &self.images, expected).await?;
        if self.registries.values().any(|it| !it.requests().is_empty()) {
            violations.push("the forecast has caused requests at a registry".to_owned());
        }
        self.fail([OutageKind::Unavailable; 2]).await?;
        let promised = Vec::from_iter(promised.into_iter().map(|name| (name, Expectation::Served)));
        violations.extend(
            self.check(node, &promised)
                .await
                .iter()
                .map(|it| format!("a wrong yes: {it}")),
        );
        Ok(violations)
    }

    fn push(&mut self, image: DrawnImage) {
        let own = |size| GeneratedLayer::file(&format!("image-{}", image.number), size);
        let layers = if image.is_filler {
            vec![own(SMALL_STORE / 4)]
        } else {
            let base = GeneratedLayer::file(&format!("base-{}", image.base), LAYER_SIZE);
            vec![base, own(LAYER_SIZE)]
        };
        let (repository, tag) = (image.repository(), image.tag.name());
        let content = &self.registry(repository).content;
        let pushed = ImageMaker::new(content, &repository.name()).push(&tag, &layers);
        self.images.insert(image, pushed);
    }

    fn withdraw(&self, withdrawal: Withdrawal) {
        match withdrawal {
            Withdrawal::DeleteTag(tag) => {
                let content = &self.registry(tag.repository).content;
                content.untag(&tag.repository.name(), &tag.name());
            }
            Withdrawal::DeleteImage(image) => {
                let content = &self.registry(image.repository()).content;
                content.delete(&image.repository().name(), &self.images[&image].digest);
            }
            Withdrawal::MakePrivate(repository) => {
                self.registry(repository).make_private(repository);
            }
        }
    }

    async fn join(&mut self, node: DrawnNode, earlier: &[DrawnImage]) -> Result<()> {
        let folder = self.scene.path(format!("content-{node}"));
        let mut runtime = AgingRuntime::new(node.runtime, folder)?;
        for image in earlier {
            let content = &self.registry(image.repository()).content;
            runtime.pull_directly(content, image.by_tag(), &self.images[image])?;
        }
        self.nodes.join(node, runtime).await?;
        // The first confirmation may cost a `GET`, so it must not fall into a round of renewals.
        let is_done =
            |image: &DrawnImage| image.repository().is_listed || self.was_asked(image.tag);
        wait::until_true("the mirror to ask about the runtime's images", || {
            earlier.iter().all(is_done)
        })
        .await
    }

    async fn pull(&mut self, node: DrawnNode, name: DrawnName, token: Option<&str>) -> Result<()> {
        let mut client = self.client(node, name)?;
        if let Some(token) = token {
            client = client.with_token(token);
        }
        let (_, runtime) = self.nodes.node(node)?;
        runtime.pull(&client, name, &self.images[&name.image]).await
    }

    async fn until_evicted(&self, node: DrawnNode) -> Result<()> {
        wait::until("the store to evict content", async || {
            let metrics = self.nodes.mirror(node).ok()?.metrics().await.ok()?;
            (metrics.sum("darner_store_evictions_total", "") > 0.0).then_some(())
        })
        .await
    }

    /// Pulls as a runtime that has nothing, and keeps nothing.
    async fn pull_whole(&self, node: DrawnNode, name: DrawnName) -> Result<()> {
        let (client, mut runtime) = (self.client(node, name)?, AgingRuntime::default());
        let pull = runtime.pull(&client, name, &self.images[&name.image]);
        let pulled = timeout(WAIT_LIMIT, pull).await;
        pulled.map_err(|_| anyhow!("the pull has not ended after {WAIT_LIMIT:?}"))?
    }

    /// Moves the clock, and waits for what the nodes then do.
    async fn pass(&mut self, time: Duration, was_quiet: bool, due: &[DrawnTag]) -> Result<()> {
        // The jump would time out every running request.
        if !was_quiet {
            self.until_quiet(&[]).await?;
        }
        let registries = self.registries.values();
        registries.for_each(FailingRegistry::forget_requests);
        self.nodes.advance_clock(time).await?;
        self.until_quiet(due).await?;
        self.is_quiet = true;
        self.nodes.until_connected().await
    }

    async fn until_quiet(&self, due: &[DrawnTag]) -> Result<()> {
        let (started, mut last) = (Instant::now(), (0, Instant::now()));
        let mut quiet = QUIET;
        loop {
            let requests = self.registries.values().map(|it| it.requests().len());
            let count = requests.sum::<usize>() + self.nodes.logged_bytes();
            if count != last.0 {
                // On a busy machine, the pauses within a round are longer.
                quiet = (2 * last.1.elapsed()).clamp(quiet, RENEWAL_WAIT);
                last = (count, Instant::now());
            }
            let is_renewed = due.iter().all(|tag| self.was_asked(*tag));
            if last.1.elapsed() >= if is_renewed { quiet } else { RENEWAL_WAIT } {
                return Ok(());
            }
            ensure!(
                started.elapsed() < WAIT_LIMIT,
                "the nodes are still busy after {WAIT_LIMIT:?}"
            );
            sleep(QUIET / 7).await;
        }
    }

    fn was_asked(&self, tag: DrawnTag) -> bool {
        let path = format!("/manifests/{}", tag.name());
        let requests = self.requests_about(tag.repository);
        requests.iter().any(|it| it.path.ends_with(&path))
    }

    fn excess_requests(&self, round: &RenewalRound) -> Vec<String> {
        let mut violations = Vec::new();
        for (repository, max_heads) in &round.max_heads {
            let mut requests = self.requests_about(*repository);
            requests.retain(|it| it.is_manifest() && !is_probe(it));
            let (heads, gets): (Vec<_>, Vec<_>) = requests.iter().partition(|it| it.is_head());
            for get in gets {
                violations.push(format!("a renewal has sent GET {}", get.path));
            }
            if heads.len() > *max_heads {
                let paths: Vec<_> = heads.iter().map(|it| &it.path).collect();
                violations.push(format!(
                    "the renewals of {repository} may cost {max_heads} HEADs, but sent {paths:?}"
                ));
            }
        }
        let (mut probes, mut refused) = (0, Vec::new());
        for repository in BTreeSet::from_iter(self.images.keys().map(|it| it.repository())) {
            let requests = self.requests_about(repository).into_iter();
            if self.registry(repository).is_private(repository) {
                refused.extend(requests.map(|it| it.path));
            } else {
                probes += requests.filter(is_probe).count();
            }
        }
        if probes > refused.len() {
            violations.push(format!(
                "the refusals of {refused:?} have caused {probes} probes"
            ));
        }
        violations
    }

    /// Leaves out the requests that only fetch a challenge.
    fn requests_about(&self, repository: DrawnRepository) -> Vec<MockRequest> {
        let (mut requests, name) = (self.registry(repository).requests(), repository.name());
        requests.retain(|it| {
            repository_of(it) == Some(&name) && !it.header("authorization").is_empty()
        });
        requests
    }

    async fn check(&self, node: DrawnNode, names: &[(DrawnName, Expectation)]) -> Vec<String> {
        let (mut served, mut withheld) = (Vec::new(), Vec::new());
        for (name, expected) in names {
            match expected {
                Expectation::Withheld => withheld.push(*name),
                Expectation::ServedIfSeedStores
                    if !self.nodes.seed_stores(&self.images[&name.image]) => {}
                Expectation::Served | Expectation::ServedIfSeedStores => served.push(*name),
            }
        }
        let pulls = stream::iter(served).map(async |name| {
            let pulled = self.pull_whole(node, name).await;
            pulled.with_context(|| format!("{node} cannot pull {name}"))
        });
        let pulls = pulls.buffer_unordered(CONCURRENT_PULLS).collect();
        let refusals = withheld.iter();
        let refusals = refusals.map(|name| self.check_withheld(node, *name, true));
        let (pulls, refusals): (Vec<_>, _) = join(pulls, join_all(refusals)).await;
        let errors = pulls.into_iter().chain(refusals).filter_map(Result::err);
        errors.map(|error| format!("{error:#}")).collect()
    }

    /// With `includes_layer`, a private image's own layer must be withheld too.
    async fn check_withheld(
        &self,
        node: DrawnNode,
        name: DrawnName,
        includes_layer: bool,
    ) -> Result<()> {
        let (client, image) = (self.client(node, name)?, &self.images[&name.image]);
        let (reference, digest) = (reference(name, image), image.digest.to_string());
        let is_resolved = async {
            let head = timeout(
                WITHHELD_AFTER,
                client.resolve(&image.repository, &reference),
            );
            matches!(head.await, Ok(Ok((_, head))) if head.status == 200
                && head.header("docker-content-digest").is_ok_and(|it| it == digest))
        };
        let mut paths = Vec::new();
        let repository = name.image.repository();
        if includes_layer && name.is_digest && self.registry(repository).is_private(repository) {
            let layer = image.own_layers()?.pop().context("no layer")?.digest;
            // A digest gives no access, in whatever repository it is requested.
            let mut others = self.images.keys().map(|it| it.repository());
            let public = others.find(|it| {
                it.registry == repository.registry && !self.registry(*it).is_private(*it)
            });
            let repositories = public.into_iter().chain([repository]);
            paths.extend(repositories.map(|it| format!("{}/blobs/{layer}", it.name())));
        }
        let sent = join_all(paths.iter().map(async |path| {
            let answer = timeout(WITHHELD_AFTER, client.get(path)).await;
            matches!(answer, Ok(Ok(it)) if it.status == 200).then_some(path)
        }));
        let (is_resolved, sent) = join(is_resolved, sent).await;
        let sent: Vec<_> = sent.into_iter().flatten().collect();
        ensure!(!is_resolved, "{node} serves the withdrawn {name}");
        ensure!(sent.is_empty(), "{node} serves a private layer: {sent:?}");
        Ok(())
    }

    /// A new one each time, since connections time out when the clock jumps.
    fn client(&self, node: DrawnNode, name: DrawnName) -> Result<TestClient> {
        TestClient::new(self.nodes.mirror(node)?, name.image.repository().registry)
    }

    fn registry(&self, repository: DrawnRepository) -> &FailingRegistry {
        &self.registries[repository.registry]
    }
}

/// After a refusal, a node asks about another repository to see whether the registry refuses everyone. No history has this tag.
fn is_probe(request: &MockRequest) -> bool {
    request.is_head() && request.path.ends_with("/manifests/latest")
}
