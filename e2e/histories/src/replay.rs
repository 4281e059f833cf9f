//! Carries out the events of a history, and collects what breaks a promise.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_api::outage::OutageVerdict;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use futures_util::future::{join, join_all};
use tokio::time::timeout;

use crate::check::{NodeClients, Violation};
use crate::client::{CONTAINERD_AGENT, ClientSettings, RuntimeClient};
use crate::event::{
    Access, AgingEvent, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnPull, DrawnTag,
    ImageKind, Login, Member, Opening, Outage, OutageKind, Topology, Withdrawal,
};
use crate::model::{ClusterModel, Promise, RENEWED_WITHIN};
use crate::nodes::{AgingNodes, SMALL_STORE};
use crate::registry::Registries;
use crate::runtime::AgingRuntime;
use crate::{forecast, idle};

/// Large enough to be shared if it is private.
const LAYER_SIZE: usize = 40 << 10;
/// The cluster has noticed by then that a member has come or gone, or that a registry is back.
const NOTICED_WITHIN: Duration = Duration::from_secs(6);
/// The cluster knows by then of a pull.
const ANNOUNCED_WITHIN: Duration = Duration::from_millis(500);
/// The same beside a disturbed member, for which the proof of a shared base layer may wait.
const ANNOUNCED_BESIDE_DISTURBANCE: Duration = Duration::from_secs(10);
/// Nodes order two pulls only as exactly as a member responds on time. So a tag moves no sooner
/// than this after a pull.
const BETWEEN_RELEASES: Duration = Duration::from_secs(3);
/// The nodes have done by then what a jump of the clocks has made due.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(4);
const LIE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct HistoryReplay {
    nodes: AgingNodes,
    registries: Arc<Registries>,
    images: BTreeMap<DrawnImage, TestImage>,
    model: ClusterModel,
    /// The simulated time by which the cluster has noticed the last change of its members.
    settled_at: Duration,
    /// The same for the last pull.
    announced_at: Duration,
}

impl HistoryReplay {
    pub(super) fn start(topology: Topology, opening: Opening) -> Result<Self> {
        let registries = Arc::<Registries>::default();
        Ok(Self {
            nodes: AgingNodes::start(topology, opening, registries.clone())?,
            registries,
            images: BTreeMap::new(),
            model: ClusterModel::new(topology, opening),
            settled_at: NOTICED_WITHIN,
            announced_at: Duration::ZERO,
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.nodes.simulation.now()
    }

    /// After an error, the history cannot go on.
    pub(super) fn apply(&mut self, event: &AgingEvent) -> Result<Vec<Violation>> {
        if let AgingEvent::Recover = event {
            self.recover()?;
        }
        let was_failing = self.model.outage.is_some();
        self.model.apply(event);
        match *event {
            AgingEvent::Push(image) => self.push(image)?,
            AgingEvent::Withdraw(withdrawal) => self.withdraw(withdrawal),
            AgingEvent::Join(node, ref images) => self.join(node, images)?,
            AgingEvent::Leave(node) => {
                self.settle();
                self.change_members(|it| it.leave(node))?;
            }
            AgingEvent::Restart(ref members) => {
                self.change_members(|nodes| members.iter().try_for_each(|it| nodes.restart(*it)))?;
            }
            AgingEvent::RestartScheduler => self.change_members(AgingNodes::restart_scheduler)?,
            AgingEvent::ReplaceSeed {
                number,
                keeps_store,
            } => {
                self.settle();
                self.change_members(|it| it.replace_seed(Member::Seed(number), keeps_store))?;
            }
            AgingEvent::LoseManager(member) => {
                self.change_members(|it| it.fix_certificate(member, false))?;
            }
            AgingEvent::Disturb(ref members, how) => self.disturb(members, how)?,
            AgingEvent::Recover => {}
            AgingEvent::Lie(tag) => self.lie(tag)?,
            AgingEvent::Pull(pull) => return self.pull(pull, None),
            AgingEvent::PullInBriefFailure(pull, outage, lasts) => {
                self.settle();
                return self.pull(pull, Some((outage, lasts)));
            }
            AgingEvent::StoreOverflows(node) => {
                ensure!(
                    self.nodes.has_evicted(node),
                    "the store has evicted nothing"
                );
            }
            AgingEvent::TimePasses(time) => return Ok(self.pass(time)),
            AgingEvent::RolloutIntoOutage {
                tag,
                requests,
                outage,
            } => return Ok(self.roll_out(tag, requests, outage)),
            AgingEvent::OutageBegins(outage) => {
                self.settle();
                self.registries.set_outage(Some(outage));
                // A probe that still hangs gives the verdict of the earlier outage.
                if was_failing {
                    self.settled_at = self.now() + NOTICED_WITHIN;
                }
            }
            AgingEvent::OutageEnds => {
                self.registries.set_outage(None);
                self.settled_at = self.now() + NOTICED_WITHIN;
            }
            AgingEvent::Forecast(node) => return self.check_forecast(node),
            AgingEvent::Check(node) => return Ok(self.check(node)),
        }
        Ok(Vec::new())
    }

    fn disturb(&mut self, members: &[Member], how: Disturbance) -> Result<()> {
        self.settle();
        for &member in members {
            match how {
                Disturbance::Expired => {
                    self.change_members(|it| it.fix_certificate(member, true))?
                }
                Disturbance::WithoutRoute(fault) => {
                    self.registries.cut_route(member, fault);
                    if fault.is_of_cache() {
                        self.change_members(|it| it.set_cache(member, true))?;
                    }
                }
                Disturbance::Stopped => self.change_members(|it| it.keep_stopped(member))?,
                _ => self.nodes.disturb(member, Some(how)),
            }
        }
        Ok(())
    }

    fn recover(&mut self) -> Result<()> {
        let mut rejoined_within = NOTICED_WITHIN;
        for (&member, &how) in &self.model.disturbed {
            self.registries.restore_route(member);
            match how {
                Disturbance::Expired => self.nodes.renew_certificate(member)?,
                Disturbance::Stopped => self.nodes.start_again(member)?,
                Disturbance::WithoutRoute(fault) if fault.is_of_cache() => {
                    self.nodes.set_cache(member, false)?;
                }
                _ => {}
            }
            self.nodes.disturb(member, None);
            // Gossip tries every ten seconds to reach a member that it has given up.
            if self.nodes.topology == Topology::WithoutServers && !self.model.is_reachable(member) {
                rejoined_within += Duration::from_secs(10);
            }
        }
        self.settled_at = self.now() + rejoined_within;
        self.settle();
        Ok(())
    }

    fn change_members(&mut self, change: impl FnOnce(&mut AgingNodes) -> Result<()>) -> Result<()> {
        self.pass_until(self.announced_at);
        change(&mut self.nodes)?;
        self.settled_at = self.now() + NOTICED_WITHIN;
        Ok(())
    }

    fn settle(&mut self) {
        self.pass_until(self.settled_at.max(self.announced_at));
    }

    fn pass_until(&mut self, time: Duration) {
        if let Some(left) = time.checked_sub(self.now()) {
            self.nodes.simulation.pass(left);
        }
    }

    fn push(&mut self, image: DrawnImage) -> Result<()> {
        if self.images.keys().any(|it| it.tag == image.tag) {
            self.pass_until(self.settled_at.max(self.announced_at + BETWEEN_RELEASES));
        }
        let own = |size| GeneratedLayer::file(&format!("image-{}", image.number), size);
        let layers = if image.kind == ImageKind::Filler {
            vec![own(SMALL_STORE / 4)]
        } else {
            let base = GeneratedLayer::file(&format!("base-{}", image.base), LAYER_SIZE);
            vec![base, own(LAYER_SIZE)]
        };
        let (content, repository) = (
            self.registries.content(image.repository()),
            image.repository().name(),
        );
        let pushed = ImageMaker::new(content, &repository).push(&image.tag.name(), &layers);
        if image.kind == ImageKind::Forged {
            content.delete(&repository, &pushed.own_layers()?[0].digest);
        }
        self.images.insert(image, pushed);
        Ok(())
    }

    fn withdraw(&mut self, withdrawal: Withdrawal) {
        self.settle();
        match withdrawal {
            Withdrawal::DeleteTag(tag) => {
                let content = self.registries.content(tag.repository);
                content.untag(&tag.repository.name(), &tag.name());
            }
            Withdrawal::DeleteImage(image) => {
                let content = self.registries.content(image.repository());
                content.delete(&image.repository().name(), &self.images[&image].digest);
            }
            Withdrawal::MakePrivate(repository) => self.registries.make_private(repository),
        }
    }

    fn join(&mut self, node: DrawnNode, earlier: &[DrawnImage]) -> Result<()> {
        let folder = self.nodes.path(format!("content-{node}"));
        let mut runtime = AgingRuntime::new(node.runtime, folder)?;
        for image in earlier {
            let (content, name) = (self.registries.content(image.repository()), image.by_tag());
            let pull = async { runtime.pull_directly(content, name, &self.images[image]) };
            self.nodes.simulation.run(pull)?;
        }
        self.change_members(|it| it.join(node, runtime))
    }

    fn lie(&mut self, tag: DrawnTag) -> Result<()> {
        let (repository, kind) = (tag.repository, ImageKind::Foreign);
        let layers = [GeneratedLayer::file("foreign", LAYER_SIZE)];
        let name = repository.name();
        let pushed =
            ImageMaker::new(self.registries.foreign_content(), &name).push(&tag.name(), &layers);
        self.change_members(|it| it.start_liar(repository.registry))?;
        self.settle();
        let settings = ClientSettings {
            mirror: self.nodes.front_end(Member::Liar),
            agent: CONTAINERD_AGENT,
            lists_plain_address: true,
        };
        let name = (repository.registry, name);
        let mut client = RuntimeClient::new(settings, &self.registries, name, Login::Anonymous);
        let pull = async {
            client.resolve(&tag.name()).await?;
            let mut runtime = AgingRuntime::default();
            runtime
                .pull(&mut client, DrawnName::Tag(tag), &pushed)
                .await
        };
        let pulled = self
            .nodes
            .simulation
            .run(async { timeout(LIE_TIMEOUT, pull).await });
        // The liar's clients are owed nothing.
        tracing::info!(target: "darner_histories", ?pulled);
        self.announced_at = self.now() + ANNOUNCED_WITHIN;
        self.images.insert(
            DrawnImage {
                tag,
                number: 0,
                base: 0,
                kind,
            },
            pushed,
        );
        Ok(())
    }

    fn pull(
        &mut self,
        pull: DrawnPull,
        brief_failure: Option<(Outage, Duration)>,
    ) -> Result<Vec<Violation>> {
        self.pass_until(self.settled_at);
        let (model, node) = (&self.model, pull.node);
        let clients = NodeClients::new(&self.nodes, node, model, &self.registries, &self.images);
        let mut passing = AgingRuntime::default();
        let runtime = match model.direct(pull) {
            Some(image) if image.kind == ImageKind::Filler => &mut passing,
            _ => self.nodes.runtimes.get_mut(&node).context("no such node")?,
        };
        let promise = match brief_failure {
            Some(_) => model.promise_in_brief_failure(pull),
            None => model.promise(pull),
        };
        let failure = async {
            if let Some((outage, lasts)) = brief_failure {
                self.registries.fail_for(lasts, outage).await;
            }
        };
        let both = join(failure, clients.pull(runtime, pull, &promise));
        let ((), (outcome, violation)) = self.nodes.simulation.run(both);
        self.model.record_pull(pull, outcome);
        if brief_failure.is_some() {
            self.settled_at = self.now() + NOTICED_WITHIN;
        }
        let is_disturbed = !self.model.disturbed.is_empty();
        self.announced_at = self.now()
            + if is_disturbed {
                ANNOUNCED_BESIDE_DISTURBANCE
            } else {
                ANNOUNCED_WITHIN
            };
        Ok(Vec::from_iter(violation))
    }

    /// Each pull is before the outage or in it, so it may get the new image, the last one, or none.
    fn roll_out(&mut self, tag: DrawnTag, requests: usize, outage: Outage) -> Vec<Violation> {
        self.settle();
        self.registries.fail_after(requests, outage);
        let model = &self.model;
        let clients = |it: &DrawnNode| {
            NodeClients::new(&self.nodes, *it, model, &self.registries, &self.images)
        };
        let clients = Vec::from_iter(self.nodes.runtimes.keys().map(clients));
        let pulls = self.nodes.runtimes.iter_mut().zip(&clients);
        let pulls = pulls.map(async |((node, runtime), clients)| {
            let pull = DrawnPull::of_workload(*node, DrawnName::Tag(tag));
            let promise = Promise {
                allowed: [model.last_pulled(pull), vec![model.pushed[&tag]]].concat(),
                ..Promise::default()
            };
            (pull, clients.pull(runtime, pull, &promise).await)
        });
        let mut violations = Vec::new();
        for (pull, (outcome, violation)) in self.nodes.simulation.run(join_all(pulls)) {
            self.model.record_pull(pull, outcome);
            violations.extend(violation);
        }
        self.registries.set_outage(Some(outage));
        self.model.fail(outage);
        self.announced_at = self.now() + ANNOUNCED_WITHIN;
        violations
    }

    /// Moves the clocks, and returns the renewals that have cost too much.
    fn pass(&mut self, time: Duration) -> Vec<Violation> {
        self.settle();
        // A request that is still running at the jump would time out, which causes a probe. So the
        // registries must be idle first.
        self.registries.forget_requests();
        for _ in 0..10 {
            self.nodes.simulation.pass(Duration::from_millis(100));
            if self.registries.forget_requests() == 0 {
                break;
            }
        }
        self.nodes.simulation.jump(time);
        self.nodes.simulation.pass(CAUGHT_UP_WITHIN);
        // Shorter steps follow disturbances, after which nodes catch up.
        if !self.model.is_calm() || time < RENEWED_WITHIN {
            return Vec::new();
        }
        idle::check_requests(&self.model, &self.registries)
    }

    /// Each "yes" must hold, and no promised name may have a "no".
    fn check_forecast(&mut self, node: DrawnNode) -> Result<Vec<Violation>> {
        self.settle();
        let verdicts = forecast::verdicts(&mut self.nodes, &self.images)?;
        self.apply(&AgingEvent::OutageBegins([OutageKind::Unavailable; 2]))?;
        let (model, login) = (&self.model, Login::Anonymous);
        let (mut violations, mut promised) = (Vec::new(), Vec::new());
        for &name in model.pulled.keys() {
            let promise = model.promise(DrawnPull { node, name, login });
            let (&[image], true) = (&promise.allowed[..], promise.must_succeed) else {
                continue;
            };
            let text = match verdicts.get(&(name, image)) {
                None if name == image.by_tag() => format!("the forecast lacks {name}"),
                Some((OutageVerdict::No, why)) => format!("a wrong no for {name}: {why}"),
                _ => continue,
            };
            violations.push(Violation::of_image(image, text));
        }
        for (&(name, image), _) in verdicts.iter().filter(|it| it.1.0 == OutageVerdict::Yes) {
            let pull = DrawnPull { node, name, login };
            let mut promise = model.promise(pull);
            // A client that names the foreign image by its digest gets just that image.
            if name == image.by_digest() && image.kind == ImageKind::Foreign {
                continue;
            }
            promise.allowed.retain(|it| *it == image);
            // The forecast cannot foresee that a liar will withhold a digest.
            promise.must_succeed = name == image.by_tag() || !model.is_contested(name);
            promised.push((pull, promise));
        }
        let clients = NodeClients::new(&self.nodes, node, model, &self.registries, &self.images);
        for wrong in self.nodes.simulation.run(clients.pull_all(&promised)) {
            let text = format!("a wrong yes: {}", wrong.text);
            violations.push(Violation { text, ..wrong });
        }
        Ok(violations)
    }

    fn check(&mut self, node: DrawnNode) -> Vec<Violation> {
        self.settle();
        // Seeds keep only the content that nodes have requested, and may evict it.
        self.model
            .held
            .retain(|it| !matches!(it.0, Member::Seed(_)));
        for (image, content) in &self.images {
            let is_stored = |it: &&Member| {
                image.repository().access == Access::Public && self.nodes.stores(**it, content)
            };
            let seeds = self.model.seeds.iter().filter(is_stored);
            self.model.held.extend(seeds.map(|it| (*it, *image)));
        }
        let clients = NodeClients::new(
            &self.nodes,
            node,
            &self.model,
            &self.registries,
            &self.images,
        );
        self.nodes.simulation.run(clients.check())
    }
}
