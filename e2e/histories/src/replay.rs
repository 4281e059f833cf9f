//! Carries out the events of a history, and collects what breaks a promise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_api::outage::OutageVerdict;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use futures_util::future::join_all;

use crate::check::{NodeClients, Violation};
use crate::event::{
    Access, AgingEvent, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnRepository, ImageKind,
    Login, Member, Opening, Outage, OutageKind, REGISTRIES, Topology, Withdrawal,
};
use crate::forecast;
use crate::model::{ClusterModel, Expectation};
use crate::nodes::{AgingNodes, SMALL_STORE};
use crate::registry::Registries;
use crate::runtime::AgingRuntime;

/// Large enough to be shared if it is private.
const LAYER_SIZE: usize = 40 << 10;
/// The cluster has noticed by then that a member has come or gone, or that a registry is back.
const NOTICED_WITHIN: Duration = Duration::from_secs(6);
/// The cluster knows by then of a pull.
const ANNOUNCED_WITHIN: Duration = Duration::from_millis(500);
/// The same beside a disturbed member, for which the proof of a shared base layer may wait.
const ANNOUNCED_BESIDE_DISTURBANCE: Duration = Duration::from_secs(10);
/// The nodes have done by then what a jump of the clocks has made due.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(4);

pub(super) struct HistoryReplay {
    nodes: AgingNodes,
    registries: Arc<Registries>,
    images: BTreeMap<DrawnImage, TestImage>,
    model: ClusterModel,
    /// The simulated time by which the cluster has noticed the last change of its members.
    settled_at: Duration,
    /// The same for the last pull.
    announced_at: Duration,
    has_hung: bool,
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
            has_hung: false,
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.nodes.simulation.now()
    }

    /// After an error, the history cannot go on.
    pub(super) fn apply(&mut self, event: &AgingEvent) -> Result<Vec<Violation>> {
        let limits = self.model.renewal_limits();
        let rejoined_within = self.rejoined_within();
        let was_expired = |member| self.model.disturbed.get(&member) == Some(&Disturbance::Expired);
        if let AgingEvent::Recover(member) = *event
            && was_expired(member)
        {
            self.nodes.renew_certificate(member)?;
        }
        self.record(event);
        match *event {
            AgingEvent::Push(image) => self.push(image)?,
            AgingEvent::Withdraw(withdrawal) => self.withdraw(withdrawal),
            AgingEvent::Join(node, ref images) => self.join(node, images)?,
            AgingEvent::Leave(node) => self.change_members(|it| it.leave(node))?,
            AgingEvent::Restart(ref members) => {
                self.change_members(|nodes| members.iter().try_for_each(|it| nodes.restart(*it)))?;
            }
            AgingEvent::RestartScheduler => self.change_members(AgingNodes::restart_scheduler)?,
            AgingEvent::ReplaceSeed {
                number,
                keeps_store,
            } => {
                self.change_members(|it| it.replace_seed(Member::Seed(number), keeps_store))?;
            }
            AgingEvent::LoseManager(member) => {
                self.change_members(|it| it.fix_certificate(member, false))?;
            }
            AgingEvent::Disturb(member, Disturbance::Expired) => {
                self.settle();
                self.change_members(|it| it.fix_certificate(member, true))?;
            }
            AgingEvent::Disturb(member, how) => {
                self.settle();
                self.nodes.disturb(member, Some(how));
            }
            AgingEvent::Recover(member) => {
                self.nodes.disturb(member, None);
                self.settled_at = self.now() + rejoined_within;
                self.settle();
            }
            AgingEvent::Pull(node, name, login) => self.pull(node, name, login)?,
            AgingEvent::RefusedPull(node, name, login) => {
                self.pass_until(self.settled_at);
                let clients = NodeClients::new(&self.nodes, node, &self.registries, &self.images);
                return Ok(self
                    .nodes
                    .simulation
                    .run(clients.check_withheld(name, login, &[])));
            }
            AgingEvent::StoreOverflows(node) => {
                ensure!(
                    self.nodes.has_evicted(node),
                    "the store has evicted nothing"
                );
            }
            AgingEvent::TimePasses(time) => return Ok(self.pass(time, &limits)),
            AgingEvent::RolloutIntoOutage {
                ref nodes,
                image,
                requests,
                outage,
            } => {
                self.roll_out(nodes, image, requests, outage);
            }
            AgingEvent::OutageBegins(outage) => {
                self.settle();
                self.registries.set_outage(Some(outage));
            }
            AgingEvent::OutageEnds => {
                self.registries.set_outage(None);
                self.settled_at = self.now() + NOTICED_WITHIN;
            }
            AgingEvent::Forecast(node) => return self.check_forecast(node),
            AgingEvent::Check(node) => {
                self.settle();
                return Ok(self.check(node));
            }
            AgingEvent::CheckAlone(node) => {
                self.settle();
                return Ok(self.check_alone(node));
            }
        }
        Ok(Vec::new())
    }

    fn record(&mut self, event: &AgingEvent) {
        self.model.apply(event);
        self.has_hung |= self
            .model
            .outage
            .into_iter()
            .flatten()
            .any(OutageKind::hangs);
    }

    /// Gossip tries every ten seconds to reach a member that it has given up.
    fn rejoined_within(&self) -> Duration {
        let is_given_up = self
            .model
            .disturbed
            .keys()
            .any(|it| !self.model.responds(*it));
        match self.nodes.topology {
            Topology::WithoutServers if is_given_up => NOTICED_WITHIN + Duration::from_secs(10),
            _ => NOTICED_WITHIN,
        }
    }

    fn change_members(&mut self, change: impl FnOnce(&mut AgingNodes) -> Result<()>) -> Result<()> {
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

    fn withdraw(&self, withdrawal: Withdrawal) {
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

    fn pull(&mut self, node: DrawnNode, name: DrawnName, login: Login) -> Result<()> {
        self.pass_until(self.settled_at);
        let clients = NodeClients::new(&self.nodes, node, &self.registries, &self.images);
        let mut passing = AgingRuntime::default();
        let runtime = match name.image.kind {
            ImageKind::Filler => &mut passing,
            _ => self.nodes.runtimes.get_mut(&node).context("no such node")?,
        };
        let pull = clients.pull(runtime, name, login, std::slice::from_ref(&name.image));
        self.nodes.simulation.run(pull)?;
        let is_disturbed = !self.model.disturbed.is_empty();
        self.announced_at = self.now()
            + if is_disturbed {
                ANNOUNCED_BESIDE_DISTURBANCE
            } else {
                ANNOUNCED_WITHIN
            };
        Ok(())
    }

    /// Any of the pulls may fail, or get an earlier image.
    fn roll_out(
        &mut self,
        nodes: &[DrawnNode],
        image: DrawnImage,
        requests: usize,
        outage: Outage,
    ) {
        self.settle();
        self.registries.fail_after(requests, outage);
        let (name, login) = (image.by_tag(), image.repository().login());
        let clients = |node: &DrawnNode| {
            (
                *node,
                NodeClients::new(&self.nodes, *node, &self.registries, &self.images),
            )
        };
        let clients = BTreeMap::from_iter(nodes.iter().map(clients));
        let allowed = self.model.named(image.tag);
        let pulls = self.nodes.runtimes.iter_mut().map(async |(node, runtime)| {
            let pull = clients.get(node)?.pull(runtime, name, login, allowed);
            Some((*node, pull.await.ok()?))
        });
        let holders = self.nodes.simulation.run(join_all(pulls));
        self.registries.set_outage(Some(outage));
        for (node, pulled) in holders.into_iter().flatten() {
            self.record(&AgingEvent::Pull(node, pulled.by_tag(), login));
        }
        self.announced_at = self.now() + ANNOUNCED_WITHIN;
    }

    /// Moves the clocks, and returns the renewals that have cost too much.
    fn pass(
        &mut self,
        time: Duration,
        limits: &BTreeMap<DrawnRepository, usize>,
    ) -> Vec<Violation> {
        self.settle();
        // A request that is still running at the jump would time out, which causes a probe. So the registries must be idle first.
        self.registries.forget_requests();
        for _ in 0..10 {
            self.nodes.simulation.pass(Duration::from_millis(100));
            if self.registries.forget_requests() == 0 {
                break;
            }
        }
        self.nodes.simulation.jump(time);
        self.nodes.simulation.pass(CAUGHT_UP_WITHIN);
        if self.model.outage.is_some() || !self.model.disturbed.is_empty() {
            return Vec::new();
        }
        let mut violations = Vec::new();
        for (repository, max_heads) in limits {
            let mut requests = self.registries.requests_about(*repository);
            requests.retain(|it| it.is_manifest() || repository.access != Access::Public);
            let (heads, gets): (Vec<_>, Vec<_>) = requests
                .iter()
                .partition(|it| it.is_head() || self.names_deleted_image(&it.path));
            let mut add = |text| violations.push(Violation::in_repository(*repository, text));
            for get in gets {
                add(format!("a renewal has sent GET {}", get.path));
            }
            if heads.len() > max_heads + self.registries.probes(repository.registry) {
                let paths: Vec<_> = heads.iter().map(|it| &it.path).collect();
                add(format!(
                    "renewals may cost {max_heads} HEADs, but sent {paths:?}"
                ));
            }
        }
        let probes: usize = REGISTRIES.iter().map(|it| self.registries.probes(it)).sum();
        let mut refused = Vec::new();
        for repository in BTreeSet::from_iter(self.images.keys().map(|it| it.repository())) {
            if self.model.is_private(repository) {
                let requests = self.registries.requests_about(repository);
                refused.extend(requests.into_iter().map(|it| it.path));
            }
        }
        // After an outage, each node that has served held images probes until the registry is healthy.
        if probes > refused.len() && !self.model.has_failed() {
            let text = format!("the refusals of {refused:?} have caused {probes} probes");
            violations.push(Violation::of_cluster(text));
        }
        violations
    }

    /// An owner confirms a deletion with a `GET`, which reads nothing. One that was away for the first refusal does so in a later round.
    fn names_deleted_image(&self, path: &str) -> bool {
        self.images.iter().any(|(image, pushed)| {
            self.model.is_deleted(*image) && path.ends_with(&pushed.digest.to_string())
        })
    }

    /// Each "yes" must hold, and no promised name may have a "no".
    fn check_forecast(&mut self, node: DrawnNode) -> Result<Vec<Violation>> {
        self.settle();
        let verdicts = forecast::verdicts(&mut self.nodes, &self.images)?;
        self.apply(&AgingEvent::OutageBegins([OutageKind::Unavailable; 2]))?;
        let mut violations = Vec::new();
        for (name, expectation) in self.model.expectations(node, Login::Anonymous) {
            let is_promised =
                matches!(&expectation, Expectation::Served(images) if *images == [name.image]);
            let text = match verdicts.get(&name) {
                None if is_promised && !name.is_digest => "the forecast lacks it".to_owned(),
                Some((OutageVerdict::No, why)) if is_promised => format!("a wrong no: {why}"),
                Some((OutageVerdict::Yes, _)) if expectation == Expectation::Withheld => {
                    "a yes, although it must be withheld".to_owned()
                }
                _ => continue,
            };
            violations.push(Violation::of_name(name, text));
        }
        let promised = verdicts.iter().filter(|(_, it)| it.0 == OutageVerdict::Yes);
        // A seed does not report a layer whose manifest it lacks, so the tag's newest image may be whole after all.
        let allowed = |name: &DrawnName| {
            let newest = self
                .model
                .last_named(name.image.tag)
                .filter(|_| !name.is_digest);
            Vec::from_iter(newest.into_iter().chain([name.image]))
        };
        let promised = Vec::from_iter(promised.map(|(name, _)| (*name, allowed(name))));
        let clients = NodeClients::new(&self.nodes, node, &self.registries, &self.images);
        let failures = self
            .nodes
            .simulation
            .run(clients.pull_all(&promised, Login::Anonymous));
        let wrong = failures
            .into_iter()
            .map(|(name, error)| Violation::of_name(name, format!("a wrong yes: {error:#}")));
        violations.extend(wrong);
        Ok(violations)
    }

    fn check_alone(&mut self, node: DrawnNode) -> Vec<Violation> {
        let model = &self.model;
        let names = model.pulls.iter().map(|(_, name)| *name);
        let closed = BTreeSet::from_iter(names.filter(|it| model.is_closed(node, it.repository())));
        let (served, closed) = (model.served_alone(node), Vec::from_iter(closed));
        let clients = NodeClients::new(&self.nodes, node, &self.registries, &self.images);
        let (failures, mut violations) = self.nodes.simulation.run(async {
            tokio::join!(
                clients.pull_all(&served, Login::Anonymous),
                clients.check_closed(model, &closed)
            )
        });
        let failures = failures.into_iter();
        violations
            .extend(failures.map(|(name, error)| Violation::of_name(name, format!("{error:#}"))));
        violations
    }

    fn check(&mut self, node: DrawnNode) -> Vec<Violation> {
        let (mut served, mut withheld) = (Vec::new(), Vec::new());
        for (name, expectation) in self.model.expectations(node, Login::Anonymous) {
            match expectation {
                Expectation::Served(images) => served.push((name, images)),
                Expectation::ServedIfStored(seeds) => {
                    if seeds
                        .iter()
                        .any(|it| self.nodes.stores(*it, &self.images[&name.image]))
                    {
                        served.push((name, vec![name.image]));
                    }
                }
                Expectation::Withheld => withheld.push(name),
            }
        }
        let clients = NodeClients::new(&self.nodes, node, &self.registries, &self.images);
        // A refusal names its cause, which depends on earlier requests that still hang and on slow members.
        let is_comparable = |name: &&DrawnName| {
            let repository = name.repository();
            self.model.is_closed(node, repository)
                && self.model.holders(**name).contains(&node)
                && !self.has_hung
                && self.model.disturbed.is_empty()
        };
        let compared = withheld.iter().rfind(is_comparable);
        let simulation = &mut self.nodes.simulation;
        let mut violations =
            Vec::from_iter(compared.and_then(|it| {
                simulation.run(clients.compare_refusals(*it, self.model.has_failed()))
            }));
        if self.model.outage.is_none() {
            violations.extend(simulation.run(clients.provoke(&withheld)));
        }
        // The first pull on a node waits longest for a hanging registry. Other requests would show the hang sooner.
        let waits_longest = |(name, _): &(DrawnName, _)| {
            let failure = self.model.failure(name.repository());
            failure.is_some_and(OutageKind::hangs) && !name.is_digest
        };
        let mut waiting =
            Vec::from_iter((0..served.len()).filter(|at| waits_longest(&served[*at])));
        // Nodes take turns to begin with a public and a private image.
        waiting.sort_by_key(|at| {
            self.model.is_private(served[*at].0.repository()) == node.number.is_multiple_of(2)
        });
        let first = waiting.first().map(|at| served.remove(*at));
        if let Some((name, _)) = first.as_ref().filter(|_| self.model.disturbed.is_empty()) {
            violations.extend(simulation.run(clients.check_first_wait(*name)));
        }
        let first_failures = simulation.run(clients.pull_all(first.as_slice(), Login::Anonymous));
        let (failures, leaks) = simulation.run(async {
            tokio::join!(
                clients.pull_all(&served, Login::Anonymous),
                clients.check_closed(&self.model, &withheld)
            )
        });
        let of_members = self.model.served_only_to_members(node);
        let of_members = simulation.run(clients.pull_all(&of_members, Login::Member));
        let failures = [first_failures, failures, of_members].into_iter().flatten();
        violations.extend(leaks);
        violations
            .extend(failures.map(|(name, error)| Violation::of_name(name, format!("{error:#}"))));
        violations
    }
}
